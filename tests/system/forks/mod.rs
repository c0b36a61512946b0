//! Members that return with older or empty disks. The tests run the commands that the manual and
//! `quorate status` print.

mod prevented;
mod repaired;
mod rig;
mod two_clusters;

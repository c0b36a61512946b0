//! Members that return with older or empty disks. The tests run the commands that the manual and
//! `quorate status` print.
//!
//! Such members can cause a fork: two groups of members commit conflicting logs. `rig` has the
//! shared fixture.

mod prevented;
mod repaired;
mod rig;
mod two_clusters;

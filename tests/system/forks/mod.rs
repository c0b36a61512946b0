//! Members that return with older or empty disks. The tests run the commands that the manual and
//! `quorate status` print.
//!
//! Such members can cause a fork: two groups of members commit conflicting logs. `fixture` has the
//! shared fixture.

mod fixture;
mod prevented;
mod repaired;
mod two_clusters;

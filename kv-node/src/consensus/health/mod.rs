//! Measures whether this node, its followers and its links work. Leader transfer, readiness,
//! autopilot and the diagnosis compare the results with limits.
//!
//! | module | contents |
//! | --- | --- |
//! | `limits` | the limits, some in ticks and some fixed |
//! | `local` | the progress of this node's log and store (no I/O) |
//! | `disk` | how long writes wait for a disk (no I/O) |
//! | `follower` | the progress of a follower, as its leader sees it (no I/O) |
//! | `link` | the state of the link to a member, from the results of `cluster::probe` (no I/O) |
//! | `serving` | whether this node can serve its clients |
//!
//! A *tick* is a tenth of the election timeout, and at least 100 ms. `local` and `disk` count the
//! ticks of `cluster::monitor`, so a pause of the process does not count as a stall. `follower` and
//! `link` get the time from their callers, and `serving` reads the clock.

pub(crate) mod disk;
pub(crate) mod follower;
pub(crate) mod limits;
pub(crate) mod link;
pub(crate) mod local;
pub(crate) mod serving;

/// Updates a count of the consecutive ticks at which a condition has held: adds one if the
/// condition `holds` at this tick, and resets the count otherwise.
pub(crate) fn count_consecutive(ticks: u32, holds: bool) -> u32 {
    if holds { ticks.saturating_add(1) } else { 0 }
}

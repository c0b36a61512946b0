//! Ends the implicit leases that a write takes from their keys, and records their TTLs.
//!
//! An undo has to grant such a lease again, so it needs the TTL, and evidence that the lease has
//! neither run out nor been revoked. Both are recorded after the address of the revision's author,
//! as in `10.0.0.9;ttl=0:60`. So they reach all members, backups, archives and standbys without a
//! new format, and are discarded with the history that they describe.
//!
//! A revision can write many keys, while an address is short. Consecutive writes that end leases
//! with the same TTL therefore share one *run*: `0:60,153:3600` means 60 s from the sub-revision 0
//! on, and an hour from the sub-revision 153 on. A lease that does not fit is not ended, and runs
//! out like any other.

use std::collections::BTreeSet;

use crate::author_name::NAME_BYTES_MAX;
use crate::lease_table::{Detachment, LeaseTable};
use crate::{Author, Effects};

/// Precedes the runs in the address of an author.
const FIELD_PREFIX: &str = ";ttl=";
/// Maximum number of runs, which leaves room for two IPv6 addresses and the mark of a rewrite.
const RUNS_MAX: usize = 5;
/// The TTL of a run whose leases were not ended.
const NOT_ENDED: i64 = 0;

/// Writes with consecutive sub-revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    first_sub_revision: i64,
    ttl_s: i64,
}

/// The TTLs of the implicit leases that one revision has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndedLeases {
    runs: Vec<Run>,
}

impl EndedLeases {
    /// Ends the implicit leases that a command has left without keys. `detachments` are those of
    /// its writes, in order, each with its sub-revision.
    pub(crate) fn end(
        leases: &mut LeaseTable,
        detachments: &[(i64, Detachment)],
        effects: &mut Effects,
    ) -> EndedLeases {
        // A client can attach further keys to an implicit lease. Their undo needs the lease itself.
        let shared: BTreeSet<i64> = detachments
            .iter()
            .filter(|(_, detachment)| !detachment.is_implicit)
            .map(|(_, detachment)| detachment.lease)
            .collect();

        let mut ended = EndedLeases::default();
        for &(sub_revision, Detachment { lease, is_implicit }) in detachments {
            if !is_implicit {
                continue;
            }

            let is_unused = leases.keys(lease).next().is_none() && !shared.contains(&lease);
            let term = leases.term(lease).filter(|_| is_unused);
            let ttl_s = term.map_or(NOT_ENDED, |term| term.ttl_s);
            if ended.push(sub_revision, ttl_s) != NOT_ENDED {
                leases.end_implicit(lease, effects);
            }
        }
        ended
    }

    /// Records the TTL for the next write, if there is room. Returns the TTL that was recorded.
    fn push(&mut self, sub_revision: i64, ttl_s: i64) -> i64 {
        let previous_ttl_s = self.runs.last().map_or(NOT_ENDED, |run| run.ttl_s);
        // The last run is reserved for marking the writes that do not fit.
        let has_room = ttl_s == previous_ttl_s || self.runs.len() + 1 < RUNS_MAX;
        let ttl_s = if has_room { ttl_s } else { NOT_ENDED };

        if ttl_s != previous_ttl_s {
            self.runs.push(Run {
                first_sub_revision: sub_revision,
                ttl_s,
            });
        }
        ttl_s
    }

    /// The TTL of the lease that the write at this sub-revision has ended, if any. The write must
    /// be one that took its key from an implicit lease.
    pub fn ttl_s(&self, sub_revision: i64) -> Option<i64> {
        let mut runs = self.runs.iter();
        let run = runs.rfind(|run| run.first_sub_revision <= sub_revision)?;
        (run.ttl_s != NOT_ENDED).then_some(run.ttl_s)
    }

    /// Appends the runs to the address of an author.
    pub(crate) fn record_in(&self, author: &mut Author) {
        let Author::Client { address, .. } = author else {
            return;
        };
        if self.runs.is_empty() {
            return;
        }

        let runs: Vec<String> = self
            .runs
            .iter()
            .map(|run| format!("{}:{}", run.first_sub_revision, run.ttl_s))
            .collect();
        let field = FIELD_PREFIX.to_owned() + &runs.join(",");
        while address.len() + field.len() > NAME_BYTES_MAX {
            address.pop();
        }
        address.push_str(&field);
    }

    /// Splits the stored address of an author into the rest of it, and the leases that it records.
    pub fn split_address(stored: &str) -> (&str, EndedLeases) {
        let (address, runs) = stored.split_once(FIELD_PREFIX).unwrap_or((stored, ""));
        let runs: Option<Vec<Run>> = runs.split(',').map(parse_run).collect();
        let runs = runs.unwrap_or_default();
        (address, EndedLeases { runs })
    }
}

fn parse_run(text: &str) -> Option<Run> {
    let (first_sub_revision, ttl_s) = text.split_once(':')?;
    Some(Run {
        first_sub_revision: first_sub_revision.parse().ok()?,
        ttl_s: ttl_s.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::LeaseTerm;

    proptest! {
        #[test]
        fn an_address_returns_exactly_the_recorded_ttls(
            address in "[0-9a-f:. ]{0,256}",
            ttls_s in prop::collection::vec(
                prop::sample::select(vec![NOT_ENDED, 2, 60, LeaseTerm::TTL_S_MAX]),
                0..12,
            ),
        ) {
            let sub_revisions = (0..).map(|position| position * 300_000_000);
            let mut ended = EndedLeases::default();
            let recorded: Vec<(i64, i64)> = sub_revisions
                .zip(ttls_s)
                .map(|(sub_revision, ttl_s)| (sub_revision, ended.push(sub_revision, ttl_s)))
                .collect();

            let mut author = Author::Client { user: "".into(), address: address.as_str().into() };
            ended.record_in(&mut author);
            let Author::Client { address: stored, .. } = author else { unreachable!() };
            let (rest, read) = EndedLeases::split_address(&stored);

            prop_assert!(stored.len() <= NAME_BYTES_MAX && address.starts_with(rest));
            for (sub_revision, ttl_s) in recorded {
                prop_assert_eq!(read.ttl_s(sub_revision).unwrap_or(NOT_ENDED), ttl_s);
            }
        }
    }
}

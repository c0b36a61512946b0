//! Ends the implicit leases that a write takes from their keys.
//!
//! An undo needs evidence that such a lease has neither run out nor been revoked. It follows the
//! address of the revision's author, as in `10.0.0.9;ttl=0:0`. So it reaches all members, backups,
//! archives and standbys, and is discarded with the history that it describes.
//!
//! For derived leases, the constant `0:0` is enough, because their IDs contain their TTLs. Release
//! 0.1.6 reads it as a run that has ended nothing.
//!
//! The TTLs of pregranted leases have to be listed, and an address is short. Consecutive writes
//! that end leases with the same TTL therefore share one *run*: `0:60,153:3600` means 60 s from the
//! sub-revision 0 on, and an hour from the sub-revision 153 on. A pregranted lease that does not
//! fit is not ended, and runs out like any other.

use std::collections::BTreeSet;

use crate::author_name::NAME_BYTES_MAX;
use crate::implicit_lease::LeaseKind;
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

/// Precedes the runs if derived leases have ended. No list of runs begins like this.
const DERIVED_MARK: Run = Run {
    first_sub_revision: 0,
    ttl_s: NOT_ENDED,
};

/// Which implicit leases a write ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LeaseEnding {
    None,
    /// As in release 0.1.6, to which a derived lease is an explicit one.
    Pregranted,
    All,
}

/// The implicit leases that one revision has ended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndedLeases {
    has_derived: bool,
    runs: Vec<Run>,
}

impl EndedLeases {
    /// Ends the implicit leases that a command has left without keys. `detachments` are those of
    /// its writes, in order, each with its sub-revision.
    pub(crate) fn end(
        leases: &mut LeaseTable,
        detachments: &[(i64, Detachment)],
        ending: LeaseEnding,
        effects: &mut Effects,
    ) -> EndedLeases {
        // A client can attach further keys to an implicit lease. Their undo needs the lease itself.
        let shared: BTreeSet<i64> = detachments
            .iter()
            .filter(|(_, detachment)| match detachment.kind {
                LeaseKind::Explicit => true,
                LeaseKind::Pregranted => false,
                LeaseKind::Derived { .. } => ending != LeaseEnding::All,
            })
            .map(|(_, detachment)| detachment.lease)
            .collect();

        let mut ended = EndedLeases::default();
        for &(sub_revision, Detachment { lease, kind }) in detachments {
            let is_unused = !shared.contains(&lease) && leases.keys(lease).next().is_none();
            let term = leases.term(lease).filter(|_| is_unused);
            let unused_ttl_s = term.map_or(NOT_ENDED, |term| term.ttl_s);

            let ends = match kind {
                LeaseKind::Explicit => false,
                LeaseKind::Pregranted => ended.push(sub_revision, unused_ttl_s) != NOT_ENDED,
                LeaseKind::Derived { ttl_s } => {
                    let ends = ttl_s == unused_ttl_s;
                    test_only_bug!("many-ttls-leave-leases" => let ends = ends && ended.push(sub_revision, ttl_s) != NOT_ENDED);
                    ended.has_derived |= ends;
                    ends
                }
            };
            if ends {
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

    /// The TTL of the lease from which the write at this sub-revision has taken `key`, if that has
    /// ended the lease.
    pub fn ttl_s_of(&self, lease: i64, key: &[u8], sub_revision: i64) -> Option<i64> {
        match LeaseKind::of(lease, key) {
            LeaseKind::Explicit => None,
            LeaseKind::Pregranted => self.ttl_s(sub_revision),
            LeaseKind::Derived { ttl_s } => self.has_derived.then_some(ttl_s),
        }
    }

    /// Whether the revision has ended no implicit lease by a write.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty() && !self.has_derived
    }

    /// The TTL of the run that contains this sub-revision, if its leases were ended.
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
        if self.is_empty() {
            return;
        }

        let mark = self.has_derived.then_some(&DERIVED_MARK);
        let runs: Vec<String> = mark
            .into_iter()
            .chain(&self.runs)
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
        let mut runs = runs.unwrap_or_default();

        let has_derived = runs.first() == Some(&DERIVED_MARK);
        runs.drain(..usize::from(has_derived));
        (address, EndedLeases { has_derived, runs })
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
            has_derived: bool,
            ttls_s in prop::collection::vec(
                prop::sample::select(vec![NOT_ENDED, 2, 60, LeaseTerm::TTL_S_MAX]),
                0..12,
            ),
        ) {
            let sub_revisions = (0..).map(|position| position * 300_000_000);
            let mut ended = EndedLeases { has_derived, runs: Vec::new() };
            let recorded: Vec<(i64, i64)> = sub_revisions
                .zip(ttls_s)
                .map(|(sub_revision, ttl_s)| (sub_revision, ended.push(sub_revision, ttl_s)))
                .collect();

            let mut author = Author::Client { user: "".into(), address: address.as_str().into() };
            ended.record_in(&mut author);
            let Author::Client { address: stored, .. } = author else { unreachable!() };
            let (rest, read) = EndedLeases::split_address(&stored);

            prop_assert!(stored.len() <= NAME_BYTES_MAX && address.starts_with(rest));
            prop_assert_eq!(read.has_derived, has_derived);
            for (sub_revision, ttl_s) in recorded {
                prop_assert_eq!(read.ttl_s(sub_revision).unwrap_or(NOT_ENDED), ttl_s);
            }
        }
    }
}

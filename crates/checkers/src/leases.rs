//! Checks that no lease ends early. A lease lasts at least for its TTL, counted from when the
//! client sent the last successful grant or renewal.

use std::collections::BTreeMap;

use crate::history::Record;
use crate::lease_lifetime::{LeaseLifetime, lease_lifetimes};
use crate::revisions::{ReplayResult, RevisionTimes};
use crate::{Check, Verdict};

/// Returns `None` if no lease was granted. `replay` is the result of replaying the history on a
/// model of the store, or `None` if that failed. `revision_times` says when a client first saw
/// each revision.
pub(crate) fn check(
    history: &[Record],
    revision_times: &RevisionTimes,
    replay: Option<&ReplayResult<'_>>,
) -> Option<Check> {
    let mut lifetimes = lease_lifetimes(history);
    let granted_count = lifetimes
        .values()
        .filter(|lifetime| lifetime.was_granted())
        .count() as u64;
    let worst_verdict = |lifetimes: &BTreeMap<i64, LeaseLifetime<'_>>| {
        Verdict::worst(
            lifetimes
                .iter()
                .map(|(lease, lifetime)| lifetime.verdict(*lease)),
        )
    };
    let mut verdicts = vec![worst_verdict(&lifetimes)];

    // The replay also shows when leases ended, by the deletion of their keys.
    if let Some(replay) = replay {
        for &(lease, revision) in &replay.lease_ends {
            if let (Some(lifetime), Some(at_ns)) = (
                lifetimes.get_mut(&lease),
                revision_times.first_known_ns(revision),
            ) {
                lifetime.observe_end(at_ns, || {
                    format!("its keys were deleted at revision {revision}, which a client had seen by then")
                });
            }
        }
        // The replay chose one order of the operations. A violation in that order counts as
        // undecided if another order might avoid it.
        verdicts.push(match worst_verdict(&lifetimes) {
            Verdict::Violation { explanation } => replay.violation_verdict(explanation),
            other => other,
        });
    }

    (granted_count > 0).then(|| Check {
        checker: "leases never end early".into(),
        checked: granted_count,
        of: "leases".into(),
        verdict: Verdict::worst(verdicts),
    })
}

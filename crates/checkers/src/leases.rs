//! Checks that no lease ends early. A lease lasts at least for its TTL, counted from when the
//! client sent the last successful grant or renewal.

use std::collections::BTreeMap;

use crate::history::Record;
use crate::lives::{Life, lives};
use crate::revisions::{Known, Replayed};
use crate::{Check, Verdict};

pub(crate) fn check(
    history: &[Record],
    known: &Known,
    replayed: Option<&Replayed<'_>>,
) -> Option<Check> {
    let mut lives = lives(history);
    let granted = lives.values().filter(|life| life.was_granted()).count() as u64;
    let verdict = |lives: &BTreeMap<i64, Life<'_>>| {
        Verdict::worst(lives.iter().map(|(lease, life)| life.verdict(*lease)))
    };
    let mut verdicts = vec![verdict(&lives)];
    if let Some(replayed) = replayed {
        for &(lease, revision) in &replayed.lease_ends {
            if let (Some(life), Some(at_ns)) = (lives.get_mut(&lease), known.since(revision)) {
                life.ended(at_ns, || {
                    format!("its keys were deleted at revision {revision}, which a client had seen by then")
                });
            }
        }
        verdicts.push(match verdict(&lives) {
            Verdict::Violation { explanation } => replayed.wrong(explanation),
            other => other,
        });
    }
    (granted > 0).then(|| Check {
        checker: "leases never end early".into(),
        checked: granted,
        of: "leases".into(),
        verdict: Verdict::worst(verdicts),
    })
}

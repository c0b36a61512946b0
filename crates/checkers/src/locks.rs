//! Checks that a lock has one owner at a time while the owner's lease exists, and that fencing
//! tokens increase from owner to owner.

use std::collections::{BTreeMap, HashMap};

use crate::call::KeySpan;
use crate::history::{Keys, Outcome, Record, Reply, Request};
use crate::key_index::{KeyId, KeyIndex};
use crate::lease_lifetime::{LeaseLifetime, lease_lifetimes};
use crate::revisions::{ReplayResult, RevisionTimes};
use crate::{Check, Verdict};

/// A period in which a client held a lock.
struct LockHold<'a> {
    /// The request that acquired the lock.
    record: &'a Record,
    /// The owner's key, which exists while it waits for the lock or holds it.
    key: &'a str,
    fencing_token: u64,
    /// The lock was certainly held from `from_ns` until `until_ns`.
    from_ns: u64,
    until_ns: u64,
}

/// The period in which a request to release a lock can have taken effect.
struct ReleasePeriod {
    start_ns: u64,
    end_ns: u64,
}

/// An owner's key, from its creation to its deletion.
struct OwnerKey {
    id: KeyId,
    /// `u64::MAX` if the key was never deleted.
    delete_revision: u64,
}

/// Returns `None` if no lock was acquired. `replay` has the changes of each revision, if the
/// history could be replayed on a model of the store. `key_index` maps keys to the IDs in those
/// changes, and `revision_times` says which revisions can have existed at a given time.
pub(crate) fn check(
    history: &[Record],
    key_index: &KeyIndex,
    revision_times: &RevisionTimes,
    replay: Option<&ReplayResult<'_>>,
) -> Option<Check> {
    let locks = collect_holds(history);
    let verdicts = locks.iter().flat_map(|(lock, holds)| {
        let queue_order = if let Some(replay) = replay
            && let Some(explanation) =
                find_queue_violation(lock, holds, key_index, revision_times, replay)
        {
            // The verdict is undecided if another order of the operations might be valid.
            replay.violation_verdict(explanation)
        } else {
            Verdict::Ok
        };
        [
            to_verdict(find_fencing_violation(holds)),
            to_verdict(find_overlapping_holds(holds)),
            queue_order,
        ]
    });
    let verdict = Verdict::worst(verdicts);

    (!locks.is_empty()).then(|| Check {
        checker: "locks have one owner at a time, and fencing tokens increase".into(),
        checked: locks.values().map(|holds| holds.len() as u64).sum(),
        of: "owners".into(),
        verdict,
    })
}

fn to_verdict(violation: Option<String>) -> Verdict {
    violation.map_or(Verdict::Ok, |explanation| Verdict::Violation {
        explanation,
    })
}

/// The owners of each lock, in the order in which they received it.
fn collect_holds(history: &[Record]) -> BTreeMap<&str, Vec<LockHold<'_>>> {
    let lifetimes = lease_lifetimes(history);
    let releases_by_key = collect_releases(history);

    let mut locks: BTreeMap<&str, Vec<LockHold<'_>>> = BTreeMap::new();
    for record in history {
        if let Request::LockAcquire { name, lease } = &record.request
            && let Some(Reply::Lock { key, fencing }) = record.answer().map(|answer| &answer.reply)
        {
            let key_releases = releases_by_key.get(key.as_str()).into_iter().flatten();
            // The earliest time at which this hold can have been released. A release that ended
            // before the acquisition belongs to an earlier hold with the same key.
            let released_ns = key_releases
                .filter(|release| release.end_ns >= record.end_ns)
                .map(|release| record.end_ns.max(release.start_ns))
                .min();
            // Without a known lease, the period in which the lock was certainly held is empty.
            let lease_end_ns = lease
                .and_then(|lease| lifetimes.get(&lease))
                .map_or(0, LeaseLifetime::guaranteed_until_ns);

            locks.entry(name).or_default().push(LockHold {
                record,
                key,
                fencing_token: *fencing,
                from_ns: record.end_ns,
                until_ns: released_ns.unwrap_or(u64::MAX).min(lease_end_ns),
            });
        }
    }

    for holds in locks.values_mut() {
        holds.sort_unstable_by_key(|hold| hold.from_ns);
    }
    locks
}

/// For each owner's key, the periods in which it could have been released. A release with an
/// unknown outcome can take effect at any time, even after the same owner has acquired the lock
/// again.
fn collect_releases(history: &[Record]) -> HashMap<&str, Vec<ReleasePeriod>> {
    let mut releases: HashMap<&str, Vec<ReleasePeriod>> = HashMap::new();
    for record in history {
        let key = match &record.request {
            Request::LockRelease { key, .. }
            | Request::Delete {
                keys: Keys::Key(key),
            } => key,
            _ => continue,
        };
        let end_ns = match record.outcome {
            Outcome::Ok(_) => record.end_ns,
            Outcome::Unknown(_) => u64::MAX,
            Outcome::Failed(_) => continue,
        };

        releases.entry(key).or_default().push(ReleasePeriod {
            start_ns: record.start_ns,
            end_ns,
        });
    }
    releases
}

/// An owner that started to wait after another one had acquired the lock must have the larger
/// fencing token.
fn find_fencing_violation(holds: &[LockHold<'_>]) -> Option<String> {
    let mut by_start: Vec<&LockHold<'_>> = holds.iter().collect();
    by_start.sort_unstable_by_key(|hold| hold.record.start_ns);
    let mut by_acquisition = holds.iter().peekable();

    // Of the holds that were acquired before `hold` was requested, the one with the largest token.
    let mut largest_earlier: Option<&LockHold<'_>> = None;
    for hold in by_start {
        while let Some(earlier) =
            by_acquisition.next_if(|earlier| earlier.from_ns < hold.record.start_ns)
        {
            if largest_earlier
                .is_none_or(|largest_earlier| earlier.fencing_token > largest_earlier.fencing_token)
            {
                largest_earlier = Some(earlier);
            }
        }

        // An equal token is allowed if the same owner acquires the lock again.
        if let Some(largest_earlier) = largest_earlier
            && (hold.fencing_token < largest_earlier.fencing_token
                || (hold.fencing_token == largest_earlier.fencing_token
                    && hold.key != largest_earlier.key))
        {
            return Some(format!(
                "the fencing token of an owner is not larger than that of an earlier one:\n{}\n{}",
                largest_earlier.record, hold.record
            ));
        }
    }
    None
}

/// No two owners hold the lock at the same time.
fn find_overlapping_holds(holds: &[LockHold<'_>]) -> Option<String> {
    let mut last_to_end: Option<&LockHold<'_>> = None;
    for hold in holds.iter().filter(|hold| hold.from_ns < hold.until_ns) {
        if let Some(other) = last_to_end
            && other.until_ns > hold.from_ns
            && other.key != hold.key
        {
            return Some(format!(
                "the lock has two owners at {:.6} s, and the first one's lease lasts until at least {:.6} s:\n{}\n{}",
                hold.from_ns as f64 / 1e9,
                other.until_ns as f64 / 1e9,
                other.record,
                hold.record
            ));
        }

        if last_to_end.is_none_or(|last_to_end| last_to_end.until_ns < hold.until_ns) {
            last_to_end = Some(hold);
        }
    }
    None
}

/// When an owner acquired the lock, its key must have been the oldest one of that lock.
fn find_queue_violation(
    lock: &str,
    holds: &[LockHold<'_>],
    key_index: &KeyIndex,
    revision_times: &RevisionTimes,
    replay: &ReplayResult<'_>,
) -> Option<String> {
    let owner_key_ids = key_index.ids(KeySpan::Prefix(&format!("{lock}/")));
    let mut keys_by_create_revision: BTreeMap<u64, OwnerKey> = BTreeMap::new();
    for change in replay
        .changes
        .iter()
        .filter(|change| owner_key_ids.contains(&change.key))
    {
        match (change.before, change.after) {
            (None, Some(after)) => {
                let created = OwnerKey {
                    id: change.key,
                    delete_revision: u64::MAX,
                };
                keys_by_create_revision.insert(after.create_revision, created);
            }
            (Some(before), None) => {
                let deleted = OwnerKey {
                    id: change.key,
                    delete_revision: change.revision,
                };
                keys_by_create_revision.insert(before.create_revision, deleted);
            }
            _ => {}
        }
    }

    holds.iter().find_map(|hold| {
        // A fencing token is the revision that created the owner's key.
        let Some(owner_key) = keys_by_create_revision
            .get(&hold.fencing_token)
            .filter(|key| key_index.key(key.id) == hold.key)
        else {
            return Some(format!(
                "no key was created at the revision of this fencing token:\n{}",
                hold.record
            ));
        };

        let (_, last_older_key) = keys_by_create_revision
            .range(..hold.fencing_token)
            .max_by_key(|(_, key)| key.delete_revision)?;
        // The lock was granted before the response arrived, and before the owner's key was deleted.
        // All older keys must have been deleted by then.
        let latest_grant_revision = revision_times
            .max_revision_at(hold.record.end_ns)
            .min(owner_key.delete_revision - 1);
        (last_older_key.delete_revision > latest_grant_revision).then(|| {
            format!(
                "the older key {} still existed when the lock was granted:\n{}",
                key_index.key(last_older_key.id),
                hold.record
            )
        })
    })
}

//! After one change to a correct history, the checker for that property reports it.
//!
//! `run` produces the correct history by simulating clients of a model store.

use quorate_checkers::history::*;
use quorate_checkers::{Settings, Verdict, check};

use crate::simulated::{Plan, Random, run};

const SEEDS: std::ops::Range<u64> = 0..4;
/// The ID of the simulated watch that covers all keys.
const GLOBAL_WATCH: u64 = 0;
/// The ID of a simulated watch that is interrupted and resumed.
const RESUMED_WATCH: u64 = 3;

/// Applies `mutate` to several histories, and expects a checker whose name contains `checker` to
/// detect it in each.
fn assert_detected(checker: &str, mutate: impl Fn(&mut Vec<Record>, &mut Random)) {
    for seed in SEEDS {
        let mut history = run(&Plan::new(seed)).history;
        mutate(&mut history, &mut Random::new(seed));

        let report = check(&history, &Settings::default());
        let is_detected = report
            .checks
            .iter()
            .any(|check| check.checker.contains(checker) && check.verdict != Verdict::Ok);
        assert!(
            is_detected,
            "seed {seed}: not found by {checker:?}:\n{report}"
        );
    }
}

/// Like [`assert_detected`], for changes to the responses of the watch over all keys.
fn assert_watch_mutation_detected(
    checker: &str,
    mutate: impl Fn(&mut Vec<WatchResponse>, &mut Random),
) {
    assert_detected(checker, |history, random| {
        let watch =
            history
                .iter_mut()
                .find_map(|record| match (&record.request, &mut record.outcome) {
                    (
                        Request::Watch {
                            watch: GLOBAL_WATCH,
                            ..
                        },
                        Outcome::Ok(Answer {
                            reply: Reply::Watch { responses, .. },
                            ..
                        }),
                    ) => Some(responses),
                    _ => None,
                });
        mutate(watch.expect("there is a watch over all keys"), random);
    });
}

/// A random index in the middle half of a list.
fn random_middle_index(len: usize, random: &mut Random) -> usize {
    len / 4 + random.below(len as u64 / 2) as usize
}

/// The index of a response with events, near the middle.
fn pick_response_with_events(responses: &[WatchResponse], random: &mut Random) -> usize {
    let start = random_middle_index(responses.len(), random);
    (start..)
        .find(|index| !responses[*index].events.is_empty())
        .expect("there are events after the middle")
}

#[test]
fn missing_event_is_detected() {
    assert_watch_mutation_detected("reliable", |responses, random| {
        let index = pick_response_with_events(responses, random);
        responses[index].events.clear();
    });
}

#[test]
fn fabricated_event_is_detected() {
    assert_watch_mutation_detected("reliable", |responses, random| {
        let index = pick_response_with_events(responses, random);
        let Some(Event::Put { kv, .. }) = responses
            .iter()
            .flat_map(|response| &response.events)
            .next()
            .cloned()
        else {
            panic!("the first event is a put");
        };

        let revision = responses[index].events[0].revision();
        let fabricated = KeyValue {
            key: "a".into(),
            mod_revision: revision,
            ..kv
        };
        responses[index].events.insert(
            0,
            Event::Put {
                kv: fabricated,
                prev: None,
            },
        );
    });
}

#[test]
fn wrong_previous_value_is_detected() {
    assert_watch_mutation_detected("reliable", |responses, _| {
        let previous = responses
            .iter_mut()
            .flat_map(|response| &mut response.events)
            .find_map(|event| match event {
                Event::Put {
                    prev: Some(prev), ..
                } => Some(prev),
                _ => None,
            });
        previous.expect("something is overwritten").version += 1;
    });
}

#[test]
fn reordered_responses_are_detected() {
    assert_watch_mutation_detected("ordered", |responses, random| {
        let first = pick_response_with_events(responses, random);
        let second = (first + 1..)
            .find(|index| !responses[*index].events.is_empty())
            .expect("more events");
        responses.swap(first, second);
    });
}

#[test]
fn duplicate_event_is_detected() {
    assert_watch_mutation_detected("unique", |responses, random| {
        let index = pick_response_with_events(responses, random);
        let duplicate = responses[index].clone();
        responses.insert(index, duplicate);
    });
}

#[test]
fn revision_split_across_responses_is_detected() {
    assert_watch_mutation_detected("atomic", |responses, _| {
        let index = responses
            .iter()
            .position(|response| {
                response.events.len() > 1
                    && response.events[0].revision() == response.events[1].revision()
            })
            .expect("a transaction with two writes");

        let mut first = responses[index].clone();
        first.events.truncate(1);
        responses[index].events.remove(0);
        responses.insert(index, first);
    });
}

#[test]
fn premature_progress_notification_is_detected() {
    assert_watch_mutation_detected("bookmarkable", |responses, random| {
        let index = pick_response_with_events(responses, random);
        let early_progress = WatchResponse {
            events: Vec::new(),
            ..responses[index].clone()
        };
        responses.insert(index, early_progress);
    });
}

#[test]
fn event_before_start_revision_is_detected() {
    assert_detected("resumable", |history, _| {
        let watch_start = history
            .iter_mut()
            .find_map(|record| match &mut record.request {
                Request::Watch {
                    watch: GLOBAL_WATCH,
                    start_revision,
                    ..
                } => Some(start_revision),
                _ => None,
            });
        // The watch has received events from revision 2 on, which now precede its start.
        *watch_start.expect("there is a watch over all keys") = Some(20);
    });
}

#[test]
fn watch_resumed_at_wrong_revision_is_detected() {
    assert_detected("resumable", |history, _| {
        let mut watch_records = history.iter_mut().filter(|record| {
            matches!(
                record.request,
                Request::Watch {
                    watch: RESUMED_WATCH,
                    ..
                }
            )
        });
        let second = watch_records.nth(1).expect("the watch has several records");
        let Request::Watch {
            start_revision: Some(start),
            ..
        } = &mut second.request
        else {
            panic!("the watch has a start revision")
        };
        *start += 1;
    });
}

/// The revision that the response to a stale read reports.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportedRevision {
    Old,
    Current,
}

/// Replaces the result of one read with that of an older read of the same key.
fn make_read_stale(history: &mut [Record], random: &mut Random, revision: ReportedRevision) {
    // The indexes of the reads of a single key that found it.
    let reads: Vec<usize> = (0..history.len())
        .filter(|&index| {
            matches!(&history[index].request, Request::Read { keys: Keys::Key(_), .. })
                && matches!(&history[index].outcome, Outcome::Ok(Answer { reply: Reply::Read(kvs), .. }) if kvs.len() == 1)
        })
        .collect();

    let start = random_middle_index(reads.len(), random);
    let (read, older) = reads[start..]
        .iter()
        .find_map(|&read| {
            // A much older read, so that the key has almost certainly changed in between.
            let older = reads[..start / 2]
                .iter()
                .rev()
                .find(|&&older| history[older].request == history[read].request);
            Some((read, *older?))
        })
        .expect("the same key is read twice");

    let (Outcome::Ok(old), Outcome::Ok(new)) =
        (history[older].outcome.clone(), &mut history[read].outcome)
    else {
        panic!("both were answered");
    };
    new.reply = old.reply;
    if revision == ReportedRevision::Old {
        new.revision = old.revision;
    }
}

#[test]
fn stale_read_with_old_revision_is_detected() {
    assert_detected("strictly serializable", |history, random| {
        make_read_stale(history, random, ReportedRevision::Old)
    });
    assert_detected("registers", |history, random| {
        make_read_stale(history, random, ReportedRevision::Old)
    });
}

#[test]
fn stale_read_with_current_revision_is_detected() {
    assert_detected("strictly serializable", |history, random| {
        make_read_stale(history, random, ReportedRevision::Current)
    });
    assert_detected("registers", |history, random| {
        make_read_stale(history, random, ReportedRevision::Current)
    });
}

#[test]
fn fabricated_set_element_is_detected() {
    assert_detected("sets", |history, _| {
        let elements = history
            .iter_mut()
            .rev()
            .find_map(|record| match &mut record.outcome {
                Outcome::Ok(Answer {
                    reply: Reply::SetRead(elements),
                    ..
                }) => Some(elements),
                _ => None,
            });
        elements.expect("sets are read").push("x".into());
    });
}

#[test]
fn early_lease_expiry_is_detected() {
    assert_detected("leases", |history, _| {
        let (lease, granted_ns) = history
            .iter()
            .find_map(|record| match record.request {
                Request::LeaseGrant { lease, .. } if record.answer().is_some() => {
                    Some((lease, record.end_ns))
                }
                _ => None,
            })
            .expect("a lease is granted");

        // Immediately after the grant, a renewal reports that the lease does not exist.
        history.push(Record {
            client: 1,
            endpoint: "n1".into(),
            start_ns: granted_ns + 1,
            end_ns: granted_ns + 2,
            request: Request::LeaseKeepAlive { lease },
            outcome: Outcome::Ok(Answer {
                revision: 1,
                reply: Reply::Lease { ttl_s: 0 },
            }),
        });
    });
}

#[test]
fn decreasing_fencing_token_is_detected() {
    assert_detected("locks", |history, _| {
        let mut fencing_tokens =
            history
                .iter_mut()
                .filter_map(|record| match &mut record.outcome {
                    Outcome::Ok(Answer {
                        reply: Reply::Lock { fencing, .. },
                        ..
                    }) => Some(fencing),
                    _ => None,
                });

        let first = fencing_tokens.next().expect("an owner");
        let last = fencing_tokens.next_back().expect("another owner");
        std::mem::swap(first, last);
    });
}

#[test]
fn hash_mismatch_between_nodes_is_detected() {
    let hash_record = |endpoint: &str, hash| Record {
        client: 1,
        endpoint: endpoint.into(),
        start_ns: 1,
        end_ns: 2,
        request: Request::Hash { revision: None },
        outcome: Outcome::Ok(Answer {
            revision: 9,
            reply: Reply::Hash {
                hash,
                revision: 9,
                compact_revision: 0,
            },
        }),
    };
    let verdict = |history: &[Record]| {
        let report = check(
            history,
            &Settings {
                operations_min: 1,
                ..Settings::default()
            },
        );
        report
            .checks
            .into_iter()
            .find(|check| check.checker == "nodes have the same data")
            .map(|check| check.verdict)
    };

    assert_eq!(
        verdict(&[hash_record("n1", 5), hash_record("n2", 5)]),
        Some(Verdict::Ok)
    );
    assert!(matches!(
        verdict(&[hash_record("n1", 5), hash_record("n2", 6)]),
        Some(Verdict::Violation { .. })
    ));
    // Two hashes from the same node do not show whether the nodes agree.
    assert!(matches!(
        verdict(&[hash_record("n1", 5), hash_record("n1", 5)]),
        Some(Verdict::Undecided { .. })
    ));
}

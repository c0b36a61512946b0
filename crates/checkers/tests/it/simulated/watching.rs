//! Generates the records of watches on the simulated store.

use quorate_checkers::history::*;

use super::random::Random;
use super::store::{Commit, Store};
use super::{NODES, Plan};

/// The maximum delay of an event.
const DELAY_NS_MAX: u64 = 3_000_000;
/// The numbers of the watches that are interrupted and resumed. Watch 0 covers all keys.
const RESUMING_WATCHES: std::ops::Range<u64> = 1..6;
/// How often each of these watches is opened, at most.
const RECORDS_PER_WATCH_MAX: usize = 3;
/// The most revisions that such a watch covers before it is interrupted.
const REVISIONS_PER_RECORD_MAX: u64 = 100;
/// Watches get client IDs from here on, above those of the other clients.
const FIRST_WATCH_CLIENT_ID: u32 = 100;

/// A watch over all keys, and some watches that start at a random revision and are resumed after
/// interruptions. A watch has one record for each time that it is opened.
pub(super) fn generate_watches(plan: &Plan, store: &Store, random: &mut Random) -> Vec<Record> {
    let mut records = Vec::new();
    if plan.has_global_watch {
        let (watch, start_revision, end_revision) = (0, 1, u64::MAX);
        records.extend(watch_record(
            watch,
            &Keys::Prefix(String::new()),
            start_revision,
            end_revision,
            store,
            random,
        ));
    }
    // Resumed watches count as advanced requests, like locks and leases.
    if !plan.uses_advanced_requests {
        return records;
    }

    for watch in RESUMING_WATCHES {
        let keys = match watch {
            1 => Keys::Key("r/1".into()),
            2 => Keys::Prefix("t/".into()),
            _ => Keys::Prefix("r/".into()),
        };

        let mut start_revision = 1 + random.below(store.revision);
        for _ in 0..RECORDS_PER_WATCH_MAX {
            let end_revision = start_revision + random.below(REVISIONS_PER_RECORD_MAX);
            let Some(record) =
                watch_record(watch, &keys, start_revision, end_revision, store, random)
            else {
                break;
            };
            // A watch that has received nothing resumes at the same revision.
            start_revision = start_revision.max(last_delivered_revision(&record) + 1);
            records.push(record);
        }
    }
    records
}

/// The revision of a watch's last event or progress notification; 0 if it received none.
fn last_delivered_revision(record: &Record) -> u64 {
    let Some(Answer {
        reply: Reply::Watch { responses, .. },
        ..
    }) = record.answer()
    else {
        return 0;
    };

    responses.last().map_or(0, |response| {
        response
            .events
            .last()
            .map_or(response.revision, Event::revision)
    })
}

/// A watch that receives all events from one revision to another; `None` if there is no revision in
/// between.
fn watch_record(
    watch: u64,
    keys: &Keys,
    start_revision: u64,
    end_revision: u64,
    store: &Store,
    random: &mut Random,
) -> Option<Record> {
    let commits: Vec<&Commit> = store
        .commits
        .iter()
        .filter(|commit| (start_revision..=end_revision).contains(&commit.revision))
        .collect();
    let first = commits.first()?;
    let last = commits.last()?;

    let mut responses = Vec::new();
    let mut at_ns = first.at_ns;
    let mut pending: Vec<Event> = Vec::new();
    for commit in &commits {
        at_ns = at_ns.max(commit.at_ns) + random.below(DELAY_NS_MAX);
        pending.extend(
            commit
                .events
                .iter()
                .filter(|event| keys.contain(event.key()))
                .cloned(),
        );

        let revision = commit.revision;
        // Sometimes, several revisions arrive in one response.
        if !pending.is_empty() && !random.chance_per_mille(200) {
            let events = std::mem::take(&mut pending);
            responses.push(WatchResponse {
                at_ns,
                revision,
                events,
            });
        } else if pending.is_empty() && random.chance_per_mille(100) {
            // A response without events is a progress notification.
            responses.push(WatchResponse {
                at_ns,
                revision,
                events: Vec::new(),
            });
        }
    }

    if !pending.is_empty() {
        responses.push(WatchResponse {
            at_ns,
            revision: last.revision,
            events: pending,
        });
    }

    Some(Record {
        client: FIRST_WATCH_CLIENT_ID + watch as u32,
        endpoint: format!("n{}", 1 + random.below(u64::from(NODES))),
        start_ns: first.at_ns,
        end_ns: at_ns + 1,
        request: Request::Watch {
            watch,
            keys: keys.clone(),
            start_revision: Some(start_revision),
            prev_kv: true,
        },
        outcome: Outcome::Ok(Answer {
            revision: first.revision,
            reply: Reply::Watch {
                responses,
                end: WatchEnd::Closed,
            },
        }),
    })
}

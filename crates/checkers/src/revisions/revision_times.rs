//! What the responses show about revisions before anything is replayed: which operation created
//! each one, and when clients knew of it. A revision is *known* once any client has received a
//! response with that revision or a later one.

use std::collections::HashMap;

use crate::call::{CallResponse, KvCall};
use crate::history::{Event, KeyValue, OpReply, Record, Reply};

/// A revision, paired with a time in nanoseconds since the run began.
struct TimedRevision {
    at_ns: u64,
    revision: u64,
}

/// When each revision was known.
pub(crate) struct RevisionTimes {
    /// Sorted by time, each with the latest revision that was known then.
    observations: Vec<TimedRevision>,
    /// Acknowledged writes by start time, each with the oldest revision of all writes that began
    /// then or later.
    write_starts: Vec<TimedRevision>,
}

impl RevisionTimes {
    pub(crate) fn from_history(history: &[Record]) -> RevisionTimes {
        let mut observations = Vec::with_capacity(history.len());
        for record in history {
            let Some(answer) = record.answer() else {
                continue;
            };
            if let Reply::Watch { responses, .. } = &answer.reply {
                // The time of the response that confirmed the watch was not recorded.
                observations.extend(responses.iter().map(|response| TimedRevision {
                    at_ns: response.at_ns,
                    revision: response.revision,
                }));
            } else {
                observations.push(TimedRevision {
                    at_ns: record.end_ns,
                    revision: answer.revision,
                });
            }
        }

        observations.sort_unstable_by_key(|observation| (observation.at_ns, observation.revision));
        let mut latest = 0;
        for observation in &mut observations {
            latest = observation.revision.max(latest);
            observation.revision = latest;
        }

        RevisionTimes {
            observations,
            write_starts: collect_write_starts(history),
        }
    }

    /// The latest revision that can have existed at a time: writes that began later have larger
    /// ones. `u64::MAX` if no acknowledged write began later.
    pub(crate) fn max_revision_at(&self, time_ns: u64) -> u64 {
        let next_write = self
            .write_starts
            .partition_point(|write| write.at_ns <= time_ns);
        self.write_starts
            .get(next_write)
            .map_or(u64::MAX, |write| write.revision - 1)
    }

    /// The latest revision that was known before a time.
    pub(crate) fn latest_revision_known_before(&self, time_ns: u64) -> u64 {
        let count = self
            .observations
            .partition_point(|observation| observation.at_ns < time_ns);
        self.observations[..count]
            .last()
            .map_or(0, |observation| observation.revision)
    }

    /// When a client first knew that a revision existed.
    pub(crate) fn first_known_ns(&self, revision: u64) -> Option<u64> {
        let index = self
            .observations
            .partition_point(|observation| observation.revision < revision);
        self.observations
            .get(index)
            .map(|observation| observation.at_ns)
    }

    /// The latest known revision.
    pub(crate) fn latest_known_revision(&self) -> u64 {
        self.observations
            .last()
            .map_or(0, |observation| observation.revision)
    }
}

/// The start times of acknowledged writes, in order, each with the lowest revision of the writes
/// that began then or later.
fn collect_write_starts(history: &[Record]) -> Vec<TimedRevision> {
    let writes = history.iter().filter(|record| {
        CallResponse::from_record(record).is_some_and(|response| response.has_written())
    });
    let mut starts: Vec<TimedRevision> = writes
        .filter_map(|record| {
            Some(TimedRevision {
                at_ns: record.start_ns,
                revision: record.answer()?.revision,
            })
        })
        .collect();

    starts.sort_unstable_by_key(|write| write.at_ns);
    let mut oldest = u64::MAX;
    for write in starts.iter_mut().rev() {
        oldest = oldest.min(write.revision);
        write.revision = oldest;
    }
    starts
}

/// For each revision of an acknowledged write, the index of that write in the history. Returns an
/// error if two writes have the same revision.
pub(super) fn writers_by_revision(history: &[Record]) -> Result<HashMap<u64, usize>, String> {
    let mut writers: HashMap<u64, usize> = HashMap::new();
    for (index, record) in history.iter().enumerate() {
        // Any successful request has an `answer`, but only a KV operation has a `CallResponse`.
        let (Some(answer), Some(response)) = (record.answer(), CallResponse::from_record(record))
        else {
            continue;
        };
        if response.has_written()
            && let Some(other) = writers.insert(answer.revision, index)
        {
            return Err(format!(
                "two writes returned the same revision {}:\n{}\n{record}",
                answer.revision, history[other]
            ));
        }
    }
    Ok(writers)
}

/// Checks that the revision of every answered operation, except serializable reads, is consistent
/// with what clients knew when the operation began. Returns the number of checked operations.
pub(super) fn check_real_time_order(
    history: &[Record],
    revision_times: &RevisionTimes,
) -> Result<u64, String> {
    let mut checked = 0;
    for record in history {
        let Some(answer) = record.answer() else {
            continue;
        };
        if KvCall::from_request(&record.request).is_none() {
            continue;
        }
        let Some(response) = CallResponse::from_record(record) else {
            return Err(format!(
                "the response does not match the request:\n{record}"
            ));
        };
        if record.request.is_serializable() {
            continue;
        }

        checked += 1;
        let known_before = revision_times.latest_revision_known_before(record.start_ns);
        let revision_min = if response.has_written() {
            known_before + 1
        } else {
            known_before
        };
        if answer.revision < revision_min {
            return Err(format!(
                "revision {known_before} was known before the start of an operation that returned {}:\n{}\n{record}",
                answer.revision,
                describe_earlier_response(history, record.start_ns, revision_min)
            ));
        }
    }
    Ok(checked)
}

/// Describes an operation that returned a revision of at least `revision_min - 1` before a time.
/// The offset is needed because `revision_min` for a write is one more than the known revision.
fn describe_earlier_response(history: &[Record], before_ns: u64, revision_min: u64) -> String {
    let earlier_responses = history.iter().filter(|record| {
        record.answer().is_some_and(|answer| match &answer.reply {
            Reply::Watch { responses, .. } => responses.iter().any(|response| {
                response.at_ns < before_ns && response.revision + 1 >= revision_min
            }),
            _ => record.end_ns < before_ns && answer.revision + 1 >= revision_min,
        })
    });

    earlier_responses
        .max_by_key(|record| record.answer().map(|answer| answer.revision))
        .map_or_else(String::new, ToString::to_string)
}

/// A change that a client saw at a revision which no acknowledged write created: the key and its
/// new value, or `None` if the key was deleted.
#[derive(Debug, Clone, Copy)]
pub(super) struct ObservedChange<'a> {
    pub(super) key: &'a str,
    pub(super) new_value: Option<&'a str>,
}

/// The changes that clients saw at revisions which no acknowledged write created.
pub(super) fn changes_without_acknowledged_write<'a>(
    history: &'a [Record],
    writers: &HashMap<u64, usize>,
) -> HashMap<u64, Vec<ObservedChange<'a>>> {
    let mut changes: HashMap<u64, Vec<ObservedChange<'a>>> = HashMap::new();
    let mut add_change = |revision: u64, change: ObservedChange<'a>| {
        if !writers.contains_key(&revision) {
            let seen = changes.entry(revision).or_default();
            if seen.iter().all(|other| other.key != change.key) {
                seen.push(change);
            }
        }
    };

    for record in history {
        match record.answer().map(|answer| &answer.reply) {
            Some(Reply::Read(kvs)) => {
                for kv in kvs {
                    add_change(kv.mod_revision, ObservedChange::from_key_value(kv));
                }
            }
            Some(Reply::Txn(reply)) => {
                for result in &reply.results {
                    if let OpReply::Read(kvs) = result {
                        for kv in kvs {
                            add_change(kv.mod_revision, ObservedChange::from_key_value(kv));
                        }
                    }
                }
            }
            // The owner's key is created with an empty value, at the revision of the fencing token.
            Some(Reply::Lock { key, fencing }) => add_change(
                *fencing,
                ObservedChange {
                    key,
                    new_value: Some(""),
                },
            ),
            Some(Reply::Watch { responses, .. }) => {
                for event in responses.iter().flat_map(|response| &response.events) {
                    if let Some(prev) = event.prev() {
                        add_change(prev.mod_revision, ObservedChange::from_key_value(prev));
                    }
                    let change = match event {
                        Event::Put { kv, .. } => ObservedChange::from_key_value(kv),
                        Event::Delete { key, .. } => ObservedChange {
                            key,
                            new_value: None,
                        },
                    };
                    add_change(event.revision(), change);
                }
            }
            _ => {}
        }
    }
    changes
}

impl<'a> ObservedChange<'a> {
    fn from_key_value(kv: &'a KeyValue) -> ObservedChange<'a> {
        ObservedChange {
            key: &kv.key,
            new_value: Some(&kv.value),
        }
    }
}

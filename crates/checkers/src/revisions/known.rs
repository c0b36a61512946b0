//! What the responses show about revisions before anything is replayed: which operation created
//! each one, and when clients knew of it.

use std::collections::HashMap;

use crate::call::{Call, CallResponse};
use crate::history::{Event, KeyValue, OpReply, Record, Reply};

/// A time at which a client knew that a revision existed.
struct Sighting {
    at_ns: u64,
    revision: u64,
}

/// When each revision was known.
pub(crate) struct Known {
    /// Sorted by time, each with the latest revision that was known then.
    newest: Vec<Sighting>,
    /// Acknowledged writes by start time, each with the oldest revision of all writes that began
    /// then or later.
    begun: Vec<Sighting>,
}

impl Known {
    pub(crate) fn of(history: &[Record]) -> Known {
        let mut newest = Vec::with_capacity(history.len());
        for record in history {
            let Some(answer) = record.answer() else {
                continue;
            };
            let end = Sighting {
                at_ns: record.end_ns,
                revision: answer.revision,
            };
            if let Reply::Watch { responses, .. } = &answer.reply {
                // The time of the response that confirmed the watch was not recorded.
                newest.extend(responses.iter().map(|response| Sighting {
                    at_ns: response.at_ns,
                    revision: response.revision,
                }));
            } else {
                newest.push(end);
            }
        }
        newest.sort_unstable_by_key(|sighting| (sighting.at_ns, sighting.revision));
        let mut so_far = 0;
        for sighting in &mut newest {
            so_far = sighting.revision.max(so_far);
            sighting.revision = so_far;
        }
        Known {
            newest,
            begun: begun(history),
        }
    }

    /// The latest revision that can have existed at a time: writes that began later have larger
    /// ones.
    pub(crate) fn at_most(&self, time_ns: u64) -> u64 {
        let later = self.begun.partition_point(|write| write.at_ns <= time_ns);
        self.begun
            .get(later)
            .map_or(u64::MAX, |write| write.revision - 1)
    }

    /// The latest revision that was known before a time.
    pub(crate) fn before(&self, time_ns: u64) -> u64 {
        let count = self
            .newest
            .partition_point(|sighting| sighting.at_ns < time_ns);
        count
            .checked_sub(1)
            .map_or(0, |last| self.newest[last].revision)
    }

    /// When a client first knew that a revision existed.
    pub(crate) fn since(&self, revision: u64) -> Option<u64> {
        let index = self
            .newest
            .partition_point(|sighting| sighting.revision < revision);
        self.newest.get(index).map(|sighting| sighting.at_ns)
    }

    /// The latest known revision.
    pub(crate) fn last(&self) -> u64 {
        self.newest.last().map_or(0, |sighting| sighting.revision)
    }
}

fn begun(history: &[Record]) -> Vec<Sighting> {
    let wrote = history
        .iter()
        .filter(|record| CallResponse::of(record).is_some_and(|said| said.wrote()));
    let mut begun: Vec<Sighting> = wrote
        .filter_map(|record| {
            Some(Sighting {
                at_ns: record.start_ns,
                revision: record.answer()?.revision,
            })
        })
        .collect();
    begun.sort_unstable_by_key(|write| write.at_ns);
    let mut oldest = u64::MAX;
    for write in begun.iter_mut().rev() {
        oldest = oldest.min(write.revision);
        write.revision = oldest;
    }
    begun
}

/// The acknowledged write that created each revision. Returns an error if two writes have the same
/// revision.
pub(super) fn writers(history: &[Record]) -> Result<HashMap<u64, usize>, String> {
    let mut writers: HashMap<u64, usize> = HashMap::new();
    for (index, record) in history.iter().enumerate() {
        let (Some(answer), Some(said)) = (record.answer(), CallResponse::of(record)) else {
            continue;
        };
        if said.wrote()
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
/// with what clients knew when the operation began.
pub(super) fn real_time(history: &[Record], known: &Known) -> Result<u64, String> {
    let mut checked = 0;
    for record in history {
        let Some(answer) = record.answer() else {
            continue;
        };
        if Call::of(&record.request).is_none() {
            continue;
        }
        let Some(said) = CallResponse::of(record) else {
            return Err(format!(
                "the response does not match the request:\n{record}"
            ));
        };
        if record.request.is_serializable() {
            continue;
        }
        checked += 1;
        let known_before = known.before(record.start_ns);
        let least = known_before + u64::from(said.wrote());
        if answer.revision < least {
            return Err(format!(
                "revision {known_before} was known before the start of an operation that returned {}:\n{}\n{record}",
                answer.revision,
                evidence(history, record.start_ns, least)
            ));
        }
    }
    Ok(checked)
}

/// An operation that proves that a revision was known before a time.
fn evidence(history: &[Record], before_ns: u64, least: u64) -> String {
    let knew = |record: &&Record| {
        record.answer().is_some_and(|answer| match &answer.reply {
            Reply::Watch { responses, .. } => responses
                .iter()
                .any(|seen| seen.at_ns < before_ns && seen.revision + 1 >= least),
            _ => record.end_ns < before_ns && answer.revision + 1 >= least,
        })
    };
    history
        .iter()
        .filter(knew)
        .max_by_key(|record| record.answer().map(|answer| answer.revision))
        .map_or_else(String::new, ToString::to_string)
}

/// A change that a client saw at a revision which no acknowledged write created: the key and its
/// new value, or `None` if the key was deleted.
#[derive(Debug, Clone, Copy)]
pub(super) struct Trace<'a> {
    pub(super) key: &'a str,
    pub(super) put: Option<&'a str>,
}

/// The changes that clients saw at revisions which no acknowledged write created.
pub(super) fn traces<'a>(
    history: &'a [Record],
    writers: &HashMap<u64, usize>,
) -> HashMap<u64, Vec<Trace<'a>>> {
    let mut traces: HashMap<u64, Vec<Trace<'a>>> = HashMap::new();
    let mut see = |revision: u64, trace: Trace<'a>| {
        if !writers.contains_key(&revision) {
            let seen = traces.entry(revision).or_default();
            if seen.iter().all(|other| other.key != trace.key) {
                seen.push(trace);
            }
        }
    };
    for record in history {
        let kvs = |kvs: &'a [KeyValue], see: &mut dyn FnMut(u64, Trace<'a>)| {
            for kv in kvs {
                see(kv.mod_revision, Trace::of(kv));
            }
        };
        match record.answer().map(|answer| &answer.reply) {
            Some(Reply::Read(seen)) => kvs(seen, &mut see),
            Some(Reply::Txn(reply)) => {
                for result in &reply.results {
                    if let OpReply::Read(seen) = result {
                        kvs(seen, &mut see);
                    }
                }
            }
            Some(Reply::Lock { key, fencing }) => see(*fencing, Trace { key, put: Some("") }),
            Some(Reply::Watch { responses, .. }) => {
                for event in responses.iter().flat_map(|response| &response.events) {
                    if let Some(prev) = event.prev() {
                        see(prev.mod_revision, Trace::of(prev));
                    }
                    let trace = match event {
                        Event::Put { kv, .. } => Trace::of(kv),
                        Event::Delete { key, .. } => Trace { key, put: None },
                    };
                    see(event.revision(), trace);
                }
            }
            _ => {}
        }
    }
    traces
}

impl<'a> Trace<'a> {
    fn of(kv: &'a KeyValue) -> Trace<'a> {
        Trace {
            key: &kv.key,
            put: Some(&kv.value),
        }
    }
}

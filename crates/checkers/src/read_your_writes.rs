//! Checks that reads on a node, including serializable ones, see every write that this node
//! acknowledged before.

use std::collections::BTreeMap;

use crate::{Check, Outcome, Record, Request, Verdict, history::ANY_ENDPOINT};

/// The endpoint of a client that connects through the balancer, and can therefore reach any node.
pub const BALANCER_ENDPOINT: &str = "the balancer";

/// Part of the error for a read at a revision that the node has not reached yet.
const FUTURE_REVISION_ERROR: &str = "future revision";

/// Returns `None` if no read follows a write that the same node acknowledged. Records that do not
/// name their node are ignored.
pub(crate) fn check(history: &[Record]) -> Option<Check> {
    let mut records_by_node: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
    for record in history
        .iter()
        .filter(|record| record.endpoint != ANY_ENDPOINT && record.endpoint != BALANCER_ENDPOINT)
    {
        records_by_node
            .entry(&record.endpoint)
            .or_default()
            .push(record);
    }

    let mut checked = 0;
    let mut violations = Vec::new();
    for records in records_by_node.into_values() {
        let latest_writes = latest_write_by_time(&records);
        for read in records
            .into_iter()
            .filter(|record| is_read(&record.request))
        {
            let earlier_count =
                latest_writes.partition_point(|(end_ns, _)| *end_ns < read.start_ns);
            let Some(&(_, write)) = latest_writes[..earlier_count].last() else {
                continue;
            };

            checked += 1;
            if is_stale_read(read, write) {
                violations.push(explain(read, write));
            }
        }
    }

    (checked > 0).then(|| Check {
        checker: "reads see all writes acknowledged by the same node".into(),
        checked,
        of: "reads".into(),
        verdict: match violations.into_iter().next() {
            None => Verdict::Ok,
            Some(explanation) => Verdict::Violation { explanation },
        },
    })
}

/// For each write that a node acknowledged, in time order: the time of the acknowledgement, and the
/// write with the highest revision that the node had acknowledged by then.
fn latest_write_by_time<'a>(records: &[&'a Record]) -> Vec<(u64, &'a Record)> {
    let mut writes: Vec<&Record> = records
        .iter()
        .copied()
        .filter(|record| is_write(&record.request) && record.answer().is_some())
        .collect();
    writes.sort_by_key(|record| record.end_ns);

    let mut latest: Option<&Record> = None;
    let mut latest_writes = Vec::with_capacity(writes.len());
    for write in writes {
        if response_revision(write) >= latest.map_or(0, response_revision) {
            latest = Some(write);
        }
        if let Some(latest) = latest {
            latest_writes.push((write.end_ns, latest));
        }
    }
    latest_writes
}

fn response_revision(record: &Record) -> u64 {
    record.answer().map_or(0, |answer| answer.revision)
}

fn is_write(request: &Request) -> bool {
    matches!(
        request,
        Request::Put { .. }
            | Request::Delete { .. }
            | Request::CompareAndSet { .. }
            | Request::Txn(_)
            | Request::SetAdd { .. }
    )
}

fn is_read(request: &Request) -> bool {
    matches!(request, Request::Read { .. } | Request::SetRead { .. })
}

/// Whether the node had not reached the revision of `write` when it handled `read`: it answered
/// with an older revision, or rejected a revision up to that of the write as a future one.
fn is_stale_read(read: &Record, write: &Record) -> bool {
    match (&read.outcome, &read.request) {
        (Outcome::Ok(answer), _) => answer.revision < response_revision(write),
        (
            Outcome::Failed(error),
            Request::Read {
                revision: Some(read_revision),
                ..
            },
        ) => error.contains(FUTURE_REVISION_ERROR) && *read_revision <= response_revision(write),
        _ => false,
    }
}

fn explain(read: &Record, write: &Record) -> String {
    format!(
        "{} acknowledged a write at revision {}, but later answered {:?} with {:?}",
        read.endpoint,
        response_revision(write),
        read.request,
        read.outcome
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Answer, Reply, history::Keys};

    const READ_START_NS: u64 = 5;
    /// The revision argument of a read of the current state.
    const CURRENT: Option<u64> = None;

    fn record(endpoint: &str, start_ns: u64, request: Request, outcome: Outcome) -> Record {
        Record {
            client: 1,
            endpoint: endpoint.into(),
            start_ns,
            end_ns: start_ns + 1,
            request,
            outcome,
        }
    }

    /// A put that `endpoint` acknowledged with `revision`.
    fn put(endpoint: &str, start_ns: u64, revision: u64) -> Record {
        let request = Request::Put {
            key: "k".into(),
            value: revision.to_string(),
            lease: None,
        };
        let reply = Reply::Put;
        record(
            endpoint,
            start_ns,
            request,
            Outcome::Ok(Answer { revision, reply }),
        )
    }

    fn read(endpoint: &str, start_ns: u64, read_revision: Option<u64>, outcome: Outcome) -> Record {
        let request = Request::Read {
            keys: Keys::Key("k".into()),
            serializable: true,
            revision: read_revision,
        };
        record(endpoint, start_ns, request, outcome)
    }

    fn answered_at_revision(revision: u64) -> Outcome {
        let reply = Reply::Read(Vec::new());
        Outcome::Ok(Answer { revision, reply })
    }

    fn verdict(history: &[Record]) -> Verdict {
        check(history)
            .expect("the history has reads to check")
            .verdict
    }

    #[test]
    fn stale_read_on_another_node_is_allowed() {
        let history = [
            put("n1", 0, 7),
            put("n2", 0, 3),
            read("n2", READ_START_NS, CURRENT, answered_at_revision(3)),
        ];
        assert_eq!(verdict(&history), Verdict::Ok);

        // It is not known which nodes handled these requests.
        assert_eq!(
            check(&[
                put(ANY_ENDPOINT, 0, 7),
                read(
                    ANY_ENDPOINT,
                    READ_START_NS,
                    CURRENT,
                    answered_at_revision(3)
                )
            ]),
            None
        );

        // The read and the write were concurrent.
        assert_eq!(
            check(&[
                put("n1", READ_START_NS, 7),
                read("n1", READ_START_NS, CURRENT, answered_at_revision(3))
            ]),
            None
        );
    }

    #[test]
    fn stale_read_on_the_acknowledging_node_is_a_violation() {
        let stale_read = [
            put("n1", 0, 7),
            put("n1", 2, 6),
            read("n1", READ_START_NS, CURRENT, answered_at_revision(6)),
        ];
        assert!(matches!(verdict(&stale_read), Verdict::Violation { .. }));

        let rejected =
            Outcome::Failed("etcdserver: mvcc: required revision is a future revision".into());
        let acknowledged_revision = [
            put("n1", 0, 7),
            read("n1", READ_START_NS, Some(7), rejected.clone()),
        ];
        assert!(matches!(
            verdict(&acknowledged_revision),
            Verdict::Violation { .. }
        ));

        let future_revision = [
            put("n1", 0, 7),
            read("n1", READ_START_NS, Some(8), rejected),
        ];
        assert_eq!(verdict(&future_revision), Verdict::Ok);
    }
}

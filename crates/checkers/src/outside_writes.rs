//! Writes of clients that are not part of the history, such as web apps.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The revisions that clients outside the history created, according to a watch on the whole store.
/// The default stands for a watch that covered no revision, so any revision may be theirs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutsideWrites {
    /// The watch began after this revision.
    pub after: u64,
    /// The last revision that the watch delivered.
    pub through: u64,
    /// The revisions that changed a key outside the history.
    pub revisions: BTreeSet<u64>,
}

impl OutsideWrites {
    /// Whether a client outside the history can have created this revision. That includes all
    /// revisions that the watch did not cover.
    pub(crate) fn may_include(&self, revision: u64) -> bool {
        revision <= self.after || revision > self.through || self.revisions.contains(&revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Answer, Outcome, Record, Reply, Request, Settings};

    fn put_at_revision(revision: u64) -> Record {
        Record {
            client: 1,
            endpoint: "n1".into(),
            start_ns: 10 * revision,
            end_ns: 10 * revision + 1,
            request: Request::Put {
                key: "k".into(),
                value: revision.to_string(),
                lease: None,
            },
            outcome: Outcome::Ok(Answer {
                revision,
                reply: Reply::Put,
            }),
        }
    }

    #[test]
    fn unexplained_revision_is_a_violation_despite_outside_writes() {
        let settings = Settings {
            operations_min: 0,
            // Clients outside the history also write to the cluster.
            strangers: true,
            ..Settings::default()
        };

        // The history lacks revisions 3 and 4. Each must be a known outside write, or come after
        // the end of the watch.
        for (last_watched_revision, revisions, should_pass) in [
            (5, vec![3, 4], true),
            (5, vec![3], false),
            (3, vec![3], true),
        ] {
            let outside = OutsideWrites {
                after: 1,
                through: last_watched_revision,
                revisions: revisions.into_iter().collect(),
            };

            let report = crate::check_with_outside_writes(
                &[put_at_revision(2), put_at_revision(5)],
                &settings,
                &outside,
            );
            assert_eq!(report.passed(), should_pass, "{outside:?}: {report}");
        }
    }
}

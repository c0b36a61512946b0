//! Detects interference with the demo's continuous consistency check. That check runs its workload
//! in rounds of a few seconds, each with its own keys. If another client changes those keys, the
//! round's history cannot be checked.
//!
//! The store records the author of each revision, including puts, deletions, undos and lease
//! revocations through any API. Only a revision whose author is another client counts as
//! interference. A write that the store loses, repeats or corrupts, or a lease that expires early,
//! is therefore still reported as a violation.

use std::fmt;

use kv_client::{Client, Error, HistoryRequest, When};
use kv_proto::history::Author;
use quorate_checkers::history::{Record, Request};

use crate::workload::CHECKER_ADDRESS;

/// Revisions per request, the most that a node returns.
const PAGE_REVISIONS: usize = 1000;

/// What another client did during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disturbance {
    /// Another client changed keys of the round at this revision.
    Change(i64),
    /// A compaction up to this revision erased authors, and events that watches may have needed.
    Compaction(i64),
}

impl fmt::Display for Disturbance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (cause, revision) = match self {
            Disturbance::Change(revision) => ("another client changed its keys", revision),
            Disturbance::Compaction(revision) => ("the history was compacted", revision),
        };
        write!(
            f,
            "The checker skipped a round, because {cause} at revision {revision}."
        )
    }
}

/// Looks for interference with a finished round, whose keys begin with `prefix`.
pub(super) async fn find(
    client: &Client,
    prefix: &str,
    round_history: &[Record],
) -> Result<Option<Disturbance>, Error> {
    if let Some(revision) = find_change_by_other_client(client, prefix).await? {
        return Ok(Some(Disturbance::Change(revision)));
    }

    // Compactions are checked second, because one may have erased a change during the search above.
    // Any history response has the compacted revision.
    let request = HistoryRequest::key(prefix.to_owned());
    let compacted_revision = client.history(&request).await?.compacted;
    let is_round_compacted = first_revision(round_history)
        .is_some_and(|first| first < compacted_revision.cast_unsigned());
    Ok(is_round_compacted.then_some(Disturbance::Compaction(compacted_revision)))
}

/// The latest revision at which another client changed a key with this prefix.
async fn find_change_by_other_client(client: &Client, prefix: &str) -> Result<Option<i64>, Error> {
    let mut request = HistoryRequest::prefix(prefix.to_owned());
    request.limit = PAGE_REVISIONS;
    // List no changed keys for each revision: only the authors are needed.
    request.keys = 0;

    loop {
        let page = client.history(&request).await?;
        if let Some(change) = page
            .revisions
            .iter()
            .find(|change| is_other_client(&change.author))
        {
            return Ok(Some(change.revision));
        }

        // Pages go from the newest revision to the oldest.
        let Some(next) = page.next else {
            return Ok(None);
        };
        request.until = Some(When::Revision(next));
    }
}

/// Whether the author is a client other than the checked workload, whose writes are recorded as
/// coming from `CHECKER_ADDRESS`.
fn is_other_client(author: &Author) -> bool {
    author.kind == "client" && author.address.as_deref() != Some(CHECKER_ADDRESS)
}

/// The revision at which a round began; `None` if no response shows it. Reads do not count: a stale
/// read could return a revision from before an old compaction, and the round would be skipped
/// instead of reported.
fn first_revision(round_history: &[Record]) -> Option<u64> {
    round_history
        .iter()
        .filter(|record| {
            matches!(
                record.request,
                Request::Put { .. } | Request::LeaseGrant { .. } | Request::Watch { .. }
            )
        })
        .filter_map(|record| Some(record.answer()?.revision))
        // The record of a watch that was interrupted and never resumed has revision 0.
        .filter(|revision| *revision > 0)
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_client_is_a_foreign_author() {
        for (kind, address, expected) in [
            ("client", Some("127.0.0.1"), true),
            ("client", Some(CHECKER_ADDRESS), false),
            ("lease", None, false),
            ("node", None, false),
            ("unknown", None, false),
        ] {
            let mut author = Author::default();
            author.kind = kind.to_owned();
            author.address = address.map(str::to_owned);
            assert_eq!(
                is_other_client(&author),
                expected,
                "{kind} from {address:?}"
            );
        }
    }
}

//! Headers that identify the log history of a call's sender, for fork detection. Releases before
//! 0.1.4 neither send nor read them.
//!
//! Term numbers can repeat after a fork, so each leader draws a random ID for its term. A
//! `LogSummary` lists a log's terms with these IDs.

use tonic::{
    Request, Status,
    metadata::{MetadataMap, MetadataValue},
};

use crate::{
    consensus::raft::term_history::{ForkError, TermHistory},
    format::types::LogSummary,
};

/// The summary of the sender's log, as JSON. It is sent with votes and snapshots, and once for each
/// stream of entries or heartbeats.
const SUMMARY_HEADER: &str = "quorate-log";
/// The random ID of the term whose leader the sender follows, in decimal. It is sent with requests
/// to the leader, which are too frequent for a summary.
const TERM_ID_HEADER: &str = "quorate-term-id";

/// With `FailedPrecondition`, the caller knows that the call was not executed, and pauses before
/// the next one.
impl From<ForkError> for Status {
    fn from(forked: ForkError) -> Status {
        Status::failed_precondition(forked.to_string())
    }
}

/// Whether a peer has refused a call because of [`ForkError`].
pub(crate) fn is_fork_rejection(status: &Status) -> bool {
    status.code() == tonic::Code::FailedPrecondition && status.message() == ForkError.to_string()
}

pub(crate) fn set_summary(headers: &mut MetadataMap, summary: Option<&LogSummary>) {
    let Some(summary) = summary else { return };
    let json = serde_json::to_string(summary).expect("a summary has only numbers");
    let value = MetadataValue::try_from(json).expect("its JSON is printable ASCII");
    headers.insert(SUMMARY_HEADER, value);
}

/// A request that carries the summary of the sender's log.
pub(crate) fn request_with_summary<T>(message: T, summary: Option<&LogSummary>) -> Request<T> {
    let mut request = Request::new(message);
    set_summary(request.metadata_mut(), summary);
    request
}

/// The summary of the sender's log, if it has sent one.
///
/// # Errors
/// If it cannot be decoded.
pub(crate) fn read_summary(headers: &MetadataMap) -> Result<Option<LogSummary>, Status> {
    let header = headers.get(SUMMARY_HEADER);
    let summary = header
        .map(|json| serde_json::from_slice(json.as_bytes()))
        .transpose();
    summary.map_err(|error| Status::failed_precondition(format!("{SUMMARY_HEADER}: {error}")))
}

/// Builds a request that only the leader followed by this node may answer.
pub(crate) fn request_for_leader<T>(message: T, history: &TermHistory) -> Request<T> {
    let mut request = Request::new(message);
    request
        .metadata_mut()
        .insert(TERM_ID_HEADER, history.followed_term_id().into());
    request
}

/// Checks that the sender of a request has accepted the current leader. A member that remembers
/// this node as its leader from another history would otherwise get a read index that means nothing
/// in its own log.
///
/// # Errors
/// If the sender follows another term. The sender tries again, which succeeds once a heartbeat has
/// reached it.
pub(crate) fn require_caller_follows_leader<T>(
    request: &Request<T>,
    history: &TermHistory,
) -> Result<(), Status> {
    test_only_bug!("terms-trusted" => return Ok(()));
    let Some(header) = request.metadata().get(TERM_ID_HEADER) else {
        return Ok(());
    };

    let term_id = header.to_str().ok().and_then(|id| id.parse().ok());
    if term_id == Some(history.followed_term_id()) {
        return Ok(());
    }
    Err(Status::failed_precondition(
        "the caller does not follow the current leader",
    ))
}

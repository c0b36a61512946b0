//! openraft's requests to peers, and their responses.

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::{Deserialize, Serialize};

use super::{
    Form, FormatError, Record,
    entry::EntryForm,
    frame,
    member::{MemberV1, MemberV2},
    versions,
    vote::{LogIdV1, VoteV1},
};
use crate::format::types::{Member, TypeConfig, Vote};

#[derive(Serialize, Deserialize)]
struct AppendForm<M, C = Bytes> {
    vote: VoteV1,
    prev_log_id: Option<LogIdV1>,
    entries: Vec<EntryForm<M, C>>,
    leader_commit: Option<LogIdV1>,
}

impl<M: Form<Member>> Form<AppendEntriesRequest<TypeConfig>> for AppendForm<M> {
    fn of(request: &AppendEntriesRequest<TypeConfig>) -> Option<AppendForm<M>> {
        Some(AppendForm {
            vote: Form::of(&request.vote)?,
            prev_log_id: Form::of(&request.prev_log_id)?,
            entries: Form::of(&request.entries)?,
            leader_commit: Form::of(&request.leader_commit)?,
        })
    }

    fn value(self) -> Result<AppendEntriesRequest<TypeConfig>, FormatError> {
        Ok(AppendEntriesRequest {
            vote: self.vote.value()?,
            prev_log_id: self.prev_log_id.value()?,
            entries: self.entries.value()?,
            leader_commit: self.leader_commit.value()?,
        })
    }
}

versions!(AppendEntriesRequest<TypeConfig> { 1 => AppendForm<MemberV1>, 2 => AppendForm<MemberV2> });

/// Reads an AppendEntries request without copying its commands: the log copies them when it appends
/// them.
///
/// # Errors
/// See [`FormatError`].
pub(crate) fn decode_append(
    frame: &Bytes,
) -> Result<AppendEntriesRequest<TypeConfig>, FormatError> {
    let (version, body) = frame::open(frame)?;
    if version != 1 {
        return AppendEntriesRequest::from_body(version, body);
    }
    let view: AppendForm<MemberV1, &[u8]> = frame::read(body)?;
    let form = AppendForm {
        vote: view.vote,
        prev_log_id: view.prev_log_id,
        entries: view
            .entries
            .into_iter()
            .map(|entry| entry.sharing(frame))
            .collect(),
        leader_commit: view.leader_commit,
    };
    form.value()
}

#[derive(Serialize, Deserialize)]
enum AppendAnswerV1 {
    /// The last entry up to which the follower's log matches the leader's.
    Matches(Option<LogIdV1>),
    Refused(AppendRefusedV1),
}

#[derive(Serialize, Deserialize)]
enum AppendRefusedV1 {
    Conflict(LogIdV1),
    HigherVote(VoteV1),
}

impl Form<AppendResult<TypeConfig>> for AppendAnswerV1 {
    fn of(answer: &AppendResult<TypeConfig>) -> Option<AppendAnswerV1> {
        Some(match answer {
            Ok(matches) => AppendAnswerV1::Matches(Form::of(matches)?),
            // Without the hint, the leader finds the last common entry by bisection.
            Err(AppendError::Conflict { log_id, .. }) => {
                AppendAnswerV1::Refused(AppendRefusedV1::Conflict(Form::of(log_id)?))
            }
            Err(AppendError::HigherVote(vote)) => {
                AppendAnswerV1::Refused(AppendRefusedV1::HigherVote(Form::of(vote)?))
            }
        })
    }

    fn value(self) -> Result<AppendResult<TypeConfig>, FormatError> {
        Ok(match self {
            AppendAnswerV1::Matches(matches) => Ok(matches.value()?),
            AppendAnswerV1::Refused(AppendRefusedV1::Conflict(id)) => Err(AppendError::Conflict {
                log_id: id.value()?,
                hint: None,
            }),
            AppendAnswerV1::Refused(AppendRefusedV1::HigherVote(vote)) => {
                Err(AppendError::HigherVote(vote.value()?))
            }
        })
    }
}

versions!(AppendResult<TypeConfig> { 1 => AppendAnswerV1 });

#[derive(Serialize, Deserialize)]
struct VoteRequestV1 {
    vote: VoteV1,
    last_log_id: Option<LogIdV1>,
    leadership_transfer: bool,
}

impl Form<VoteRequest<TypeConfig>> for VoteRequestV1 {
    fn of(request: &VoteRequest<TypeConfig>) -> Option<VoteRequestV1> {
        Some(VoteRequestV1 {
            vote: Form::of(&request.vote)?,
            last_log_id: Form::of(&request.last_log_id)?,
            leadership_transfer: request.leadership_transfer_from.is_some(),
        })
    }

    fn value(self) -> Result<VoteRequest<TypeConfig>, FormatError> {
        let vote: Vote = self.vote.value()?;
        Ok(VoteRequest {
            vote,
            last_log_id: self.last_log_id.value()?,
            leadership_transfer_from: self.leadership_transfer.then(|| predecessor(&vote)),
        })
    }
}

/// The leader that has handed over to a candidate. A request does not name it, but it can only be
/// that of the previous term.
pub(crate) fn predecessor(candidate: &Vote) -> Vote {
    Vote::new_committed(candidate.leader_id.term.saturating_sub(1), 0)
}

versions!(VoteRequest<TypeConfig> { 1 => VoteRequestV1 });

#[derive(Serialize, Deserialize)]
struct VoteAnswerV1 {
    vote: VoteV1,
    granted: bool,
    last_log_id: Option<LogIdV1>,
}

impl Form<VoteResponse<TypeConfig>> for VoteAnswerV1 {
    fn of(answer: &VoteResponse<TypeConfig>) -> Option<VoteAnswerV1> {
        Some(VoteAnswerV1 {
            vote: Form::of(&answer.vote)?,
            granted: answer.vote_granted,
            last_log_id: Form::of(&answer.last_log_id)?,
        })
    }

    fn value(self) -> Result<VoteResponse<TypeConfig>, FormatError> {
        Ok(VoteResponse {
            vote: self.vote.value()?,
            vote_granted: self.granted,
            last_log_id: self.last_log_id.value()?,
        })
    }
}

versions!(VoteResponse<TypeConfig> { 1 => VoteAnswerV1 });

#[derive(Serialize, Deserialize)]
struct TransferV1 {
    from: VoteV1,
    to: u64,
    last_log_id: Option<LogIdV1>,
}

impl Form<TransferLeaderRequest<TypeConfig>> for TransferV1 {
    fn of(request: &TransferLeaderRequest<TypeConfig>) -> Option<TransferV1> {
        Some(TransferV1 {
            from: Form::of(request.from_leader())?,
            to: *request.to_node_id(),
            last_log_id: Form::of(&request.last_log_id().copied())?,
        })
    }

    fn value(self) -> Result<TransferLeaderRequest<TypeConfig>, FormatError> {
        let last_log_id = self.last_log_id.value()?;
        Ok(TransferLeaderRequest::new(
            self.from.value()?,
            self.to,
            last_log_id,
        ))
    }
}

versions!(TransferLeaderRequest<TypeConfig> { 1 => TransferV1 });

#[derive(Serialize, Deserialize)]
enum TransferAnswerV1 {
    Done,
    Refused(TransferRefusedV1),
}

#[derive(Serialize, Deserialize)]
enum TransferRefusedV1 {
    VoteChanged {
        expected: VoteV1,
        actual: VoteV1,
    },
    LogNotFlushed {
        expected: Option<LogIdV1>,
        actual: Option<LogIdV1>,
    },
}

impl Form<TransferLeaderResponse<TypeConfig>> for TransferAnswerV1 {
    fn of(answer: &TransferLeaderResponse<TypeConfig>) -> Option<TransferAnswerV1> {
        Some(TransferAnswerV1::Refused(match answer {
            Ok(()) => return Some(TransferAnswerV1::Done),
            Err(TransferLeaderError::VoteChanged { expected, actual }) => {
                TransferRefusedV1::VoteChanged {
                    expected: Form::of(expected)?,
                    actual: Form::of(actual)?,
                }
            }
            Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
                TransferRefusedV1::LogNotFlushed {
                    expected: Form::of(expected)?,
                    actual: Form::of(actual)?,
                }
            }
        }))
    }

    fn value(self) -> Result<TransferLeaderResponse<TypeConfig>, FormatError> {
        Ok(Err(match self {
            TransferAnswerV1::Done => return Ok(Ok(())),
            TransferAnswerV1::Refused(TransferRefusedV1::VoteChanged { expected, actual }) => {
                TransferLeaderError::VoteChanged {
                    expected: expected.value()?,
                    actual: actual.value()?,
                }
            }
            TransferAnswerV1::Refused(TransferRefusedV1::LogNotFlushed { expected, actual }) => {
                TransferLeaderError::LogNotFlushed {
                    expected: expected.value()?,
                    actual: actual.value()?,
                }
            }
        }))
    }
}

versions!(TransferLeaderResponse<TypeConfig> { 1 => TransferAnswerV1 });

/// The vote of the node that received a snapshot.
#[derive(Serialize, Deserialize)]
struct SnapshotAnswerV1(VoteV1);

impl Form<SnapshotResponse<TypeConfig>> for SnapshotAnswerV1 {
    fn of(answer: &SnapshotResponse<TypeConfig>) -> Option<SnapshotAnswerV1> {
        Some(SnapshotAnswerV1(Form::of(&answer.vote)?))
    }

    fn value(self) -> Result<SnapshotResponse<TypeConfig>, FormatError> {
        Ok(SnapshotResponse::new(self.0.value()?))
    }
}

versions!(SnapshotResponse<TypeConfig> { 1 => SnapshotAnswerV1 });

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::{encode, samples};

    #[test]
    fn every_append_comes_back() {
        for request in samples::appends() {
            let frame = encode(&request).unwrap();
            assert_eq!(encode(&decode_append(&frame).unwrap()).unwrap(), frame);
        }
    }
}

//! Errors of membership changes and of the Maintenance service.

use http::StatusCode as Http;
use kv_proto::internals::messages;
use tonic::Code;

use super::{ErrorInfo, NO_LEADER, not_executed, outcome_unknown};
use crate::cluster::membership::{changes::ChangeError, rules::Refusal};

/// Why a call of the Maintenance service was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MaintenanceError {
    /// Only the leader can transfer leadership.
    #[error("not leader")]
    NotLeader,
    /// The new leader must be a voter.
    #[error("bad leader transferee")]
    BadTransferee,
    /// The new leader has not taken over in time, but still may.
    #[error("leader transfer took too long")]
    TransferTimedOut,
    /// The version to downgrade to is malformed.
    #[error("wrong version format")]
    MalformedDowngradeVersion,
    /// There is no release to downgrade to.
    #[error("invalid downgrade target")]
    InvalidDowngradeTarget,
    /// There is no downgrade to cancel.
    #[error("no downgrade")]
    NoDowngrade,
    /// The request has an unknown action.
    #[error("unknown action")]
    UnknownAction,
    /// An open snapshot keeps compacted data on disk.
    #[error("a snapshot is being read")]
    SnapshotInProgress,
    /// The store needs more space on the disk of this node.
    #[error("the disk is full")]
    DiskFull,
}

pub(super) fn change_error_info(error: &ChangeError) -> ErrorInfo {
    match error {
        ChangeError::Refused(refusal) => rejected_change_info(*refusal),
        ChangeError::NoLeader => NO_LEADER,
        ChangeError::Unknown => outcome_unknown("timed_out", "etcdserver: request timed out"),
    }
}

fn rejected_change_info(refusal: Refusal) -> ErrorInfo {
    let conflict =
        |name, message| not_executed(Code::FailedPrecondition, Http::CONFLICT, name, message);

    match refusal {
        Refusal::PeerUrlsExist => {
            conflict("peer_urls_exist", "etcdserver: Peer URLs already exists")
        }
        Refusal::BadUrls => not_executed(
            Code::InvalidArgument,
            Http::BAD_REQUEST,
            "bad_urls",
            "etcdserver: given member URLs are invalid",
        ),
        Refusal::IdExists => conflict("member_exists", "etcdserver: member ID already exist"),
        Refusal::NotFound => not_executed(
            Code::NotFound,
            Http::NOT_FOUND,
            "member_not_found",
            "etcdserver: member not found",
        ),
        Refusal::NotLearner => conflict(
            "not_learner",
            "etcdserver: can only promote a learner member",
        ),
        Refusal::LearnerNotReady => conflict(
            "learner_not_ready",
            "etcdserver: can only promote a learner member which is in sync with leader",
        ),
        Refusal::TooManyLearners => conflict(
            "too_many_learners",
            "etcdserver: too many learner members in cluster",
        ),
        // etcd has no gRPC code for this error.
        Refusal::NotEnoughStarted => not_executed(
            Code::Unknown,
            Http::CONFLICT,
            "not_enough_started",
            "etcdserver: re-configuration failed due to not enough started members",
        ),
        Refusal::Unhealthy => not_executed(
            Code::Unavailable,
            Http::SERVICE_UNAVAILABLE,
            "unhealthy",
            messages::UNHEALTHY,
        ),
        Refusal::TooFewVoters => conflict(
            "too_few_voters",
            "fewer voters than --min-voters would be left, and no learner can take this one's place",
        ),
    }
}

pub(super) fn maintenance_error_info(error: MaintenanceError) -> ErrorInfo {
    let conflict =
        |name, message| not_executed(Code::FailedPrecondition, Http::CONFLICT, name, message);
    let invalid =
        |name, message| not_executed(Code::InvalidArgument, Http::BAD_REQUEST, name, message);

    match error {
        MaintenanceError::NotLeader => conflict("not_leader", messages::NOT_LEADER),
        MaintenanceError::BadTransferee => {
            conflict("bad_transferee", "etcdserver: bad leader transferee")
        }
        MaintenanceError::TransferTimedOut => outcome_unknown(
            "transfer_timed_out",
            "etcdserver: request timed out, leader transfer took too long",
        ),
        MaintenanceError::MalformedDowngradeVersion => invalid(
            "downgrade_format",
            "etcdserver: wrong downgrade target version format",
        ),
        MaintenanceError::InvalidDowngradeTarget => invalid(
            "downgrade_target",
            "etcdserver: invalid downgrade target version",
        ),
        MaintenanceError::NoDowngrade => {
            conflict("no_downgrade", "etcdserver: no inflight downgrade job")
        }
        MaintenanceError::UnknownAction => not_executed(
            Code::Unknown,
            Http::BAD_REQUEST,
            "unknown_action",
            "etcdserver: unknown method",
        ),
        MaintenanceError::SnapshotInProgress => not_executed(
            Code::ResourceExhausted,
            Http::CONFLICT,
            "snapshot_read",
            messages::SNAPSHOT_BEING_READ,
        ),
        MaintenanceError::DiskFull => not_executed(
            Code::ResourceExhausted,
            Http::INSUFFICIENT_STORAGE,
            "disk_full",
            messages::DISK_FULL,
        ),
    }
}

#[cfg(test)]
pub(super) fn all_errors() -> Vec<super::ApiError> {
    use super::ApiError;

    let refusals = [
        Refusal::PeerUrlsExist,
        Refusal::BadUrls,
        Refusal::IdExists,
        Refusal::NotFound,
        Refusal::NotLearner,
        Refusal::LearnerNotReady,
        Refusal::TooManyLearners,
        Refusal::NotEnoughStarted,
        Refusal::Unhealthy,
        Refusal::TooFewVoters,
    ];
    let maintenance_errors = [
        MaintenanceError::NotLeader,
        MaintenanceError::BadTransferee,
        MaintenanceError::TransferTimedOut,
        MaintenanceError::MalformedDowngradeVersion,
        MaintenanceError::InvalidDowngradeTarget,
        MaintenanceError::NoDowngrade,
        MaintenanceError::UnknownAction,
        MaintenanceError::SnapshotInProgress,
        MaintenanceError::DiskFull,
    ];
    let change_errors = [ChangeError::NoLeader, ChangeError::Unknown];

    let mut errors: Vec<ApiError> = change_errors.map(ApiError::from).into();
    errors.extend(refusals.map(|refusal| ApiError::from(ChangeError::from(refusal))));
    errors.extend(maintenance_errors.map(ApiError::from));
    errors
}

#[cfg(test)]
mod tests {
    use super::{super::ApiError, *};

    #[test]
    fn texts_match_those_of_refusals() {
        for error in all_errors() {
            if let ApiError::Membership(ChangeError::Refused(refusal)) = error {
                assert_eq!(rejected_change_info(refusal).message, refusal.to_string());
            }
        }
    }
}

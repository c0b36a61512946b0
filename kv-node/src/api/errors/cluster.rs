//! Errors of membership changes and of the Maintenance service.

use super::{ErrorInfo, table};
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
    /// The leader does not erase its log while a member lacks entries.
    #[error("a member needs the log")]
    LogNeeded,
    /// The erasure of the log has begun, and may still complete.
    #[error("the log is not erased yet")]
    LogNotErased,
}

pub(super) fn change_error_info(error: &ChangeError) -> ErrorInfo {
    match error {
        ChangeError::Refused(refusal) => rejected_change_info(*refusal),
        ChangeError::NoLeader => table::NO_LEADER,
        ChangeError::Unknown => table::WRITE_TIMED_OUT,
    }
}

fn rejected_change_info(refusal: Refusal) -> ErrorInfo {
    match refusal {
        Refusal::PeerUrlsExist => table::PEER_URLS_EXIST,
        Refusal::BadUrls => table::BAD_URLS,
        Refusal::IdExists => table::MEMBER_EXISTS,
        Refusal::NotFound => table::MEMBER_NOT_FOUND,
        Refusal::NotLearner => table::NOT_LEARNER,
        Refusal::LearnerNotReady => table::LEARNER_NOT_READY,
        Refusal::TooManyLearners => table::TOO_MANY_LEARNERS,
        Refusal::NotEnoughStarted => table::NOT_ENOUGH_STARTED,
        Refusal::Unhealthy => table::UNHEALTHY,
        Refusal::TooFewVoters => table::TOO_FEW_VOTERS,
    }
}

pub(super) fn maintenance_error_info(error: MaintenanceError) -> ErrorInfo {
    match error {
        MaintenanceError::NotLeader => table::NOT_LEADER,
        MaintenanceError::BadTransferee => table::BAD_TRANSFEREE,
        MaintenanceError::TransferTimedOut => table::TRANSFER_TIMED_OUT,
        MaintenanceError::MalformedDowngradeVersion => table::DOWNGRADE_FORMAT,
        MaintenanceError::InvalidDowngradeTarget => table::DOWNGRADE_TARGET,
        MaintenanceError::NoDowngrade => table::NO_DOWNGRADE,
        MaintenanceError::UnknownAction => table::UNKNOWN_ACTION,
        MaintenanceError::SnapshotInProgress => table::SNAPSHOT_READ,
        MaintenanceError::DiskFull => table::DISK_FULL,
        MaintenanceError::LogNeeded => table::LOG_NEEDED,
        MaintenanceError::LogNotErased => table::LOG_NOT_ERASED,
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
        MaintenanceError::LogNeeded,
        MaintenanceError::LogNotErased,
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

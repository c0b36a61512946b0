//! Identifies the errors to which clients react.
//!
//! Servers send an identifier in the metadata. The message serves as a fallback for etcd, for
//! releases up to 0.1.4, and for types that have no field for an identifier.

use tonic::Status;

use super::{error_metadata::ERROR_HEADER, messages};

/// An error to which clients react.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "see the message with the same name")]
pub enum ErrorCode {
    NoLeader,
    NotLeader,
    NoConnection,
    CatchingUp,
    TooManyRequests,
    TooManyLogins,
    TooManyLeases,
    Unhealthy,
    Corrupt,
    NoSpace,
    DiskFull,
    PrefixQuotaExceeded,
    // Disk space cannot be freed while a backup or snapshot is being read.
    SnapshotBeingRead,
    LogNeeded,
    // The cluster is a standby: a replica of another cluster.
    NotPromoted,
    EmptyKey,
    RequestTooLarge,
    TooManyOperations,
    DuplicateKey,
    StreamSortUnsupported,
    Compacted,
    FutureRevision,
    LeaseNotFound,
    UserEmpty,
    AuthenticationFailed,
    InvalidAuthToken,
    OldAuthRevision,
    AuthNotEnabled,
    PermissionDenied,
    RootUserNotExist,
    RootRoleNotExist,
    TooManyConnections,
    NotForLearners,
    // etcd's error for a feature that the cluster does not support.
    NotCapable,
    // No storage node could take the request, so it was not executed.
    NoBackend,
    NoWebApp,
    UnsupportedProtocol,
    MessageTooLarge,
    ResponseTooLarge,
    HistoryCompacted,
    TooManyChanges,
    NotUpgraded,
    FutureTime,
    TimeUnknown,
    ChangedSinceRevisionToUndo,
    ChangedSincePreview,
    // An earlier attempt has applied a part of the same undo.
    PartlyUndone,
    AlreadyUndone,
    // Concurrent writes keep conflicting with an undo, revert or import.
    RepeatedWriteConflicts,
    UnknownParameter,
}

/// Each error with its identifier and its message.
const ERRORS: &[(ErrorCode, &str, &str)] = &[
    // First, because it quotes a prefix, which can contain another message.
    (
        ErrorCode::PrefixQuotaExceeded,
        "prefix_quota_exceeded",
        messages::PREFIX_QUOTA_EXCEEDED,
    ),
    (
        ErrorCode::MessageTooLarge,
        "message_too_large",
        messages::MESSAGE_TOO_LARGE,
    ),
    (
        ErrorCode::ResponseTooLarge,
        "response_too_large",
        messages::RESPONSE_TOO_LARGE,
    ),
    (
        ErrorCode::HistoryCompacted,
        "history_compacted",
        messages::HISTORY_COMPACTED,
    ),
    (
        ErrorCode::TooManyChanges,
        "too_many_changes",
        messages::TOO_MANY_CHANGES,
    ),
    (
        ErrorCode::NotUpgraded,
        "not_upgraded",
        messages::NOT_UPGRADED,
    ),
    (ErrorCode::FutureTime, "future_time", messages::FUTURE_TIME),
    (
        ErrorCode::TimeUnknown,
        "time_unknown",
        messages::TIME_UNKNOWN,
    ),
    (ErrorCode::NoLeader, "no_leader", messages::NO_LEADER),
    (ErrorCode::NotLeader, "not_leader", messages::NOT_LEADER),
    (
        ErrorCode::NoConnection,
        "no_connection",
        messages::NO_CONNECTION,
    ),
    (ErrorCode::CatchingUp, "catching_up", messages::CATCHING_UP),
    (
        ErrorCode::TooManyRequests,
        "too_many_requests",
        messages::TOO_MANY_REQUESTS,
    ),
    (
        ErrorCode::TooManyLogins,
        "too_many_logins",
        messages::TOO_MANY_LOGINS,
    ),
    (
        ErrorCode::TooManyLeases,
        "too_many_leases",
        messages::TOO_MANY_LEASES,
    ),
    (ErrorCode::Unhealthy, "unhealthy", messages::UNHEALTHY),
    (ErrorCode::Corrupt, "corrupt", messages::CORRUPT),
    (ErrorCode::NoSpace, "no_space", messages::NO_SPACE),
    (ErrorCode::DiskFull, "disk_full", messages::DISK_FULL),
    (
        ErrorCode::SnapshotBeingRead,
        "snapshot_read",
        messages::SNAPSHOT_BEING_READ,
    ),
    (ErrorCode::LogNeeded, "log_needed", messages::LOG_NEEDED),
    (
        ErrorCode::NotPromoted,
        "not_promoted",
        messages::NOT_PROMOTED,
    ),
    (ErrorCode::EmptyKey, "empty_key", messages::EMPTY_KEY),
    (
        ErrorCode::RequestTooLarge,
        "request_too_large",
        messages::REQUEST_TOO_LARGE,
    ),
    (
        ErrorCode::TooManyOperations,
        "too_many_operations",
        messages::TOO_MANY_OPERATIONS,
    ),
    (
        ErrorCode::DuplicateKey,
        "duplicate_key",
        messages::DUPLICATE_KEY,
    ),
    (
        ErrorCode::StreamSortUnsupported,
        "sorted_stream",
        messages::STREAM_SORT_UNSUPPORTED,
    ),
    (ErrorCode::Compacted, "compacted", messages::COMPACTED),
    (
        ErrorCode::FutureRevision,
        "future_revision",
        messages::FUTURE_REVISION,
    ),
    (
        ErrorCode::LeaseNotFound,
        "lease_not_found",
        messages::LEASE_NOT_FOUND,
    ),
    (ErrorCode::UserEmpty, "user_empty", messages::USER_EMPTY),
    (
        ErrorCode::AuthenticationFailed,
        "authentication_failed",
        messages::AUTHENTICATION_FAILED,
    ),
    (
        ErrorCode::InvalidAuthToken,
        "invalid_auth_token",
        messages::INVALID_AUTH_TOKEN,
    ),
    (
        ErrorCode::OldAuthRevision,
        "old_auth_revision",
        messages::OLD_AUTH_REVISION,
    ),
    (
        ErrorCode::AuthNotEnabled,
        "auth_not_enabled",
        messages::AUTH_NOT_ENABLED,
    ),
    (
        ErrorCode::PermissionDenied,
        "permission_denied",
        messages::PERMISSION_DENIED,
    ),
    (
        ErrorCode::RootUserNotExist,
        "root_user_not_exist",
        messages::ROOT_USER_NOT_EXIST,
    ),
    (
        ErrorCode::RootRoleNotExist,
        "root_role_not_exist",
        messages::ROOT_ROLE_NOT_EXIST,
    ),
    (
        ErrorCode::TooManyConnections,
        "too_many_connections",
        messages::TOO_MANY_CONNECTIONS,
    ),
    (
        ErrorCode::NotForLearners,
        "not_for_learners",
        messages::NOT_FOR_LEARNERS,
    ),
    (ErrorCode::NotCapable, "not_capable", messages::NOT_CAPABLE),
    (ErrorCode::NoBackend, "no_backend", messages::NO_NODE),
    (ErrorCode::NoWebApp, "no_web_app", messages::NO_WEB_APP),
    (
        ErrorCode::UnsupportedProtocol,
        "unsupported_protocol",
        messages::GRPC_OVER_HTTP1,
    ),
];

/// Errors of the REST API that share an identifier, `changed` or `bad_query`, and can therefore be
/// recognized only by their messages.
const MESSAGE_ONLY_ERRORS: &[(ErrorCode, &str)] = &[
    (
        ErrorCode::ChangedSinceRevisionToUndo,
        messages::CHANGED_SINCE_REVISION_TO_UNDO,
    ),
    (
        ErrorCode::ChangedSincePreview,
        messages::CHANGED_SINCE_PREVIEW,
    ),
    (ErrorCode::PartlyUndone, messages::PARTLY_UNDONE),
    (ErrorCode::AlreadyUndone, messages::ALREADY_UNDONE),
    (
        ErrorCode::RepeatedWriteConflicts,
        messages::REPEATED_WRITE_CONFLICTS,
    ),
    (ErrorCode::UnknownParameter, messages::UNKNOWN_PARAMETER),
];

impl ErrorCode {
    /// Identifies a server's error by its metadata, or else by its whole message.
    #[must_use]
    pub fn from_status(status: &Status) -> Option<ErrorCode> {
        let name = status.metadata().get(ERROR_HEADER);
        name.and_then(|name| ErrorCode::from_name(name.to_str().ok()?))
            .or_else(|| ErrorCode::from_message(status.message()))
    }

    /// The error with this identifier.
    #[must_use]
    pub fn from_name(name: &str) -> Option<ErrorCode> {
        let row = ERRORS.iter().find(|(_, row_name, _)| *row_name == name);
        row.map(|(code, ..)| *code)
    }

    /// The error with exactly this message.
    #[must_use]
    pub fn from_message(message: &str) -> Option<ErrorCode> {
        let row = ERRORS
            .iter()
            .find(|(_, _, row_message)| *row_message == message);
        row.map(|(code, ..)| *code)
    }

    /// The error whose message occurs in a text. This is no proof that a write was not executed.
    #[must_use]
    pub fn find_in(text: &str) -> Option<ErrorCode> {
        // `MESSAGE_ONLY_ERRORS` come first, because they quote keys, which can contain any other
        // message.
        let errors = ERRORS.iter().map(|&(code, _, message)| (code, message));
        let mut candidates = MESSAGE_ONLY_ERRORS.iter().copied().chain(errors);
        candidates
            .find(|(_, message)| text.contains(message))
            .map(|(code, _)| code)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_and_message_identifies_its_own_error() {
        for &(code, name, message) in ERRORS {
            assert_eq!(ErrorCode::from_name(name), Some(code));
            assert_eq!(ErrorCode::find_in(&format!("a:1: {message}")), Some(code));
        }

        for &(code, message) in MESSAGE_ONLY_ERRORS {
            let text = format!("key {:?} {message}", messages::NO_SPACE);
            assert_eq!(ErrorCode::find_in(&text), Some(code));
        }
    }
}

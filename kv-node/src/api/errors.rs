//! Why an API call can fail, and which row of [`table`] its client gets in each case.

use http::{HeaderMap, HeaderValue};
use kv_core::{AuthError, QuotaViolation, StandbyError};
use kv_proto::internals::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER, UNKNOWN_OUTCOME};
use kv_store::{EngineError, ReadError, StoreFault};
use tonic::{Code, Status, metadata::MetadataMap};

use crate::{
    cluster::membership::changes::ChangeError,
    consensus::read_index::ReadBarrierError,
    format::types::ProposeError,
    security::auth::{LoginError, NoSigningKey, PasswordError},
};

mod cluster;
mod quota;
pub(crate) mod table;
pub(crate) mod transport;

pub(crate) use cluster::MaintenanceError;
pub(crate) use table::{ErrorInfo, ExecutionStatus};

/// Why an API call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The data model rejected the request. Every node would do the same.
    #[error(transparent)]
    Refused(#[from] kv_core::Error),
    /// A write was not committed, or its outcome is unknown.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// A linearizable read could not be confirmed by a quorum.
    #[error(transparent)]
    Read(#[from] ReadBarrierError),
    /// A membership change failed.
    #[error(transparent)]
    Membership(#[from] ChangeError),
    /// A call of the Maintenance service failed.
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// A write exceeds the size limit for requests.
    #[error("request too large")]
    RequestTooLarge,
    /// A write would exceed the quota of a prefix.
    #[error("prefix quota exceeded")]
    PrefixQuotaExceeded(Box<QuotaViolation>),
    /// A call of the Auth service names the role that stores prefix quotas.
    #[error("reserved role")]
    ReservedRole,
    /// The client holds too many of the leases that have no keys.
    #[error("too many leases without keys")]
    TooManyLeases,
    /// A watch can only continue on a new stream, with a new login.
    #[error("login required")]
    LoginRequired,
    /// A compare of a transaction has an unknown result or target.
    #[error("unknown compare")]
    UnknownCompare,
    /// This node's store could not be read.
    #[error("store: {0}")]
    Store(String),
    /// There is no memory for the response, so the request was not executed.
    #[error("no memory for the response")]
    NoMemory,
    /// Compactions interrupted a long read, several times in a row.
    #[error("the read was interrupted by compactions")]
    InterruptedByCompaction,
    /// This node has a leader, but has not caught up since it was started.
    #[error("this node is catching up")]
    CatchingUp,
    /// The cluster has found its disks rolled back, and serves again once it has skipped revisions.
    #[error("the cluster is skipping revisions")]
    SkippingRevisions,
    /// This node cannot serve the request now, and etcd's Go client is to send it again, to its
    /// next endpoint.
    #[error("no connection")]
    NoConnection,
    /// A user could not log in, because this node found no leader in time.
    #[error("cannot log in without a leader")]
    LoginWithoutLeader(ReadBarrierError),
    /// A password was not hashed or checked.
    #[error(transparent)]
    Password(#[from] PasswordError),
    /// The password is correct, but this node cannot issue tokens.
    #[error(transparent)]
    NoSigningKey(#[from] NoSigningKey),
    /// A user that was created without a password cannot be given one.
    #[error("the user cannot have a password")]
    PasswordlessUser,
    /// After this change of users, nobody could log in as an administrator.
    #[error("no administrator could log in")]
    Lockout,
    /// Like `Refused`, in the Lock or Election service.
    #[error(transparent)]
    RefusedInLockService(kv_core::Error),
    /// A key in the queue for a lock or an election has disappeared, usually because its lease has
    /// expired.
    #[error("session expired")]
    SessionExpired,
    /// A request of an election's leader does not contain the leader's key.
    #[error("leader key missing")]
    NoLeaderKey,
    /// A `RangeStream` request asks for an order other than ascending by key.
    #[error("sorted stream")]
    StreamSortUnsupported,
    /// The caller is not the leader of the election.
    #[error("not elected")]
    NotElected,
    /// An election has no leader.
    #[error("no leader elected")]
    NoLeaderElected,
    /// The response does not have the type that belongs to the command.
    #[error("unexpected type of response")]
    UnexpectedResponse,
    /// A call has failed after one of its earlier steps was executed.
    #[error(transparent)]
    AfterWrite(Box<ApiError>),
}

impl From<ReadError> for ApiError {
    fn from(error: ReadError) -> ApiError {
        match error {
            ReadError::Refused(error) => ApiError::Refused(error),
            ReadError::Overtaken { .. } => ApiError::InterruptedByCompaction,
            ReadError::StoreFault(fault) => fault.into(),
        }
    }
}

impl From<LoginError> for ApiError {
    fn from(error: LoginError) -> ApiError {
        match error {
            LoginError::Refused(error) => error.into(),
            LoginError::Password(error) => error.into(),
            LoginError::NoSigningKey(error) => error.into(),
        }
    }
}

impl From<AuthError> for ApiError {
    fn from(error: AuthError) -> ApiError {
        ApiError::Refused(error.into())
    }
}

impl From<StoreFault> for ApiError {
    /// Logs the fault, because the client is only referred to the log.
    fn from(fault: StoreFault) -> ApiError {
        tracing::error!(%fault, "a request failed in the store");
        match fault {
            StoreFault::NoSpace { .. } | StoreFault::Engine(EngineError::SpaceRanOut(_)) => {
                MaintenanceError::DiskFull.into()
            }
            _ => ApiError::Store(fault.to_string()),
        }
    }
}

impl ApiError {
    /// The error as clients see it.
    pub fn info(&self) -> ErrorInfo {
        match self {
            ApiError::Refused(error) => core_error_info(*error),
            ApiError::Propose(error) => propose_error_info(*error),
            ApiError::Read(error) => read_barrier_error_info(*error),
            ApiError::Membership(error) => cluster::change_error_info(error),
            ApiError::Maintenance(error) => cluster::maintenance_error_info(*error),
            ApiError::RequestTooLarge => table::REQUEST_TOO_LARGE,
            ApiError::PrefixQuotaExceeded(_) => table::PREFIX_QUOTA_EXCEEDED,
            ApiError::ReservedRole => table::RESERVED_ROLE,
            ApiError::TooManyLeases => table::TOO_MANY_LEASES,
            ApiError::LoginRequired => table::LOGIN_REQUIRED,
            ApiError::UnknownCompare => table::UNKNOWN_COMPARE,
            ApiError::Store(_) => table::STORE_FAILED,
            ApiError::NoMemory => table::TOO_MANY_REQUESTS,
            ApiError::InterruptedByCompaction => table::OVERTAKEN,
            ApiError::CatchingUp | ApiError::SkippingRevisions => table::CATCHING_UP,
            ApiError::NoConnection => table::NO_CONNECTION,
            ApiError::LoginWithoutLeader(_) => table::NO_LOGIN,
            ApiError::Password(PasswordError::TooMany) => table::TOO_MANY_LOGINS,
            ApiError::Password(PasswordError::Unavailable) => table::PASSWORD_UNAVAILABLE,
            ApiError::PasswordlessUser => table::NO_PASSWORD_USER,
            ApiError::Lockout => table::ADMIN_LOCKOUT,
            ApiError::NoSigningKey(_) => table::VERIFY_ONLY,
            // In etcd, the lock and election services are clients of the KV service, and the client
            // library drops the gRPC code.
            ApiError::RefusedInLockService(error) => {
                core_error_info(*error).with_code(Code::Unknown)
            }
            ApiError::SessionExpired => table::SESSION_EXPIRED,
            ApiError::NoLeaderKey => table::LEADER_MISSING,
            ApiError::StreamSortUnsupported => table::SORTED_STREAM,
            ApiError::NotElected => table::NOT_ELECTED,
            ApiError::NoLeaderElected => table::NO_LEADER_ELECTED,
            ApiError::UnexpectedResponse => table::UNEXPECTED_RESPONSE,
            ApiError::AfterWrite(error) => error.info().with_unknown_outcome(),
        }
    }

    /// The text for clients: the fixed message, followed by any details.
    pub(super) fn message(&self) -> String {
        match self {
            ApiError::PrefixQuotaExceeded(violation) => quota::violation_message(violation),
            ApiError::AfterWrite(error) => error.message(),
            _ => self.info().message.to_owned(),
        }
    }

    /// The same error in a call that has already written something, and so must not be reported as
    /// not executed.
    pub(super) fn after_write(self) -> ApiError {
        ApiError::AfterWrite(Box::new(self))
    }
}

fn core_error_info(error: kv_core::Error) -> ErrorInfo {
    use kv_core::Error;

    match error {
        Error::EmptyKey => table::EMPTY_KEY,
        Error::ValueProvided => table::VALUE_PROVIDED,
        Error::LeaseProvided => table::LEASE_PROVIDED,
        Error::TooManyOps => table::TOO_MANY_OPERATIONS,
        Error::DuplicateKey => table::DUPLICATE_KEY,
        Error::InvalidSortOption => table::INVALID_SORT_OPTION,
        Error::KeyNotFound => table::KEY_NOT_FOUND,
        Error::LeaseNotFound => table::LEASE_NOT_FOUND,
        Error::LeaseExists => table::LEASE_EXISTS,
        Error::NoSpace => table::NO_SPACE,
        Error::Corrupt => table::CORRUPT,
        Error::TooManyAlarms => table::TOO_MANY_ALARMS,
        Error::NestedTooDeep => table::NESTED_TOO_DEEP,
        Error::LeaseTtlTooLarge => table::LEASE_TTL_TOO_LARGE,
        Error::Compacted => table::COMPACTED,
        Error::FutureRevision => table::FUTURE_REVISION,
        Error::Auth(error) => auth_error_info(error),
        Error::Standby(error) => standby_error_info(error),
    }
}

impl ApiError {
    /// What a standby answers to requests that need the primary.
    pub(super) fn not_promoted() -> ApiError {
        kv_core::Error::from(StandbyError::NotPromoted).into()
    }
}

fn standby_error_info(error: StandbyError) -> ErrorInfo {
    match error {
        StandbyError::NotPromoted => table::NOT_PROMOTED,
        StandbyError::NotStandby => table::NOT_STANDBY,
        StandbyError::NotEmpty => table::NOT_EMPTY,
        StandbyError::OtherRevision => table::OTHER_REVISION,
        StandbyError::OtherCutover => table::OTHER_CUTOVER,
        StandbyError::Invalid => table::INVALID_COPY,
    }
}

fn auth_error_info(error: AuthError) -> ErrorInfo {
    match error {
        AuthError::RootUserMissing => table::ROOT_USER_NOT_EXIST,
        AuthError::RootRoleMissing => table::ROOT_ROLE_NOT_EXIST,
        AuthError::InvalidManagement => table::INVALID_AUTH_MANAGEMENT,
        AuthError::UserEmpty => table::USER_EMPTY,
        AuthError::UserExists => table::USER_EXISTS,
        AuthError::UserNotFound => table::USER_NOT_FOUND,
        AuthError::RoleEmpty => table::ROLE_EMPTY,
        AuthError::RoleExists => table::ROLE_EXISTS,
        AuthError::RoleNotFound => table::ROLE_NOT_FOUND,
        AuthError::RoleNotGranted => table::ROLE_NOT_GRANTED,
        AuthError::PermissionNotGiven => table::PERMISSION_NOT_GIVEN,
        AuthError::PermissionNotGranted => table::PERMISSION_NOT_GRANTED,
        AuthError::PermissionDenied => table::PERMISSION_DENIED,
        AuthError::OldRevision => table::OLD_AUTH_REVISION,
        AuthError::NotEnabled => table::AUTH_NOT_ENABLED,
        AuthError::Failed => table::AUTHENTICATION_FAILED,
        AuthError::InvalidToken => table::INVALID_AUTH_TOKEN,
    }
}

fn propose_error_info(error: ProposeError) -> ErrorInfo {
    match error {
        ProposeError::NoLeader => table::NO_LEADER,
        ProposeError::TooManyRequests => table::TOO_MANY_REQUESTS,
        ProposeError::Stopped => table::STOPPED,
        ProposeError::TooLarge => table::REQUEST_TOO_LARGE,
        ProposeError::NoSpace => table::NO_SPACE,
        ProposeError::NotUnderstood => table::NOT_UNDERSTOOD,
        ProposeError::WrongAnswer => table::UNEXPECTED_RESPONSE,
        ProposeError::TimedOut => table::WRITE_TIMED_OUT,
        ProposeError::LeaderLost => table::LEADER_LOST,
        ProposeError::ConnectionLost => table::CONNECTION_LOST,
    }
}

fn read_barrier_error_info(error: ReadBarrierError) -> ErrorInfo {
    match error {
        ReadBarrierError::NoLeader => table::NO_LEADER,
        ReadBarrierError::TooManyRequests => table::TOO_MANY_REQUESTS,
        ReadBarrierError::Stopped => table::STOPPED,
        ReadBarrierError::TimedOut => table::READ_TIMED_OUT,
    }
}

impl ErrorInfo {
    fn to_status(self, message: String) -> Status {
        let mut metadata = HeaderMap::new();
        self.add_metadata(&mut metadata);
        Status::with_metadata(self.code, message, MetadataMap::from_headers(metadata))
    }

    /// Adds the error's name and the outcome to the metadata of a gRPC error.
    fn add_metadata(&self, metadata: &mut HeaderMap) {
        let outcome = match self.executed {
            ExecutionStatus::NotExecuted => NOT_EXECUTED,
            ExecutionStatus::Unknown => UNKNOWN_OUTCOME,
        };
        metadata.insert(ERROR_HEADER, HeaderValue::from_static(self.name));
        metadata.insert(OUTCOME_HEADER, HeaderValue::from_static(outcome));
    }
}

impl From<ErrorInfo> for Status {
    fn from(info: ErrorInfo) -> Status {
        info.to_status(info.message.to_owned())
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Status {
        error.info().to_status(error.message())
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use kv_core::Error;
    use kv_proto::internals::ErrorCode;

    use super::*;

    const CORE_ERRORS: [Error; 15] = [
        Error::NoSpace,
        Error::Corrupt,
        Error::TooManyAlarms,
        Error::EmptyKey,
        Error::KeyNotFound,
        Error::ValueProvided,
        Error::LeaseProvided,
        Error::TooManyOps,
        Error::DuplicateKey,
        Error::InvalidSortOption,
        Error::Compacted,
        Error::FutureRevision,
        Error::LeaseNotFound,
        Error::LeaseExists,
        Error::LeaseTtlTooLarge,
    ];

    fn all_errors() -> Vec<ApiError> {
        let propose_errors = [
            ProposeError::NoLeader,
            ProposeError::TooManyRequests,
            ProposeError::NoSpace,
            ProposeError::Stopped,
            ProposeError::TooLarge,
            ProposeError::NotUnderstood,
            ProposeError::WrongAnswer,
            ProposeError::TimedOut,
            ProposeError::LeaderLost,
            ProposeError::ConnectionLost,
        ];
        let read_errors = [
            ReadBarrierError::NoLeader,
            ReadBarrierError::TooManyRequests,
            ReadBarrierError::TimedOut,
            ReadBarrierError::Stopped,
        ];

        let mut errors = vec![
            ApiError::RequestTooLarge,
            ApiError::ReservedRole,
            ApiError::TooManyLeases,
            ApiError::LoginRequired,
            ApiError::UnknownCompare,
            ApiError::Store("disk".into()),
            ApiError::NoMemory,
            ApiError::InterruptedByCompaction,
            ApiError::CatchingUp,
            ApiError::SkippingRevisions,
            ApiError::NoConnection,
            ApiError::UnexpectedResponse,
            ApiError::PasswordlessUser,
            ApiError::Lockout,
            ApiError::LoginWithoutLeader(ReadBarrierError::NoLeader),
            ApiError::RefusedInLockService(Error::LeaseNotFound),
            ApiError::SessionExpired,
            ApiError::NoLeaderKey,
            ApiError::StreamSortUnsupported,
            ApiError::NotElected,
            ApiError::NoLeaderElected,
        ];

        errors.extend(CORE_ERRORS.map(ApiError::from));
        errors.extend(cluster::all_errors());
        errors.extend(propose_errors.map(ApiError::from));
        errors.extend(read_errors.map(ApiError::from));
        errors
    }

    #[test]
    fn texts_match_those_of_the_data_model() {
        for error in CORE_ERRORS {
            assert_eq!(core_error_info(error).message, error.to_string());
        }
    }

    #[test]
    fn full_disk_is_reported_as_disk_full_not_store_failed() {
        let before_writing = StoreFault::NoSpace {
            free_bytes: 1,
            needed_bytes: 2,
        };
        let while_writing = StoreFault::Engine(EngineError::SpaceRanOut(String::new()));
        for fault in [before_writing, while_writing] {
            assert_eq!(ApiError::from(fault).info().name, "disk_full");
        }

        assert_eq!(
            ApiError::from(StoreFault::Damaged(String::new()))
                .info()
                .name,
            "store_failed"
        );
    }

    #[test]
    fn codes_and_messages_match_etcd() {
        let table: Vec<(Code, &str)> = all_errors()
            .iter()
            .map(|error| error.info())
            .map(|info| (info.code, info.message))
            .collect();

        for expected in [
            (Code::InvalidArgument, "etcdserver: key is not provided"),
            (Code::InvalidArgument, "etcdserver: key not found"),
            (Code::InvalidArgument, "etcdserver: value is provided"),
            (Code::InvalidArgument, "etcdserver: lease is provided"),
            (
                Code::InvalidArgument,
                "etcdserver: too many operations in txn request",
            ),
            (
                Code::InvalidArgument,
                "etcdserver: duplicate key given in txn request",
            ),
            (Code::InvalidArgument, "etcdserver: invalid sort option"),
            (Code::InvalidArgument, "etcdserver: request is too large"),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision has been compacted",
            ),
            (
                Code::OutOfRange,
                "etcdserver: mvcc: required revision is a future revision",
            ),
            (
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded",
            ),
            (Code::DataLoss, "etcdserver: corrupt cluster"),
            (Code::ResourceExhausted, "etcdserver: too many requests"),
            (Code::NotFound, "etcdserver: requested lease not found"),
            (Code::FailedPrecondition, "etcdserver: lease already exists"),
            (Code::OutOfRange, "etcdserver: too large lease TTL"),
            (Code::Unavailable, "etcdserver: no leader"),
            (Code::Unavailable, "etcdserver: server stopped"),
            (Code::Unavailable, "etcdserver: request timed out"),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to previous leader failure",
            ),
            (
                Code::Unavailable,
                "etcdserver: request timed out, possibly due to connection lost",
            ),
        ] {
            assert!(table.contains(&expected), "{expected:?}");
        }
    }

    #[test]
    fn unknown_outcomes_are_never_reported_as_failures() {
        for error in all_errors() {
            let info = error.info();
            let may_have_been_executed = matches!(
                error,
                ApiError::UnexpectedResponse
                    | ApiError::Membership(ChangeError::Unknown)
                    | ApiError::Maintenance(
                        MaintenanceError::TransferTimedOut | MaintenanceError::LogNotErased
                    )
                    | ApiError::Propose(
                        ProposeError::TimedOut
                            | ProposeError::LeaderLost
                            | ProposeError::ConnectionLost
                            | ProposeError::WrongAnswer
                    )
            );
            assert_eq!(
                info.executed == ExecutionStatus::Unknown,
                may_have_been_executed,
                "{error:?}"
            );

            let retried_by_proxies = info.http == StatusCode::SERVICE_UNAVAILABLE;
            assert!(!(retried_by_proxies && may_have_been_executed), "{error:?}");
        }
    }

    #[test]
    fn an_error_after_a_write_does_not_invite_a_retry() {
        for error in all_errors() {
            let info = error.after_write().info();
            assert_eq!(info.executed, ExecutionStatus::Unknown, "{info:?}");
            assert_ne!(info.http, StatusCode::SERVICE_UNAVAILABLE, "{info:?}");
        }
    }

    #[test]
    fn statuses_carry_the_name_and_the_outcome() {
        for error in all_errors() {
            let info = error.info();
            assert_eq!(
                ErrorCode::from_name(info.name),
                ErrorCode::from_message(info.message)
            );

            let metadata = Status::from(error).metadata().clone().into_headers();
            assert_eq!(metadata["quorate-error"], info.name);
            assert_eq!(
                metadata["quorate-outcome"],
                info.executed.as_str().replace(' ', "-")
            );
        }
    }
}

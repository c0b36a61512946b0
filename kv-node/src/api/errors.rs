//! The table of all errors: gRPC code, text, HTTP status, and whether the request may have been
//! executed.
//!
//! Clients compare etcd's texts, so these are identical byte for byte (see `rpctypes/error.go` of
//! etcd 3.5). Texts that etcd does not have begin with `quorate:`. An error with an unknown outcome
//! never looks like one that is safe to retry.

use http::{HeaderMap, HeaderValue, StatusCode};
use kv_core::{AuthError, StandbyError, internals::QuotaViolation};
use kv_proto::internals::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER, UNKNOWN_OUTCOME, messages};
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
pub(crate) mod transport;

pub(crate) use cluster::MaintenanceError;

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

/// Whether a failed request may have been executed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExecutionStatus {
    /// The request has certainly had no effect, so it can be retried.
    NotExecuted,
    /// The request may have been executed, or may still be: check before retrying.
    Unknown,
}

impl ExecutionStatus {
    /// The value of `outcome` in the REST API.
    pub fn as_str(self) -> &'static str {
        match self {
            ExecutionStatus::NotExecuted => "not executed",
            ExecutionStatus::Unknown => "unknown",
        }
    }
}

/// An error as clients see it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorInfo {
    /// gRPC status code.
    pub code: Code,
    /// HTTP status in the REST API.
    pub http: StatusCode,
    /// Machine-readable name in the REST API and in the metadata of gRPC.
    pub name: &'static str,
    /// The text; etcd's if it has one.
    pub message: &'static str,
    /// Whether the request may have been executed.
    pub executed: ExecutionStatus,
}

/// Describes an error after which the request was certainly not executed.
const fn not_executed(
    code: Code,
    http: StatusCode,
    name: &'static str,
    message: &'static str,
) -> ErrorInfo {
    ErrorInfo {
        code,
        http,
        name,
        message,
        executed: ExecutionStatus::NotExecuted,
    }
}

/// Describes an error after which the outcome of the request is unknown.
const fn outcome_unknown(name: &'static str, message: &'static str) -> ErrorInfo {
    let code = Code::Unavailable;
    let http = StatusCode::GATEWAY_TIMEOUT;
    ErrorInfo {
        code,
        http,
        name,
        message,
        executed: ExecutionStatus::Unknown,
    }
}

/// Describes the same error in a call that has written something. Proxies repeat a request after
/// the status 503, so that status is replaced.
fn with_unknown_outcome(info: ErrorInfo) -> ErrorInfo {
    let http = match info.http {
        StatusCode::SERVICE_UNAVAILABLE => StatusCode::GATEWAY_TIMEOUT,
        other => other,
    };
    ErrorInfo {
        http,
        executed: ExecutionStatus::Unknown,
        ..info
    }
}

impl ApiError {
    /// The error as clients see it.
    pub fn info(&self) -> ErrorInfo {
        use StatusCode as Http;

        match self {
            ApiError::Refused(error) => core_error_info(*error),
            ApiError::Propose(error) => propose_error_info(*error),
            ApiError::Read(error) => read_barrier_error_info(*error),
            ApiError::Membership(error) => cluster::change_error_info(error),
            ApiError::Maintenance(error) => cluster::maintenance_error_info(*error),
            ApiError::RequestTooLarge => REQUEST_TOO_LARGE,
            // Not `ResourceExhausted` or 507: clients and proxies retry the gateway's 429, and
            // count a 5xx against the node.
            ApiError::PrefixQuotaExceeded(_) => not_executed(
                Code::FailedPrecondition,
                Http::CONFLICT,
                "prefix_quota_exceeded",
                messages::PREFIX_QUOTA_EXCEEDED,
            ),
            ApiError::ReservedRole => not_executed(
                Code::InvalidArgument,
                Http::BAD_REQUEST,
                "reserved_role",
                "quorate: this role name is reserved for prefix quotas",
            ),
            ApiError::TooManyLeases => not_executed(
                Code::ResourceExhausted,
                Http::TOO_MANY_REQUESTS,
                "too_many_leases",
                messages::TOO_MANY_LEASES,
            ),
            // etcd's Go client resumes its watches only after `Unavailable`.
            ApiError::LoginRequired => not_executed(
                Code::Unavailable,
                Http::UNAUTHORIZED,
                "login_required",
                "quorate: authentication has changed, log in and watch again",
            ),
            ApiError::UnknownCompare => not_executed(
                Code::InvalidArgument,
                Http::BAD_REQUEST,
                "unknown_compare",
                "quorate: compare with an unknown result or target",
            ),
            ApiError::Store(_) => not_executed(
                Code::Internal,
                Http::INTERNAL_SERVER_ERROR,
                "store_failed",
                "quorate: the store of this node cannot be read, see its log",
            ),
            ApiError::NoMemory => TOO_MANY_REQUESTS,
            ApiError::InterruptedByCompaction => not_executed(
                Code::Unavailable,
                Http::SERVICE_UNAVAILABLE,
                "overtaken",
                "quorate: the read was interrupted by compactions, try again",
            ),
            ApiError::CatchingUp => not_executed(
                Code::Unavailable,
                Http::SERVICE_UNAVAILABLE,
                "catching_up",
                messages::CATCHING_UP,
            ),
            // The only error after which all releases of etcd's Go client repeat a write.
            ApiError::NoConnection => not_executed(
                Code::Unavailable,
                Http::SERVICE_UNAVAILABLE,
                "no_connection",
                messages::NO_CONNECTION,
            ),
            // The two login errors avoid etcd's texts: its client library logs in for every stream,
            // and ends a watch permanently on them.
            ApiError::LoginWithoutLeader(_) => not_executed(
                Code::Unavailable,
                Http::SERVICE_UNAVAILABLE,
                "no_login",
                "quorate: a login needs a leader, try again",
            ),
            ApiError::Password(PasswordError::TooMany) => not_executed(
                Code::Unavailable,
                Http::TOO_MANY_REQUESTS,
                "too_many_logins",
                messages::TOO_MANY_LOGINS,
            ),
            ApiError::Password(PasswordError::Unavailable) => not_executed(
                Code::Internal,
                Http::INTERNAL_SERVER_ERROR,
                "password_unavailable",
                "quorate: this node cannot hash passwords now",
            ),
            ApiError::PasswordlessUser => not_executed(
                Code::FailedPrecondition,
                Http::CONFLICT,
                "no_password_user",
                "quorate: the user was created with --no-password, and cannot have a password",
            ),
            ApiError::NoSigningKey(_) => not_executed(
                Code::FailedPrecondition,
                Http::CONFLICT,
                "verify_only",
                "quorate: this node cannot issue tokens: its --auth-token has no priv-key",
            ),
            // In etcd, the lock and election services are clients of the KV service, and the client
            // library drops the gRPC code.
            ApiError::RefusedInLockService(error) => ErrorInfo {
                code: Code::Unknown,
                ..core_error_info(*error)
            },
            ApiError::SessionExpired => not_executed(
                Code::Unknown,
                Http::CONFLICT,
                "session_expired",
                "mutex: session is expired",
            ),
            ApiError::NoLeaderKey => not_executed(
                Code::Unknown,
                Http::BAD_REQUEST,
                "leader_missing",
                "\"leader\" field must be provided",
            ),
            ApiError::StreamSortUnsupported => not_executed(
                Code::Unimplemented,
                Http::NOT_IMPLEMENTED,
                "sorted_stream",
                messages::STREAM_SORT_UNSUPPORTED,
            ),
            ApiError::NotElected => not_executed(
                Code::Unknown,
                Http::CONFLICT,
                "not_elected",
                "election: not leader",
            ),
            ApiError::NoLeaderElected => not_executed(
                Code::Unknown,
                Http::NOT_FOUND,
                "no_leader_elected",
                "election: no leader",
            ),
            ApiError::UnexpectedResponse => UNEXPECTED_RESPONSE,
            ApiError::AfterWrite(error) => with_unknown_outcome(error.info()),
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
    use StatusCode as Http;
    use kv_core::Error;

    let invalid =
        |name, message| not_executed(Code::InvalidArgument, Http::BAD_REQUEST, name, message);

    match error {
        Error::EmptyKey => invalid("empty_key", messages::EMPTY_KEY),
        Error::ValueProvided => invalid("value_provided", "etcdserver: value is provided"),
        Error::LeaseProvided => invalid("lease_provided", "etcdserver: lease is provided"),
        Error::TooManyOps => invalid("too_many_operations", messages::TOO_MANY_OPERATIONS),
        Error::DuplicateKey => invalid("duplicate_key", messages::DUPLICATE_KEY),
        Error::InvalidSortOption => {
            invalid("invalid_sort_option", "etcdserver: invalid sort option")
        }
        Error::KeyNotFound => not_executed(
            Code::InvalidArgument,
            Http::NOT_FOUND,
            "key_not_found",
            "etcdserver: key not found",
        ),
        Error::LeaseNotFound => not_executed(
            Code::NotFound,
            Http::NOT_FOUND,
            "lease_not_found",
            messages::LEASE_NOT_FOUND,
        ),
        Error::LeaseExists => not_executed(
            Code::FailedPrecondition,
            Http::CONFLICT,
            "lease_exists",
            "etcdserver: lease already exists",
        ),
        Error::NoSpace => NO_SPACE,
        Error::Corrupt => not_executed(
            Code::DataLoss,
            Http::INTERNAL_SERVER_ERROR,
            "corrupt",
            messages::CORRUPT,
        ),
        Error::TooManyAlarms => not_executed(
            Code::ResourceExhausted,
            Http::TOO_MANY_REQUESTS,
            "too_many_alarms",
            "quorate: too many alarms",
        ),
        Error::NestedTooDeep => invalid(
            "nested_too_deep",
            "quorate: transactions are nested too deeply",
        ),
        Error::LeaseTtlTooLarge => not_executed(
            Code::OutOfRange,
            Http::BAD_REQUEST,
            "lease_ttl_too_large",
            "etcdserver: too large lease TTL",
        ),
        Error::Compacted => not_executed(
            Code::OutOfRange,
            Http::GONE,
            "compacted",
            messages::COMPACTED,
        ),
        Error::FutureRevision => not_executed(
            Code::OutOfRange,
            Http::BAD_REQUEST,
            "future_revision",
            messages::FUTURE_REVISION,
        ),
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
    use StatusCode as Http;
    let conflict =
        |name, message| not_executed(Code::FailedPrecondition, Http::CONFLICT, name, message);

    match error {
        StandbyError::NotPromoted => not_executed(
            Code::FailedPrecondition,
            Http::SERVICE_UNAVAILABLE,
            "not_promoted",
            messages::NOT_PROMOTED,
        ),
        StandbyError::NotStandby => {
            conflict("not_standby", "quorate: this cluster is not a standby")
        }
        StandbyError::NotEmpty => conflict(
            "not_empty",
            "quorate: this cluster already contains data, so it cannot become a standby",
        ),
        StandbyError::OtherRevision => conflict(
            "other_revision",
            "quorate: the standby is at another revision",
        ),
        StandbyError::OtherCutover => {
            conflict("other_cutover", "quorate: another cutover has begun")
        }
        StandbyError::Invalid => not_executed(
            Code::InvalidArgument,
            Http::BAD_REQUEST,
            "invalid_copy",
            "quorate: the copied data is invalid",
        ),
    }
}

fn auth_error_info(error: AuthError) -> ErrorInfo {
    use StatusCode as Http;
    let invalid =
        |name, message| not_executed(Code::InvalidArgument, Http::BAD_REQUEST, name, message);
    let conflict =
        |name, message| not_executed(Code::FailedPrecondition, Http::CONFLICT, name, message);
    let unauthorized = |code, name, message| not_executed(code, Http::UNAUTHORIZED, name, message);

    match error {
        AuthError::RootUserMissing => {
            conflict("root_user_not_exist", messages::ROOT_USER_NOT_EXIST)
        }
        AuthError::RootRoleMissing => {
            conflict("root_role_not_exist", messages::ROOT_ROLE_NOT_EXIST)
        }
        AuthError::InvalidManagement => invalid(
            "invalid_auth_management",
            "etcdserver: invalid auth management",
        ),
        AuthError::UserEmpty => {
            unauthorized(Code::InvalidArgument, "user_empty", messages::USER_EMPTY)
        }
        AuthError::UserExists => conflict("user_exists", "etcdserver: user name already exists"),
        AuthError::UserNotFound => conflict("user_not_found", "etcdserver: user name not found"),
        AuthError::RoleEmpty => invalid("role_empty", "etcdserver: role name is empty"),
        AuthError::RoleExists => conflict("role_exists", "etcdserver: role name already exists"),
        AuthError::RoleNotFound => conflict("role_not_found", "etcdserver: role name not found"),
        AuthError::RoleNotGranted => conflict(
            "role_not_granted",
            "etcdserver: role is not granted to the user",
        ),
        AuthError::PermissionNotGiven => {
            invalid("permission_not_given", "etcdserver: permission not given")
        }
        AuthError::PermissionNotGranted => conflict(
            "permission_not_granted",
            "etcdserver: permission is not granted to the role",
        ),
        AuthError::PermissionDenied => not_executed(
            Code::PermissionDenied,
            Http::FORBIDDEN,
            "permission_denied",
            messages::PERMISSION_DENIED,
        ),
        AuthError::OldRevision => unauthorized(
            Code::InvalidArgument,
            "old_auth_revision",
            messages::OLD_AUTH_REVISION,
        ),
        AuthError::NotEnabled => conflict("auth_not_enabled", messages::AUTH_NOT_ENABLED),
        AuthError::Failed => unauthorized(
            Code::InvalidArgument,
            "authentication_failed",
            messages::AUTHENTICATION_FAILED,
        ),
        AuthError::InvalidToken => unauthorized(
            Code::Unauthenticated,
            "invalid_auth_token",
            messages::INVALID_AUTH_TOKEN,
        ),
    }
}

fn propose_error_info(error: ProposeError) -> ErrorInfo {
    match error {
        ProposeError::NoLeader => NO_LEADER,
        ProposeError::TooManyRequests => TOO_MANY_REQUESTS,
        ProposeError::Stopped => STOPPED,
        ProposeError::TooLarge => REQUEST_TOO_LARGE,
        ProposeError::NoSpace => NO_SPACE,
        ProposeError::NotUnderstood => not_executed(
            Code::Unimplemented,
            StatusCode::NOT_IMPLEMENTED,
            "not_understood",
            "quorate: the leader runs an older release, which cannot read this request: upgrade all nodes",
        ),
        ProposeError::WrongAnswer => UNEXPECTED_RESPONSE,
        ProposeError::TimedOut => outcome_unknown("timed_out", "etcdserver: request timed out"),
        ProposeError::LeaderLost => outcome_unknown(
            "leader_lost",
            "etcdserver: request timed out, possibly due to previous leader failure",
        ),
        ProposeError::ConnectionLost => outcome_unknown(
            "connection_lost",
            "etcdserver: request timed out, possibly due to connection lost",
        ),
    }
}

fn read_barrier_error_info(error: ReadBarrierError) -> ErrorInfo {
    match error {
        ReadBarrierError::NoLeader => NO_LEADER,
        ReadBarrierError::TooManyRequests => TOO_MANY_REQUESTS,
        ReadBarrierError::Stopped => STOPPED,
        // Unlike a write, a read that timed out can be retried, because it changed nothing.
        ReadBarrierError::TimedOut => not_executed(
            Code::Unavailable,
            StatusCode::GATEWAY_TIMEOUT,
            "timed_out",
            "etcdserver: request timed out",
        ),
    }
}

const REQUEST_TOO_LARGE: ErrorInfo = not_executed(
    Code::InvalidArgument,
    StatusCode::PAYLOAD_TOO_LARGE,
    "request_too_large",
    messages::REQUEST_TOO_LARGE,
);
const NO_SPACE: ErrorInfo = not_executed(
    Code::ResourceExhausted,
    StatusCode::INSUFFICIENT_STORAGE,
    "no_space",
    messages::NO_SPACE,
);
const UNEXPECTED_RESPONSE: ErrorInfo = ErrorInfo {
    code: Code::Internal,
    http: StatusCode::INTERNAL_SERVER_ERROR,
    name: "wrong_answer",
    message: "quorate: the response does not match the request: do all nodes run the same release?",
    executed: ExecutionStatus::Unknown,
};
const NO_LEADER: ErrorInfo = not_executed(
    Code::Unavailable,
    StatusCode::SERVICE_UNAVAILABLE,
    "no_leader",
    messages::NO_LEADER,
);
const STOPPED: ErrorInfo = not_executed(
    Code::Unavailable,
    StatusCode::SERVICE_UNAVAILABLE,
    "stopped",
    "etcdserver: server stopped",
);
const TOO_MANY_REQUESTS: ErrorInfo = not_executed(
    Code::ResourceExhausted,
    StatusCode::TOO_MANY_REQUESTS,
    "too_many_requests",
    messages::TOO_MANY_REQUESTS,
);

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
            ApiError::NoConnection,
            ApiError::UnexpectedResponse,
            ApiError::PasswordlessUser,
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
                    | ApiError::Maintenance(MaintenanceError::TransferTimedOut)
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

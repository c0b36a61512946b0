//! The table of all errors: gRPC code, text, HTTP status, and whether the request may have been
//! executed. The reference is generated from this table.
//!
//! Clients compare etcd's texts, so these are identical byte for byte (see `rpctypes/error.go` of
//! etcd 3.5). Texts that etcd does not have begin with `quorate:`. An error with an unknown outcome
//! never looks like one that is safe to retry.

use http::StatusCode as Http;
use kv_proto::internals::messages;
use tonic::Code;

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

/// An error as clients see it. The private field keeps other modules from creating one that the
/// table lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ErrorInfo {
    /// gRPC status code.
    pub code: Code,
    /// HTTP status in the REST API.
    pub http: Http,
    /// Machine-readable name in the REST API and in the metadata of gRPC.
    pub name: &'static str,
    /// The text; etcd's if it has one.
    pub message: &'static str,
    /// Whether the request may have been executed.
    pub executed: ExecutionStatus,
    is_grpc_only: bool,
}

impl ErrorInfo {
    /// Whether the error comes from the transport of gRPC, so that the REST API never returns it.
    pub fn is_grpc_only(&self) -> bool {
        self.is_grpc_only
    }

    /// Describes the same error with another gRPC code.
    pub(super) fn with_code(self, code: Code) -> ErrorInfo {
        ErrorInfo { code, ..self }
    }

    /// Describes the same error in a call that has written something. Proxies repeat a request
    /// after the status 503, so that status is replaced.
    pub(super) fn with_unknown_outcome(self) -> ErrorInfo {
        let http = match self.http {
            Http::SERVICE_UNAVAILABLE => Http::GATEWAY_TIMEOUT,
            other => other,
        };
        ErrorInfo {
            http,
            executed: ExecutionStatus::Unknown,
            ..self
        }
    }
}

/// Describes an error after which the request was certainly not executed.
const fn not_executed(
    code: Code,
    http: Http,
    name: &'static str,
    message: &'static str,
) -> ErrorInfo {
    ErrorInfo {
        code,
        http,
        name,
        message,
        executed: ExecutionStatus::NotExecuted,
        is_grpc_only: false,
    }
}

const fn invalid(name: &'static str, message: &'static str) -> ErrorInfo {
    not_executed(Code::InvalidArgument, Http::BAD_REQUEST, name, message)
}

const fn conflict(name: &'static str, message: &'static str) -> ErrorInfo {
    not_executed(Code::FailedPrecondition, Http::CONFLICT, name, message)
}

const fn unauthorized(code: Code, name: &'static str, message: &'static str) -> ErrorInfo {
    not_executed(code, Http::UNAUTHORIZED, name, message)
}

/// Describes an error after which the outcome of the request is unknown.
const fn outcome_unknown(name: &'static str, message: &'static str) -> ErrorInfo {
    ErrorInfo {
        executed: ExecutionStatus::Unknown,
        ..not_executed(Code::Unavailable, Http::GATEWAY_TIMEOUT, name, message)
    }
}

const fn grpc_only(info: ErrorInfo) -> ErrorInfo {
    ErrorInfo {
        is_grpc_only: true,
        ..info
    }
}

/// Defines the constants, and lists them in `ERRORS`.
macro_rules! errors {
    ($(const $name:ident: ErrorInfo = $info:expr;)*) => {
        $(pub(crate) const $name: ErrorInfo = $info;)*

        /// Every error of a node, except those that only the REST API has.
        pub const ERRORS: &[ErrorInfo] = &[$($name),*];
    };
}

errors! {
    // Errors with several causes.

    const REQUEST_TOO_LARGE: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::PAYLOAD_TOO_LARGE,
        "request_too_large",
        messages::REQUEST_TOO_LARGE,
    );
    const NO_SPACE: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::INSUFFICIENT_STORAGE,
        "no_space",
        messages::NO_SPACE,
    );
    const UNEXPECTED_RESPONSE: ErrorInfo = ErrorInfo {
        code: Code::Internal,
        http: Http::INTERNAL_SERVER_ERROR,
        ..outcome_unknown(
            "wrong_answer",
            "quorate: the response does not match the request: do all nodes run the same release?",
        )
    };
    const NO_LEADER: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "no_leader",
        messages::NO_LEADER,
    );
    const STOPPED: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "stopped",
        "etcdserver: server stopped",
    );
    const TOO_MANY_REQUESTS: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::TOO_MANY_REQUESTS,
        "too_many_requests",
        messages::TOO_MANY_REQUESTS,
    );

    // Writes.

    const NOT_UNDERSTOOD: ErrorInfo = not_executed(
        Code::Unimplemented,
        Http::NOT_IMPLEMENTED,
        "not_understood",
        "quorate: the leader runs an older release, which cannot read this request: upgrade all nodes",
    );
    const WRITE_TIMED_OUT: ErrorInfo =
        outcome_unknown("timed_out", "etcdserver: request timed out");
    const LEADER_LOST: ErrorInfo = outcome_unknown(
        "leader_lost",
        "etcdserver: request timed out, possibly due to previous leader failure",
    );
    const CONNECTION_LOST: ErrorInfo = outcome_unknown(
        "connection_lost",
        "etcdserver: request timed out, possibly due to connection lost",
    );

    // Reads.

    // Unlike a write, a read that timed out can be retried, because it changed nothing.
    const READ_TIMED_OUT: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::GATEWAY_TIMEOUT,
        "timed_out",
        "etcdserver: request timed out",
    );

    // Keys, transactions and leases.

    const EMPTY_KEY: ErrorInfo = invalid("empty_key", messages::EMPTY_KEY);
    const VALUE_PROVIDED: ErrorInfo = invalid("value_provided", "etcdserver: value is provided");
    const LEASE_PROVIDED: ErrorInfo = invalid("lease_provided", "etcdserver: lease is provided");
    const TOO_MANY_OPERATIONS: ErrorInfo =
        invalid("too_many_operations", messages::TOO_MANY_OPERATIONS);
    const DUPLICATE_KEY: ErrorInfo = invalid("duplicate_key", messages::DUPLICATE_KEY);
    const INVALID_SORT_OPTION: ErrorInfo =
        invalid("invalid_sort_option", "etcdserver: invalid sort option");
    const KEY_NOT_FOUND: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::NOT_FOUND,
        "key_not_found",
        "etcdserver: key not found",
    );
    const LEASE_NOT_FOUND: ErrorInfo = not_executed(
        Code::NotFound,
        Http::NOT_FOUND,
        "lease_not_found",
        messages::LEASE_NOT_FOUND,
    );
    const LEASE_EXISTS: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::CONFLICT,
        "lease_exists",
        "etcdserver: lease already exists",
    );
    const CORRUPT: ErrorInfo = not_executed(
        Code::DataLoss,
        Http::INTERNAL_SERVER_ERROR,
        "corrupt",
        messages::CORRUPT,
    );
    const TOO_MANY_ALARMS: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::TOO_MANY_REQUESTS,
        "too_many_alarms",
        "quorate: too many alarms",
    );
    const NESTED_TOO_DEEP: ErrorInfo = invalid(
        "nested_too_deep",
        "quorate: transactions are nested too deeply",
    );
    const LEASE_TTL_TOO_LARGE: ErrorInfo = not_executed(
        Code::OutOfRange,
        Http::BAD_REQUEST,
        "lease_ttl_too_large",
        "etcdserver: too large lease TTL",
    );
    const COMPACTED: ErrorInfo = not_executed(
        Code::OutOfRange,
        Http::GONE,
        "compacted",
        messages::COMPACTED,
    );
    const FUTURE_REVISION: ErrorInfo = not_executed(
        Code::OutOfRange,
        Http::BAD_REQUEST,
        "future_revision",
        messages::FUTURE_REVISION,
    );

    // Users and roles.

    const ROOT_USER_NOT_EXIST: ErrorInfo =
        conflict("root_user_not_exist", messages::ROOT_USER_NOT_EXIST);
    const ROOT_ROLE_NOT_EXIST: ErrorInfo =
        conflict("root_role_not_exist", messages::ROOT_ROLE_NOT_EXIST);
    const INVALID_AUTH_MANAGEMENT: ErrorInfo = invalid(
        "invalid_auth_management",
        "etcdserver: invalid auth management",
    );
    const USER_EMPTY: ErrorInfo =
        unauthorized(Code::InvalidArgument, "user_empty", messages::USER_EMPTY);
    const USER_EXISTS: ErrorInfo = conflict("user_exists", "etcdserver: user name already exists");
    const USER_NOT_FOUND: ErrorInfo = conflict("user_not_found", "etcdserver: user name not found");
    const ROLE_EMPTY: ErrorInfo = invalid("role_empty", "etcdserver: role name is empty");
    const ROLE_EXISTS: ErrorInfo = conflict("role_exists", "etcdserver: role name already exists");
    const ROLE_NOT_FOUND: ErrorInfo = conflict("role_not_found", "etcdserver: role name not found");
    const ROLE_NOT_GRANTED: ErrorInfo = conflict(
        "role_not_granted",
        "etcdserver: role is not granted to the user",
    );
    const PERMISSION_NOT_GIVEN: ErrorInfo =
        invalid("permission_not_given", "etcdserver: permission not given");
    const PERMISSION_NOT_GRANTED: ErrorInfo = conflict(
        "permission_not_granted",
        "etcdserver: permission is not granted to the role",
    );
    const PERMISSION_DENIED: ErrorInfo = not_executed(
        Code::PermissionDenied,
        Http::FORBIDDEN,
        "permission_denied",
        messages::PERMISSION_DENIED,
    );
    const OLD_AUTH_REVISION: ErrorInfo = unauthorized(
        Code::InvalidArgument,
        "old_auth_revision",
        messages::OLD_AUTH_REVISION,
    );
    const AUTH_NOT_ENABLED: ErrorInfo = conflict("auth_not_enabled", messages::AUTH_NOT_ENABLED);
    const AUTHENTICATION_FAILED: ErrorInfo = unauthorized(
        Code::InvalidArgument,
        "authentication_failed",
        messages::AUTHENTICATION_FAILED,
    );
    const INVALID_AUTH_TOKEN: ErrorInfo = unauthorized(
        Code::Unauthenticated,
        "invalid_auth_token",
        messages::INVALID_AUTH_TOKEN,
    );

    // Standbys.

    const NOT_PROMOTED: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::SERVICE_UNAVAILABLE,
        "not_promoted",
        messages::NOT_PROMOTED,
    );
    const NOT_STANDBY: ErrorInfo =
        conflict("not_standby", "quorate: this cluster is not a standby");
    const NOT_EMPTY: ErrorInfo = conflict(
        "not_empty",
        "quorate: this cluster already contains data, so it cannot become a standby",
    );
    const OTHER_REVISION: ErrorInfo = conflict(
        "other_revision",
        "quorate: the standby is at another revision",
    );
    const OTHER_CUTOVER: ErrorInfo =
        conflict("other_cutover", "quorate: another cutover has begun");
    const INVALID_COPY: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::BAD_REQUEST,
        "invalid_copy",
        "quorate: the copied data is invalid",
    );

    // Membership changes.

    const PEER_URLS_EXIST: ErrorInfo =
        conflict("peer_urls_exist", "etcdserver: Peer URLs already exists");
    const BAD_URLS: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::BAD_REQUEST,
        "bad_urls",
        "etcdserver: given member URLs are invalid",
    );
    const MEMBER_EXISTS: ErrorInfo =
        conflict("member_exists", "etcdserver: member ID already exist");
    const MEMBER_NOT_FOUND: ErrorInfo = not_executed(
        Code::NotFound,
        Http::NOT_FOUND,
        "member_not_found",
        "etcdserver: member not found",
    );
    const NOT_LEARNER: ErrorInfo = conflict(
        "not_learner",
        "etcdserver: can only promote a learner member",
    );
    const LEARNER_NOT_READY: ErrorInfo = conflict(
        "learner_not_ready",
        "etcdserver: can only promote a learner member which is in sync with leader",
    );
    const TOO_MANY_LEARNERS: ErrorInfo = conflict(
        "too_many_learners",
        "etcdserver: too many learner members in cluster",
    );
    // etcd has no gRPC code for this error.
    const NOT_ENOUGH_STARTED: ErrorInfo = not_executed(
        Code::Unknown,
        Http::CONFLICT,
        "not_enough_started",
        "etcdserver: re-configuration failed due to not enough started members",
    );
    const UNHEALTHY: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "unhealthy",
        messages::UNHEALTHY,
    );
    const TOO_FEW_VOTERS: ErrorInfo = conflict(
        "too_few_voters",
        "fewer voters than --min-voters would be left, and no learner can take this one's place",
    );

    // Maintenance.

    const NOT_LEADER: ErrorInfo = conflict("not_leader", messages::NOT_LEADER);
    const BAD_TRANSFEREE: ErrorInfo =
        conflict("bad_transferee", "etcdserver: bad leader transferee");
    const TRANSFER_TIMED_OUT: ErrorInfo = outcome_unknown(
        "transfer_timed_out",
        "etcdserver: request timed out, leader transfer took too long",
    );
    const DOWNGRADE_FORMAT: ErrorInfo = invalid(
        "downgrade_format",
        "etcdserver: wrong downgrade target version format",
    );
    const DOWNGRADE_TARGET: ErrorInfo = invalid(
        "downgrade_target",
        "etcdserver: invalid downgrade target version",
    );
    const NO_DOWNGRADE: ErrorInfo =
        conflict("no_downgrade", "etcdserver: no inflight downgrade job");
    const UNKNOWN_ACTION: ErrorInfo = not_executed(
        Code::Unknown,
        Http::BAD_REQUEST,
        "unknown_action",
        "etcdserver: unknown method",
    );
    const SNAPSHOT_READ: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::CONFLICT,
        "snapshot_read",
        messages::SNAPSHOT_BEING_READ,
    );
    const DISK_FULL: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::INSUFFICIENT_STORAGE,
        "disk_full",
        messages::DISK_FULL,
    );
    const LOG_NEEDED: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::CONFLICT,
        "log_needed",
        messages::LOG_NEEDED,
    );
    const LOG_NOT_ERASED: ErrorInfo = outcome_unknown(
        "log_not_erased",
        "quorate: erasing the log has not finished, see the messages of this node and try again",
    );

    // Errors that the API itself detects.

    // Not `ResourceExhausted` or 507: clients and proxies retry the gateway's 429, and
    // count a 5xx against the node.
    const PREFIX_QUOTA_EXCEEDED: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::CONFLICT,
        "prefix_quota_exceeded",
        messages::PREFIX_QUOTA_EXCEEDED,
    );
    const RESERVED_ROLE: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::BAD_REQUEST,
        "reserved_role",
        "quorate: this role name is reserved for prefix quotas",
    );
    const TOO_MANY_LEASES: ErrorInfo = not_executed(
        Code::ResourceExhausted,
        Http::TOO_MANY_REQUESTS,
        "too_many_leases",
        messages::TOO_MANY_LEASES,
    );
    // etcd's Go client resumes its watches only after `Unavailable`.
    const LOGIN_REQUIRED: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::UNAUTHORIZED,
        "login_required",
        "quorate: authentication has changed, log in and watch again",
    );
    const UNKNOWN_COMPARE: ErrorInfo = not_executed(
        Code::InvalidArgument,
        Http::BAD_REQUEST,
        "unknown_compare",
        "quorate: compare with an unknown result or target",
    );
    const STORE_FAILED: ErrorInfo = not_executed(
        Code::Internal,
        Http::INTERNAL_SERVER_ERROR,
        "store_failed",
        "quorate: the store of this node cannot be read, see its log",
    );
    const OVERTAKEN: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "overtaken",
        "quorate: the read was interrupted by compactions, try again",
    );
    const CATCHING_UP: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "catching_up",
        messages::CATCHING_UP,
    );
    // The only error after which all releases of etcd's Go client repeat a write.
    const NO_CONNECTION: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "no_connection",
        messages::NO_CONNECTION,
    );
    // The two login errors avoid etcd's texts: its client library logs in for every stream,
    // and ends a watch permanently on them.
    const NO_LOGIN: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::SERVICE_UNAVAILABLE,
        "no_login",
        "quorate: a login needs a leader, try again",
    );
    const TOO_MANY_LOGINS: ErrorInfo = not_executed(
        Code::Unavailable,
        Http::TOO_MANY_REQUESTS,
        "too_many_logins",
        messages::TOO_MANY_LOGINS,
    );
    const PASSWORD_UNAVAILABLE: ErrorInfo = not_executed(
        Code::Internal,
        Http::INTERNAL_SERVER_ERROR,
        "password_unavailable",
        "quorate: this node cannot hash passwords now",
    );
    const NO_PASSWORD_USER: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::CONFLICT,
        "no_password_user",
        "quorate: the user was created with --no-password, and cannot have a password",
    );
    const ADMIN_LOCKOUT: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::CONFLICT,
        "admin_lockout",
        "quorate: no administrator could log in afterwards: first add a user with a password and the role root, or start the nodes with --client-cert-auth",
    );
    const VERIFY_ONLY: ErrorInfo = not_executed(
        Code::FailedPrecondition,
        Http::CONFLICT,
        "verify_only",
        "quorate: this node cannot issue tokens: its --auth-token has no priv-key",
    );
    const SESSION_EXPIRED: ErrorInfo = not_executed(
        Code::Unknown,
        Http::CONFLICT,
        "session_expired",
        "mutex: session is expired",
    );
    const LEADER_MISSING: ErrorInfo = not_executed(
        Code::Unknown,
        Http::BAD_REQUEST,
        "leader_missing",
        "\"leader\" field must be provided",
    );
    const SORTED_STREAM: ErrorInfo = not_executed(
        Code::Unimplemented,
        Http::NOT_IMPLEMENTED,
        "sorted_stream",
        messages::STREAM_SORT_UNSUPPORTED,
    );
    const NOT_ELECTED: ErrorInfo = not_executed(
        Code::Unknown,
        Http::CONFLICT,
        "not_elected",
        "election: not leader",
    );
    const NO_LEADER_ELECTED: ErrorInfo = not_executed(
        Code::Unknown,
        Http::NOT_FOUND,
        "no_leader_elected",
        "election: no leader",
    );

    // The transport of gRPC.

    const REQUEST_TIMED_OUT: ErrorInfo = grpc_only(not_executed(
        Code::DeadlineExceeded,
        Http::REQUEST_TIMEOUT,
        "body_timed_out",
        "the request did not arrive in time",
    ));
    const MESSAGE_TOO_LARGE: ErrorInfo = grpc_only(not_executed(
        Code::ResourceExhausted,
        Http::PAYLOAD_TOO_LARGE,
        "message_too_large",
        "grpc: received message larger than max",
    ));
    const RESPONSE_TOO_LARGE: ErrorInfo = grpc_only(ErrorInfo {
        code: Code::ResourceExhausted,
        http: Http::INTERNAL_SERVER_ERROR,
        ..outcome_unknown("response_too_large", "the response exceeds 4 GiB")
    });
    const RESPONSE_NOT_SENT: ErrorInfo = grpc_only(outcome_unknown(
        "response_not_sent",
        "quorate: no memory for the response, because too many responses are unread: the request may have been executed",
    ));
    const BACKUP_INCOMPLETE: ErrorInfo = grpc_only(not_executed(
        Code::DeadlineExceeded,
        Http::REQUEST_TIMEOUT,
        "backup_incomplete",
        "quorate: the backup is incomplete, because it was not read for too long",
    ));
    const UNKNOWN_SERVICE: ErrorInfo = grpc_only(not_executed(
        Code::NotFound,
        Http::NOT_FOUND,
        "unknown_service",
        "unknown service",
    ));
    // These errors keep the message that tonic has given them.
    const UNIMPLEMENTED: ErrorInfo = grpc_only(not_executed(
        Code::Unimplemented,
        Http::NOT_IMPLEMENTED,
        "unimplemented",
        "",
    ));
    const TRANSPORT_FAILED: ErrorInfo = grpc_only(ErrorInfo {
        code: Code::Internal,
        http: Http::INTERNAL_SERVER_ERROR,
        ..outcome_unknown("transport_failed", "")
    });
}

//! Which methods are safe to repeat, and which errors make etcd's Go client repeat them.

use crate::Method;

/// What makes etcd's Go client repeat a call, in all of its releases since 3.4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoRetry {
    /// Any error with the code `Unavailable`, for up to 100 attempts.
    Unavailable,
    /// Only the error "there is no connection available", for up to 100 attempts.
    NoConnection,
    /// `Unavailable` other than "no leader". The client reopens the stream without a limit.
    Reconnect,
    /// Nothing: the program gets the first error.
    Never,
}

/// How a method can be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryRule {
    /// Whether a call may be sent again although it may have been executed.
    pub is_safe_to_repeat: bool,
    /// What makes etcd's Go client send it again.
    pub go_retry: GoRetry,
}

/// The rule for a method.
#[must_use]
pub const fn retry_rule(method: Method) -> RetryRule {
    use Method::*;

    let (is_safe_to_repeat, go_retry) = match method {
        Range | LeaseTimeToLive | LeaseLeases | MemberList | Status | Hash | HashKV | Snapshot
        | UserGet | UserList | RoleGet | RoleList => (true, GoRetry::Unavailable),
        Authenticate | AuthStatus | Leader => (true, GoRetry::NoConnection),
        Watch | LeaseKeepAlive => (true, GoRetry::Reconnect),
        RangeStream | Observe => (true, GoRetry::Never),

        LeaseGrant | LeaseRevoke | Alarm | MoveLeader => (false, GoRetry::Unavailable),
        Put | DeleteRange | Txn | Compact | MemberAdd | MemberRemove | MemberUpdate
        | MemberPromote | Defragment | Downgrade | AuthEnable | AuthDisable | UserAdd
        | UserDelete | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd
        | RoleDelete | RoleGrantPermission | RoleRevokePermission | Lock | Unlock | Campaign
        | Proclaim | Resign => (false, GoRetry::NoConnection),
    };

    RetryRule {
        is_safe_to_repeat,
        go_retry,
    }
}

/// Whether a call of this method can last indefinitely.
#[must_use]
pub const fn is_open_ended(method: Method) -> bool {
    matches!(
        method,
        Method::Watch | Method::LeaseKeepAlive | Method::Observe | Method::Lock | Method::Campaign
    )
}

/// The method that a path of gRPC or of the JSON gateway calls.
#[must_use]
pub fn method_of_path(path: &str) -> Option<Method> {
    let Some(rest) = path
        .strip_prefix("/v3/")
        .or_else(|| path.strip_prefix("/v3beta/"))
    else {
        return Method::of_path(path);
    };

    let mut methods = Method::ALL.iter().copied();
    methods.find(|method| method.gateway_paths().contains(&rest))
}

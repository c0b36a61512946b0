//! The error messages that clients recognize. etcd and released versions send or compare them, so
//! they must never change.

#![allow(missing_docs, reason = "each message describes itself")]

// Whole messages.
pub const NO_LEADER: &str = "etcdserver: no leader";
pub const NOT_LEADER: &str = "etcdserver: not leader";
pub const NO_CONNECTION: &str = "there is no connection available";
pub const CATCHING_UP: &str = "quorate: this node is catching up, try again or use another one";
pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
pub const TOO_MANY_LOGINS: &str = "quorate: too many logins at once, try again";
pub const TOO_MANY_LEASES: &str = "quorate: too many leases without keys: reuse or revoke yours, or run `quorate lease prune` as root";
pub const UNHEALTHY: &str = "etcdserver: unhealthy cluster";
pub const CORRUPT: &str = "etcdserver: corrupt cluster";
pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
pub const DISK_FULL: &str = "quorate: no space left on the disk of this node";
pub const SNAPSHOT_BEING_READ: &str =
    "quorate: not all space is free yet: a backup or snapshot is being read";
pub const LOG_NEEDED: &str =
    "quorate: the leader cannot erase its log while a member is down or behind";
pub const NOT_PROMOTED: &str =
    "quorate: this cluster is a standby: it can be used once it has been promoted";
pub const EMPTY_KEY: &str = "etcdserver: key is not provided";
pub const REQUEST_TOO_LARGE: &str = "etcdserver: request is too large";
pub const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";
pub const DUPLICATE_KEY: &str = "etcdserver: duplicate key given in txn request";
pub const STREAM_SORT_UNSUPPORTED: &str = "RangeStream does not support custom sort orders";
pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const FUTURE_REVISION: &str = "etcdserver: mvcc: required revision is a future revision";
pub const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
pub const USER_EMPTY: &str = "etcdserver: user name is empty";
pub const AUTHENTICATION_FAILED: &str =
    "etcdserver: authentication failed, invalid user ID or password";
pub const INVALID_AUTH_TOKEN: &str = "etcdserver: invalid auth token";
pub const OLD_AUTH_REVISION: &str = "etcdserver: revision of auth store is old";
pub const AUTH_NOT_ENABLED: &str = "etcdserver: authentication is not enabled";
pub const PERMISSION_DENIED: &str = "etcdserver: permission denied";
pub const ROOT_USER_NOT_EXIST: &str = "etcdserver: root user does not exist";
pub const ROOT_ROLE_NOT_EXIST: &str = "etcdserver: root user does not have root role";
pub const TOO_MANY_CONNECTIONS: &str = "too many connections";
pub const NOT_FOR_LEARNERS: &str = "etcdserver: rpc not supported for learner";
pub const NOT_CAPABLE: &str = "etcdserver: not capable";
pub const NO_NODE: &str = "no storage node could take the request: it was not executed";
pub const NO_WEB_APP: &str = "no web app could take the request: nothing was changed";
pub const GRPC_OVER_HTTP1: &str = "gRPC needs HTTP/2";

// The fixed parts of messages that also contain a key, a size or a time.
pub const PREFIX_QUOTA_EXCEEDED: &str = "quorate: prefix quota exceeded";
pub const MESSAGE_TOO_LARGE: &str = "received message larger than max";
pub const RESPONSE_TOO_LARGE: &str = "trying to send message larger than max";
pub const HISTORY_COMPACTED: &str = "the history that this needs has been compacted";
pub const TOO_MANY_CHANGES: &str = "too much for one revision";
pub const NOT_UPGRADED: &str = "a member runs an older release";
pub const FUTURE_TIME: &str = "is in the future";
pub const TIME_UNKNOWN: &str = "the revision of that time is";
pub const CHANGED_SINCE_REVISION_TO_UNDO: &str = "has changed since the revision to undo";
pub const CHANGED_SINCE_PREVIEW: &str = "has changed since the preview";
pub const PARTLY_UNDONE: &str = "is a part of the same undo";
pub const ALREADY_UNDONE: &str = "is the same undo";
pub const REPEATED_WRITE_CONFLICTS: &str = "keeps being written";
pub const UNKNOWN_PARAMETER: &str = "unknown query parameter";

//! Errors about users and permissions. Their text is exactly etcd's.

use serde::{Deserialize, Serialize};

/// Why a request about users and roles, or one that needs a permission, was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum AuthError {
    /// Authentication cannot be enabled, because there is no user `root`.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// Authentication cannot be enabled, because the user `root` does not have the role `root`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// The change would lock out the administrators, grant a permission for an empty range, or
    /// exceed a limit.
    #[error("etcdserver: invalid auth management")]
    InvalidManagement,
    /// The new user has no name, or an anonymous client made a request that requires a user.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// The new user exists already.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// There is no such user.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// The new role has no name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The new role exists already.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// There is no such role.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role that is to be revoked.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The request to grant a permission does not contain one.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The role does not have the permission that is to be revoked.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// The user lacks permission.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user was authenticated before its credentials were changed.
    #[error("etcdserver: revision of auth store is old")]
    OldRevision,
    /// A client tried to log in while authentication is disabled.
    #[error("etcdserver: authentication is not enabled")]
    NotEnabled,
    /// There is no such user, or the password is wrong.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    Failed,
    /// The token was not issued by this cluster, has expired, or is older than the user's current
    /// credentials.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
}

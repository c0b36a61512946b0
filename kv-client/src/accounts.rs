//! Calls for users, roles and authentication. They are retried like other reads and writes.

use kv_proto::authpb::Permission;
use kv_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
};

use crate::{Client, Error};

/// Defines a `Client` method for each line of the form `name(Request) -> Response, write;`. A read
/// ends with `read(needs_leader = true)` instead, so that a member without a leader rejects it.
macro_rules! define_auth_methods {
    ($($(#[$doc:meta])* $method:ident($request:ty) -> $response:ty, $send:ident $((needs_leader = $needs_leader:literal))?;)*) => {
        /// Users and roles. Errors are those of [`Client::range`] for reads and those of
        /// [`Client::put`] for changes.
        impl Client {
            $(
                $(#[$doc])*
                #[allow(clippy::missing_errors_doc, reason = "documented once for all calls")]
                pub async fn $method(&self, request: $request) -> Result<$response, Error> {
                    self.$send(&request $(, $needs_leader)?).await
                }
            )*
        }
    };
}

define_auth_methods! {
    /// Adds a user, with or without a password.
    user_add(AuthUserAddRequest) -> AuthUserAddResponse, write;
    /// Returns the roles of a user.
    user_get(AuthUserGetRequest) -> AuthUserGetResponse, read(needs_leader = true);
    /// Lists the users.
    user_list(AuthUserListRequest) -> AuthUserListResponse, read(needs_leader = true);
    /// Deletes a user.
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, write;
    /// Changes the password of a user.
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse, write;
    /// Grants a role to a user.
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, write;
    /// Revokes a role from a user.
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, write;
    /// Adds a role.
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, write;
    /// Returns the permissions of a role.
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse, read(needs_leader = true);
    /// Lists the roles.
    role_list(AuthRoleListRequest) -> AuthRoleListResponse, read(needs_leader = true);
    /// Deletes a role.
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, write;
    /// Revokes a permission from a role.
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse, write;
}

impl Client {
    /// Grants a permission to a role.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn role_grant_permission(
        &self,
        role: &str,
        permission: Permission,
    ) -> Result<AuthRoleGrantPermissionResponse, Error> {
        let request = AuthRoleGrantPermissionRequest {
            name: role.to_owned(),
            perm: Some(permission),
        };
        self.write(&request).await
    }

    /// Returns whether authentication is enabled.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn auth_status(&self) -> Result<AuthStatusResponse, Error> {
        let needs_leader = true;
        self.read(&AuthStatusRequest {}, needs_leader).await
    }

    /// Enables authentication.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn auth_enable(&self) -> Result<AuthEnableResponse, Error> {
        self.write(&AuthEnableRequest {}).await
    }

    /// Disables authentication: all clients then have full access.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn auth_disable(&self) -> Result<AuthDisableResponse, Error> {
        self.write(&AuthDisableRequest {}).await
    }
}

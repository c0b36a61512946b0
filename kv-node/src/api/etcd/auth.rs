//! etcd's Auth service: users, roles, and tokens for passwords.
//!
//! A login *for diagnosis* also works without a leader. Its token then only allows reading the
//! state of the cluster.
//!
//! Prefix quotas are stored as the permissions of a reserved role, `QUOTA_ROLE`. This service hides
//! that role and refuses to change it.

use std::time::Duration;

use kv_core::{
    AccessRequest, AuthCommand, AuthError, Command, PasswordHash, Permission, PermissionKind,
    PermissionRange, QUOTA_ROLE, Secret, affects_quota_role,
};
use kv_proto::{
    Method, authpb,
    etcdserverpb::{self as pb, auth_server::Auth},
    internals::hold::Client,
};
use tokio::time::timeout;
use tonic::{Request, Response, Status};

use crate::{
    api::{
        errors::{ApiError, ExecutionStatus},
        request::{
            accounting::AuditContext,
            calls::Api,
            session::{Session, is_for_diagnosis},
        },
    },
    security::auth::{TokenScope, decode_bcrypt_hash},
};

/// How long a login for diagnosis waits for a leader that may have failed.
const DIAGNOSIS_WAIT: Duration = Duration::from_millis(500);

/// The service.
pub(super) struct AuthService {
    pub(super) api: Api,
}

impl AuthService {
    /// Makes a change and logs it. Returns the header of the response.
    async fn propose_change(
        &self,
        session: &Session,
        command: AuthCommand,
    ) -> Result<Option<pb::ResponseHeader>, ApiError> {
        let description = command.to_string();
        if let Some(error) = self.find_objection(session, &command).await? {
            session.authorize(AccessRequest::Admin).await?;
            session
                .audit_context()
                .log("auth", Some(&error), |line| line.detail = Some(description));
            return Err(error);
        }

        // Resolve the user first, because the change may affect the caller itself.
        let user = session.user_for_log().await;
        let source = session.source();

        let result = session.propose(Command::Auth(command)).await;
        match &result {
            Ok(_) => tracing::info!(by = %user, from = %source, "{description}"),
            Err(error) if error.info().executed == ExecutionStatus::Unknown => {
                tracing::warn!(by = %user, from = %source, %error, "outcome unknown: {description}");
            }
            Err(_) => {}
        }

        let (revision, _) = result?;
        Ok(Some(self.api.header(revision)))
    }

    /// Why this node does not propose a change, if there is a reason.
    async fn find_objection(
        &self,
        session: &Session,
        command: &AuthCommand,
    ) -> Result<Option<ApiError>, ApiError> {
        if affects_quota_role(command) {
            return Ok(Some(ApiError::ReservedRole));
        }

        // The previous change of the users may have gone through another member.
        session
            .retry_while_leaderless(|| self.api.read_barrier())
            .await?;
        let node = self.api.node();
        let would_lock_out = node.authenticator().would_lock_out(node.store(), command);
        Ok(would_lock_out.then_some(ApiError::Lockout))
    }

    /// Waits until this node is up to date, and checks the caller's permission. Returns the header
    /// of the response.
    async fn authorize(
        &self,
        session: &Session,
        access: AccessRequest<'_>,
    ) -> Result<Option<pb::ResponseHeader>, ApiError> {
        session
            .retry_while_leaderless(|| self.api.read_barrier())
            .await?;
        session.authorize(access).await?;
        Ok(Some(self.api.header(self.api.node().store().revision())))
    }

    /// Hashes a new password. `None` if it is empty, in which case the user cannot log in with it.
    async fn hash_password(
        &self,
        session: &Session,
        password: String,
    ) -> Result<Option<PasswordHash>, ApiError> {
        // Passwords wait in a bounded queue, and a full queue is recorded as a rejection.
        let node = self.api.node();
        let hashing = node
            .authenticator()
            .hash_password(node.store(), session.source(), password);
        hashing
            .await
            .map_err(ApiError::from)
            .inspect_err(|error| session.record_if_queue_full(error))
    }

    /// What a login can grant. Only a node that is up to date knows whether a password is still
    /// valid.
    async fn login_scope(
        &self,
        session: &Session,
        is_for_diagnosis: bool,
    ) -> Result<TokenScope, ApiError> {
        if is_for_diagnosis {
            let is_up_to_date = self.api.node().no_leader_reason().is_none()
                && matches!(
                    timeout(DIAGNOSIS_WAIT, self.api.read_barrier()).await,
                    Ok(Ok(()))
                );
            return Ok(if is_up_to_date {
                TokenScope::Full
            } else {
                TokenScope::Diagnosis
            });
        }

        match session
            .retry_while_leaderless(|| self.api.read_barrier())
            .await
        {
            Ok(()) => Ok(TokenScope::Full),
            Err(ApiError::Read(cause)) => Err(ApiError::LoginWithoutLeader(cause)),
            Err(error) => Err(error),
        }
    }

    async fn authenticate(
        &self,
        session: &Session,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<pb::AuthenticateResponse, ApiError> {
        let source = session.source();
        let scope = self
            .login_scope(session, is_for_diagnosis(request.metadata().as_ref()))
            .await?;

        // A restored cluster signs tokens with a random salt, which the first login stores. That is
        // a write, so it needs a leader.
        if scope == TokenScope::Full {
            self.api.node().ensure_token_salt().await;
        }
        let salt = self.api.node().token_salt();

        let pb::AuthenticateRequest { name, password } = request.into_inner();
        let store = self.api.node().store();
        let authenticator = self.api.node().authenticator();
        let login = authenticator.login(store, source, name.clone(), password, scope, salt);
        let token = login.await.map_err(ApiError::from).inspect_err(|error| {
            session.record_if_queue_full(error);

            // Log the name only if the user exists, because people sometimes type their password as
            // the name.
            let user_exists = store.auth(|auth| auth.user(&name).is_some());
            let user = user_exists.then_some(name.as_str());
            let node = self.api.node();
            // The line in the audit log needs no further fields.
            AuditContext { node, user, source }.log("login", Some(error), |_| {});
        })?;

        Ok(pb::AuthenticateResponse {
            header: Some(self.api.header(store.revision())),
            token,
        })
    }

    async fn auth_status(
        &self,
        session: &Session,
        _request: pb::AuthStatusRequest,
    ) -> Result<pb::AuthStatusResponse, ApiError> {
        // As in etcd 3.7, this needs no permission, so that a client can learn if it must log in.
        session
            .retry_while_leaderless(|| self.api.read_barrier())
            .await?;
        let header = Some(self.api.header(self.api.node().store().revision()));

        let store = self.api.node().store();
        let (enabled, auth_revision) = store.auth(|auth| (auth.is_enabled(), auth.revision()));
        Ok(pb::AuthStatusResponse {
            header,
            enabled,
            auth_revision,
        })
    }

    async fn auth_enable(
        &self,
        session: &Session,
        _request: pb::AuthEnableRequest,
    ) -> Result<pb::AuthEnableResponse, ApiError> {
        // The secret with which nodes sign tokens.
        let secret = Secret(rand::random());
        let header = self
            .propose_change(session, AuthCommand::Enable { secret })
            .await?;
        Ok(pb::AuthEnableResponse { header })
    }

    async fn auth_disable(
        &self,
        session: &Session,
        _request: pb::AuthDisableRequest,
    ) -> Result<pb::AuthDisableResponse, ApiError> {
        let header = self.propose_change(session, AuthCommand::Disable).await?;
        Ok(pb::AuthDisableResponse { header })
    }

    /// As in etcd, a hash from the client is ignored: only the password counts.
    async fn user_add(
        &self,
        session: &Session,
        request: pb::AuthUserAddRequest,
    ) -> Result<pb::AuthUserAddResponse, ApiError> {
        self.authorize(session, AccessRequest::Admin).await?;

        let no_password = request.options.is_some_and(|options| options.no_password);
        let password = if no_password {
            None
        } else {
            self.hash_password(session, request.password).await?
        };

        let command = AuthCommand::UserAdd {
            name: request.name,
            password,
            no_password,
        };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthUserAddResponse { header })
    }

    async fn user_get(
        &self,
        session: &Session,
        request: pb::AuthUserGetRequest,
    ) -> Result<pb::AuthUserGetResponse, ApiError> {
        let header = self
            .authorize(session, AccessRequest::UserGet(&request.name))
            .await?;

        let roles = self.api.node().store().auth(|auth| {
            let user = auth.user(&request.name)?;
            Some(user.roles.iter().cloned().collect())
        });
        Ok(pb::AuthUserGetResponse {
            header,
            roles: roles.ok_or(kv_core::AuthError::UserNotFound)?,
        })
    }

    async fn user_list(
        &self,
        session: &Session,
        _request: pb::AuthUserListRequest,
    ) -> Result<pb::AuthUserListResponse, ApiError> {
        let header = self.authorize(session, AccessRequest::Admin).await?;
        let store = self.api.node().store();
        let users = store.auth(|auth| auth.user_names().map(str::to_owned).collect());
        Ok(pb::AuthUserListResponse { header, users })
    }

    async fn user_delete(
        &self,
        session: &Session,
        request: pb::AuthUserDeleteRequest,
    ) -> Result<pb::AuthUserDeleteResponse, ApiError> {
        let command = AuthCommand::UserDelete { name: request.name };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthUserDeleteResponse { header })
    }

    async fn user_change_password(
        &self,
        session: &Session,
        request: pb::AuthUserChangePasswordRequest,
    ) -> Result<pb::AuthUserChangePasswordResponse, ApiError> {
        self.authorize(session, AccessRequest::Admin).await?;

        // For a user that was created without a password, etcd reports a success and sets none.
        // Programs written for etcd may rely on that, so only Quorate's client gets an error.
        let store = self.api.node().store();
        if session.client() == Client::Quorate
            && store.auth(|auth| {
                auth.user(&request.name)
                    .is_some_and(|user| user.no_password)
            })
        {
            return Err(ApiError::PasswordlessUser);
        }

        let is_hashed_by_client =
            request.password.is_empty() && !request.hashed_password.is_empty();
        let password = if is_hashed_by_client {
            Some(decode_bcrypt_hash(&request.hashed_password).ok_or(AuthError::InvalidManagement)?)
        } else {
            self.hash_password(session, request.password).await?
        };

        let name = request.name;
        let command = AuthCommand::UserChangePassword { name, password };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthUserChangePasswordResponse { header })
    }

    async fn user_grant_role(
        &self,
        session: &Session,
        request: pb::AuthUserGrantRoleRequest,
    ) -> Result<pb::AuthUserGrantRoleResponse, ApiError> {
        let command = AuthCommand::UserGrantRole {
            user: request.user,
            role: request.role,
        };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthUserGrantRoleResponse { header })
    }

    async fn user_revoke_role(
        &self,
        session: &Session,
        request: pb::AuthUserRevokeRoleRequest,
    ) -> Result<pb::AuthUserRevokeRoleResponse, ApiError> {
        let command = AuthCommand::UserRevokeRole {
            user: request.name,
            role: request.role,
        };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthUserRevokeRoleResponse { header })
    }

    async fn role_add(
        &self,
        session: &Session,
        request: pb::AuthRoleAddRequest,
    ) -> Result<pb::AuthRoleAddResponse, ApiError> {
        let command = AuthCommand::RoleAdd { name: request.name };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthRoleAddResponse { header })
    }

    async fn role_get(
        &self,
        session: &Session,
        request: pb::AuthRoleGetRequest,
    ) -> Result<pb::AuthRoleGetResponse, ApiError> {
        let header = self
            .authorize(session, AccessRequest::RoleGet(&request.role))
            .await?;
        if request.role == QUOTA_ROLE {
            return Err(AuthError::RoleNotFound.into());
        }

        let permissions = self
            .api
            .node()
            .store()
            .auth(|auth| auth.permissions(&request.role));
        Ok(pb::AuthRoleGetResponse {
            header,
            perm: permissions?.into_iter().map(permission_to_proto).collect(),
        })
    }

    async fn role_list(
        &self,
        session: &Session,
        _request: pb::AuthRoleListRequest,
    ) -> Result<pb::AuthRoleListResponse, ApiError> {
        let header = self.authorize(session, AccessRequest::Admin).await?;
        let store = self.api.node().store();
        let roles = store.auth(|auth| {
            auth.role_names()
                .filter(|name| *name != QUOTA_ROLE)
                .map(str::to_owned)
                .collect()
        });
        Ok(pb::AuthRoleListResponse { header, roles })
    }

    async fn role_delete(
        &self,
        session: &Session,
        request: pb::AuthRoleDeleteRequest,
    ) -> Result<pb::AuthRoleDeleteResponse, ApiError> {
        let command = AuthCommand::RoleDelete { name: request.role };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthRoleDeleteResponse { header })
    }

    async fn role_grant_permission(
        &self,
        session: &Session,
        request: pb::AuthRoleGrantPermissionRequest,
    ) -> Result<pb::AuthRoleGrantPermissionResponse, ApiError> {
        let command = AuthCommand::RoleGrant {
            role: request.name,
            permission: request.perm.map(permission_from_proto).transpose()?,
        };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthRoleGrantPermissionResponse { header })
    }

    async fn role_revoke_permission(
        &self,
        session: &Session,
        request: pb::AuthRoleRevokePermissionRequest,
    ) -> Result<pb::AuthRoleRevokePermissionResponse, ApiError> {
        let command = AuthCommand::RoleRevoke {
            role: request.role,
            range: PermissionRange {
                key: request.key,
                range_end: request.range_end,
            },
        };
        let header = self.propose_change(session, command).await?;
        Ok(pb::AuthRoleRevokePermissionResponse { header })
    }
}

/// Converts a permission from a request. etcd accepts unknown kinds of permissions, which allow
/// nothing; here they are rejected.
pub(in crate::api) fn permission_from_proto(
    permission: authpb::Permission,
) -> Result<Permission, ApiError> {
    use authpb::permission::Type;

    let kind = match Type::try_from(permission.perm_type) {
        Ok(Type::Read) => PermissionKind::Read,
        Ok(Type::Write) => PermissionKind::Write,
        Ok(Type::Readwrite) => PermissionKind::ReadWrite,
        Err(_) => return Err(kv_core::AuthError::InvalidManagement.into()),
    };

    Ok(Permission {
        kind,
        range: PermissionRange {
            key: permission.key,
            range_end: permission.range_end,
        },
    })
}

fn permission_to_proto(permission: Permission) -> authpb::Permission {
    use authpb::permission::Type;

    let kind = match permission.kind {
        PermissionKind::Read => Type::Read,
        PermissionKind::Write => Type::Write,
        PermissionKind::ReadWrite => Type::Readwrite,
    };

    authpb::Permission {
        perm_type: kind.into(),
        key: permission.range.key,
        range_end: permission.range.range_end,
    }
}

/// Implements the gRPC trait. Each method counts its call and creates the session of its request.
macro_rules! impl_auth_service {
    ($($name:ident($request:ident) -> $response:ident, $method:ident;)*) => {
        #[tonic::async_trait]
        impl Auth for AuthService {
            async fn authenticate(
                &self,
                request: Request<pb::AuthenticateRequest>,
            ) -> Result<Response<pb::AuthenticateResponse>, Status> {
                let call = self.api.metrics().start_call(Method::Authenticate);
                let session = self.api.session(&request);
                call.end(self.authenticate(&session, request).await)
            }

            $(async fn $name(
                &self,
                request: Request<pb::$request>,
            ) -> Result<Response<pb::$response>, Status> {
                let call = self.api.metrics().start_call(Method::$method);
                let session = self.api.session(&request);
                call.end(AuthService::$name(self, &session, request.into_inner()).await)
            })*
        }
    };
}

impl_auth_service! {
    auth_enable(AuthEnableRequest) -> AuthEnableResponse, AuthEnable;
    auth_disable(AuthDisableRequest) -> AuthDisableResponse, AuthDisable;
    auth_status(AuthStatusRequest) -> AuthStatusResponse, AuthStatus;
    user_add(AuthUserAddRequest) -> AuthUserAddResponse, UserAdd;
    user_get(AuthUserGetRequest) -> AuthUserGetResponse, UserGet;
    user_list(AuthUserListRequest) -> AuthUserListResponse, UserList;
    user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse, UserDelete;
    user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse, UserChangePassword;
    user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse, UserGrantRole;
    user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse, UserRevokeRole;
    role_add(AuthRoleAddRequest) -> AuthRoleAddResponse, RoleAdd;
    role_get(AuthRoleGetRequest) -> AuthRoleGetResponse, RoleGet;
    role_list(AuthRoleListRequest) -> AuthRoleListResponse, RoleList;
    role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse, RoleDelete;
    role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse, RoleGrantPermission;
    role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse, RoleRevokePermission;
}

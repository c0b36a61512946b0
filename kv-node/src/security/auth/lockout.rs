//! Finds the changes after which no administrator could log in with a password.
//!
//! The node that receives a change checks it before it proposes it. Applying it cannot do that,
//! because the other ways to log in depend on the flags of each node.

use kv_core::{Auth, AuthCommand};

/// The name of the user that must exist, and of the role that has all permissions.
pub(super) const ROOT: &str = "root";

/// Whether the change would leave authentication enabled, and no user with the role `root` and a
/// password. `false` for changes that are rejected for another reason.
pub(super) fn leaves_no_admin_password(auth: &Auth, change: &AuthCommand) -> bool {
    let is_admin = |name: &str| auth.user(name).is_some_and(|it| it.roles.contains(ROOT));
    let has_password = |name: &str| auth.user(name).is_some_and(|it| it.password.is_some());
    let mut admins = auth
        .user_names()
        .filter(|name| is_admin(name) && has_password(name));

    let affected = match change {
        AuthCommand::Enable { .. } => {
            return !auth.is_enabled() && is_admin(ROOT) && admins.next().is_none();
        }
        AuthCommand::UserChangePassword {
            name,
            password: None,
        } => name,
        AuthCommand::UserDelete { name } if name != ROOT => name,
        AuthCommand::UserRevokeRole { user, role } if user != ROOT && role == ROOT => user,
        _ => return false,
    };
    auth.is_enabled() && admins.eq([affected.as_str()])
}

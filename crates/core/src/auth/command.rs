//! Changes of users and roles, as stored in the log.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::KeyRange;

/// Changes users or roles, or enables or disables authentication. While authentication is enabled,
/// this requires the role `root`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthCommand {
    /// Enables authentication.
    Enable {
        /// The new secret for signing tokens, chosen by the node that proposes the command.
        secret: Secret,
    },
    /// Disables authentication. All tokens become invalid.
    Disable,
    /// Adds a user without roles.
    UserAdd {
        /// The user name, not empty.
        name: String,
        /// The hash of its password. Without one, the user cannot log in with a password.
        password: Option<PasswordHash>,
        /// Whether the user never has a password and authenticates with a certificate instead.
        no_password: bool,
    },
    /// Removes a user. Its tokens become invalid.
    UserDelete {
        /// The user name.
        name: String,
    },
    /// Sets a user's password. Its tokens become invalid.
    UserChangePassword {
        /// The user name.
        name: String,
        /// The hash of the new password. `None` removes the password. It is ignored for a user that
        /// was added with `no_password`.
        password: Option<PasswordHash>,
    },
    /// Grants a role to a user.
    UserGrantRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Revokes a role from a user.
    UserRevokeRole {
        /// The user's name.
        user: String,
        /// The role's name.
        role: String,
    },
    /// Adds a role without permissions.
    RoleAdd {
        /// The role name, not empty.
        name: String,
    },
    /// Removes a role, and revokes it from all users.
    RoleDelete {
        /// The role name.
        name: String,
    },
    /// Grants a permission to a role. It replaces an earlier one for the same range.
    RoleGrant {
        /// The role's name.
        role: String,
        /// The permission. A request without one is rejected.
        permission: Option<Permission>,
    },
    /// Revokes a permission from a role.
    RoleRevoke {
        /// The role's name.
        role: String,
        /// The permission's range, as it was granted.
        range: PermissionRange,
    },
    /// Replaces the hash of a user's password with another one of the same password. Its tokens
    /// stay valid.
    UserRehash {
        /// The user name.
        name: String,
        /// The hash to replace. If the user has another one by now, nothing changes.
        old: PasswordHash,
        /// The new hash.
        new: PasswordHash,
    },
}

/// Describes the change for the log, without passwords and secrets. Names are escaped, so they
/// cannot start a new line.
impl fmt::Display for AuthCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AuthCommand::Enable { .. } => f.write_str("authentication enabled"),
            AuthCommand::Disable => f.write_str("authentication disabled"),
            AuthCommand::UserAdd { name, .. } => write!(f, "user {name:?} added"),
            AuthCommand::UserDelete { name } => write!(f, "user {name:?} deleted"),
            AuthCommand::UserChangePassword { name, .. } => {
                write!(f, "password of user {name:?} changed")
            }
            AuthCommand::UserGrantRole { user, role } => {
                write!(f, "role {role:?} granted to user {user:?}")
            }
            AuthCommand::UserRevokeRole { user, role } => {
                write!(f, "role {role:?} revoked from user {user:?}")
            }
            AuthCommand::RoleAdd { name } => write!(f, "role {name:?} added"),
            AuthCommand::RoleDelete { name } => write!(f, "role {name:?} deleted"),
            AuthCommand::RoleGrant { role, permission } => match permission {
                Some(Permission { kind, range }) => write!(f, "role {role:?} may {kind} {range}"),
                None => write!(f, "nothing granted to role {role:?}"),
            },
            AuthCommand::RoleRevoke { role, range } => {
                write!(f, "permission for {range} revoked from role {role:?}")
            }
            AuthCommand::UserRehash { name, .. } => {
                write!(f, "password of user {name:?} hashed again")
            }
        }
    }
}

/// The secret for signing tokens. Only nodes know it, and `Debug` does not reveal it.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub [u8; 32]);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The hash of a password, in a format that the node chooses. `Debug` does not reveal it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(pub String);

impl PasswordHash {
    /// Whether it was made with bcrypt, the only kind of hash that etcd knows.
    pub fn is_bcrypt(&self) -> bool {
        // The versions of bcrypt have the prefixes `$2a$`, `$2b$` and so on.
        self.0.starts_with("$2")
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash")
    }
}

/// A permission of a role for a range of keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// The permitted operations.
    pub kind: PermissionKind,
    /// The keys.
    pub range: PermissionRange,
}

/// The operations that a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PermissionKind {
    /// Reading, comparing and watching.
    Read,
    /// Putting and deleting.
    Write,
    /// Reading and writing.
    ReadWrite,
}

impl PermissionKind {
    /// Whether it allows reading.
    pub fn reads(self) -> bool {
        self != PermissionKind::Write
    }

    /// Whether it allows writing.
    pub fn writes(self) -> bool {
        self != PermissionKind::Read
    }
}

impl fmt::Display for PermissionKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PermissionKind::Read => "read",
            PermissionKind::Write => "write",
            PermissionKind::ReadWrite => "read and write",
        })
    }
}

/// The key range of a permission, as it was granted; see [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PermissionRange {
    /// The first key.
    pub key: Bytes,
    /// The end of the range.
    pub range_end: Bytes,
}

impl PermissionRange {
    /// The selected keys.
    pub fn keys(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }
}

impl fmt::Display for PermissionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.range_end[..] {
            b"" => write!(f, "{:?}", self.key),
            b"\0" => write!(f, "all keys from {:?}", self.key),
            _ => write!(f, "{:?} to {:?}", self.key, self.range_end),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_text_contains_no_password() {
        let password = Some(PasswordHash("$argon2id$secret".into()));
        let name = "eve\nroot".to_owned();
        let add = AuthCommand::UserAdd {
            name,
            password,
            no_password: false,
        };
        assert_eq!(add.to_string(), r#"user "eve\nroot" added"#);

        let grant = |range_end: &'static [u8]| AuthCommand::RoleGrant {
            role: "app".into(),
            permission: Some(Permission {
                kind: PermissionKind::ReadWrite,
                range: PermissionRange {
                    key: "app/".into(),
                    range_end: range_end.into(),
                },
            }),
        };
        assert_eq!(
            grant(b"app0").to_string(),
            r#"role "app" may read and write b"app/" to b"app0""#
        );
        assert_eq!(
            grant(b"\0").to_string(),
            r#"role "app" may read and write all keys from b"app/""#
        );
    }
}

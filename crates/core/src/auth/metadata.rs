//! Users, roles and settings as replicated metadata.

use serde::{Deserialize, Serialize};

use super::users::{Changed, Role, Settings};
use super::{Auth, Permission, User};

/// A user, a role or the authentication settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthMetadata {
    /// The authentication settings.
    Settings(Settings),
    /// A user.
    User {
        /// The user name.
        name: String,
        /// The user's roles and credentials.
        user: User,
    },
    /// A role.
    Role {
        /// The role name.
        name: String,
        /// The role's permissions, ordered by range.
        permissions: Vec<Permission>,
    },
}

/// Identifies an [`AuthMetadata`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AuthMetadataKey {
    /// The authentication settings.
    Settings,
    /// A user, by name.
    User(String),
    /// A role, by name.
    Role(String),
}

impl AuthMetadata {
    /// The key of the entry.
    pub(crate) fn key(&self) -> AuthMetadataKey {
        match self {
            AuthMetadata::Settings(_) => AuthMetadataKey::Settings,
            AuthMetadata::User { name, .. } => AuthMetadataKey::User(name.clone()),
            AuthMetadata::Role { name, .. } => AuthMetadataKey::Role(name.clone()),
        }
    }
}

impl AuthMetadataKey {
    /// Encodes the key, preserving the order. `MetadataKey::to_bytes` adds a prefix.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        match self {
            AuthMetadataKey::Settings => vec![1],
            AuthMetadataKey::User(name) => [&[2], name.as_bytes()].concat(),
            AuthMetadataKey::Role(name) => [&[3], name.as_bytes()].concat(),
        }
    }
}

fn role_metadata(name: &str, role: &Role) -> AuthMetadata {
    let permission = |(range, &kind): (&super::PermissionRange, _)| Permission {
        kind,
        range: range.clone(),
    };
    AuthMetadata::Role {
        name: name.to_owned(),
        permissions: role.iter().map(permission).collect(),
    }
}

fn user_metadata(name: &str, user: &User) -> AuthMetadata {
    AuthMetadata::User {
        name: name.to_owned(),
        user: user.clone(),
    }
}

impl Auth {
    /// All entries, ordered by key; none if nothing was ever changed.
    pub(crate) fn metadata(&self) -> impl Iterator<Item = AuthMetadata> {
        let settings = (self.revision() != Auth::new().revision())
            .then(|| AuthMetadata::Settings(self.settings.clone()));
        let users = self
            .users
            .iter()
            .map(|(name, user)| user_metadata(name, user));
        let roles = self
            .roles
            .iter()
            .map(|(name, role)| role_metadata(name, role));
        settings.into_iter().chain(users).chain(roles)
    }

    /// The current metadata entry of a changed part; `None` if the part was removed.
    pub(crate) fn entry(&self, changed: &Changed) -> Option<AuthMetadata> {
        match changed {
            Changed::Settings => Some(AuthMetadata::Settings(self.settings.clone())),
            Changed::User(name) => self.users.get(name).map(|user| user_metadata(name, user)),
            Changed::Role(name) => self.roles.get(name).map(|role| role_metadata(name, role)),
        }
    }
}

impl Changed {
    pub(crate) fn key(self) -> AuthMetadataKey {
        match self {
            Changed::Settings => AuthMetadataKey::Settings,
            Changed::User(name) => AuthMetadataKey::User(name),
            Changed::Role(name) => AuthMetadataKey::Role(name),
        }
    }
}

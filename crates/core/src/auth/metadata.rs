//! Converts users, roles and authentication settings to metadata entries, the form in which the
//! store persists them.

use serde::{Deserialize, Serialize};

use super::users::{ChangedAuthEntry, Role, Settings};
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
    /// Encodes the key as a byte for the variant, followed by the name. The encoding sorts like the
    /// keys. `MetadataKey::to_bytes` adds a prefix.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        match self {
            AuthMetadataKey::Settings => vec![1],
            AuthMetadataKey::User(name) => [&[2], name.as_bytes()].concat(),
            AuthMetadataKey::Role(name) => [&[3], name.as_bytes()].concat(),
        }
    }
}

fn role_metadata(name: &str, role: &Role) -> AuthMetadata {
    let permissions = role.iter().map(|(range, &kind)| Permission {
        kind,
        range: range.clone(),
    });
    AuthMetadata::Role {
        name: name.to_owned(),
        permissions: permissions.collect(),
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
        let was_changed = self.revision() != Auth::new().revision();
        let settings = was_changed.then(|| AuthMetadata::Settings(self.settings.clone()));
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

    /// The current state of an entry that a command changed; `None` if it was removed.
    pub(crate) fn metadata_entry(&self, changed: &ChangedAuthEntry) -> Option<AuthMetadata> {
        match changed {
            ChangedAuthEntry::Settings => Some(AuthMetadata::Settings(self.settings.clone())),
            ChangedAuthEntry::User(name) => {
                self.users.get(name).map(|user| user_metadata(name, user))
            }
            ChangedAuthEntry::Role(name) => {
                self.roles.get(name).map(|role| role_metadata(name, role))
            }
        }
    }
}

impl ChangedAuthEntry {
    pub(crate) fn into_key(self) -> AuthMetadataKey {
        match self {
            ChangedAuthEntry::Settings => AuthMetadataKey::Settings,
            ChangedAuthEntry::User(name) => AuthMetadataKey::User(name),
            ChangedAuthEntry::Role(name) => AuthMetadataKey::Role(name),
        }
    }
}

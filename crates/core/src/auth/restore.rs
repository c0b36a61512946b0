//! Restores users and roles from their metadata.

use std::collections::BTreeMap;

use super::users::{Role, Settings};
use super::{Auth, AuthMetadata, User};

/// Collects metadata into an [`Auth`].
#[derive(Debug, Default)]
pub(crate) struct AuthRestorer {
    settings: Option<Settings>,
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, Role>,
}

impl AuthRestorer {
    /// Adds an entry. Must be called once for each.
    pub(crate) fn push(&mut self, entry: AuthMetadata) {
        match entry {
            AuthMetadata::Settings(settings) => self.settings = Some(settings),
            AuthMetadata::User { name, user } => {
                self.users.insert(name, user);
            }
            AuthMetadata::Role { name, permissions } => {
                let role = permissions
                    .into_iter()
                    .map(|permission| (permission.range, permission.kind))
                    .collect();
                self.roles.insert(name, role);
            }
        }
    }

    /// Builds the [`Auth`]. Every change of users or roles also stores the settings. If there are
    /// none, nothing was ever changed, and the result is the initial state.
    pub(crate) fn finish(self) -> Auth {
        match self.settings {
            Some(settings) => Auth::from_parts(settings, self.users, self.roles),
            None => Auth::new(),
        }
    }
}

//! The state of users, roles and settings, and how commands change it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::ranges::RangeSet;
use super::{AuthCommand, AuthError, Caller, PasswordHash, Permission, PermissionRange, Secret};

/// The name of the user that must exist, and of the role that has all permissions.
pub(super) const ROOT: &str = "root";

/// Maximum length of the name of a user or role. etcd has none of these limits. Requests that
/// exceed them get the error `invalid auth management`.
const NAME_BYTES_MAX: usize = 1024;
/// Maximum number of roles of a user.
const USER_ROLES_MAX: usize = 4096;
/// Maximum number of permissions of a role, and maximum size of their ranges.
const ROLE_PERMISSIONS_MAX: usize = 65_536;
const ROLE_BYTES_MAX: usize = 4 << 20;

fn check_name_length(name: &str) -> Result<(), AuthError> {
    if name.len() > NAME_BYTES_MAX {
        return Err(AuthError::InvalidManagement);
    }
    Ok(())
}

/// Users, roles and authentication settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Auth {
    pub(super) settings: Settings,
    pub(super) users: BTreeMap<String, User>,
    pub(super) roles: BTreeMap<String, Role>,
    /// The combined permissions of each user, derived from the two maps above.
    access: BTreeMap<String, UserAccess>,
}

/// The authentication settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The auth revision. It starts at 1 and is incremented by changes, as in etcd.
    pub revision: u64,
    /// The secret for signing tokens; `None` while authentication is disabled.
    pub secret: Option<Secret>,
    /// Tokens issued before this revision are invalid.
    pub valid_from: u64,
}

/// A user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// The hash of its password. Without one, the user cannot log in with a password.
    pub password: Option<PasswordHash>,
    /// Whether it never has a password.
    pub no_password: bool,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// The auth revision at which its credentials were last set.
    pub credentials_revision: u64,
}

/// The permissions of a role, by range.
pub(super) type Role = BTreeMap<PermissionRange, super::PermissionKind>;

/// The combined permissions of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct UserAccess {
    /// Whether the user has all permissions.
    pub(crate) is_root: bool,
    /// The keys that the user may read.
    pub(crate) read: RangeSet,
    /// The keys that the user may write.
    pub(crate) write: RangeSet,
}

/// Identifies an entry that a command changed, and that must therefore be stored again.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChangedAuthEntry {
    Settings,
    User(String),
    Role(String),
}

impl Default for Auth {
    fn default() -> Self {
        Auth::new()
    }
}

impl Auth {
    /// No users, and authentication disabled.
    pub fn new() -> Auth {
        let settings = Settings {
            revision: 1,
            secret: None,
            valid_from: 0,
        };
        Auth::from_parts(settings, BTreeMap::new(), BTreeMap::new())
    }

    /// Builds the state from its parts.
    pub(super) fn from_parts(
        settings: Settings,
        users: BTreeMap<String, User>,
        roles: BTreeMap<String, Role>,
    ) -> Auth {
        let mut auth = Auth {
            settings,
            users,
            roles,
            access: BTreeMap::new(),
        };

        let names: Vec<String> = auth.users.keys().cloned().collect();
        for name in &names {
            auth.recompute_access(name);
        }
        auth
    }

    /// Whether requests are checked.
    pub fn is_enabled(&self) -> bool {
        self.settings.secret.is_some()
    }

    /// The revision of users and roles. It is unrelated to the revision of keys.
    pub fn revision(&self) -> u64 {
        self.settings.revision
    }

    /// The secret for signing tokens; `None` while authentication is disabled.
    pub fn secret(&self) -> Option<&Secret> {
        self.settings.secret.as_ref()
    }

    /// Whether the secret that signs tokens may have been derived from an imported backup.
    ///
    /// Every import invalidates older tokens by raising [`crate::Settings::valid_from`] above 0. So
    /// does disabling authentication, and the two cannot be told apart later.
    pub fn may_have_imported_secret(&self) -> bool {
        self.is_enabled() && self.valid_from() > 0
    }

    /// Tokens issued before this auth revision are invalid.
    pub(crate) fn valid_from(&self) -> u64 {
        self.settings.valid_from
    }

    /// A user by name.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// The names of all users, in order.
    pub fn user_names(&self) -> impl Iterator<Item = &str> {
        self.users.keys().map(String::as_str)
    }

    /// The names of all roles, in order.
    pub fn role_names(&self) -> impl Iterator<Item = &str> {
        self.roles.keys().map(String::as_str)
    }

    /// The permissions of a role, ordered by range.
    ///
    /// # Errors
    /// [`AuthError::RoleNotFound`].
    pub fn permissions(&self, role: &str) -> Result<Vec<Permission>, AuthError> {
        let role = self.roles.get(role).ok_or(AuthError::RoleNotFound)?;
        let permissions = role.iter().map(|(range, &kind)| Permission {
            kind,
            range: range.clone(),
        });
        Ok(permissions.collect())
    }

    /// The caller for a user that authenticated at the given auth revision.
    ///
    /// # Errors
    /// [`AuthError::InvalidToken`] if the user does not exist, or if its credentials have changed
    /// since.
    pub fn caller(&self, name: &str, revision: u64) -> Result<Caller, AuthError> {
        let user = self.users.get(name).ok_or(AuthError::InvalidToken)?;
        if revision < self.min_login_revision(user) {
            return Err(AuthError::InvalidToken);
        }
        Ok(Caller::User {
            name: name.to_owned(),
            revision,
        })
    }

    /// The earliest auth revision at which the user can have authenticated with its current
    /// credentials.
    pub(crate) fn min_login_revision(&self, user: &User) -> u64 {
        user.credentials_revision.max(self.settings.valid_from)
    }

    pub(crate) fn access(&self, name: &str) -> Option<&UserAccess> {
        self.access.get(name)
    }

    /// Applies a change and returns the entries that it affected.
    ///
    /// # Errors
    /// Why the change was rejected. The state is unchanged then.
    pub(crate) fn apply(
        &mut self,
        command: &AuthCommand,
    ) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        let mut changed = match command {
            AuthCommand::Enable { secret } => return self.enable(*secret),
            AuthCommand::Disable if !self.is_enabled() => return Ok(Vec::new()),
            AuthCommand::Disable => self.disable(),
            AuthCommand::UserAdd {
                name,
                password,
                no_password,
            } => self.add_user(name, password.clone(), *no_password)?,
            AuthCommand::UserDelete { name } => self.delete_user(name)?,
            AuthCommand::UserChangePassword { name, password } => {
                self.change_password(name, password.clone())?
            }
            AuthCommand::UserGrantRole { user, role } => self.grant_role(user, role)?,
            AuthCommand::UserRevokeRole { user, role } => self.revoke_role(user, role)?,
            AuthCommand::RoleAdd { name } => self.add_role(name)?,
            AuthCommand::RoleDelete { name } => self.delete_role(name)?,
            AuthCommand::RoleGrant { role, permission } => {
                self.grant_permission(role, permission.as_ref())?
            }
            AuthCommand::RoleRevoke { role, range } => self.revoke_permission(role, range)?,
            AuthCommand::UserRehash { name, old, new } => return Ok(self.rehash(name, old, new)),
        };

        if !changed.is_empty() {
            self.settings.revision += 1;
            changed.push(ChangedAuthEntry::Settings);
        }
        Ok(changed)
    }

    /// As in etcd, this does not increment the auth revision.
    fn enable(&mut self, secret: Secret) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if self.is_enabled() {
            return Ok(Vec::new());
        }

        let root = self.users.get(ROOT).ok_or(AuthError::RootUserMissing)?;
        if !root.roles.contains(ROOT) {
            return Err(AuthError::RootRoleMissing);
        }

        self.settings.secret = Some(secret);
        Ok(vec![ChangedAuthEntry::Settings])
    }

    fn disable(&mut self) -> Vec<ChangedAuthEntry> {
        self.settings.secret = None;
        // Existing tokens must stay invalid if authentication is enabled again. `apply` increments
        // the revision to this value afterwards.
        self.settings.valid_from = self.settings.revision + 1;
        vec![ChangedAuthEntry::Settings]
    }

    fn add_user(
        &mut self,
        name: &str,
        password: Option<PasswordHash>,
        no_password: bool,
    ) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if name.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        check_name_length(name)?;
        if self.users.contains_key(name) {
            return Err(AuthError::UserExists);
        }

        let user = User {
            password: password.filter(|_| !no_password),
            no_password,
            roles: BTreeSet::new(),
            // `apply` increments the auth revision to this value afterwards.
            credentials_revision: self.settings.revision + 1,
        };
        self.users.insert(name.to_owned(), user);
        Ok(self.finish_user_change(name))
    }

    fn delete_user(&mut self, name: &str) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.users.remove(name).ok_or(AuthError::UserNotFound)?;
        Ok(self.finish_user_change(name))
    }

    /// As in etcd, a user created with `no_password` stays without one, although the request
    /// succeeds.
    fn change_password(
        &mut self,
        name: &str,
        password: Option<PasswordHash>,
    ) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        // The auth revision of this change. Tokens from earlier revisions become invalid.
        let revision = self.settings.revision + 1;
        let user = self.user_mut(name)?;
        if !user.no_password {
            user.password = password;
        }
        user.credentials_revision = revision;
        Ok(self.finish_user_change(name))
    }

    /// Replaces the hash `old` with another hash of the same password, unless the user's hash has
    /// changed meanwhile. The password stays the same, so this does not increment the auth
    /// revision.
    fn rehash(
        &mut self,
        name: &str,
        old: &PasswordHash,
        new: &PasswordHash,
    ) -> Vec<ChangedAuthEntry> {
        match self.users.get_mut(name) {
            Some(user) if user.password.as_ref() == Some(old) => {
                user.password = Some(new.clone());
                vec![ChangedAuthEntry::User(name.to_owned())]
            }
            _ => Vec::new(),
        }
    }

    /// The role `root` need not exist: its name alone gives it all permissions.
    fn grant_role(&mut self, user: &str, role: &str) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        let role_exists = role == ROOT || self.roles.contains_key(role);
        let roles = &mut self.user_mut(user)?.roles;
        if !role_exists {
            return Err(AuthError::RoleNotFound);
        }
        if roles.contains(role) {
            return Ok(Vec::new());
        }
        if roles.len() == USER_ROLES_MAX {
            return Err(AuthError::InvalidManagement);
        }

        roles.insert(role.to_owned());
        Ok(self.finish_user_change(user))
    }

    fn revoke_role(&mut self, user: &str, role: &str) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if self.is_enabled() && user == ROOT && role == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        if !self.user_mut(user)?.roles.remove(role) {
            return Err(AuthError::RoleNotGranted);
        }
        Ok(self.finish_user_change(user))
    }

    fn add_role(&mut self, name: &str) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if name.is_empty() {
            return Err(AuthError::RoleEmpty);
        }
        check_name_length(name)?;
        if self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }

        self.roles.insert(name.to_owned(), Role::new());
        Ok(self.finish_role_change(name))
    }

    fn delete_role(&mut self, name: &str) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        if self.is_enabled() && name == ROOT {
            return Err(AuthError::InvalidManagement);
        }
        self.roles.remove(name).ok_or(AuthError::RoleNotFound)?;

        let mut changed = vec![ChangedAuthEntry::Role(name.to_owned())];
        for user in self.users_with_role(name) {
            self.user_mut(&user)?.roles.remove(name);
            changed.append(&mut self.finish_user_change(&user));
        }
        Ok(changed)
    }

    /// Like etcd since 3.5.3, this rejects a range that is empty or starts with the empty key,
    /// which no request can contain.
    fn grant_permission(
        &mut self,
        role: &str,
        permission: Option<&Permission>,
    ) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        let Permission { kind, range } = permission.ok_or(AuthError::PermissionNotGiven)?;
        if range.key.is_empty() || range.keys() == crate::KeyRange::Nothing {
            return Err(AuthError::InvalidManagement);
        }

        let permissions = self.role_mut(role)?;
        let range_bytes = |range: &PermissionRange| range.key.len() + range.range_end.len();
        let used_bytes: usize = permissions.keys().map(range_bytes).sum();
        let is_full = used_bytes + range_bytes(range) > ROLE_BYTES_MAX
            || permissions.len() >= ROLE_PERMISSIONS_MAX;
        if is_full && !permissions.contains_key(range) {
            return Err(AuthError::InvalidManagement);
        }

        permissions.insert(range.clone(), *kind);
        Ok(self.finish_role_change(role))
    }

    fn revoke_permission(
        &mut self,
        role: &str,
        range: &PermissionRange,
    ) -> Result<Vec<ChangedAuthEntry>, AuthError> {
        let removed = self.role_mut(role)?.remove(range);
        removed.ok_or(AuthError::PermissionNotGranted)?;
        Ok(self.finish_role_change(role))
    }

    /// Creates a role or replaces its permissions. Without permissions, the role is deleted.
    pub(crate) fn replace_role(
        &mut self,
        name: &str,
        permissions: Vec<Permission>,
    ) -> Vec<ChangedAuthEntry> {
        let mut changed = if permissions.is_empty() {
            self.delete_role(name).unwrap_or_default()
        } else {
            let role = permissions
                .into_iter()
                .map(|permission| (permission.range, permission.kind));
            self.roles.insert(name.to_owned(), role.collect());
            self.finish_role_change(name)
        };

        self.settings.revision += 1;
        changed.push(ChangedAuthEntry::Settings);
        changed
    }

    fn user_mut(&mut self, name: &str) -> Result<&mut User, AuthError> {
        self.users.get_mut(name).ok_or(AuthError::UserNotFound)
    }

    fn role_mut(&mut self, name: &str) -> Result<&mut Role, AuthError> {
        self.roles.get_mut(name).ok_or(AuthError::RoleNotFound)
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        self.users
            .iter()
            .filter(|(_, user)| user.roles.contains(role))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Recomputes the permissions of a user that has changed, and returns the entry to store.
    fn finish_user_change(&mut self, name: &str) -> Vec<ChangedAuthEntry> {
        self.recompute_access(name);
        vec![ChangedAuthEntry::User(name.to_owned())]
    }

    /// Recomputes the permissions of all users of a changed role, and returns the entry to store.
    fn finish_role_change(&mut self, name: &str) -> Vec<ChangedAuthEntry> {
        for user in self.users_with_role(name) {
            self.recompute_access(&user);
        }
        vec![ChangedAuthEntry::Role(name.to_owned())]
    }

    /// Recomputes the permissions of a user.
    fn recompute_access(&mut self, name: &str) {
        let Some(user) = self.users.get(name) else {
            self.access.remove(name);
            return;
        };

        let permissions = || {
            user.roles
                .iter()
                .filter_map(|role| self.roles.get(role))
                .flatten()
        };
        let access = UserAccess {
            is_root: user.roles.contains(ROOT),
            read: RangeSet::union(
                permissions()
                    .filter(|(_, kind)| kind.reads())
                    .map(|(range, _)| range.keys()),
            ),
            write: RangeSet::union(
                permissions()
                    .filter(|(_, kind)| kind.writes())
                    .map(|(range, _)| range.keys()),
            ),
        };
        self.access.insert(name.to_owned(), access);
    }
}

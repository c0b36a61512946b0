//! Prefix quotas, and their encoding as the permissions of a reserved role.

use bytes::Bytes;

use crate::{AuthCommand, Command, Permission, PermissionKind, PermissionRange};

/// The role that stores all quotas. Clients can neither see nor change it.
pub const QUOTA_ROLE: &str = "__quorate_prefix_quotas";
/// Maximum number of prefix quotas.
pub const QUOTAS_MAX: usize = 1024;
/// Maximum length of a quota's prefix.
pub const PREFIX_BYTES_MAX: usize = 256;

/// The encoding of a limit that is not set.
const UNLIMITED: &str = "none";

/// The limits of the keys with a prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The prefix, which is not empty.
    pub prefix: Bytes,
    /// The maximum size, including history; `None` for no limit.
    pub bytes_max: Option<u64>,
    /// The maximum number of keys; `None` for no limit.
    pub keys_max: Option<u64>,
}

impl Quota {
    /// Encodes the quota as the range from `jobs/` to `jobs/ bytes=100 keys=none`, for example.
    /// The end repeats the prefix, so that it sorts after the start. The range is then also valid
    /// for etcd, should it restore a backup.
    pub(crate) fn to_permission(&self) -> Permission {
        let limits = format!(
            " bytes={} keys={}",
            format_limit(self.bytes_max),
            format_limit(self.keys_max)
        );

        Permission {
            kind: PermissionKind::Read,
            range: PermissionRange {
                key: self.prefix.clone(),
                range_end: [&self.prefix, limits.as_bytes()].concat().into(),
            },
        }
    }

    /// Decodes the result of [`Quota::to_permission`].
    pub(crate) fn from_permission(permission: &Permission) -> Option<Quota> {
        let PermissionRange { key, range_end } = &permission.range;
        let limits = str::from_utf8(range_end.strip_prefix(&key[..])?).ok()?;
        let (bytes_max, keys_max) = limits.strip_prefix(" bytes=")?.split_once(" keys=")?;

        Some(Quota {
            prefix: key.clone(),
            bytes_max: parse_limit(bytes_max).ok()?,
            keys_max: parse_limit(keys_max).ok()?,
        })
    }
}

fn format_limit(limit: Option<u64>) -> String {
    limit.map_or(UNLIMITED.to_owned(), |limit| limit.to_string())
}

fn parse_limit(text: &str) -> Result<Option<u64>, std::num::ParseIntError> {
    (text != UNLIMITED).then(|| text.parse()).transpose()
}

/// A change of one quota.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaChange {
    /// Adds a quota, or replaces both limits of the one with the same prefix.
    Set(Quota),
    /// Removes the quota with this prefix.
    Remove(Bytes),
}

impl QuotaChange {
    /// The command to propose. Like all changes of roles, it requires the root role.
    pub fn to_command(&self) -> Command {
        let role = QUOTA_ROLE.to_owned();
        Command::Auth(match self {
            QuotaChange::Set(quota) => AuthCommand::RoleGrant {
                role,
                permission: Some(quota.to_permission()),
            },
            QuotaChange::Remove(prefix) => AuthCommand::RoleRevoke {
                role,
                range: PermissionRange {
                    key: prefix.clone(),
                    range_end: Bytes::new(),
                },
            },
        })
    }

    /// Decodes the result of [`QuotaChange::to_command`], with or without a caller.
    pub fn from_command(command: &Command) -> Option<QuotaChange> {
        let (_caller, command) = command.split();
        match command {
            Command::Auth(AuthCommand::RoleGrant { role, permission }) if role == QUOTA_ROLE => {
                Quota::from_permission(permission.as_ref()?).map(QuotaChange::Set)
            }
            Command::Auth(AuthCommand::RoleRevoke { role, range }) if role == QUOTA_ROLE => {
                Some(QuotaChange::Remove(range.key.clone()))
            }
            _ => None,
        }
    }

    /// The prefix whose quota changes.
    pub fn prefix(&self) -> &Bytes {
        match self {
            QuotaChange::Set(quota) => &quota.prefix,
            QuotaChange::Remove(prefix) => prefix,
        }
    }
}

/// Why a [`QuotaChange`] is rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaChangeError {
    /// The prefix is empty, or longer than [`PREFIX_BYTES_MAX`].
    InvalidPrefix,
    /// The quota limits neither bytes nor keys.
    NoLimit,
    /// The quota would contain, or be contained in, the one with this prefix.
    Nested(Bytes),
    /// There are already [`QUOTAS_MAX`] quotas.
    TooMany,
    /// The prefix has no quota to remove.
    NotFound,
}

/// Whether a command would create, change, delete or grant [`QUOTA_ROLE`].
pub fn affects_quota_role(command: &AuthCommand) -> bool {
    match command {
        AuthCommand::RoleAdd { name: role }
        | AuthCommand::RoleDelete { name: role }
        | AuthCommand::RoleGrant { role, .. }
        | AuthCommand::RoleRevoke { role, .. }
        | AuthCommand::UserGrantRole { role, .. } => role == QUOTA_ROLE,
        _ => false,
    }
}

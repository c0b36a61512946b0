//! Users, roles and permissions. The `permissions` module checks requests against them.
//!
//! The rules are etcd's: users have roles, roles have permissions for ranges of keys, and the role
//! `root` has all permissions. All of it is replicated state, which only [`AuthCommand`]s in the
//! log change. So every node applies a change at the same point: earlier commands are checked
//! against the old rules, and later ones against the new rules.
//!
//! A command contains its [`Caller`], and [`crate::State::apply`] calls [`Auth::check`] before it
//! executes the command. For a read, the node that serves it calls the same function, on the state
//! that it reads.
//!
//! A transaction cannot do anything that its operations would not be allowed to do on their own.
//! The node, outside this crate, checks passwords and tokens; the state only contains what is
//! needed for that ([`PasswordHash`], [`Secret`]).

mod caller;
mod command;
mod error;
mod metadata;
mod ranges;
mod restore;
mod users;

pub use caller::Caller;
pub use command::{AuthCommand, PasswordHash, Permission, PermissionKind, PermissionRange, Secret};
pub use error::AuthError;
pub use metadata::{AuthMetadata, AuthMetadataKey};
pub(crate) use ranges::RangeSet;
pub(crate) use restore::AuthRestorer;
pub use users::{Auth, Settings, User};
pub(crate) use users::{ChangedAuthEntry, UserAccess};

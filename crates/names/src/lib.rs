//! Registered names: which are valid and which are equal, and how they are stored. The web app and
//! `kv-client names` share these rules, so that both find the same keys for a name.

mod entry;
mod keys;
mod name;
mod scripts;

pub use entry::{BadEntry, Entry, StoredEntry, rfc3339};
pub use keys::{BLOCKED, BY_NAME, BY_TIME, BY_TIME_ASC, NAMES, Position, blocked_key, name_key};
pub use name::{Name, NameError, comparison_key};
pub use scripts::check_scripts;

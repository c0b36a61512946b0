//! Helpers with which commands in other crates connect, print tables and report errors in the same
//! way as the commands of the client.
//!
//! `client` builds the client that the global flags describe. `report` prints an error with a hint,
//! and returns its exit code.

use kv_process::internals::escape_controls;

pub use crate::compat::{client, report};
use crate::output;

/// Formats a table. Control characters in its cells are escaped with [`escape_controls`].
pub fn table<const N: usize>(
    headings: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut table = output::new_table(headings);
    table.add_rows(rows.into_iter().map(|row| row.map(escape_controls)));
    format!("{table}\n")
}

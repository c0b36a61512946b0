//! For commands in other crates that should connect, print and fail like those of the client.

use kv_client::{Client, Error};
use kv_process::plain::plain;

use crate::{Exit, GlobalArgs, output, run::explain};

/// The client that the flags describe. Prompts for a missing password.
///
/// # Errors
/// The exit code. The reason has been printed.
pub fn client(global: &mut GlobalArgs) -> Result<Client, Exit> {
    global
        .ask_password()
        .map_err(|failure| explain(global, failure))?;
    Client::new(global.config()).map_err(|error| report(global, error))
}

/// Prints an error with a hint, and returns its exit code.
pub fn report(global: &GlobalArgs, error: Error) -> Exit {
    explain(global, error.into())
}

/// A table. Control characters in its cells are escaped.
pub fn table<const N: usize>(headings: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let mut table = output::table(headings);
    table.add_rows(rows.into_iter().map(|row| row.map(plain)));
    format!("{table}\n")
}

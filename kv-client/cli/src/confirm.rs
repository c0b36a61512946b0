//! Asks the user before a change.

use std::io::IsTerminal;

use rustyline::{Behavior, Config, DefaultEditor};

use crate::exit::{Exit, Failure};

/// Fails unless the user agrees. `hint` says what to do without a terminal.
pub(crate) fn confirm(question: &str, hint: &str) -> Result<(), Failure> {
    if !std::io::stdin().is_terminal() {
        return Err(Failure::usage(
            "cannot ask for confirmation, because standard input is not a terminal",
            hint,
        ));
    }

    // A line editor returns on Ctrl-C even at the interactive prompt, where the signal is caught
    // and a plain read would keep waiting.
    let editor =
        DefaultEditor::with_config(Config::builder().behavior(Behavior::PreferTerm).build());
    let answer = tokio::task::block_in_place(|| editor?.readline(question));

    match answer.unwrap_or_default().trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::new(
            Exit::Other,
            "cancelled",
            "nothing was changed",
        )),
    }
}

//! The number of worker threads of a command.

use kv_process::configured_threads;

use crate::args::{Action, Cli};

/// Enough for a command that mostly waits for a server, however many cores the machine has.
const FEW_WORKER_THREADS: usize = 2;

/// The worker threads for a command that generates no load. `None` if `TOKIO_WORKER_THREADS` is
/// set, so that the runtime applies it, or reports that it is invalid.
#[must_use]
pub fn few_worker_threads() -> Option<usize> {
    (configured_threads() == Ok(None)).then_some(FEW_WORKER_THREADS)
}

impl Cli {
    /// The worker threads that the command needs, or `None` for the runtime's default.
    #[must_use]
    pub fn worker_threads(&self) -> Option<usize> {
        match self.action {
            // These generate load, and the interactive prompt can run them too.
            Some(Action::Bench(_) | Action::Check(_) | Action::Repl) | None => None,
            Some(_) => few_worker_threads(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use super::*;

    #[test]
    fn only_commands_that_can_generate_load_use_all_cores() {
        let expected_for_others = match std::env::var_os("TOKIO_WORKER_THREADS") {
            Some(_) => None,
            None => Some(FEW_WORKER_THREADS),
        };

        for (line, expected) in [
            ("q watch key", expected_for_others),
            ("q lock name", expected_for_others),
            ("q check perf", None),
            ("q bench put", None),
            ("q repl", None),
        ] {
            let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let cli = Cli::read("q", "1", &arguments).unwrap();
            assert_eq!(cli.worker_threads(), expected, "{line}");
        }
    }
}

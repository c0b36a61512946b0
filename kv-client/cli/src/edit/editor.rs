//! Finds and runs the user's editor.

use std::io::IsTerminal;
use std::path::Path;

use kv_process::shell::shell_quote;

use crate::{
    exit::{Exit, Failure},
    interrupts::Interrupts,
    lines::SharedStdin,
    program::Program,
};

/// A shell's exit codes for a command that is not executable, or not found.
const LAUNCH_FAILURE_CODES: [u8; 2] = [126, 127];
const SET_EDITOR_HINT: &str =
    "nothing was changed; set VISUAL or EDITOR to an editor, such as nano or 'code --wait'";

/// A shell command that edits the file whose name is appended, as in Git.
pub(super) struct Editor(String);

impl Editor {
    pub(super) fn from_environment() -> Result<Editor, Failure> {
        let mut commands = ["VISUAL", "EDITOR"]
            .into_iter()
            .filter_map(|name| std::env::var(name).ok());
        match commands.find(|command| !command.trim().is_empty()) {
            // The path of a program may contain spaces, so it is quoted as one shell word.
            Some(path) if Path::new(&path).is_file() => Ok(Editor(shell_quote(path))),
            Some(command) => Ok(Editor(command.trim().to_owned())),
            None if std::io::stdin().is_terminal() => Ok(Editor("vi".to_owned())),
            None => Err(Failure::usage(
                "no editor is set, and there is no terminal for vi",
                SET_EDITOR_HINT,
            )),
        }
    }

    /// Waits until the editor has ended, and fails unless it was successful.
    pub(super) async fn run(
        &self,
        file: &Path,
        interrupts: &mut Interrupts,
    ) -> Result<(), Failure> {
        let Editor(command) = self;
        // Some editors use Ctrl-C as a command, so `trap : INT` keeps the shell from exiting on it.
        let mut script = format!("trap : INT; {command} \"$@\"");
        if SharedStdin::is_repl_script() {
            // The editor must not consume the remaining lines of a `repl` script.
            script += " </dev/null";
        }

        // After the script, `sh -c` takes the value of `$0`, and then the arguments for `"$@"`.
        let shell_program = Program::new(
            "/bin/sh",
            &["-c".into(), script.into(), "sh".into(), file.into()],
        );
        let env_variables = [];
        // In a process group of its own, the editor could not read from the terminal.
        let as_process_group = false;
        match shell_program
            .run_forwarding_signals(env_variables, interrupts, as_process_group)
            .await?
        {
            0 => Ok(()),
            code if LAUNCH_FAILURE_CODES.contains(&code) => Err(Failure::usage(
                format!("the editor `{command}` cannot be run"),
                SET_EDITOR_HINT,
            )),
            code => Err(Failure::new(
                Exit::Other,
                format!("the editor `{command}` ended with exit code {code}"),
                "nothing was changed",
            )),
        }
    }
}

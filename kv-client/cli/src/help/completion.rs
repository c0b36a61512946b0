//! Completion scripts for shells.

use clap::{Arg, Command};
use clap_complete::Shell;

use crate::args::{Action, Cli};
use crate::global::output_alias;

/// The completion script of a command for a shell.
#[must_use]
pub fn completion(shell: Shell, command: Command) -> Vec<u8> {
    let name = command.get_name().to_owned();
    match shell {
        Shell::Bash => bash_script(command, &name),
        // The fish script skips flags to find the subcommand, but does not recognize their aliases.
        // `-o` and `--output`, the aliases of `--write-out`, therefore become a separate flag.
        Shell::Fish => generate(shell, output_alias::split_into_flag(command), &name),
        Shell::Zsh => generate(shell, with_escaped_colons(command), &name),
        _ => generate(shell, command, &name),
    }
}

/// clap_complete escapes a hyphen in the program's name in two different ways, so that no
/// subcommand matches (clap-rs/clap#6421). The script is therefore generated for a name without
/// hyphens, and the real name is restored in the `complete` commands that register it with bash.
fn bash_script(command: Command, name: &str) -> Vec<u8> {
    let identifier = name.replace('-', "_");
    let script = generate(Shell::Bash, command, &identifier);

    let registration = |program: &str| format!(" -o default {program}\n");
    String::from_utf8_lossy(&script)
        .replace(&registration(&identifier), &registration(name))
        .into_bytes()
}

/// clap_complete does not escape value names, so zsh would take `HOST:PORT` for two values.
fn with_escaped_colons(command: Command) -> Command {
    command
        .mut_args(escape_value_name)
        .mut_subcommands(with_escaped_colons)
}

fn escape_value_name(flag: Arg) -> Arg {
    match flag.get_value_names() {
        Some([name]) => {
            let escaped = name.replace(':', r"\:");
            flag.value_name(escaped)
        }
        _ => flag,
    }
}

fn generate(shell: Shell, mut command: Command, name: &str) -> Vec<u8> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    script
}

impl Cli {
    /// The shell, if the command is `completion`.
    #[must_use]
    pub fn completion_shell(&self) -> Option<Shell> {
        match self.action {
            Some(Action::Completion { shell }) => Some(shell),
            _ => None,
        }
    }
}

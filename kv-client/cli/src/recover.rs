//! `recover`: delegates to `quorate recover`, because a client cannot read a node's log and store.

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use super::commands::CommandResult;
use super::exit::{Exit, Failure};
use super::program::{NODE_PROGRAM, Program};

/// Arguments of `recover`.
#[derive(Clone, Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct RecoverArgs {
    /// Arguments of the node's recover command; --help lists them
    #[arg(
        value_name = "ARG",
        trailing_var_arg = true,
        allow_hyphen_values = true
    )]
    args: Vec<OsString>,
}

/// Runs the command and returns its exit code.
pub(super) async fn run(RecoverArgs { args }: &RecoverArgs) -> CommandResult {
    let node_program = find_node_program().ok_or_else(|| {
        Failure::new(
            Exit::Other,
            format!("{NODE_PROGRAM} is not installed"),
            "recover needs the quorate binary, next to this binary or in PATH",
        )
    })?;

    let args = [&[OsString::from("recover")], &args[..]].concat();
    let extra_env = [];
    Ok(Exit::Program(
        Program::new(node_program, &args).run(extra_env).await?,
    ))
}

/// Looks for the node's program next to this program, then in PATH.
fn find_node_program() -> Option<PathBuf> {
    let exe_dir = env::current_exe()
        .ok()
        .and_then(|exe| Some(exe.parent()?.to_owned()));
    let path = env::var_os("PATH").unwrap_or_default();

    exe_dir
        .into_iter()
        .chain(env::split_paths(&path))
        .map(|dir| dir.join(NODE_PROGRAM))
        .find(|program| program.is_file())
}

//! The command line, with etcdctl's commands and additional ones.
//!
//! [`Cli`] parses and runs a command line. Flags and environment variables have etcdctl's names.
//! The default output is for people; scripts can rely on exit codes ([`Exit`]).

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod accounts;
mod archive;
mod args;
mod autopilot;
mod bench;
mod bug_report;
mod caller;
mod check;
mod command_table;
mod commands;
mod confirm;
mod edit;
mod endpoints;
mod etcdctl;
mod exit;
mod fields;
mod folders;
mod formats;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod global;
mod groups;
mod help;
mod hint_command;
mod hints;
mod history;
mod ignored_settings;
mod interrupts;
mod json;
mod key_args;
mod lease;
mod lines;
mod lock;
mod member_ref;
mod members;
mod migrate;
mod names;
mod output;
mod overview;
mod parse;
mod password;
mod permissions;
mod program;
mod put;
mod quota;
mod ranges;
mod recover;
mod repl;
mod rewrite;
mod run;
mod scope;
mod script;
mod snapshot;
mod standby;
mod text;
mod threads;
mod tls;
mod top;
mod transport;
mod undo_hint;
mod unoptimized;
mod value_diff;
mod values;
mod watch;
mod when;
mod when_text;
mod words;

pub use args::Cli;
pub use exit::{EXIT_CODES, Exit};
pub use global::{Global, WriteOut};
pub use groups::with_grouped_help;
pub use help::{
    after_help, after_long_help, completion::completion, concise::with_concise_help,
    suggestions::with_safe_suggestions, without_empty_variables,
};
pub use ignored_settings::{flag_variables, refuse_ignored_settings};
pub use lease::prune::run_lease_prune;
pub use output::format_table;
pub use threads::few_worker_threads;
pub use unoptimized::BUILD_WARNING;

pub(crate) use exit::Failure;
pub(crate) use interrupts::Interrupts;
pub(crate) use key_args::Consistency;
pub(crate) use output::{new_table, print};
pub(crate) use values::parse_duration;

//! The command line, with etcdctl's commands and additional ones.
//!
//! [`CommandLine`], [`Args`], their parsers and [`run()`] are public so that other programs can
//! provide the same commands. Flags and environment variables have etcdctl's names. The default
//! output is for people; scripts can rely on exit codes ([`Exit`]).

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod accounts;
mod archive;
mod args;
mod autopilot;
pub mod bench;
mod bug_report;
mod caller;
mod check;
mod command_table;
mod commands;
mod compat;
mod confirm;
mod edit;
mod endpoints;
mod etcdctl;
mod exit;
pub mod extension;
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

pub use accounts::{Access, AuthCommand, KeysArgs, RoleCommand, UserCommand};
pub use autopilot::ClusterCommand;
pub use check::{CheckCommand, LoadSize, PerfArgs};
// `OtherCommand` is an opaque command, which callers can only parse and run.
pub use compat::{
    Args, Command, CommandLine, CompactArgs, EndpointCommand, OtherCommand, command, parse, run,
};
pub use endpoints::EndpointArgs;
pub use exit::Exit;
pub(crate) use exit::Failure;
// `Global` holds the flags that all commands share.
pub(crate) use global::Global;
// `WriteOut` is the output format, named after etcdctl's `--write-out`.
pub use global::{GlobalArgs, WriteOut};
pub use help::{after_help, after_long_help, without_empty_variables};
pub(crate) use interrupts::Interrupts;
pub use key_args::{
    Consistency, DelArgs, GetArgs, LsArgs, Order, PutArgs, RangeArgs, SortBy, TxnArgs,
};
pub use lease::LeaseCommand;
pub use lock::{ElectArgs, LockArgs};
pub use members::{AlarmCommand, MemberCommand};
pub use migrate::MigrateArgs;
pub(crate) use output::{new_table, print};
pub use recover::RecoverArgs;
pub use run::print_completion;
pub use scope::ScopeFlags;
pub use snapshot::SnapshotCommand;
pub use tls::TlsArgs;
pub use top::TopArgs;
pub(crate) use values::parse_duration;
pub use watch::WatchArgs;

/// For the program `quorate`. Not part of the public interface.
#[doc(hidden)]
pub mod internals {
    pub use crate::args::Cli;
    pub use crate::exit::EXIT_CODES;
    pub use crate::global::Global;
    pub use crate::groups::with_grouped_help;
    pub use crate::help::{
        completion::completion, concise::with_concise_help, suggestions::with_safe_suggestions,
    };
    pub use crate::ignored_settings::{flag_variables, refuse_ignored_settings};
    pub use crate::lease::prune::run_lease_prune;
    pub use crate::threads::few_worker_threads;
    pub use crate::unoptimized::BUILD_WARNING;
}

//! The command-line types of the public API, which `compat.rs` converts into the internal `Cli`.
//! Programs construct them and match them exhaustively, so they never change.

use clap::{Parser, Subcommand};

use crate::accounts::{AuthCommand, RoleCommand, UserCommand};
use crate::args::{Cli, PUT_HELP, REPL_HELP, STATUS_HELP, TOP_HELP, TXN_HELP};
use crate::autopilot::ClusterCommand;
use crate::bench::{BenchCommand, KubeArgs};
use crate::check::CheckCommand;
use crate::endpoints::{EndpointArgs, HEALTH_HELP};
use crate::global::GlobalArgs;
use crate::key_args::{DelArgs, GetArgs, LsArgs, PutArgs, TxnArgs};
use crate::lease::LeaseCommand;
use crate::lock::{ElectArgs, LOCK_HELP, LockArgs};
use crate::members::{AlarmCommand, DEFRAG_HELP, MemberCommand, parse_member};
use crate::migrate::{MIGRATE_HELP, MigrateArgs};
use crate::recover::RecoverArgs;
use crate::snapshot::SnapshotCommand;
use crate::top::TopArgs;
use crate::values::{parse_non_negative, parse_positive};
use crate::watch::{WATCH_HELP, WatchArgs};

/// A parsed command line.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant)] // There is only one value, so its size does not matter.
pub enum CommandLine {
    /// A command that [`Args`] can express.
    Args(Args),
    /// `bench kube`.
    BenchKube(GlobalArgs, KubeArgs),
    /// Any other command.
    Other(GlobalArgs, OtherCommand),
}

/// A command that can only be parsed and run.
#[derive(Clone, Debug)]
pub struct OtherCommand(pub(super) Cli);

/// Command-line client for Quorate and any etcd v3 server.
#[derive(Clone, Debug, Parser)]
#[command(name = "kv-client", version)]
pub struct Args {
    /// Flags of every command.
    #[command(flatten)]
    pub global: GlobalArgs,
    /// The command; `None` starts a prompt.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The commands.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Print a key, or a range of keys
    #[command(
        after_help = "Exit code 3 if a single KEY does not exist. An empty range is not an error."
    )]
    Get(GetArgs),
    /// Write a key
    #[command(after_help = PUT_HELP, visible_alias = "set")]
    Put(PutArgs),
    /// List keys
    Ls(LsArgs),
    /// Delete a key, or a range of keys, and print how many were deleted
    Del(DelArgs),
    /// Run a transaction read from standard input
    #[command(after_help = TXN_HELP)]
    Txn(TxnArgs),
    /// Compact the history: discard revisions older than the given one
    #[command(visible_alias = "compaction")]
    Compact(CompactArgs),
    /// Show the cluster's health and how to fix problems
    #[command(after_help = STATUS_HELP)]
    Status(EndpointArgs),
    /// Watch the cluster in the terminal
    #[command(after_help = TOP_HELP)]
    Top(TopArgs),
    /// Check endpoints one by one
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// Follow changes to a key, or to a range of keys
    #[command(after_help = WATCH_HELP)]
    Watch(WatchArgs),
    /// Grant leases, keep them alive, and revoke them
    #[command(subcommand)]
    Lease(LeaseCommand),
    /// Hold a lock, until interrupted or while a command runs
    #[command(after_help = LOCK_HELP)]
    Lock(LockArgs),
    /// Lead an election until interrupted, or observe who leads
    Elect(ElectArgs),
    /// List, add, remove and change members
    #[command(subcommand)]
    Member(MemberCommand),
    /// Show autopilot's state and decisions
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Transfer leadership to another member
    #[command(after_help = "With etcd, --endpoints must include the current leader.")]
    MoveLeader {
        /// ID of the new leader (hexadecimal)
        #[arg(value_parser = parse_member)]
        id: u64,
    },
    /// Free unused disk space on members
    #[command(after_help = DEFRAG_HELP)]
    Defrag(EndpointArgs),
    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Add, change and delete users
    #[command(subcommand)]
    User(UserCommand),
    /// Add, change and delete roles
    #[command(subcommand)]
    Role(RoleCommand),
    /// Enable or disable authentication
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Check whether the cluster is fast enough
    #[command(subcommand)]
    Check(CheckCommand),
    /// Start an interactive prompt
    #[command(after_help = REPL_HELP)]
    Repl,
    /// Save, check and restore backups
    #[command(subcommand)]
    Snapshot(SnapshotCommand),
    /// Migrate from a running etcd to a new cluster without stopping its clients
    #[command(after_help = MIGRATE_HELP)]
    Migrate(MigrateArgs),
    /// Create a new cluster from the data of a cluster that lost its quorum
    Recover(RecoverArgs),
    /// Measure throughput and latency
    #[command(subcommand)]
    Bench(BenchCommand),
    /// Print the version of this binary and the etcd API version
    Version,
    /// Print a completion script for a shell
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// Commands about endpoints.
#[derive(Clone, Copy, Debug, Subcommand)]
pub enum EndpointCommand {
    /// Show the status of every endpoint
    Status(EndpointArgs),
    /// Check whether every endpoint can serve reads, and how long they take
    #[command(after_help = HEALTH_HELP)]
    Health(EndpointArgs),
    /// Print every endpoint's hash of all keys at a revision; the hashes must be equal
    #[command(name = "hashkv")]
    HashKv {
        /// The revision; 0 for the current one
        #[arg(long, default_value_t = 0, value_parser = parse_non_negative)]
        rev: i64,
        /// The endpoints to ask.
        #[command(flatten)]
        endpoints: EndpointArgs,
    },
}

/// Arguments of `compact`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct CompactArgs {
    /// The oldest revision that can still be read afterwards
    #[arg(value_name = "REV", value_parser = parse_positive, allow_negative_numbers = true)]
    pub revision: i64,
    /// Wait until the space has been freed
    #[arg(long)]
    pub physical: bool,
}

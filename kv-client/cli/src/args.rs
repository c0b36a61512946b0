//! The command-line arguments of all commands.

use clap::{Parser, Subcommand};
use kv_client::When;

use super::accounts::{AuthCommand, RoleCommand, UserCommand};
use super::archive::ArchiveCommand;
use super::autopilot::ClusterCommand;
use super::bench::BenchCommand;
use super::check::CheckCommand;
use super::edit::{EDIT_HELP, EditArgs};
use super::endpoints::{EndpointArgs, HEALTH_HELP};
use super::global::Global;
use super::history::HistoryArgs;
use super::key_args::{DelArgs, GetArgs, LsArgs, PutArgs, TxnArgs};
use super::lease::LeaseCommand;
use super::lock::{ElectArgs, LOCK_HELP, LockArgs};
use super::member_ref::MemberRef;
use super::members::{AlarmCommand, DEFRAG_HELP, MemberCommand};
use super::migrate::{MIGRATE_HELP, MigrateArgs};
use super::names::NamesCommand;
use super::quota::QuotaCommand;
use super::recover::RecoverArgs;
use super::rewrite::RewriteCommand;
use super::snapshot::SnapshotCommand;
use super::standby::StandbyCommand;
use super::top::TopArgs;
use super::watch::{WATCH_HELP, WatchArgs};
use super::when::{RevOrTime, with_time_help};
use super::when_text;

/// Command-line client for Quorate and any etcd v3 server.
#[derive(Clone, Debug, Parser)]
#[command(name = "kv-client", version)]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub(crate) global: Global,
    /// The command; `None` starts a prompt.
    #[command(subcommand)]
    pub(crate) action: Option<Action>,
}

/// The commands.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Action {
    /// Print a key, or a range of keys
    #[command(
        after_help = "Exit code 3 if a single KEY does not exist. An empty range is not an error."
    )]
    #[command(mut_arg("rev", |rev| rev.visible_alias("at")))]
    Get(RevOrTime<GetArgs>),
    /// Write a key
    #[command(after_help = PUT_HELP, visible_alias = "set")]
    Put(PutArgs),
    /// Change a value in your editor
    #[command(after_help = EDIT_HELP)]
    Edit(EditArgs),
    /// List keys
    #[command(visible_aliases = ["list", "keys"])]
    Ls(LsArgs),
    /// Delete a key, or a range of keys
    #[command(after_help = DEL_HELP, visible_aliases = ["rm", "delete"])]
    Del {
        #[command(flatten)]
        args: DelArgs,
        /// Only show what would be deleted
        #[arg(long)]
        dry_run: bool,
    },
    /// Run a transaction read from standard input
    #[command(after_help = TXN_HELP)]
    Txn(TxnArgs),
    /// Compact the history: discard revisions older than the given one
    #[command(visible_alias = "compaction")]
    Compact {
        /// Wait until the space has been freed
        #[arg(long)]
        physical: bool,
        #[arg(help = with_time_help("The oldest revision that can still be read afterwards"))]
        #[arg(value_name = "REV", value_parser = when_text::parse, allow_negative_numbers = true)]
        revision: When,
    },
    /// Show the cluster's health and how to fix problems
    #[command(after_help = STATUS_HELP)]
    Status {
        #[command(flatten)]
        args: EndpointArgs,
        /// Save diagnostics from all members as JSON, for a bug report; contains no keys, values or
        /// secrets
        #[arg(long, value_name = "FILE")]
        report: Option<std::path::PathBuf>,
        /// For monitoring: exit with 0 if the cluster is healthy, 1 for a warning, and 2 for an
        /// error or no response
        #[arg(long, conflicts_with = "report")]
        check: bool,
    },
    /// Watch the cluster in the terminal
    #[command(after_help = TOP_HELP)]
    Top(TopArgs),
    /// Check endpoints one by one
    #[command(subcommand)]
    Endpoint(EndpointCommand),
    /// Follow changes to a key, or to a range of keys
    #[command(after_help = WATCH_HELP)]
    Watch(RevOrTime<WatchArgs>),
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
        /// Name or hexadecimal ID of the new leader
        #[arg(value_parser = MemberRef::parse)]
        member: MemberRef,
    },
    /// Free unused disk space on members
    #[command(after_help = DEFRAG_HELP)]
    Defrag {
        #[command(flatten)]
        args: EndpointArgs,
        /// Also erase the write-ahead log, which contains deleted values; needs a quorum
        #[arg(long)]
        erase_log: bool,
    },
    /// List and disarm alarms
    #[command(subcommand)]
    Alarm(AlarmCommand),
    /// Limit the bytes and keys under a prefix
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// List, export, remove and block the names of the web form
    #[command(subcommand)]
    Names(NamesCommand),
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
    History(HistoryArgs),
    // `undo`, `revert`, `import` and related commands.
    #[command(flatten)]
    Rewrite(RewriteCommand),
    #[command(subcommand)]
    Archive(ArchiveCommand),
    #[command(subcommand)]
    Standby(StandbyCommand),
}

/// The subcommands of `endpoint`.
#[derive(Clone, Copy, Debug, Subcommand)]
pub(crate) enum EndpointCommand {
    /// Show the status of every endpoint
    Status(EndpointArgs),
    /// Check whether every endpoint can serve reads, and how long they take
    #[command(after_help = HEALTH_HELP)]
    Health(EndpointArgs),
    /// Print every endpoint's hash of all keys at a revision; the hashes must be equal
    #[command(name = "hashkv")]
    HashKv {
        #[command(flatten, next_display_order = 1)]
        endpoints: EndpointArgs,
        #[arg(help = with_time_help("The revision; 0 for the current one"), display_order = 0)]
        #[arg(long, default_value = "0", value_parser = when_text::parse_allowing_zero)]
        rev: When,
    },
}

const STATUS_HELP: &str = "\
Any node knows the whole cluster, so one endpoint is enough, and it can be a balancer's. Without --check, the exit code is 5 if there is no leader, and 0 with any other finding. \
With etcd, prints the status of each endpoint, as `endpoint status` does.";

const TOP_HELP: &str = "\
Keys: up and down select a member, L makes it the leader, P makes a learner a voter, D removes it, A adds a member, \
U shows the top clients, F defragments all members, B saves a backup, C disarms alarms, Q quits.";

const REPL_HELP: &str = "\
Each line is a command without the program's name, quoted as in a shell; JSON needs no quotes around it. Flags of \
repl apply to every line. Tab completes, the arrow keys browse the history, Ctrl-C interrupts the running command, and Ctrl-D, exit or quit \
leaves the prompt. Lines with passwords, and those that begin with a space, are not saved in the history \
($XDG_STATE_HOME/quorate/history). Without a terminal, runs the lines of standard input; the exit code is that of \
the last command that failed.";

const PUT_HELP: &str = "\
A VALUE that begins with '-' goes after '--', as in `kv-client put KEY -- -1`. \
To store the contents of a file, use `kv-client put KEY < FILE`. Empty input is refused: to store an empty value, pass '' or --yes.

Exit code 4 if the condition of --if-absent or --if-revision is false. `get KEY -w table` shows the revision of \
the last change.";

const DEL_HELP: &str = "\
Prints the number of deleted keys. RANGE_END needs --range, because it could be the second word of a key that lacks \
quotes. An empty KEY with --prefix or --from-key selects all keys, and needs --yes.";

const TXN_HELP: &str = r#"Three parts, each ended by an empty line (the last parts can be omitted):

  mod("key1") > "0"          compares: version, create, mod, value, lease; = != > <

  put key1 "new value"       requests if all compares are true: get, put, del
  get key2 --prefix          with their flags

  put key1 first             requests otherwise

Exit code 4 if a compare was false and the last part was run.
Quoting works as in etcdctl: "double quotes" with Go's escapes (\" \\ \n \xff \u00e9),
'single quotes' without, and in compares also `backquotes`. Quotes within a word
are text, as in {"a":1}. Leases are hexadecimal."#;

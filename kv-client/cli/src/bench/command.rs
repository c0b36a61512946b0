//! The subcommands of `bench`, and the load that each one runs.

use clap::Subcommand;
use kv_process::errln;

use super::args::{BenchArgs, LeaseBenchArgs, MixedArgs, RangeBenchArgs, WatchBenchArgs};
use super::kube::{self, KubeArgs};
use super::load::WriteMode;
use super::lock::{self, LockBenchArgs};
use super::run::KvLoad;
use super::{lease, watch};
use crate::unoptimized::BUILD_WARNING;
use crate::{Exit, Failure, Global};

/// The kinds of load.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Write random keys
    #[command(after_help = CLEANUP_HELP)]
    Put(BenchArgs),
    /// Create keys, each in a transaction that fails if the key exists, as Kubernetes does
    #[command(after_help = CLEANUP_HELP)]
    Create(BenchArgs),
    /// Read random keys, one per request
    #[command(after_help = CLEANUP_HELP)]
    Range(RangeBenchArgs),
    /// Read and write random keys
    #[command(after_help = CLEANUP_HELP)]
    Mixed(MixedArgs),
    /// Write keys that are watched, and measure how soon the watchers receive the events
    #[command(after_help = WATCH_HELP)]
    Watch(WatchBenchArgs),
    /// Grant leases, and renew them
    #[command(after_help = LEASE_HELP)]
    Lease(LeaseBenchArgs),
    /// Read random keys, and write each unless it has changed since the read; retry on conflict
    #[command(after_help = CLEANUP_HELP)]
    Update(BenchArgs),
    Lock(LockBenchArgs),
    // Imitates the load of Kubernetes.
    Kube(KubeArgs),
}

const WATCH_HELP: &str = "\
Every watcher follows all keys with the prefix, on a separate stream. The watch row counts the events of all watchers; \
its latency is the time from when a put was sent until a watcher received the event. Idle watchers follow keys that \
are never written. The keys are deleted afterwards.";

const LEASE_HELP: &str = "\
Sends all grants first, then the renewals, on one stream per client. The leases are revoked afterwards.
Ctrl-C ends the load and prints the results so far.";

const CLEANUP_HELP: &str = "\
The keys stay in the store unless --clean is set. To delete them later:
  kv-client del quorate-bench/ --prefix
Ctrl-C ends the load and prints the results so far.
Errors are counted by kind. The exit code is 0 if at least one request succeeded.";

/// Runs one load and prints its report.
pub(crate) async fn run(global: &Global, command: &BenchCommand) -> Result<Exit, Failure> {
    warn_if_unoptimized();
    let load = match command {
        BenchCommand::Put(args) => KvLoad::write_only("put", args, WriteMode::Put),
        BenchCommand::Create(args) => KvLoad::write_only("create", args, WriteMode::Create),
        BenchCommand::Update(args) => KvLoad::write_only("update", args, WriteMode::Update),
        BenchCommand::Range(args) => KvLoad {
            consistency: args.read.consistency,
            write_percent: 0,
            ..KvLoad::write_only("range", &args.common, WriteMode::Put)
        },
        BenchCommand::Mixed(args) => KvLoad {
            consistency: args.read.consistency,
            write_percent: args.write_percent,
            ..KvLoad::write_only("mixed", &args.common, WriteMode::Put)
        },
        BenchCommand::Watch(args) => return Box::pin(watch::run(global, args)).await,
        BenchCommand::Lease(args) => return Box::pin(lease::run(global, args)).await,
        BenchCommand::Lock(args) => return Box::pin(lock::run(global, args)).await,
        BenchCommand::Kube(args) => return Box::pin(kube::run(global, args)).await,
    };

    load.run(global).await
}

fn warn_if_unoptimized() {
    if let Some(warning) = BUILD_WARNING {
        errln!("warning: {warning}");
    }
}

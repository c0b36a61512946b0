//! The arguments of `bench kube`. `GroupedDigitsParser` also accepts numbers such as `100,000`.

use std::time::Duration;

use clap::ValueEnum;

use crate::{parse_duration, values::GroupedDigitsParser};

const PODS_MAX: u64 = 1_000_000_000;

const HELP: &str = "\
Each pod is about 3 kB. They are copies of real ones, with other names, IDs, addresses and times. Every run makes the same \
pods, so it can use those that an earlier one created. Each phase prints its results when it ends; with -w json, as one line. \
Before update, the get phase reads the revisions of the pods.

Compactions discard the history of all keys, not only the pods' history. The pods stay in the store. To delete them:
  kv-client del quorate-bench/pods/ --prefix
Ctrl-C ends the load and prints the writes so far.";

/// A part of the load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Phase {
    /// Create the pods that do not exist
    Create,
    /// Change the status of random pods, in transactions that compare their revisions
    Update,
    /// Read all pods in pages, at one revision
    List,
    /// Compact the store up to its current revision
    Compact,
}

/// Create, update, watch and list pods, as the Kubernetes API server does
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "kube", after_help = HELP)]
pub(crate) struct KubeArgs {
    /// Phases to run, in this order
    #[arg(value_name = "PHASE", value_delimiter = ',', default_values = ["create", "update", "list"])]
    pub(super) phases: Vec<Phase>,
    /// Number of pods
    #[arg(long, default_value_t = 10_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=PODS_MAX)))]
    pub(super) pods: u64,
    /// Number of pods that already exist, which create skips
    #[arg(long, default_value_t = 0, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(0..=PODS_MAX)))]
    pub(super) existing: u64,
    /// Update at most this many different pods, chosen evenly from all
    #[arg(long, default_value_t = 200_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=PODS_MAX)))]
    pub(super) working_set: u64,
    /// Writes in flight at once
    #[arg(long, default_value_t = 128, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    pub(super) clients: u32,
    /// Connections for writes, spread over the endpoints
    #[arg(long, default_value_t = 3, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=4_096)))]
    pub(super) conns: u32,
    /// Number of watches on all pods, with their previous values, spread over the endpoints
    #[arg(long, default_value_t = 3, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(0..=4_096)))]
    pub(super) watchers: u32,
    /// Stop after this many updates
    #[arg(long, default_value_t = 20_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..)), conflicts_with = "duration")]
    pub(super) total: u64,
    /// Stop the updates after this time instead
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) duration: Option<Duration>,
    /// Send this many updates per second; latency is then measured from when an update was due
    #[arg(long, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=10_000_000)))]
    pub(super) rate: Option<u64>,
    /// During the updates, start a list at this interval, or as soon as the previous one ends
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) list_every: Option<Duration>,
    /// During the updates, compact at this interval, keeping one interval of history
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub(super) compact_every: Option<Duration>,
    /// Pods in a page of a list
    #[arg(long, default_value_t = 500, value_parser = GroupedDigitsParser(clap::value_parser!(i64).range(1..=1_000_000)))]
    pub(super) page_size: i64,
    /// Write incompressible random bytes instead of pods
    #[arg(long)]
    pub(super) random: bool,
    /// Prefix of all keys
    #[arg(long, default_value = "quorate-bench/pods/", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) prefix: String,
}

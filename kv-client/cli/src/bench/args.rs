//! The arguments of `bench`. `GroupedDigitsParser` also accepts numbers such as `100,000`.

use std::time::Duration;

use crate::{parse_duration, values::GroupedDigitsParser};

/// Arguments of the loads that read and write keys.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct BenchArgs {
    /// Requests in flight at once
    #[arg(long, default_value_t = 128, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    pub clients: u32,
    /// Connections, spread over the endpoints
    #[arg(long, default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=4_096)))]
    pub conns: u32,
    /// Stop after this many requests
    #[arg(long, default_value_t = 100_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..)), conflicts_with = "duration")]
    pub total: u64,
    /// Stop after this time instead
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub duration: Option<Duration>,
    /// Number of different keys
    #[arg(long, visible_alias = "key-space-size", default_value_t = 100_000)]
    #[arg(value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=1_000_000_000)))]
    pub key_count: u64,
    /// Length of a key in bytes, including prefix and number
    #[arg(long, default_value_t = 32, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    pub key_size: u32,
    /// Length of a value in bytes
    #[arg(long, visible_alias = "val-size", default_value_t = 256)]
    #[arg(value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(0..=16_777_216)))]
    pub value_size: u32,
    /// Prefix of all keys
    #[arg(long, default_value = "quorate-bench/")]
    pub prefix: String,
    /// Send at most this many requests per second; latency is then measured from when a request was
    /// due
    #[arg(long, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=10_000_000)))]
    pub rate: Option<u64>,
    /// Write every key once before the measurement
    #[arg(long)]
    pub fill: bool,
    /// Delete the keys afterwards
    #[arg(long)]
    pub clean: bool,
}

/// How reads are done.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct ReadArgs {
    /// Linearizable or serializable reads
    #[arg(long, default_value = "l")]
    pub consistency: crate::Consistency,
}

/// Arguments of `bench range`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct RangeBenchArgs {
    /// Arguments of the loads that read and write keys.
    #[command(flatten)]
    pub common: BenchArgs,
    /// How reads are done.
    #[command(flatten)]
    pub read: ReadArgs,
}

/// Arguments of `bench mixed`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct MixedArgs {
    /// Arguments of the loads that read and write keys.
    #[command(flatten)]
    pub common: BenchArgs,
    /// How reads are done.
    #[command(flatten)]
    pub read: ReadArgs,
    /// Percentage of requests that are writes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(0..=100))]
    pub write_percent: u8,
}

/// Arguments of `bench watch`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct WatchBenchArgs {
    /// Watchers that receive every event
    #[arg(long, default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=100_000)))]
    pub watchers: u32,
    /// Watchers that receive no events
    #[arg(long, default_value_t = 0, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(0..=100_000)))]
    pub idle: u32,
    /// Writers, each with one put in flight at a time
    #[arg(long, visible_alias = "clients", default_value_t = 32, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    pub writers: u32,
    /// Connections, spread over the endpoints, shared by writers and watchers
    #[arg(long, default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=4_096)))]
    pub conns: u32,
    /// Stop after this many puts
    #[arg(long, default_value_t = 10_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..)), conflicts_with = "duration")]
    pub total: u64,
    /// Stop after this time instead
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub duration: Option<Duration>,
    /// Send at most this many puts per second
    #[arg(long, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=10_000_000)))]
    pub rate: Option<u64>,
    /// Number of different keys
    #[arg(long, default_value_t = 10_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=1_000_000_000)))]
    pub key_count: u64,
    /// Length of a value in bytes, including a timestamp
    #[arg(long, visible_alias = "val-size", default_value_t = 256)]
    #[arg(value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(16..=16_777_216)))]
    pub value_size: u32,
    /// Prefix of all keys
    #[arg(long, default_value = "quorate-bench-watch/")]
    pub prefix: String,
}

/// Arguments of `bench lease`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct LeaseBenchArgs {
    /// Clients, each with one request in flight at a time
    #[arg(long, default_value_t = 64, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    pub clients: u32,
    /// Connections, spread over the endpoints
    #[arg(long, default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=4_096)))]
    pub conns: u32,
    /// Leases to grant
    #[arg(long, default_value_t = 10_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..=10_000_000)))]
    pub total: u64,
    /// Renewals to send
    #[arg(long, default_value_t = 50_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(0..)))]
    pub keepalives: u64,
    /// TTL of the leases in seconds
    #[arg(long, default_value_t = 300, value_parser = GroupedDigitsParser(clap::value_parser!(i64).range(1..=9_000_000_000)))]
    pub ttl: i64,
}

//! The flags of a node. The doc comments of the fields are the text of `--help`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::ValueEnum;
use kv_process::log_level;
use tracing::level_filters::LevelFilter;

use super::{
    LogArgs,
    audit_flags::AuditFlags,
    compatibility_flags::CompatibilityFlags,
    copy_flags::CopyFlags,
    etcd_flags::EtcdFlags,
    request_limits,
    values::{parse_byte_count, parse_duration, parse_duration_or_zero, parse_reap_after},
};
use crate::{
    api::EtcdVersion,
    cluster::{bootstrap::DEFAULT_TOKEN, leader_transfer::DEFAULT_PRIORITY},
    data_dir::{last_start::DEFAULT_LISTEN_PEER, storage::DEFAULT_MEMORY_BUDGET_BYTES},
    security::tls::TlsArgs,
};

/// The name of the hidden flag that keeps the behaviour on which etcd's packages and charts depend.
pub const ETCD_LINK_FLAG: &str = "called-as-etcd";

/// Arguments of a storage node.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Name of this member [default: the one in the data directory, or else the host name; with
    /// --initial-cluster: default]
    #[arg(long, env = "QUORATE_NAME")]
    pub name: Option<String>,
    /// Directory for the data of this member [default: NAME.quorate]
    #[arg(long, env = "QUORATE_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for the log, such as on a dedicated disk; the node uses the subdirectory quorate
    /// [default: in --data-dir]
    #[arg(long, env = "QUORATE_WAL_DIR", value_name = "DIR")]
    wal_dir: Option<OsString>,
    /// Share --data-dir with other nodes, such as containers with a common volume: each node uses
    /// its own subdirectory
    #[arg(
        long,
        env = "QUORATE_SHARED_DATA_DIR",
        requires = "data_dir",
        requires = "join"
    )]
    pub shared_data_dir: bool,
    /// Where to listen for clients
    #[arg(
        long,
        env = "QUORATE_LISTEN_CLIENT_URLS",
        value_name = "URLS",
        value_delimiter = ',',
        default_value = "http://localhost:2379"
    )]
    pub listen_client_urls: Vec<String>,
    /// Additional URLs that serve only probes and /metrics
    #[arg(
        long,
        env = "QUORATE_LISTEN_METRICS_URLS",
        value_name = "URLS",
        value_delimiter = ','
    )]
    pub listen_metrics_urls: Vec<String>,
    /// Accept only IPv4 at 0.0.0.0; with =false, it includes IPv6, as in etcd [default: true,
    /// unless the node advertises an IPv6 address or runs through a link named etcd]
    #[arg(
        long,
        env = "QUORATE_IPV4_ONLY",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(crate) ipv4_only: Option<bool>,
    /// The program was called through a link named etcd, and adds this flag itself
    #[arg(long = ETCD_LINK_FLAG, hide = true)]
    pub(crate) is_called_as_etcd: bool,
    /// Release of etcd that the node reports to clients; its behaviour is the same with both
    #[arg(
        long,
        env = "QUORATE_ETCD_VERSION",
        value_name = "VERSION",
        default_value = "3.7"
    )]
    pub(crate) etcd_version: EtcdVersion,
    /// Additional URLs to listen on for clients, as in etcd
    #[arg(long, hide = true, value_delimiter = ',')]
    pub listen_client_http_urls: Vec<String>,
    /// Where clients reach this member [default: the listen URLs, with the host name for 0.0.0.0]
    #[arg(
        long,
        env = "QUORATE_ADVERTISE_CLIENT_URLS",
        value_name = "URLS",
        value_delimiter = ','
    )]
    pub advertise_client_urls: Vec<String>,
    /// Where to listen for other members; anyone who can connect there can read and change all
    /// data, unless members must present certificates (--peer-trusted-ca-file)
    #[arg(
        long,
        env = "QUORATE_LISTEN_PEER_URLS",
        value_name = "URLS",
        value_delimiter = ',',
        default_value = DEFAULT_LISTEN_PEER
    )]
    pub listen_peer_urls: Vec<String>,
    /// Where other members reach this one [default: the listen URLs, with the host name for
    /// 0.0.0.0]
    #[arg(
        long,
        env = "QUORATE_INITIAL_ADVERTISE_PEER_URLS",
        value_name = "URLS",
        value_delimiter = ','
    )]
    pub initial_advertise_peer_urls: Vec<String>,
    /// Initial members of the cluster, as name=peer-url pairs
    #[arg(long, env = "QUORATE_INITIAL_CLUSTER", value_name = "NAME=URL,…", value_delimiter = ',', conflicts_with_all = ["join", "bootstrap_expect"])]
    pub initial_cluster: Vec<String>,
    /// Whether --initial-cluster describes a new cluster or an existing one to join
    #[arg(
        long,
        env = "QUORATE_INITIAL_CLUSTER_STATE",
        value_enum,
        default_value = "new"
    )]
    pub(crate) initial_cluster_state: ClusterState,
    /// Distinguishes clusters: a node with another token joins only after `member add`
    #[arg(
        long,
        env = "QUORATE_INITIAL_CLUSTER_TOKEN",
        value_name = "TOKEN",
        default_value = DEFAULT_TOKEN
    )]
    pub initial_cluster_token: String,
    /// Hosts to discover the cluster from; a DNS name may resolve to many members
    #[arg(
        long,
        env = "QUORATE_JOIN",
        value_name = "HOST[:PORT],…",
        value_delimiter = ','
    )]
    pub join: Vec<String>,
    /// Bootstrap a cluster once this many nodes have discovered each other, unless there is one to
    /// join
    #[arg(long, env = "QUORATE_BOOTSTRAP_EXPECT", value_name = "N", requires = "join", value_parser = clap::value_parser!(u16).range(1..=7))]
    pub bootstrap_expect: Option<u16>,
    /// Domain whose SRV records list the initial members
    #[arg(
        long,
        env = "QUORATE_DISCOVERY_SRV",
        value_name = "DOMAIN",
        default_value = "",
        hide_default_value = true
    )]
    pub discovery_srv: String,
    /// Suffix of the service in these records, if the domain has several clusters
    #[arg(
        long,
        env = "QUORATE_DISCOVERY_SRV_NAME",
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub discovery_srv_name: String,
    /// Maximum number of voting members; any others stay learners
    #[arg(long, env = "QUORATE_MAX_VOTERS", value_name = "N", default_value = "5", value_parser = clap::value_parser!(u16).range(1..=7))]
    pub max_voters: u16,
    /// Minimum number of voters: no voter leaves or is removed without a replacement if fewer would
    /// remain
    #[arg(long, env = "QUORATE_MIN_VOTERS", value_name = "N", default_value = "3", value_parser = clap::value_parser!(u16).range(1..=7))]
    pub min_voters: u16,
    /// How long a member must be unreachable for the leader to replace and remove it; 0 for never
    /// [default: 10m with --join, otherwise 0]
    #[arg(long, env = "QUORATE_REAP_AFTER", value_name = "DURATION", value_parser = parse_reap_after)]
    pub reap_after: Option<Duration>,
    /// Failure domain of this member, such as its rack; voters are spread over zones
    #[arg(
        long,
        env = "QUORATE_ZONE",
        value_name = "NAME",
        default_value = "",
        hide_default_value = true
    )]
    pub zone: String,
    /// Leave the cluster permanently when stopped (SIGTERM), unless that would break the quorum or
    /// --min-voters
    #[arg(long, env = "QUORATE_LEAVE_ON_TERMINATE")]
    pub leave_on_terminate: bool,
    /// Maximum number of learners that clients may add; those that join through --join do not count
    #[arg(long, alias = "experimental-max-learners", env = "QUORATE_MAX_LEARNERS", value_name = "N", default_value = "1", value_parser = clap::value_parser!(u16).range(0..=64))]
    pub max_learners: u16,
    /// Maximum number of bytes in use in the store, before compression; 0 for 2 GiB, -1 for no
    /// limit
    #[arg(
        long,
        env = "QUORATE_QUOTA_BACKEND_BYTES",
        value_name = "BYTES",
        default_value = "0",
        allow_negative_numbers = true,
        value_parser = parse_byte_count
    )]
    pub quota_backend_bytes: i64,
    /// Maximum size of all caches together, not including the key index
    #[arg(long, env = "QUORATE_MEMORY_BUDGET", value_name = "BYTES", default_value_t = DEFAULT_MEMORY_BUDGET_BYTES, value_parser = clap::value_parser!(u64).range(1 << 20..))]
    pub memory_budget: u64,
    /// Whether --auto-compaction-retention is a duration or a number of revisions
    #[arg(
        long,
        env = "QUORATE_AUTO_COMPACTION_MODE",
        value_name = "MODE",
        default_value = "periodic",
        value_parser = ["periodic", "revision"]
    )]
    pub auto_compaction_mode: String,
    /// History to keep: hours or a duration such as 5m, or a number of revisions; 0 keeps all
    /// [default: as much as fits]
    #[arg(long, env = "QUORATE_AUTO_COMPACTION_RETENTION", value_name = "N")]
    pub auto_compaction_retention: Option<String>,
    /// Discard the oldest history while the store or a prefix uses 75% of its quota, but never the
    /// last day; with =false, keep all of it. A retention above 0 overrides this [default: true,
    /// unless --auto-compaction-retention is 0]
    #[arg(
        long,
        env = "QUORATE_COMPACT_WHEN_FULL",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    pub(crate) compact_when_full: Option<bool>,
    /// Existing directory where the leader regularly saves a backup, preferably one that all
    /// members share
    #[arg(long, env = "QUORATE_BACKUP_DIR", value_name = "DIR")]
    pub backup_dir: Option<PathBuf>,
    /// Time between backups
    #[arg(long, env = "QUORATE_BACKUP_INTERVAL", value_name = "DURATION", default_value = "24h", value_parser = parse_duration, requires = "backup_dir")]
    pub backup_interval: Duration,
    /// Number of backups to keep
    #[arg(long, env = "QUORATE_BACKUP_KEEP", value_name = "N", default_value = "7", value_parser = clap::value_parser!(u16).range(1..), requires = "backup_dir")]
    pub backup_keep: u16,
    /// Shell command to run after each backup, such as an upload; $QUORATE_BACKUP is the file
    #[arg(
        long,
        env = "QUORATE_BACKUP_COMMAND",
        value_name = "COMMAND",
        requires = "backup_dir"
    )]
    pub backup_command: Option<String>,
    // The flags for the archive, its encryption, and replication from another cluster.
    #[command(flatten)]
    pub(crate) copies: CopyFlags,
    #[command(flatten)]
    pub(crate) compatibility: CompatibilityFlags,
    /// At startup, compare this member's data with the other members' data
    #[arg(
        long,
        alias = "experimental-initial-corrupt-check",
        env = "QUORATE_INITIAL_CORRUPT_CHECK",
        num_args = 0..=1,
        require_equals = true,
        default_value_t = true,
        default_missing_value = "true",
        action = clap::ArgAction::Set
    )]
    pub initial_corrupt_check: bool,
    /// Interval at which the leader compares the data of all members; one that differs gets the
    /// CORRUPT alarm; 0 for never
    #[arg(long, alias = "experimental-corrupt-check-time", env = "QUORATE_CORRUPT_CHECK_TIME", value_name = "DURATION", default_value = "1h", value_parser = parse_duration_or_zero)]
    pub corrupt_check_time: Duration,
    /// Maximum size of a request; more than 32 MiB is never accepted
    #[arg(long, env = "QUORATE_MAX_REQUEST_BYTES", value_name = "BYTES", default_value = "1572864", value_parser = request_limits::parse_request_bytes)]
    pub max_request_bytes: usize,
    /// Maximum number of operations in a transaction
    #[arg(long, env = "QUORATE_MAX_TXN_OPS", value_name = "N", default_value = "128", value_parser = request_limits::parse_txn_ops)]
    pub max_txn_ops: usize,
    /// Time between heartbeats
    #[arg(long, env = "QUORATE_HEARTBEAT_INTERVAL", value_name = "MS", default_value = "100", value_parser = clap::value_parser!(u64).range(5..=10_000))]
    pub heartbeat_interval: u64,
    /// How long a leader may be unreachable before another is elected; one whose process has died
    /// is replaced much sooner
    #[arg(long, env = "QUORATE_ELECTION_TIMEOUT", value_name = "MS", default_value = "1000", value_parser = clap::value_parser!(u64).range(20..=50_000))]
    pub election_timeout: u64,
    /// The healthy voter with the highest priority, from 0 to 255, becomes the leader; one with 0
    /// leads only until another can
    #[arg(long, env = "QUORATE_LEADER_PRIORITY", value_name = "N", default_value_t = DEFAULT_PRIORITY)]
    pub(crate) leader_priority: u8,
    /// Number of log entries after which the log is purged, unless its size requires that earlier
    #[arg(long, env = "QUORATE_SNAPSHOT_COUNT", value_name = "N", default_value = "500000", value_parser = clap::value_parser!(u64).range(1..))]
    pub snapshot_count: u64,
    /// Maximum duration of a request
    #[arg(long, env = "QUORATE_REQUEST_TIMEOUT", value_name = "MS", default_value = "5000", value_parser = clap::value_parser!(u64).range(100..=600_000))]
    pub request_timeout: u64,
    /// Interval of progress notifications on idle watches that requested them, such as 10m or 5s
    #[arg(long, alias = "experimental-watch-progress-notify-interval", env = "QUORATE_WATCH_PROGRESS_NOTIFY_INTERVAL", value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    pub watch_progress_notify_interval: Duration,
    /// Type of authentication tokens: simple, or
    /// jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m; the same on all members
    #[arg(
        long,
        env = "QUORATE_AUTH_TOKEN",
        hide_env_values = true,
        value_name = "KIND",
        default_value = "simple"
    )]
    pub auth_token: String,
    /// Seconds until an unused simple token expires
    #[arg(long, env = "QUORATE_AUTH_TOKEN_TTL", value_name = "S", default_value = "300", value_parser = clap::value_parser!(u32).range(1..))]
    pub auth_token_ttl: u32,
    /// Hash passwords with bcrypt at this cost, so that users keep them after a move to etcd; the
    /// same on all members [default: bcrypt if root's password uses it, as after a move from etcd,
    /// or else Argon2id]
    #[arg(long, env = "QUORATE_BCRYPT_COST", value_name = "COST", value_parser = clap::value_parser!(u32).range(4..=31))]
    pub bcrypt_cost: Option<u32>,
    /// Origins whose web pages may send requests, each with scheme and host; * for all [default:
    /// none]
    #[arg(
        long,
        env = "QUORATE_CORS",
        value_name = "ORIGIN,…",
        value_delimiter = ','
    )]
    pub cors: Vec<String>,
    /// Host names accepted over HTTP without TLS; * for all [default: all, but browsers must use an
    /// IP address, localhost or an advertised name]
    #[arg(
        long,
        env = "QUORATE_HOST_WHITELIST",
        value_name = "HOST,…",
        value_delimiter = ','
    )]
    pub host_whitelist: Vec<String>,
    /// With `extensive`, /metrics also shows how long gRPC calls take
    #[arg(long, env = "QUORATE_METRICS", value_name = "KIND", default_value = "basic", value_parser = ["basic", "extensive"])]
    pub metrics: String,
    /// Log level: debug, info, warn or error, or levels for individual modules, such as
    /// kv_node=debug,info
    #[arg(
        long,
        env = "QUORATE_LOG_LEVEL",
        value_name = "LEVEL",
        default_value = "info"
    )]
    pub log_level: String,
    /// The form of the log, and where it goes.
    #[command(flatten)]
    pub log: LogArgs,
    #[command(flatten)]
    pub(crate) audit: AuditFlags,
    /// Let `quorate demo` inject faults; only with loopback addresses
    #[cfg_attr(feature = "faults", arg(long, hide = true))]
    #[cfg_attr(not(feature = "faults"), arg(skip))]
    pub demo: bool,
    /// TLS flags.
    #[command(flatten)]
    pub(crate) tls: TlsArgs,
    /// Flags that are accepted only for compatibility with etcd.
    #[command(flatten)]
    pub(crate) etcd: EtcdFlags,
}

/// etcd's `--initial-cluster-state`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ClusterState {
    /// The listed members create a new cluster.
    New,
    /// The listed members belong to an existing cluster, which this node joins.
    Existing,
}

impl Args {
    /// `--log-level` as a tracing filter. Accepts etcd's level names. With `info` and no levels for
    /// individual modules, openraft only logs errors, because it is verbose at that level.
    pub fn log_filter(&self) -> String {
        let mut ignore_warning = drop::<String>;
        let filter = log_level::normalize(&self.log_level, LevelFilter::INFO, &mut ignore_warning);
        let is_info = filter.split(',').any(|level| level == "info");
        let has_module_levels = filter.contains('=');
        if is_info && !has_module_levels {
            // openraft's `management` logs an error for each membership change that it rejects,
            // even if a new leader only has to try again. The node gets the same errors, and
            // reports those that matter.
            format!("{filter},openraft=error,openraft::raft::api::management=off")
        } else {
            filter
        }
    }

    /// `--wal-dir`. As in etcd, an empty value counts as not given.
    pub(crate) fn wal_dir(&self) -> Option<PathBuf> {
        self.wal_dir
            .clone()
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from)
    }
}

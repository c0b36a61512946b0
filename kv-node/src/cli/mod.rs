//! The command line of a node. Flags that etcd also has keep etcd's names, so that a script that starts etcd can
//! start `quorate node` instead.
//!
//! Its result is the node's `Settings`. May import `api` and the layers below it, whose options it collects.

mod audit_flags;
mod compatibility_flags;
mod copy_flags;
mod error;
mod etcd_flags;
pub mod like_etcd;
mod log_flags;
mod remembered;
mod request_limits;
pub(crate) mod settings;
mod stray;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::ValueEnum;
use kv_process::{
    log_level,
    settings::{clean, doubts},
};
use kv_tls::address::Address;
use tracing::level_filters::LevelFilter;

use crate::{
    api::{Browsers, EtcdVersion},
    cluster::leader_transfer::DEFAULT_PRIORITY,
    cluster::{bootstrap::Bootstrap, membership::autopilot::Policy},
    data_dir::{
        last_start::{Advertised, DEFAULT_LISTEN_PEER, LastStart},
        storage::CACHES_BYTES,
    },
    node::{
        Limits,
        maintenance::{corruption::CorruptionChecks, retention::Retention, schedule::Schedule},
    },
    runtime::urls::{self, Listen, UrlError},
    security::{
        auth::{AuthOptions, TokenKind},
        tls::TlsArgs,
    },
};
use audit_flags::AuditFlags;
use compatibility_flags::CompatibilityFlags;
use copy_flags::CopyFlags;
pub use error::ConfigError;
use error::ELECTION_HEARTBEATS_MIN;
use etcd_flags::EtcdFlags;
pub use log_flags::LogArgs;
use request_limits::TxnOps;
use settings::Settings;

/// Default of `--quota-backend-bytes`.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
/// More than fits on any disk. Clients read the quota as a signed number.
const NO_QUOTA_BYTES: u64 = i64::MAX as u64;
/// Limit of the log on disk. The entries that it keeps for followers take at most half of it.
const LOG_BYTES_MAX: u64 = 2 << 30;

/// Purging the log after fewer entries only costs time.
const SNAPSHOT_COUNT_MIN: u64 = 10;
/// The shortest `--reap-after`. Restarting members must not be removed.
const REAP_AFTER_MIN: Duration = Duration::from_secs(5);

/// Arguments of a storage node.
#[derive(Debug, Clone, clap::Args)]
pub struct Args {
    /// Name of this member [default: the one in the data directory, or else the host name; with --initial-cluster: default]
    #[arg(long, env = "QUORATE_NAME")]
    pub name: Option<String>,
    /// Directory for the data of this member [default: NAME.quorate]
    #[arg(long, env = "QUORATE_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Directory for the log, such as on a dedicated disk; the node uses the subdirectory quorate [default: in --data-dir]
    #[arg(long, env = "QUORATE_WAL_DIR", value_name = "DIR")]
    wal_dir: Option<OsString>,
    /// Share --data-dir with other nodes, such as containers with a common volume: each node uses its own
    /// subdirectory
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
    /// Accept only IPv4 at 0.0.0.0, which otherwise includes IPv6, as in etcd
    #[arg(long, env = "QUORATE_IPV4_ONLY")]
    pub(crate) ipv4_only: bool,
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
    /// Where to listen for other members; anyone who can connect there can read and change all data, unless members
    /// must present certificates (--peer-trusted-ca-file)
    #[arg(
        long,
        env = "QUORATE_LISTEN_PEER_URLS",
        value_name = "URLS",
        value_delimiter = ',',
        default_value = DEFAULT_LISTEN_PEER
    )]
    pub listen_peer_urls: Vec<String>,
    /// Where other members reach this one [default: the listen URLs, with the host name for 0.0.0.0]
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
    /// Distinguishes clusters with the same initial members
    #[arg(
        long,
        env = "QUORATE_INITIAL_CLUSTER_TOKEN",
        value_name = "TOKEN",
        default_value = "etcd-cluster"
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
    /// Bootstrap a cluster once this many nodes have discovered each other, unless there is one to join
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
    /// Minimum number of voters: no voter leaves or is removed without a replacement if fewer would remain
    #[arg(long, env = "QUORATE_MIN_VOTERS", value_name = "N", default_value = "3", value_parser = clap::value_parser!(u16).range(1..=7))]
    pub min_voters: u16,
    /// How long a member must be unreachable for the leader to replace and remove it; 0 for never [default: 10m with --join, otherwise 0]
    #[arg(long, env = "QUORATE_REAP_AFTER", value_name = "DURATION", value_parser = duration_or_never)]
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
    /// Leave the cluster permanently when stopped (SIGTERM), unless that would break the quorum or --min-voters
    #[arg(long, env = "QUORATE_LEAVE_ON_TERMINATE")]
    pub leave_on_terminate: bool,
    /// Maximum number of learners that clients may add; those that join through --join do not count
    #[arg(long, alias = "experimental-max-learners", env = "QUORATE_MAX_LEARNERS", value_name = "N", default_value = "1", value_parser = clap::value_parser!(u16).range(0..=64))]
    pub max_learners: u16,
    /// Maximum number of bytes in use in the store, before compression; 0 for 2 GiB, -1 for no limit
    #[arg(
        long,
        env = "QUORATE_QUOTA_BACKEND_BYTES",
        value_name = "BYTES",
        default_value = "0",
        allow_negative_numbers = true,
        value_parser = number
    )]
    pub quota_backend_bytes: i64,
    /// Maximum size of all caches together, not including the key index
    #[arg(long, env = "QUORATE_MEMORY_BUDGET", value_name = "BYTES", default_value_t = CACHES_BYTES, value_parser = clap::value_parser!(u64).range(1 << 20..))]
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
    #[arg(
        long,
        env = "QUORATE_AUTO_COMPACTION_RETENTION",
        value_name = "N",
        default_value = "0"
    )]
    pub auto_compaction_retention: String,
    /// Existing directory where the leader regularly saves a backup, preferably one that all members share
    #[arg(long, env = "QUORATE_BACKUP_DIR", value_name = "DIR")]
    pub backup_dir: Option<PathBuf>,
    /// Time between backups
    #[arg(long, env = "QUORATE_BACKUP_INTERVAL", value_name = "DURATION", default_value = "24h", value_parser = duration, requires = "backup_dir")]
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
    /// Interval at which the leader compares the data of all members; one that differs gets the CORRUPT alarm; 0
    /// for never
    #[arg(long, alias = "experimental-corrupt-check-time", env = "QUORATE_CORRUPT_CHECK_TIME", value_name = "DURATION", default_value = "1h", value_parser = duration_or_zero)]
    pub corrupt_check_time: Duration,
    /// Maximum size of a request; more than 32 MiB is never accepted
    #[arg(long, env = "QUORATE_MAX_REQUEST_BYTES", value_name = "BYTES", default_value = "1572864", value_parser = request_limits::request_bytes)]
    pub max_request_bytes: u32,
    // Before `max_txn_ops`, which takes the value out of the matches.
    #[command(flatten)]
    txn_ops: TxnOps,
    /// Maximum number of operations in a transaction
    #[arg(long, env = "QUORATE_MAX_TXN_OPS", value_name = "N", default_value = "128", value_parser = request_limits::txn_ops)]
    pub max_txn_ops: u16,
    /// Time between heartbeats
    #[arg(long, env = "QUORATE_HEARTBEAT_INTERVAL", value_name = "MS", default_value = "100", value_parser = clap::value_parser!(u64).range(5..=10_000))]
    pub heartbeat_interval: u64,
    /// How long a leader may be unreachable before another is elected; one whose process has died is replaced much sooner
    #[arg(long, env = "QUORATE_ELECTION_TIMEOUT", value_name = "MS", default_value = "1000", value_parser = clap::value_parser!(u64).range(20..=50_000))]
    pub election_timeout: u64,
    /// The healthy voter with the highest priority, from 0 to 255, becomes the leader; one with 0 leads only until another can
    #[arg(long, env = "QUORATE_LEADER_PRIORITY", value_name = "N", default_value_t = DEFAULT_PRIORITY)]
    pub(crate) leader_priority: u8,
    /// Number of log entries after which the log is purged, unless its size requires that earlier
    #[arg(long, env = "QUORATE_SNAPSHOT_COUNT", value_name = "N", default_value = "500000", value_parser = clap::value_parser!(u64).range(1..))]
    pub snapshot_count: u64,
    /// Maximum duration of a request
    #[arg(long, env = "QUORATE_REQUEST_TIMEOUT", value_name = "MS", default_value = "5000", value_parser = clap::value_parser!(u64).range(100..=600_000))]
    pub request_timeout: u64,
    /// Interval of progress notifications on idle watches that requested them, such as 10m or 5s
    #[arg(long, alias = "experimental-watch-progress-notify-interval", env = "QUORATE_WATCH_PROGRESS_NOTIFY_INTERVAL", value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub watch_progress_notify_interval: Duration,
    /// Type of authentication tokens: simple, or jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m; the same
    /// on all members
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
    /// Hash passwords with bcrypt at this cost, so that users keep them after a move to etcd; the same on all members
    /// [default: use Argon2id, also for users from etcd once they log in]
    #[arg(long, env = "QUORATE_BCRYPT_COST", value_name = "COST", value_parser = clap::value_parser!(u32).range(4..=31))]
    pub bcrypt_cost: Option<u32>,
    /// Origins whose web pages may send requests, each with scheme and host; * for all [default: none]
    #[arg(long, env = "QUORATE_CORS", value_name = "ORIGIN,…", value_delimiter = ',')]
    pub cors: Vec<String>,
    /// Host names accepted over HTTP without TLS; * for all [default: all, but browsers must use an IP address,
    /// localhost or an advertised name]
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
    /// Log level: debug, info, warn or error, or levels for individual modules, such as kv_node=debug,info
    #[arg(long, env = "QUORATE_LOG_LEVEL", value_name = "LEVEL", default_value = "info")]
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
    /// `--log-level` as a tracing filter. Accepts etcd's level names. With `info`, openraft only logs errors,
    /// because it is verbose at that level.
    pub fn log_filter(&self) -> String {
        let filter = log_level::normalize(&self.log_level, LevelFilter::INFO, &mut drop);
        if filter.split(',').any(|level| level == "info") && !filter.contains('=') {
            format!("{filter},openraft=error")
        } else {
            filter
        }
    }

    /// `--wal-dir`. As in etcd, an empty value is none.
    pub(crate) fn wal_dir(&self) -> Option<PathBuf> {
        self.wal_dir
            .clone()
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from)
    }

    /// The settings that these arguments describe. What they leave open about the member is taken from its data directory.
    pub(crate) fn settings(self) -> Result<Settings, ConfigError> {
        let copies = self.copies.options()?;
        let formats = self.compatibility.formats(&copies)?;
        self.etcd.check()?;
        if let Some(dir) = self.wal_dir().filter(|_| self.shared_data_dir) {
            let why = "with --shared-data-dir, any node must be able to continue as any member";
            return Err(unsupported_wal_dir(&dir, why));
        }
        if self.election_timeout < ELECTION_HEARTBEATS_MIN * self.heartbeat_interval {
            return Err(ConfigError::ElectionTimeout(
                self.election_timeout,
                self.heartbeat_interval,
            ));
        }
        let retention = self.retention()?;
        let client_urls = [&self.listen_client_urls[..], &self.listen_client_http_urls].concat();
        let listen_client = urls::listen(&client_urls, "--listen-client-urls")?;
        let listen_metrics = urls::listen(&self.listen_metrics_urls, "--listen-metrics-urls")?;
        let listen_peer = urls::listen(&self.listen_peer_urls, "--listen-peer-urls")?;
        let is_loopback = |listen: &Listen| listen.address.starts_with("127.0.0.1:");
        if self.demo && !listen_peer.iter().all(is_loopback) {
            return Err(ConfigError::DemoIsPublic);
        }
        let flags = self.describe(&listen_client, &listen_peer)?;
        let data_dir = self.data_dir(&flags)?;
        // Replicas that share a directory have no identity: any of them continues as any member, under its own name.
        let member = remembered::member_in(&data_dir).filter(|_| !self.shared_data_dir);
        let founder = remembered::founder_in(&data_dir)?;
        let own = match (&founder, &member) {
            (Some(founder), _) => remembered::restored(founder, flags)?,
            (None, Some(member)) => remembered::restarted(member, flags, !self.join.is_empty()),
            (None, None) => flags,
        };
        let client_urls = own.client.urls.clone();
        let peer_urls = own.peer.urls.clone();
        if peer_urls.iter().any(|url| url.starts_with("unix"))
            || listen_peer.iter().any(|place| place.is_socket)
        {
            return Err(ConfigError::PeerSocket);
        }
        let bootstrap = self.bootstrap(&own.name, &peer_urls)?;
        let is_static = matches!(bootstrap, Bootstrap::Static { .. } | Bootstrap::Srv { .. });
        let bootstrap = founder.map_or(bootstrap, |founder| Bootstrap::Static {
            members: founder.members,
            token: founder.token,
            existing: false,
        });
        let own_urls = [&client_urls[..], &peer_urls].concat();
        let known = member.iter().flat_map(|identity| identity.members.values());
        let mut dialed = bootstrap.urls();
        dialed.extend(known.flat_map(|member| &member.peer_urls).map(String::as_str));
        let tls = self
            .tls
            .config(&listen_client, &listen_peer, &own_urls, &dialed)?;
        let browsers = Browsers::new(&self.cors, &self.host_whitelist, &own_urls)?;
        let auth = AuthOptions {
            kind: TokenKind::parse(&self.auth_token)?,
            simple_ttl: Duration::from_secs(self.auth_token_ttl.into()),
            client_certificates: self.tls.client_cert_auth,
            bcrypt_cost: self.bcrypt_cost,
        };
        Ok(Settings {
            data_dir,
            wal_dir: self.wal_dir(),
            shares_data_dir: self.shared_data_dir,
            name: own.name.clone(),
            listen_client,
            listen_metrics,
            client_urls,
            listen_peer,
            peer_urls,
            tls,
            zone: own.zone.clone(),
            autopilot: Policy {
                min_voters: self.min_voters.into(),
                max_voters: self.max_voters.into(),
                // etcd never removes a member automatically, and its administrators rely on that.
                reap_after: match self.reap_after {
                    Some(after) => Some(after).filter(|after| !after.is_zero()),
                    None => Policy::default().reap_after.filter(|_| !is_static),
                },
            },
            bootstrap,
            leave_on_terminate: self.leave_on_terminate,
            max_learners: self.max_learners.into(),
            quota_bytes: match self.quota_backend_bytes {
                0 => DEFAULT_QUOTA_BYTES,
                limit => u64::try_from(limit).unwrap_or(NO_QUOTA_BYTES),
            },
            retention,
            backups: self.backup_dir.map(|dir| Schedule {
                dir,
                interval: self.backup_interval,
                kept: self.backup_keep.into(),
                command: self.backup_command,
            }),
            corruption_checks: CorruptionChecks {
                at_start: self.initial_corrupt_check,
                interval: Some(self.corrupt_check_time).filter(|interval| !interval.is_zero()),
            },
            heartbeat_interval_ms: self.heartbeat_interval,
            election_timeout_ms: self.election_timeout,
            leader_priority: self.leader_priority,
            ipv4_only: self.ipv4_only,
            etcd_version: self.etcd_version,
            snapshot_count: self.snapshot_count.max(SNAPSHOT_COUNT_MIN),
            log_bytes_max: LOG_BYTES_MAX,
            watch_progress_interval: self.watch_progress_notify_interval,
            limits: Limits {
                max_request_bytes: request_limits::request_bytes_in_effect(self.max_request_bytes),
                max_txn_ops: self.txn_ops.in_effect(self.max_txn_ops),
                request_timeout: Duration::from_millis(self.request_timeout),
            },
            auth,
            browsers,
            audit: self.audit.options(),
            copies,
            compatible_with: self.compatibility.release().map(str::to_owned),
            formats,
            memory_budget: self.memory_budget,
            measures_calls: self.metrics == "extensive",
            injects_faults: self.demo,
            names: crate::consensus::peer::names::SYSTEM.clone(),
            resources: crate::runtime::resources::of_this_process,
            free_inodes: crate::runtime::resources::free_inodes,
            diagnoses: true,
            to_remember: Some(own),
        })
    }

    fn retention(&self) -> Result<Option<Retention>, ConfigError> {
        let mode = &self.auto_compaction_mode;
        let kept = &self.auto_compaction_retention;
        Retention::parse(mode, kept).or_else(|error| {
            // etcd takes the nanoseconds as the number of revisions, which no cluster reaches.
            if mode == "revision" && kv_process::duration::parse(kept).is_some() {
                tracing::warn!(
                    "--auto-compaction-retention {kept} is not a number of revisions, so nothing is compacted, as in etcd: use \
                     --auto-compaction-mode periodic"
                );
                return Ok(None);
            }
            Err(ConfigError::Retention(kept.clone(), error))
        })
    }

    fn data_dir(&self, flags: &LastStart) -> Result<PathBuf, ConfigError> {
        let dir = match &self.data_dir {
            Some(dir) => dir.clone(),
            None => {
                let dir = remembered::default_data_dir(Path::new(""), flags)?;
                stray::default_dir(dir, self.name.as_deref())?
            }
        };
        stray::check(&dir)?;
        Ok(dir)
    }

    /// The member that the flags and their defaults describe.
    fn describe(&self, listen_client: &[Listen], listen_peer: &[Listen]) -> Result<LastStart, UrlError> {
        let host = host_name();
        let advertised = |given: &[String], listen: &[Listen], flag| {
            Ok::<_, UrlError>(Advertised {
                urls: urls::advertised(given, listen, &host, flag)?,
                listen: listen.iter().flat_map(Listen::urls).collect(),
                is_derived: given.is_empty(),
                stale: Vec::new(),
            })
        };
        let default_name = if self.initial_cluster.is_empty() {
            &host
        } else {
            remembered::DEFAULT_NAME
        };
        let name = self.name.as_deref().map(clean).filter(|name| !name.is_empty());
        if let Some(warning) = name.and_then(|name| doubts("--name", name)) {
            tracing::warn!("{warning}");
        }
        Ok(LastStart {
            name: name.unwrap_or(default_name).to_owned(),
            is_unnamed: name.is_none(),
            zone: self.zone.clone(),
            client: advertised(
                &self.advertise_client_urls,
                listen_client,
                "--advertise-client-urls",
            )?,
            peer: advertised(
                &self.initial_advertise_peer_urls,
                listen_peer,
                "--initial-advertise-peer-urls",
            )?,
        })
    }

    fn bootstrap(&self, name: &str, peer_urls: &[String]) -> Result<Bootstrap, ConfigError> {
        if !self.discovery_srv.is_empty() {
            if !self.join.is_empty() || !self.initial_cluster.is_empty() {
                return Err(ConfigError::MembersTwice);
            }
            return Ok(Bootstrap::Srv {
                domain: self.discovery_srv.clone(),
                suffix: self.discovery_srv_name.clone(),
                existing: self.initial_cluster_state == ClusterState::Existing,
            });
        }
        if !self.join.is_empty() {
            for host in self.join.iter().filter(|host| !host.is_empty()) {
                host.parse::<Address>()
                    .map_err(|error| UrlError::Address("--join", error))?;
            }
            return Ok(Bootstrap::Dynamic {
                join: self
                    .join
                    .iter()
                    .map(|host| with_scheme(host, peer_urls))
                    .collect(),
                expect: self.bootstrap_expect.map(usize::from),
            });
        }
        let mut members: BTreeMap<String, Vec<String>> = BTreeMap::new();
        // Templates leave a comma after the last member.
        for pair in self.initial_cluster.iter().filter(|pair| !pair.is_empty()) {
            let parts = pair.split_once('=').map(|(name, url)| (clean(name), clean(url)));
            let Some((name, url)) = parts.filter(|(name, _)| !name.is_empty()) else {
                return Err(ConfigError::InitialCluster(pair.clone()));
            };
            let url = urls::normal(url, "--initial-cluster")?;
            if members
                .iter()
                .any(|(other, urls)| other != name && urls.contains(&url))
            {
                // etcd exits. But the other members can be a quorum, and earlier releases started.
                tracing::warn!(
                    "--initial-cluster has duplicate url {url}: only one of these members can run"
                );
            }
            members.entry(name.to_owned()).or_default().push(url);
        }
        if members.is_empty() {
            // As in etcd: without a list, the cluster consists of this node alone.
            members.insert(name.to_owned(), peer_urls.to_vec());
        }
        Ok(Bootstrap::Static {
            members,
            token: self.initial_cluster_token.clone(),
            existing: self.initial_cluster_state == ClusterState::Existing,
        })
    }
}

pub(crate) fn unsupported_wal_dir(dir: &Path, why: &'static str) -> ConfigError {
    let name = "wal-dir";
    let value = dir.display().to_string();
    ConfigError::Unsupported { name, value, why }
}

/// A number in one of the forms that etcd accepts: `8589934592`, `8_589_934_592` or `0x200000000`.
fn number(text: &str) -> Result<i64, &'static str> {
    let digits = text.replace('_', "");
    let parsed = match digits.strip_prefix("0x").or(digits.strip_prefix("0X")) {
        Some(hexadecimal) => i64::from_str_radix(hexadecimal, 16),
        None => digits.parse(),
    };
    parsed.map_err(|_| "expected a number of bytes, such as 2147483648")
}

/// A duration in the format of etcd's flags: numbers with units, such as `1h30m` or `500ms`.
fn duration(text: &str) -> Result<Duration, String> {
    let total = kv_process::duration::parse(text)
        .ok_or_else(|| format!("{text:?} is not a duration such as 10m, 1.5h or 500ms"))?;
    if total.is_zero() {
        return Err("must be longer than 0".to_owned());
    }
    Ok(total)
}

/// A duration of at least `REAP_AFTER_MIN`, or `0`.
fn duration_or_never(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let duration = duration(text)?;
    if duration < REAP_AFTER_MIN {
        return Err(format!(
            "{text} is too short: a restarting member would be considered dead; use at least 5s, or 0 for never"
        ));
    }
    Ok(duration)
}

/// A duration, or `0` with or without a unit.
fn duration_or_zero(text: &str) -> Result<Duration, String> {
    match kv_process::duration::parse(text) {
        Some(Duration::ZERO) => Ok(Duration::ZERO),
        _ => duration(text),
    }
}

/// This machine's name, as other machines on its network know it.
pub(crate) fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Adds `https://` to a host without a scheme if this node's own peer URLs use TLS.
fn with_scheme(host: &str, peer_urls: &[String]) -> String {
    if urls::any_https(peer_urls) && !host.contains("://") {
        format!("https://{host}")
    } else {
        host.to_owned()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    fn config(line: &str) -> Result<crate::Config, Box<dyn std::error::Error>> {
        let words = std::iter::once("kv-node").chain(line.split_whitespace());
        Ok(Line::try_parse_from(words)?.args.config()?)
    }

    #[test]
    fn a_release_to_stay_compatible_with_limits_the_formats() {
        let store_format = |words: &[&str]| {
            let line = Line::parse_from([&["kv-node", "--compatible-with"], words].concat());
            let settings = line.args.settings().map_err(|error| error.to_string());
            settings.map(|settings| settings.formats.store)
        };
        for typed in ["0.1.1", "v0.1.1", " 0.1.1\r"] {
            assert_eq!(store_format(&[typed]), Ok(3), "{typed:?}");
        }
        assert_eq!(
            store_format(&[""]),
            Ok(crate::format::protocol::Formats::NEWEST.store)
        );
        assert!(store_format(&["3"]).unwrap_err().contains("--compatible-with"));
        let standby = store_format(&["0.1.1", "--standby-of", "file:///"]);
        assert!(standby.unwrap_err().contains("cannot read the log"));
    }

    #[test]
    fn takes_a_quota_of_any_size() {
        for bytes in [32u64 << 30, 4 << 40] {
            let config = config(&format!("--quota-backend-bytes {bytes}")).unwrap();
            assert_eq!(config.quota_bytes, bytes);
        }
    }

    #[test]
    fn takes_a_start_line_of_etcd() {
        let config = config(
            "--name n1 --data-dir d --listen-client-urls http://127.0.0.1:12379 \
             --advertise-client-urls http://127.0.0.1:12379 --listen-peer-urls http://127.0.0.1:12380 \
             --initial-advertise-peer-urls http://127.0.0.1:12380 --initial-cluster-token t \
             --initial-cluster n1=http://127.0.0.1:12380,n2=http://127.0.0.1:22380, --initial-cluster-state new",
        )
        .unwrap();
        assert_eq!(
            (config.name.as_str(), config.listen_client.as_slice()),
            ("n1", &["127.0.0.1:12379".to_owned().into()][..])
        );
        let Bootstrap::Static {
            members,
            token,
            existing,
        } = config.bootstrap
        else {
            panic!("static")
        };
        assert_eq!((members.len(), token.as_str(), existing), (2, "t", false));
    }

    #[test]
    fn limits_of_requests_may_be_as_large_as_in_etcd() {
        for (bytes, ops, expected) in [
            ("1024", "1", (1024, 1)),
            ("33554432", "65535", (32 << 20, 65_535)),
            ("104857600", "100000", (32 << 20, 100_000)),
            ("10737418240", "99999999999999999999", (32 << 20, usize::MAX)),
        ] {
            let line = format!("--max-request-bytes {bytes} --max-txn-ops {ops}");
            let limits = config(&line).unwrap().limits;
            assert_eq!((limits.max_request_bytes, limits.max_txn_ops), expected);
        }
    }

    #[test]
    fn takes_etcds_flags_that_change_nothing() {
        config("--bcrypt-cost 12 --enable-v2=false --pre-vote --strict-reconfig-check=true --logger=zap --log-outputs stdout").unwrap();
        config("--max-wals 3 --cors * --host-whitelist * --wal-dir= --auto-tls=false --experimental-enable-lease-checkpoint")
            .unwrap();
    }

    #[test]
    fn advertises_the_host_name_for_all_addresses() {
        let config =
            config("--listen-client-urls http://0.0.0.0:2379 --join kv-node --bootstrap-expect 3").unwrap();
        assert_eq!(config.client_urls, [format!("http://{}:2379", host_name())]);
        assert_eq!(
            config.bootstrap,
            Bootstrap::Dynamic {
                join: vec!["kv-node".into()],
                expect: Some(3)
            }
        );
    }

    #[test]
    fn finds_members_through_dns() {
        let config = config("--discovery-srv example.com --discovery-srv-name=blue").unwrap();
        let expected = Bootstrap::Srv {
            domain: "example.com".into(),
            suffix: "blue".into(),
            existing: false,
        };
        assert_eq!(config.bootstrap, expected);
    }

    #[test]
    fn takes_http_and_https() {
        let config = config(
            "--listen-client-urls http://127.0.0.1:1,https://127.0.0.1:1,https://127.0.0.1:2 --cert-file c --key-file k \
             --listen-peer-urls https://0.0.0.0:3 --peer-cert-file pc --peer-key-file pk --peer-trusted-ca-file ca \
             --peer-client-cert-auth --join kv-node",
        )
        .unwrap();
        let client_urls = ["http://127.0.0.1:1", "https://127.0.0.1:1", "https://127.0.0.1:2"];
        assert_eq!(config.client_urls, client_urls);
        assert_eq!(config.listen_client.len(), 2);
        assert_eq!(config.peer_urls, [format!("https://{}:3", host_name())]);
        assert!(config.tls.client.is_some_and(|files| files.trusted_ca.is_none()));
        assert!(
            config
                .tls
                .dial
                .is_some_and(|files| files.ca.is_some() && files.cert.is_some())
        );
        let Bootstrap::Dynamic { join, .. } = config.bootstrap else {
            panic!("dynamic")
        };
        assert_eq!(join, ["https://kv-node"]);
    }

    #[test]
    fn takes_unix_sockets() {
        let both = config(
            "--listen-client-urls unix:///run/q.sock,unixs:///run/q.sock,http://127.0.0.1:1 --auto-tls",
        )
        .unwrap();
        let Listen {
            address,
            is_socket,
            http,
            https,
        } = &both.listen_client[0];
        assert_eq!(
            (address.as_str(), is_socket, http, https),
            ("/run/q.sock", &true, &true, &true)
        );
        assert_eq!(both.client_urls, ["http://127.0.0.1:1"]);
        // Without a URL, a member would count as one that has never started.
        let only = config("--listen-client-urls unix://localhost:2379").unwrap();
        assert_eq!(only.client_urls, ["unix://localhost:2379"]);
    }

    #[test]
    fn members_are_given_up_after_a_while_or_never() {
        assert_eq!(config("--join a").unwrap().autopilot, Policy::default());
        let like_etcd = config("--name n1 --initial-cluster n1=http://localhost:2380").unwrap();
        assert_eq!(like_etcd.autopilot.reap_after, None);
        let never = config("--reap-after 0 --min-voters 1 --max-voters 7")
            .unwrap()
            .autopilot;
        assert_eq!(
            (never.reap_after, never.min_voters, never.max_voters),
            (None, 1, 7)
        );
    }

    #[test]
    fn bad_values_name_the_flag() {
        for (line, expected) in [
            ("--listen-client-urls 127.0.0.1:2379", "--listen-client-urls"),
            ("--listen-peer-urls http://127.0.0.1", "has no port"),
            (
                "--listen-peer-urls unix:///run/q.sock",
                "members cannot use Unix sockets",
            ),
            (
                "--listen-client-urls unixs://q.sock",
                "unixs://q.sock needs a certificate",
            ),
            (
                "--listen-peer-urls https://127.0.0.1:1",
                "https://127.0.0.1:1 needs a certificate: specify --peer-cert-file and --peer-key-file",
            ),
            (
                "--listen-client-urls https://127.0.0.1:1 --cert-file c",
                "--cert-file needs --key-file",
            ),
            (
                "--listen-client-urls https://127.0.0.1:1 --cert-file c --key-file k --client-cert-auth",
                "--client-cert-auth needs --trusted-ca-file",
            ),
            (
                "--peer-cert-file c --peer-key-file k --peer-cert-allowed-cn n",
                "allowed names requires --peer-trusted-ca-file",
            ),
            (
                "--cert-file c --key-file k --client-crl-file r",
                "--client-crl-file requires --trusted-ca-file",
            ),
            (
                "--peer-cert-file c --peer-key-file k --peer-trusted-ca-file a --peer-cert-allowed-cn n \
                 --peer-cert-allowed-hostname h",
                "are mutually exclusive",
            ),
            (
                "--cert-file c --key-file k --trusted-ca-file a --client-cert-allowed-hostname h:1",
                "--client-cert-allowed-hostname: \"h:1\" is not a host name",
            ),
            (
                "--peer-auto-tls --peer-trusted-ca-file a",
                "--peer-auto-tls cannot be combined with --peer-trusted-ca-file",
            ),
            ("--tls-min-version TLS1.1", "expected TLS1.2 or TLS1.3"),
            (
                "--tls-min-version TLS1.3 --tls-max-version TLS1.2",
                "--tls-min-version is newer than --tls-max-version",
            ),
            (
                "--tls-min-version TLS1.3 --cipher-suites TLS_AES_128_GCM_SHA256",
                "only restricts TLS 1.2",
            ),
            (
                "--tls-max-version TLS1.2 --cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA",
                "none of them is supported",
            ),
            ("--cipher-suites AES", "\"AES\" is not the name of a cipher suite"),
            ("--initial-cluster nonsense", "is not NAME=URL"),
            (
                "--heartbeat-interval 200 --election-timeout 300",
                "--election-timeout 300 is too short",
            ),
            ("--bootstrap-expect 3", "--join"),
            (
                "--auto-compaction-mode revision --auto-compaction-retention all",
                "--auto-compaction-retention \"all\": expected a number of revisions",
            ),
            ("--reap-after 1s", "is too short"),
            ("--cors app.example", "--cors: \"app.example\" is not an origin"),
            ("--join n1,ftp://n2", "--join"),
            ("--join n1:port", "--join"),
            ("--no-such-flag", "--no-such-flag"),
            ("--force-new-cluster", "quorate recover"),
            (
                "--discovery-srv example.com --initial-cluster a=http://a:1",
                "cannot be combined with --join or --initial-cluster",
            ),
            ("--wal-dir w", "kv_node::run"),
            ("--compatible-with 0.1.2", "kv_node::run"),
            ("--leader-priority 0", "kv_node::run"),
            ("--leader-priority 256", "--leader-priority"),
            ("--proxy=on", "there is no v2 API"),
            ("--pre-vote=maybe", "--pre-vote"),
        ] {
            let error = config(line).unwrap_err().to_string();
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}

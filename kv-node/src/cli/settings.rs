//! The settings of a node, derived from its flags.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc, time::Duration};

use crate::{
    api::Browsers,
    api::EtcdVersion,
    cluster::{bootstrap::Bootstrap, membership::autopilot::Policy},
    consensus::peer::resolver::CachingResolver,
    data_dir::last_start::LastStart,
    format::protocol::Formats,
    node::{
        Limits,
        change_stream::ArchiveAndStandbyOptions,
        env::Env,
        maintenance::{
            compaction::CompactionPolicy, corruption::CorruptionChecks, retention::Retention,
            schedule::Schedule,
        },
    },
    runtime::{resources::Resources, urls::Listen},
    security::{
        auth::{AuthOptions, TokenKind},
        tls::Tls,
    },
    telemetry::audit::AuditOptions,
};

/// Everything that a node is started with.
#[derive(Clone)]
pub struct Settings {
    /// The member's name.
    pub name: String,
    /// The data directory.
    pub data_dir: PathBuf,
    /// Whether other nodes share the data directory, so that this node uses its own subdirectory.
    pub shares_data_dir: bool,
    /// Where to listen for clients.
    pub listen_client: Vec<Listen>,
    /// Where to listen for probes and Prometheus only.
    pub listen_metrics: Vec<Listen>,
    /// URLs advertised to clients.
    pub client_urls: Vec<String>,
    /// Where to listen for peers.
    pub listen_peer: Vec<Listen>,
    /// URLs advertised to peers.
    pub peer_urls: Vec<String>,
    /// Certificate files.
    pub tls: Tls,
    /// How the node finds its cluster.
    pub bootstrap: Bootstrap,
    /// `--initial-cluster-token`, which keeps nodes of other clusters from joining. With `None`,
    /// this node's token is not compared.
    pub cluster_token: Option<String>,
    /// Whether the node has `--join` or `--discovery-srv`. `bootstrap` does not show that for a
    /// restored member.
    pub uses_discovery: bool,
    /// Failure domain of this node, such as its rack; empty if unknown.
    pub zone: String,
    /// Limits for the automatic promotion of learners and replacement of failed members.
    pub autopilot: Policy,
    /// Whether this node leaves its cluster for good when it is stopped.
    pub leave_on_terminate: bool,
    /// Maximum number of learners that clients may add.
    pub max_learners: usize,
    /// Maximum number of bytes in use in the store.
    pub quota_bytes: u64,
    /// How much history is kept regardless of the space; `None` if there is no such limit.
    pub retention: Option<Retention>,
    /// Whether history is discarded when a quota is nearly used up, unless there is a retention.
    pub compacts_when_full: bool,
    /// When backups are saved; `None` if only clients save them.
    pub backups: Option<Schedule>,
    /// When the data of members is compared.
    pub corruption_checks: CorruptionChecks,
    /// Time between heartbeats.
    pub heartbeat_interval_ms: u64,
    /// How long a leader may be silent before another is elected. A leader whose process has exited
    /// is replaced sooner.
    pub election_timeout_ms: u64,
    /// The healthy voter with the highest priority leads.
    pub leader_priority: u8,
    /// Whether a listener on `0.0.0.0` accepts only IPv4, and not IPv6 too.
    pub ipv4_only: bool,
    /// The release of etcd that the node reports.
    pub etcd_version: EtcdVersion,
    /// Number of log entries between two snapshots.
    pub snapshot_count: u64,
    /// Maximum size of the Raft log on disk, even if it has few entries. The log of a small store
    /// is purged long before it reaches this size.
    pub log_bytes_max: u64,
    /// Interval of progress notifications on idle watches that requested them.
    pub watch_progress_interval: Duration,
    /// Limits for requests.
    pub limits: Limits,
    /// How clients are authenticated.
    pub auth: AuthOptions,
    /// Which web pages may send requests.
    pub browsers: Browsers,
    /// Where the log is, if not in the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The audit log; `None` if there is none.
    pub audit: Option<AuditOptions>,
    /// Where changes are archived, and which cluster this one replicates, if any.
    pub archive_and_standby: ArchiveAndStandbyOptions,
    /// The release that must remain able to run this member.
    pub compatible_with: Option<String>,
    /// The newest formats that the node uses.
    pub formats: Formats,
    /// The size of all caches together, in bytes.
    pub memory_budget: u64,
    /// Whether the metrics have the durations of gRPC calls.
    pub records_grpc_durations: bool,
    /// Whether `quorate demo` may inject faults.
    pub injects_faults: bool,
    /// The resolver that [`Env::dial`] uses for the names of peers.
    pub name_resolver: Arc<CachingResolver>,
    /// Measures the memory and the CPU time of the process.
    pub sample_resources: fn() -> Resources,
    /// How many more files can be created in a directory.
    pub free_inodes: fn(&std::path::Path) -> Option<u64>,
    /// Whether the node probes its links to peers and logs problems. Off only in simulations.
    pub runs_diagnostics: bool,
    /// Replaces the limit on leases without keys, which follows from the quota. Only simulations
    /// set it, to reach the limit with few requests.
    pub keyless_leases_max: Option<u64>,
    /// The name, zone and URLs to save in the data directory for the next start. With `None`,
    /// that start has only its own flags.
    pub flags_to_persist: Option<LastStart>,
}

impl Settings {
    /// The newest version of the protocol whose log entries the node can apply. `--compatible-with`
    /// limits only what the cluster writes from now on.
    pub(crate) fn readable_protocol(&self) -> u32 {
        match self.compatible_with {
            Some(_) => Formats::NEWEST.protocol,
            None => self.formats.protocol,
        }
    }

    /// The real disk, network and clocks, for a node with these settings.
    pub fn env(&self) -> Env {
        let env = Env::with_storage_options(self.memory_budget, self.formats.store);
        #[cfg(feature = "faults")]
        if self.injects_faults {
            return crate::node::faults::Faults::default().inject_into_env(env, self.memory_budget);
        }
        env
    }

    /// The shortest TTL of a lease in seconds. As in etcd, it is 1.5 election timeouts, so that a
    /// lease outlasts an election.
    pub(crate) fn lease_ttl_s_min(&self) -> i64 {
        let ttl_ms = self.election_timeout_ms * 3 / 2;
        i64::try_from(ttl_ms.div_ceil(1000)).unwrap_or(i64::MAX)
    }

    /// When history is discarded; `None` if only clients compact.
    pub(crate) fn compaction_policy(&self) -> Option<CompactionPolicy> {
        let when_full = self
            .compacts_when_full
            .then_some(CompactionPolicy::WhenFull);
        self.retention
            .map(CompactionPolicy::Retention)
            .or(when_full)
    }

    /// The flags that must be the same on all members, because any of them can become leader
    /// or receive a request. Paths and secrets are omitted.
    pub(crate) fn cluster_wide_flags(&self) -> BTreeMap<String, String> {
        let format_seconds = |time: Duration| format!("{}s", time.as_secs());
        let not_set = || "not set".to_owned();
        let retention = self.retention.map(|retention| match retention {
            Retention::Period(period) => format_seconds(period),
            Retention::Revisions(revisions) => format!("{revisions} revisions"),
        });
        let tokens = match &self.auth.kind {
            TokenKind::Simple => "simple".to_owned(),
            TokenKind::Jwt { sign_method, .. } => format!("jwt with {sign_method}"),
        };
        let backups = self.backups.as_ref();

        let flags = [
            (
                "--heartbeat-interval",
                self.heartbeat_interval_ms.to_string(),
            ),
            ("--election-timeout", self.election_timeout_ms.to_string()),
            ("--quota-backend-bytes", self.quota_bytes.to_string()),
            (
                "--max-request-bytes",
                self.limits.max_request_bytes.to_string(),
            ),
            ("--max-txn-ops", self.limits.max_txn_ops.to_string()),
            (
                "--auto-compaction-retention",
                retention.unwrap_or_else(not_set),
            ),
            ("--auth-token", tokens),
            (
                "--backup-dir",
                backups.map_or_else(not_set, |_| "set".to_owned()),
            ),
            ("--min-voters", self.autopilot.min_voters.to_string()),
            ("--max-voters", self.autopilot.max_voters.to_string()),
            (
                "--reap-after",
                format_seconds(self.autopilot.reap_after.unwrap_or_default()),
            ),
        ];
        // A retention overrides this flag. Members that omit a flag, as releases up to 0.1.6 do
        // with this one, are not compared.
        let when_full = self
            .retention
            .is_none()
            .then(|| ("--compact-when-full", self.compacts_when_full.to_string()));

        let flags = flags.into_iter().chain(when_full);
        flags
            .map(|(flag, value)| (flag.to_owned(), value))
            .collect()
    }

    /// The time between heartbeats, and the election timeout.
    pub(crate) fn raft_timing(&self) -> (Duration, Duration) {
        (
            Duration::from_millis(self.heartbeat_interval_ms),
            Duration::from_millis(self.election_timeout_ms),
        )
    }
}

//! Released types that cannot gain fields, because programs construct them, and the functions that
//! take them. They convert into [`Settings`]. Nothing else in this crate uses them.

use std::{path::PathBuf, time::Duration};

use crate::{
    api::Browsers,
    api::EtcdVersion,
    cli::{Args, ConfigError, settings::Settings, unsupported_wal_dir},
    cluster::leader_transfer::DEFAULT_PRIORITY,
    cluster::{bootstrap::Bootstrap, membership::autopilot::Policy},
    data_dir::{identity::DataDir, storage::DEFAULT_MEMORY_BUDGET_BYTES},
    format::protocol::Formats,
    node::{
        Limits,
        change_stream::ArchiveAndStandbyOptions,
        env::Env,
        maintenance::{corruption::CorruptionChecks, retention::Retention, schedule::Schedule},
    },
    runtime::urls::Listen,
    security::{auth::AuthOptions, tls::Tls},
    startup::running::{self, RunError, Running},
};

/// The configuration of a node.
#[derive(Debug, Clone)]
pub struct Config {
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
    /// Whether a listener on `0.0.0.0` accepts only IPv4, and not IPv6 too.
    pub ipv4_only: bool,
    /// Certificate files.
    pub tls: Tls,
    /// How the node finds its cluster.
    pub bootstrap: Bootstrap,
    /// Failure domain of this node, such as its rack; empty if unknown.
    pub zone: String,
    /// Limits for autopilot.
    pub autopilot: Policy,
    /// Whether this node leaves its cluster permanently when it is stopped.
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
    /// How long a leader may be silent before another is elected. A leader whose process has died
    /// is replaced sooner.
    pub election_timeout_ms: u64,
    /// Number of log entries between two snapshots.
    pub snapshot_count: u64,
    /// Limit of the log on disk, even if it has few entries. The log of a small store is purged
    /// long before.
    pub log_bytes_max: u64,
    /// Interval of progress notifications on idle watches that requested them.
    pub watch_progress_interval: Duration,
    /// Limits for requests.
    pub limits: Limits,
    /// How clients are authenticated.
    pub auth: AuthOptions,
    /// Which web pages may send requests.
    pub browsers: Browsers,
}

#[doc(hidden)]
impl From<Config> for Settings {
    fn from(config: Config) -> Settings {
        Settings {
            name: config.name,
            data_dir: config.data_dir,
            shares_data_dir: config.shares_data_dir,
            listen_client: config.listen_client,
            listen_metrics: config.listen_metrics,
            client_urls: config.client_urls,
            listen_peer: config.listen_peer,
            peer_urls: config.peer_urls,
            tls: config.tls,
            cluster_token: config.bootstrap.token().map(str::to_owned),
            uses_discovery: config.bootstrap.uses_discovery(),
            bootstrap: config.bootstrap,
            zone: config.zone,
            autopilot: config.autopilot,
            leave_on_terminate: config.leave_on_terminate,
            max_learners: config.max_learners,
            quota_bytes: config.quota_bytes,
            retention: config.retention,
            backups: config.backups,
            corruption_checks: config.corruption_checks,
            heartbeat_interval_ms: config.heartbeat_interval_ms,
            election_timeout_ms: config.election_timeout_ms,
            snapshot_count: config.snapshot_count,
            log_bytes_max: config.log_bytes_max,
            watch_progress_interval: config.watch_progress_interval,
            limits: config.limits,
            auth: config.auth,
            browsers: config.browsers,
            leader_priority: DEFAULT_PRIORITY,
            ipv4_only: config.ipv4_only,
            compacts_when_full: config.compacts_when_full,
            etcd_version: EtcdVersion::default(),
            wal_dir: None,
            audit: None,
            // No archive, and not a standby of another cluster.
            archive_and_standby: ArchiveAndStandbyOptions::default(),
            compatible_with: None,
            formats: Formats::NEWEST,
            memory_budget: DEFAULT_MEMORY_BUDGET_BYTES,
            // The metrics omit the durations of gRPC calls.
            records_grpc_durations: false,
            injects_faults: false,
            name_resolver: crate::consensus::peer::resolver::SYSTEM_RESOLVER.clone(),
            sample_resources: crate::runtime::resources::sample_process,
            free_inodes: crate::runtime::resources::free_inodes,
            // The node probes its links, and logs the problems that it finds.
            runs_diagnostics: true,
            keyless_leases_max: None,
            // The name, zone and URLs are not saved as defaults for the next start.
            flags_to_persist: None,
        }
    }
}

impl Args {
    /// The configuration that these arguments describe. Settings of the member that they omit are
    /// read from its data directory.
    ///
    /// # Errors
    /// When they contradict each other or a URL is malformed, or a [`Config`] cannot hold one of
    /// them; the message names the flag.
    pub fn config(self) -> Result<Config, ConfigError> {
        self.reject_unsupported_flags()?;
        let settings = self.into_settings()?;

        Ok(Config {
            name: settings.name,
            data_dir: settings.data_dir,
            shares_data_dir: settings.shares_data_dir,
            listen_client: settings.listen_client,
            listen_metrics: settings.listen_metrics,
            client_urls: settings.client_urls,
            listen_peer: settings.listen_peer,
            peer_urls: settings.peer_urls,
            ipv4_only: settings.ipv4_only,
            tls: settings.tls,
            bootstrap: settings.bootstrap,
            zone: settings.zone,
            autopilot: settings.autopilot,
            leave_on_terminate: settings.leave_on_terminate,
            max_learners: settings.max_learners,
            quota_bytes: settings.quota_bytes,
            retention: settings.retention,
            compacts_when_full: settings.compacts_when_full,
            backups: settings.backups,
            corruption_checks: settings.corruption_checks,
            heartbeat_interval_ms: settings.heartbeat_interval_ms,
            election_timeout_ms: settings.election_timeout_ms,
            snapshot_count: settings.snapshot_count,
            log_bytes_max: settings.log_bytes_max,
            watch_progress_interval: settings.watch_progress_interval,
            limits: settings.limits,
            auth: settings.auth,
            browsers: settings.browsers,
        })
    }

    /// Rejects the flags that a [`Config`] cannot hold, so that they are not silently ignored.
    fn reject_unsupported_flags(&self) -> Result<(), ConfigError> {
        let reason = "a `Config` does not contain it, so start the node with `kv_node::run`";
        if let Some(dir) = self.wal_dir() {
            return Err(unsupported_wal_dir(&dir, reason));
        }

        let unsupported_flags = [
            self.audit.options().map(|_| "--audit-log"),
            // `--archive`, `--encrypt-to` or `--standby-of`.
            self.copies.first_given_flag(),
            (self.leader_priority != DEFAULT_PRIORITY).then_some("--leader-priority"),
            (self.etcd_version != EtcdVersion::default()).then_some("--etcd-version"),
            self.compatibility.release().map(|_| "--compatible-with"),
        ];
        match unsupported_flags.into_iter().flatten().next() {
            Some(flag) => Err(ConfigError::Invalid(flag, reason.to_owned())),
            None => Ok(()),
        }
    }
}

impl Running {
    /// Locks the data directory, opens the ports, and starts answering requests.
    ///
    /// # Errors
    /// When the data directory cannot be used, or a port cannot be opened.
    pub async fn open(config: Config) -> Result<Running, RunError> {
        running::open(config.into()).await
    }

    /// A node without ports. The caller passes requests to [`Running::peers`] and
    /// [`Running::clients`].
    ///
    /// # Errors
    /// When the data directory cannot be used.
    pub fn without_ports(config: Config, dir: DataDir) -> Result<Running, RunError> {
        running::without_ports(config.into(), dir)
    }
}

/// Runs a node until `shutdown` resolves or it must stop.
///
/// # Errors
/// When it cannot start, or its log or store failed.
pub async fn run_node(
    config: Config,
    env: Env,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    running::lifecycle::run(config.into(), env, shutdown).await
}

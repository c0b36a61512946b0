//! Starts and stops a node: data directory, ports, bootstrap, storage, consensus, APIs. Stopping
//! happens in an order that completes requests in progress.
//!
//! | module | contents |
//! | --- | --- |
//! | `identity` | the identity of the node, and how it finds its cluster |
//! | `consensus` | starts Raft |
//! | `damaged_log` | opens the log, and repairs it |
//! | `error` | why a node does not start, or cannot continue |
//! | `fencing` | stops a member whose cluster `recover` has replaced |
//! | `forks` | compares the log with those of the other members before Raft starts |
//! | `lifecycle` | runs the node, and restarts it after a fault |
//! | `readiness` | when the node begins to serve clients |
//! | `restart` | what a node with data checks about its peers |
//! | `rolled_back` | keeps a member with an older copy of its disk out |
//! | `serving` | the APIs and background tasks |
//! | `stopping` | leaving the cluster and stopping |
//! | `store` | opens the store, also a damaged one |
//! | `tasks` | spawns named background tasks, and logs those that end early |
//!
//! A `Port` answers from the start, and gets its full service once Raft runs. Control calls are the
//! requests between members that are not part of Raft.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::future::BoxFuture;
use kv_serve::Listener;
use kv_store::Store;
use kv_tls::ServerTls;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

mod consensus;
mod damaged_log;
mod error;
mod exposure;
mod fencing;
mod forks;
mod identity;
pub(crate) mod lifecycle;
#[cfg(test)]
mod metrics_lag_tests;
mod readiness;
mod restart;
mod rolled_back;
mod root_password;
mod service_manager;
mod serving;
mod stopping;
mod store;
mod tasks;

use crate::{
    api::{
        self,
        server::{
            self, PortLimits, Security,
            switch::{Front, Port, ProbesOnly},
        },
    },
    cli::{ConfigError, settings::Settings},
    cluster::{
        bootstrap::{
            StartMode,
            listening::{CallerTracker, PeerCaller},
        },
        control::{self, CallRegistry, ControlClient, ControlState, LocalNode},
        log_survey,
        peer_repair::RepairServer,
        quorum_check::QuorumCheck,
    },
    consensus::{
        clock::ClusterClock,
        peer::{network::Network, service::GuardedPeerServer},
        raft::term_history::TermHistory,
        reconcile::reconcile,
    },
    data_dir::{
        bootstrap_file::BootstrapFile, identity::DataDir, last_error::LastError, log_dir, shared,
        storage::StorageError,
    },
    format::{
        protocol::Feature,
        types::{Member, RaftPoint},
    },
    node::{Ids, Node, env::Env, maintenance::backup::Backup},
    runtime::urls::Listen,
    security::{
        auth::Authenticator,
        tls::{LoadedTls, keep_renewed},
    },
    telemetry::{audit::AuditLog, metrics},
};
use consensus::RaftComponents;
pub use error::RunError;
use serving::ServingDependencies;

/// If damage stops the store twice within this time, the node exits, so that restarts do not hide a
/// failing disk. A node that could not replace its store also waits this long before it retries.
const REPAIR_INTERVAL_MIN: Duration = Duration::from_secs(10 * 60);

/// For how many election timeouts a node tries to repair its store before it replaces it.
const REPAIR_ELECTION_TIMEOUTS: u32 = 10;

/// The service of a peer port: the gRPC service for Raft, and a router for all other paths.
pub type PeerPort = Front<GuardedPeerServer>;

/// A node's ports and data directory. They are open before Raft starts.
pub struct Running {
    settings: Settings,
    tls: LoadedTls,
    /// The backup that was in the data directory at the start, and has been checked.
    backup: Option<Backup>,
    audit: Option<AuditLog>,
    /// This node's identity, shared by its bootstrap and incoming control calls.
    local_node: Arc<Mutex<LocalNode>>,
    /// Answers the control calls with which nodes create or join a cluster.
    control: ControlState,
    /// Sends records to members whose stores are damaged.
    repair_server: RepairServer,
    /// The terms of the log, by which members detect that their histories have diverged.
    term_history: TermHistory,
    last_error: LastError,
    peer_port: Port<PeerPort>,
    client_port: Port<api::ClientPort>,
    /// The limits and the connections of the client ports, once those are open.
    client_limits: Option<PortLimits>,
    /// Answers on the client ports until the node serves clients.
    admission: api::StartupAdmission,
    /// Describes the current step of the startup, such as "restoring a backup".
    startup_status: watch::Sender<String>,
    /// Stops the client ports, and signals that the node is stopping.
    stop: CancellationToken,
    client_servers: TaskTracker,
    /// Stops the peer ports. Cancelled after Raft has stopped.
    stop_peers: CancellationToken,
    peer_servers: TaskTracker,
}

fn open_audit(settings: &Settings) -> Result<Option<AuditLog>, RunError> {
    let Some(options) = &settings.audit else {
        return Ok(None);
    };
    let audit = options
        .open()
        .map_err(|error| RunError::Audit(options.path.clone(), error))?;
    Ok(Some(audit))
}

/// Rejects `--compatible-with` if the data already has a format that the named release cannot read.
fn check_format(settings: &Settings, store: &Store) -> Result<(), ConfigError> {
    let store_format = store.format();
    let has_cluster_config =
        RaftPoint::from_store(store).is_ok_and(|point| !point.cluster_config.is_empty());

    match &settings.compatible_with {
        Some(release) if store_format > settings.formats.store => Err(ConfigError::Invalid(
            "--compatible-with",
            format!(
                "the store already has format {store_format}, which release {release} cannot open: start without the flag"
            ),
        )),
        Some(release)
            if has_cluster_config
                && settings.formats.protocol < Feature::ClusterConfig.min_protocol() =>
        {
            Err(ConfigError::Invalid(
                "--compatible-with",
                format!(
                    "the cluster has recorded its lineage or its archive, which release {release} cannot read: start without the flag"
                ),
            ))
        }
        _ => Ok(()),
    }
}

impl Running {
    /// Locks the data directory, opens the ports, and starts answering requests. The future is
    /// boxed like that of `run_node`.
    ///
    /// # Errors
    /// When the data directory cannot be used, or a port cannot be opened.
    pub fn open(settings: Settings) -> BoxFuture<'static, Result<Running, RunError>> {
        Box::pin(Running::open_ports(settings))
    }

    /// After a failed start, gives up this member's ID and data if only a new member can take its
    /// place, and the leader can replace it. Returns whether the next start joins as a new member.
    ///
    /// # Errors
    /// When the data directory cannot be changed.
    pub async fn prepare_rejoin(&self, error: &RunError, env: &Env) -> Result<bool, RunError> {
        if error.requires_member_replacement() {
            Box::pin(self.give_up_membership(env)).await
        } else {
            Ok(false)
        }
    }

    /// A node without ports. The caller passes requests to [`Running::peers`] and
    /// [`Running::clients`].
    ///
    /// # Errors
    /// When the data directory or the audit log cannot be used.
    pub fn without_ports(settings: Settings, dir: DataDir) -> Result<Running, RunError> {
        let audit = open_audit(&settings)?;
        let mut backup = Backup::find(&settings.data_dir)?;
        let backup_hash = backup.as_mut().map(Backup::check).transpose()?;

        let mut running = Running::new(settings, audit, dir, backup_hash, LoadedTls::default())?;
        running.backup = backup;
        Ok(running)
    }

    async fn open_ports(mut settings: Settings) -> Result<Running, RunError> {
        // Invalid flags must be found before anything is written to disk.
        let mut tls = settings.tls.load()?;
        for warning in settings.tls.peer_port_warnings(&settings.listen_peer)? {
            tracing::warn!("{warning}");
        }
        if !DataDir::has_identity(&settings.data_dir) {
            identity::check_initial_cluster(&settings).map_err(RunError::NotListed)?;
        }
        let audit = open_audit(&settings)?;

        let mut dir = if settings.shares_data_dir {
            let (path, dir) =
                shared::acquire_subdir(&settings.data_dir, &settings.name, &settings.peer_urls)?;
            tracing::info!(data_dir = %path.display(), "using a data directory");
            settings.data_dir = path;
            dir
        } else {
            DataDir::open(&settings.data_dir)?
        };
        let has_log = dir.load()?.is_some_and(|identity| identity.log_created);
        if !has_log {
            let checked = settings.tls.check_new_member(&settings.listen_peer);
            checked.map_err(ConfigError::from)?;
        }
        let log_lock = log_dir::set_up(&settings.data_dir, settings.wal_dir.as_deref(), has_log)?;
        dir.keep_log_lock(log_lock);
        settings
            .tls
            .load_self_signed(&mut tls, &settings.data_dir)?;

        let mut backup = Backup::find(&settings.data_dir)?;
        let backup_hash = backup.as_mut().map(Backup::check).transpose()?;
        // A node without data may create a cluster. The variables for a root password in Bitnami's
        // image of etcd would not protect it, so they are rejected.
        if !has_log && backup.is_none() {
            root_password::reject_unsupported_variables(&settings.bootstrap)?;
        }

        let mut peer_listeners =
            listen_all(&settings.listen_peer, &tls.peer, "--listen-peer-urls").await?;
        let mut client_listeners =
            listen_all(&settings.listen_client, &tls.client, "--listen-client-urls").await?;
        let mut metrics_listeners = listen_all(
            &settings.listen_metrics,
            &tls.client,
            "--listen-metrics-urls",
        )
        .await?;

        // Bind the IPv6 wildcards last, because a flag may name an IPv6 address with one of these
        // ports.
        if !settings.ipv4_only {
            add_ipv6_listeners(&mut peer_listeners, "--listen-peer-urls");
            add_ipv6_listeners(&mut client_listeners, "--listen-client-urls");
            add_ipv6_listeners(&mut metrics_listeners, "--listen-metrics-urls");
        }

        let mut running = Running::new(settings, audit, dir, backup_hash, tls)?;
        running.backup = backup;
        running.spawn_servers(peer_listeners, client_listeners, metrics_listeners);
        running.spawn_certificate_renewal();
        Ok(running)
    }

    /// Renews the self-signed certificates for as long as a port is open, which includes the wait
    /// for a cluster.
    fn spawn_certificate_renewal(&self) {
        let certificates = self.settings.tls.own.certificates(&self.settings.data_dir);
        if !certificates.is_empty() {
            let stop = self.stop_peers.clone();
            self.peer_servers
                .spawn(stop.run_until_cancelled_owned(keep_renewed(certificates)));
        }
    }

    /// Spawns a server for each bound port.
    fn spawn_servers(
        &mut self,
        peer_listeners: Vec<(Listener, Security)>,
        client_listeners: Vec<(Listener, Security)>,
        metrics_listeners: Vec<(Listener, Security)>,
    ) {
        let peer_limits = PortLimits::for_members();
        let open_files_max = kv_serve::raise_open_files();
        let client_limits = PortLimits::for_clients(open_files_max);
        self.client_limits = Some(client_limits.clone());
        // The gate holds back HTTP/2 clients until the node is ready to serve them.
        client_limits
            .clients()
            .set_startup_gate(self.admission.gate());
        let probe_limits = PortLimits::for_probes();

        // `browsers.before` wraps a service in the rules for requests from web browsers.
        for (listener, security) in peer_listeners {
            self.peer_servers.spawn(server::serve(
                listener,
                security,
                peer_limits.clone(),
                self.settings
                    .browsers
                    .for_peers()
                    .before(self.peer_port.clone()),
                self.stop_peers.clone(),
                // No grace period: these streams never end, and Raft has stopped before.
                Duration::ZERO,
            ));
        }

        for (listener, security) in metrics_listeners {
            self.client_servers.spawn(server::serve(
                listener,
                security,
                probe_limits.clone(),
                ProbesOnly(self.client_port.clone()),
                self.stop.clone(),
                server::DRAIN_TIMEOUT,
            ));
        }

        for (listener, security) in client_listeners {
            self.client_servers.spawn(server::serve(
                listener,
                security,
                client_limits.clone(),
                self.settings.browsers.before(self.client_port.clone()),
                self.stop.clone(),
                server::DRAIN_TIMEOUT,
            ));
        }
    }

    /// `backup_hash` identifies the backup from which the cluster is to be created.
    fn new(
        settings: Settings,
        audit: Option<AuditLog>,
        dir: DataDir,
        backup_hash: Option<String>,
        tls: LoadedTls,
    ) -> Result<Running, RunError> {
        if settings.records_grpc_durations {
            metrics::enable_call_durations();
        }

        let identity = identity::load_or_create(&dir, &settings, backup_hash)?;
        let member = Member {
            name: settings.name.clone(),
            peer_urls: settings.peer_urls.clone(),
            client_urls: settings.client_urls.clone(),
            zone: settings.zone.clone(),
            protocol: Some(settings.formats.protocol),
            cluster_token: settings.cluster_token.clone(),
            uses_discovery: settings.uses_discovery,
            ..Member::default()
        };
        let local_node = Arc::new(Mutex::new(LocalNode::new(
            dir,
            identity,
            member,
            settings.formats.protocol,
        )));

        let (_, election_timeout) = settings.raft_timing();
        let callers = CallerTracker::new(election_timeout);
        let control = ControlState {
            callers: callers.clone(),
            local: local_node.clone(),
            membership_handler: Arc::new(OnceLock::new()),
        };

        let startup_status = watch::Sender::new("starting".to_owned());
        let stop = CancellationToken::new();
        let admission = api::StartupAdmission::new(startup_status.subscribe(), stop.clone());

        let repair_server = RepairServer::default();
        let term_history = TermHistory::default();
        let calls = repair_server.register_calls(CallRegistry::for_starting_node(), &term_history);
        let calls = log_survey::register_startup_calls(calls, &term_history, &local_node);

        Ok(Running {
            peer_port: Port::new(
                control
                    .register_calls(calls)
                    .into_router()
                    .merge(api::version_route(settings.etcd_version))
                    // Calls that need Raft are refused. Their senders are recorded, because they
                    // show a node without data that its cluster still exists.
                    .fallback(move |headers: http::HeaderMap| async move {
                        if let Some(caller) = PeerCaller::from_headers(&headers) {
                            callers.record(caller);
                        }
                        control::node_starting_error().into_http::<axum::body::Body>()
                    }),
            ),
            client_port: Port::new(admission.router()),
            admission,
            control,
            repair_server,
            term_history,
            last_error: LastError::load(&settings.data_dir),
            settings,
            tls,
            backup: None,
            client_limits: None,
            audit,
            local_node,
            startup_status,
            stop,
            client_servers: TaskTracker::new(),
            stop_peers: CancellationToken::new(),
            peer_servers: TaskTracker::new(),
        })
    }

    /// The service of the peer port.
    pub fn peers(&self) -> Port<PeerPort> {
        self.peer_port.clone()
    }

    /// The service of the client port.
    pub fn clients(&self) -> Port<api::ClientPort> {
        self.client_port.clone()
    }

    /// Creates or joins the cluster, or continues as a member, and starts serving. Calls of clients
    /// that need the data wait, or are turned away, until the node has caught up.
    ///
    /// # Errors
    /// When the log or the store cannot be used, or the node cannot become a member.
    pub async fn start(&mut self, env: Env) -> Result<Node, RunError> {
        self.boxed_start(env).await
    }

    /// Boxed like `lifecycle::boxed_run`, because this future instantiates all of openraft.
    fn boxed_start(&mut self, env: Env) -> BoxFuture<'_, Result<Node, RunError>> {
        Box::pin(self.join_and_serve(env))
    }

    async fn join_and_serve(&mut self, env: Env) -> Result<Node, RunError> {
        let client = ControlClient::new(env.dial.clone(), self.tls.dial.clone());
        let quorum_check = QuorumCheck::new(
            client.clone(),
            self.local_node.clone(),
            self.settings.bootstrap.clone(),
        );
        self.admission.set_quorum_check(quorum_check);

        let authenticator = Authenticator::new(&self.settings.auth, env.unix_time.clone())?;
        let identity = self.local_node.lock().identity().clone();
        let had_cluster_id = identity.cluster_id.is_some();

        // A node without a log bootstraps first, because the cluster may have reserved an ID for
        // it.
        let early_start_mode = if identity.log_created {
            None
        } else {
            let log_is_empty = true;
            Some(
                self.bootstrap(&client, log_is_empty, had_cluster_id)
                    .await?,
            )
        };

        let wal = self.open_log(&env).await?;
        self.load_term_history(&wal).map_err(StorageError::from)?;
        self.local_node
            .lock()
            .update(|identity| identity.log_created = true)?;

        let start_mode = match early_start_mode {
            Some(mode) => mode,
            None => {
                let log_is_empty = wal.last().is_none() && wal.vote().is_none();
                self.bootstrap(&client, log_is_empty, had_cluster_id)
                    .await?
            }
        };
        BootstrapFile::in_dir(&self.settings.data_dir).remove();
        if start_mode == StartMode::Join {
            self.local_node
                .lock()
                .update(|identity| identity.joining = true)?;
        }

        let identity = self.local_node.lock().identity().clone();
        let cluster_id = identity
            .cluster_id
            .expect("bootstrap stores the cluster ID");
        let (_, election_timeout) = self.settings.raft_timing();
        let network = Network::new(
            cluster_id,
            identity.node_id,
            env.dial.clone(),
            self.tls.dial.clone(),
        )
        .with_election_timeout(election_timeout)
        .with_history(self.term_history.clone());

        let opened = self.open_store(&env, &wal, &network, &client).await?;
        let store = opened.store;
        let repair_timeout = if opened.has_replacement_failed {
            REPAIR_INTERVAL_MIN
        } else {
            election_timeout * REPAIR_ELECTION_TIMEOUTS
        };
        check_format(&self.settings, &store)?;

        self.restore_backup(&wal, &store, &start_mode).await?;
        // Check that the log and the store belong together, and fetch a snapshot if entries between
        // them are missing.
        reconcile(&wal, &store, &identity, &network, &self.startup_status).await?;
        // The survey of the other members' logs continues until this node has caught up.
        let survey = self
            .compare_with_peers(&client, &network, &wal, &store)
            .await?;

        let ids = Ids {
            cluster_id,
            member_id: identity.node_id,
        };
        let components = RaftComponents {
            wal,
            store,
            network: network.clone(),
            client: client.clone(),
            peer_logs: survey.peers.clone(),
            authenticator,
            clock: ClusterClock::new(env.monotonic),
            unix_time: env.unix_time.clone(),
        };
        let node = self.start_raft(ids, components).await?;
        self.initialize_cluster(&node, &start_mode).await?;

        let deps = ServingDependencies {
            network,
            client,
            survey,
            free_bytes: env.free_bytes,
            unix_time: env.unix_time,
            repair_timeout,
            #[cfg(feature = "faults")]
            faults: env.faults.map(|faults| faults.router()),
            #[cfg(not(feature = "faults"))]
            faults: None,
        };
        self.serve(&node, &deps, identity.joining);
        Ok(node)
    }
}

fn add_ipv6_listeners(listeners: &mut Vec<(Listener, Security)>, flag: &'static str) {
    let mut ipv6_listeners = Vec::new();
    for (listener, security) in listeners.iter() {
        if let Some(ipv6_listener) = server::bind_ipv6_wildcard(listener, flag) {
            ipv6_listeners.push((ipv6_listener, security.clone()));
        }
    }
    listeners.extend(ipv6_listeners);
}

async fn listen_all(
    addresses: &[Listen],
    tls: &Option<ServerTls>,
    flag: &'static str,
) -> Result<Vec<(Listener, Security)>, RunError> {
    let mut listeners = Vec::new();
    for address in addresses {
        let with_tls = true;
        let security = server::port_security(address, tls.as_ref())
            .ok_or_else(|| RunError::NoCertificate(address.url(with_tls)))?;
        let bound = server::listen(address, flag).await?;
        listeners.extend(
            bound
                .into_iter()
                .map(|listener| (listener, security.clone())),
        );
    }
    Ok(listeners)
}

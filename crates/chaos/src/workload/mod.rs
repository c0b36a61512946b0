//! Clients that put load on a cluster and record the history.
//!
//! Each client is a task that sends one request at a time, at a steady pace. Most clients switch to
//! another node when theirs fails, as real programs do. Some use only one node, so that isolated
//! and stopped nodes receive requests too. Others connect through the balancer, if there is one.
//!
//! A *set* is a key prefix below which clients add unique elements, so that a lost write shows as a
//! missing element. Each *epoch*, a period of a few seconds, has its own set.

mod clients;
mod execute;
mod locks_and_leases;
mod recorder;
mod role;
mod undo;
mod watcher;

use std::time::Duration;

use kv_client::Client;
use quorate_checkers::{
    BALANCER_ENDPOINT,
    history::{ANY_ENDPOINT, Keys, Outcome, Request},
};
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::{Endpoint, client_config, connect};
pub(crate) use recorder::{OPERATIONS_DURING_FAULT_MIN, OutcomeCounts, Recorder, is_key_operation};
pub(crate) use role::{CHECKER_ADDRESS, WorkloadRole};
pub(crate) use undo::put_and_undo;

/// Request timeout of a client. It is short so that clients of a stopped node recover quickly.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for reading all sets, or all restored keys, at the end of a run.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before another attempt.
const READ_SETS_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The kinds of requests that clients send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestMix {
    /// All kinds of operations on keys.
    Everything,
    /// All operations except those on sets, for a run that is expected to lose writes. The check
    /// of the sets would report those.
    WithoutSets,
    /// Only writes, for a steady rate.
    Writes,
}

/// The load on a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LoadConfig {
    /// Number of clients, without those for watches, locks and leases.
    pub(crate) clients: u32,
    /// Target rate of all clients together, in operations per second.
    pub(crate) ops_per_s: u32,
    /// The kinds of requests.
    pub(crate) mix: RequestMix,
    /// The seed of all random choices.
    pub(crate) seed: u64,
}

/// A running workload.
pub(crate) struct Workload {
    recorder: Recorder,
    clients: ClientGroup,
    /// Watchers stop last, because without their events the checkers can only guess what some
    /// writes did.
    watchers: ClientGroup,
}

/// Clients that stop together.
struct ClientGroup {
    stop: watch::Sender<bool>,
    tasks: JoinSet<anyhow::Result<()>>,
}

impl ClientGroup {
    fn new() -> ClientGroup {
        ClientGroup {
            stop: watch::Sender::new(false),
            tasks: JoinSet::new(),
        }
    }

    /// Stops the clients, each after its current operation.
    async fn shut_down(&mut self) -> anyhow::Result<()> {
        self.stop.send_replace(true);
        while let Some(result) = self.tasks.join_next().await {
            result??;
        }
        Ok(())
    }
}

impl Workload {
    /// Starts all clients. Some connect to `balancer_url`, if it is given.
    pub(crate) fn start(
        load: LoadConfig,
        endpoints: &watch::Receiver<Vec<Endpoint>>,
        balancer_url: Option<&str>,
        recorder: &Recorder,
    ) -> Workload {
        let mut clients = ClientGroup::new();
        let new_session = |index| {
            ClientSession::new(
                recorder,
                endpoints,
                TargetNodes::for_client(index, balancer_url),
                &clients.stop,
            )
        };

        let interval = Duration::from_secs(1) * load.clients / load.ops_per_s.max(1);
        for index in 0..load.clients {
            let key_client = clients::run(
                new_session(index),
                client_rng(load.seed, index),
                interval,
                load.mix,
            );
            clients.tasks.spawn(key_client);
        }

        // Two clients compete for a lock, and one uses leases. Their random number generators are
        // numbered down from `u32::MAX`, to differ from those of the clients above.
        // `TargetNodes::for_client` sends index 0 to the nodes, and index 1 to the balancer, if
        // there is one.
        let (direct_index, balancer_index) = (0, 1);
        for index in [direct_index, balancer_index] {
            let lock_client = locks_and_leases::run_lock_client(
                new_session(index),
                client_rng(load.seed, u32::MAX - index),
            );
            clients.tasks.spawn(lock_client);
        }
        let lease_client = locks_and_leases::run_lease_client(
            new_session(balancer_index),
            client_rng(load.seed, u32::MAX - 2),
        );
        clients.tasks.spawn(lease_client);

        let mut watchers = ClientGroup::new();
        // One watcher uses any node, and the other one only the first node.
        for pinned_node in [None, Some(0)] {
            let watch_client = watcher::run(
                recorder.clone(),
                endpoints.clone(),
                pinned_node,
                watchers.stop.subscribe(),
            );
            watchers.tasks.spawn(watch_client);
        }

        Workload {
            recorder: recorder.clone(),
            clients,
            watchers,
        }
    }

    /// Stops all clients except the watchers, each after its current operation.
    pub(crate) async fn stop_requests(&mut self) -> anyhow::Result<()> {
        self.clients.shut_down().await
    }

    /// Stops the remaining clients.
    pub(crate) async fn stop(mut self) -> anyhow::Result<Recorder> {
        self.clients.shut_down().await?;
        self.watchers.shut_down().await?;
        Ok(self.recorder)
    }
}

/// The random number generator of one client. The large multiplier keeps runs with consecutive
/// seeds from sharing generators.
fn client_rng(seed: u64, client: u32) -> StdRng {
    StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(u64::from(client)))
}

/// The nodes that a client uses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum TargetNodes {
    /// All nodes, starting with the one at this index.
    Any(usize),
    /// Only the node at this index.
    Only(usize),
    /// The nodes that the balancer at this URL chooses.
    Balancer(String),
}

impl TargetNodes {
    /// Of every six clients, two use a single node, one uses the balancer if there is one, and the
    /// others use any node.
    fn for_client(client: u32, balancer_url: Option<&str>) -> TargetNodes {
        let index = client as usize;
        match (index % 6, balancer_url) {
            // This is every third client, so the division assigns them to consecutive nodes.
            (2 | 5, _) => TargetNodes::Only(index / 3),
            (1, Some(url)) => TargetNodes::Balancer(url.to_owned()),
            _ => TargetNodes::Any(index),
        }
    }
}

/// The connection of a client to the cluster, which is updated when the nodes change.
struct ClientSession {
    client_id: u32,
    recorder: Recorder,
    targets: TargetNodes,
    endpoints: watch::Receiver<Vec<Endpoint>>,
    stop: watch::Receiver<bool>,
    /// The client and the name of its endpoint in the history; `None` if it must be created.
    client: Option<(Client, String)>,
}

impl ClientSession {
    fn new(
        recorder: &Recorder,
        endpoints: &watch::Receiver<Vec<Endpoint>>,
        targets: TargetNodes,
        stop: &watch::Sender<bool>,
    ) -> ClientSession {
        ClientSession {
            client_id: recorder.next_client_id(),
            recorder: recorder.clone(),
            targets,
            endpoints: endpoints.clone(),
            stop: stop.subscribe(),
            client: None,
        }
    }

    fn should_stop(&self) -> bool {
        *self.stop.borrow()
    }

    /// A client for the current nodes, and the name of its endpoint.
    fn client(&mut self) -> anyhow::Result<(Client, String)> {
        if self.endpoints.has_changed().unwrap_or(false) {
            self.client = None;
        }
        if let Some(client) = &self.client {
            return Ok(client.clone());
        }

        let mut endpoints = self.endpoints.borrow_and_update().clone();
        let count = endpoints.len();
        let name = match &self.targets {
            TargetNodes::Balancer(url) => {
                endpoints = vec![Endpoint {
                    name: BALANCER_ENDPOINT.to_owned(),
                    url: url.clone(),
                }];
                BALANCER_ENDPOINT.to_owned()
            }
            TargetNodes::Any(first) => {
                endpoints.rotate_left(first % count);
                ANY_ENDPOINT.to_owned()
            }
            TargetNodes::Only(index) => {
                endpoints = vec![endpoints.swap_remove(index % count)];
                endpoints[0].name.clone()
            }
        };
        let client = workload_client(&endpoints)?;
        // In the demo, this marks the writes as those of the workload rather than of the user.
        self.recorder.role().tag_client(&client);

        let connection = (client, name);
        self.client = Some(connection.clone());
        Ok(connection)
    }

    /// Executes a request, records it, and returns its outcome.
    async fn send_request(&mut self, request: Request) -> anyhow::Result<Outcome> {
        let (client, endpoint) = self.client()?;
        let start_ns = self.recorder.now_ns();
        let outcome = execute::execute(&client, &request).await;
        self.recorder.record(
            self.client_id,
            &endpoint,
            start_ns,
            request,
            outcome.clone(),
        );
        Ok(outcome)
    }
}

/// A client with the timeouts of this workload.
pub(crate) fn workload_client(endpoints: &[Endpoint]) -> anyhow::Result<Client> {
    let mut config = client_config(endpoints.iter().map(|endpoint| &endpoint.url));
    config.request_timeout = REQUEST_TIMEOUT;
    config.dial_timeout = REQUEST_TIMEOUT / 4;
    connect(config)
}

/// Keeps a steady pace, without catching up after delays.
struct Pacer {
    interval: Duration,
    next: Instant,
}

impl Pacer {
    fn new(interval: Duration) -> Pacer {
        Pacer {
            interval,
            next: Instant::now(),
        }
    }

    async fn wait(&mut self) {
        tokio::time::sleep_until(self.next).await;
        self.next = (self.next + self.interval).max(Instant::now());
    }
}

/// Reads every set at the end of the run, so that the checkers can detect lost elements.
///
/// # Errors
/// If a set cannot be read, even after retries.
pub(crate) async fn read_sets(endpoints: &[Endpoint], recorder: &Recorder) -> anyhow::Result<()> {
    let client = workload_client(endpoints)?;
    let client_id = recorder.next_client_id();
    let deadline = Instant::now() + FINAL_READ_TIMEOUT;

    for epoch in 0..=clients::epoch_at(recorder.now_ns()) {
        let request = Request::SetRead {
            set: clients::set_name(recorder, epoch),
            serializable: false,
        };
        loop {
            let start_ns = recorder.now_ns();
            let outcome = execute::execute(&client, &request).await;
            recorder.record(
                client_id,
                ANY_ENDPOINT,
                start_ns,
                request.clone(),
                outcome.clone(),
            );

            match outcome {
                Outcome::Ok(_) => break,
                Outcome::Failed(error) | Outcome::Unknown(error) => {
                    anyhow::ensure!(
                        Instant::now() < deadline,
                        "not possible within {} s; last error: {error}",
                        FINAL_READ_TIMEOUT.as_secs()
                    );
                    tokio::time::sleep(READ_SETS_RETRY_INTERVAL).await;
                }
            }
        }
    }
    Ok(())
}

/// Reads all keys of the run at the revision to which the cluster was restored, and records that.
///
/// # Errors
/// If the cluster does not answer.
pub(crate) async fn read_restored_keys(
    endpoints: &[Endpoint],
    recorder: &Recorder,
    revision: u64,
) -> anyhow::Result<()> {
    let request = Request::Read {
        keys: Keys::Prefix(recorder.prefix().to_owned()),
        serializable: true,
        revision: Some(revision),
    };
    let mut config = client_config(endpoints.iter().map(|endpoint| &endpoint.url));
    config.request_timeout = FINAL_READ_TIMEOUT;

    let start_ns = recorder.now_ns();
    let mut outcome = execute::execute(&connect(config)?, &request).await;
    match &mut outcome {
        // Leases that expire after the restore create new revisions, whose numbers the history
        // already has for lost writes. Record `revision` instead of the one in the response header.
        Outcome::Ok(response) => response.revision = revision,
        Outcome::Failed(error) | Outcome::Unknown(error) => {
            anyhow::bail!("cannot read revision {revision}: {error}")
        }
    }

    recorder.record(
        recorder.next_client_id(),
        ANY_ENDPOINT,
        start_ns,
        request,
        outcome,
    );
    Ok(())
}

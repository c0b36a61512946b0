//! Clients that put load on a cluster and record the history.
//!
//! Each client is a task that sends one request at a time, at a steady pace. Most clients switch to
//! another node when theirs fails, as real programs do. Some use only one node, so that isolated
//! and stopped nodes receive requests too. Others connect through the balancer, if there is one.

mod clients;
mod execute;
mod holders;
mod recorder;
mod role;
mod undo;
mod watcher;

use std::time::Duration;

use kv_client::Client;
use quorate_checkers::history::{ANY, Keys, Outcome, Request};
use quorate_checkers::internals::BALANCER_ENDPOINT;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::cluster::{Endpoint, config};
pub(crate) use recorder::{Counts, OPERATIONS_DURING_FAULT_MIN, Recorder, is_of_keys};
pub(crate) use role::{CHECKER_ADDRESS, Role};
pub(crate) use undo::put_and_undo;

/// Request timeout of a client. It is short so that clients of a stopped node recover quickly.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for reading all sets at the end.
const READ_SETS_WITHIN: Duration = Duration::from_secs(60);
/// Pause before another attempt.
const READ_SETS_PAUSE: Duration = Duration::from_millis(100);

/// The kinds of requests that clients send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mix {
    /// All kinds of operations on keys.
    Everything,
    /// All operations except those on sets, whose check needs a cluster that has lost nothing.
    WithoutSets,
    /// Only writes, for a steady rate.
    Writes,
}

/// The load on a cluster.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Number of clients, without those for watches, locks and leases.
    pub(crate) clients: u32,
    /// Target rate of all clients together, in operations per second.
    pub(crate) ops_per_s: u32,
    /// The kinds of requests.
    pub(crate) mix: Mix,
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
    async fn end(&mut self) -> anyhow::Result<()> {
        self.stop.send_replace(true);
        while let Some(ended) = self.tasks.join_next().await {
            ended??;
        }
        Ok(())
    }
}

impl Workload {
    /// Starts all clients. `balancer` is the balancer's URL for clients of the store.
    pub(crate) fn start(
        load: Load,
        endpoints: &watch::Receiver<Vec<Endpoint>>,
        balancer: Option<&str>,
        recorder: &Recorder,
    ) -> Workload {
        let mut clients = ClientGroup::new();
        let session = |index| {
            Session::new(
                recorder,
                endpoints,
                Targets::of(index, balancer),
                &clients.stop,
            )
        };
        let pace = Duration::from_secs(1) * load.clients / load.ops_per_s.max(1);
        for index in 0..load.clients {
            let asking = clients::run(session(index), rng_of(load.seed, index), pace, load.mix);
            clients.tasks.spawn(asking);
        }
        for index in [0, 1] {
            let locking = holders::lock(session(index), rng_of(load.seed, u32::MAX - index));
            clients.tasks.spawn(locking);
        }
        let leasing = holders::lease(session(1), rng_of(load.seed, u32::MAX - 2));
        clients.tasks.spawn(leasing);
        let mut watchers = ClientGroup::new();
        for pinned in [None, Some(0)] {
            let watching = watcher::run(
                recorder.clone(),
                endpoints.clone(),
                pinned,
                watchers.stop.subscribe(),
            );
            watchers.tasks.spawn(watching);
        }
        Workload {
            recorder: recorder.clone(),
            clients,
            watchers,
        }
    }

    /// Stops all clients except the watchers, each after its current operation.
    pub(crate) async fn stop_asking(&mut self) -> anyhow::Result<()> {
        self.clients.end().await
    }

    /// Stops the remaining clients.
    pub(crate) async fn stop(mut self) -> anyhow::Result<Recorder> {
        self.clients.end().await?;
        self.watchers.end().await?;
        Ok(self.recorder)
    }
}

/// The random number generator of one client.
fn rng_of(seed: u64, client: u32) -> StdRng {
    StdRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(u64::from(client)))
}

/// The nodes that a client uses.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Targets {
    /// All nodes, starting with this one.
    Any(usize),
    /// Only this node.
    Only(usize),
    /// The nodes that the balancer at this URL chooses.
    Balancer(String),
}

impl Targets {
    /// Of six clients, two use a single node, and one uses the balancer.
    fn of(client: u32, balancer: Option<&str>) -> Targets {
        let place = client as usize;
        match (place % 6, balancer) {
            (2 | 5, _) => Targets::Only(place / 3),
            (1, Some(url)) => Targets::Balancer(url.to_owned()),
            _ => Targets::Any(place),
        }
    }
}

/// The connection of a client to the cluster, which is updated when the nodes change.
struct Session {
    number: u32,
    recorder: Recorder,
    targets: Targets,
    endpoints: watch::Receiver<Vec<Endpoint>>,
    stop: watch::Receiver<bool>,
    client: Option<(Client, String)>,
}

impl Session {
    fn new(
        recorder: &Recorder,
        endpoints: &watch::Receiver<Vec<Endpoint>>,
        targets: Targets,
        stop: &watch::Sender<bool>,
    ) -> Session {
        Session {
            number: recorder.client_number(),
            recorder: recorder.clone(),
            targets,
            endpoints: endpoints.clone(),
            stop: stop.subscribe(),
            client: None,
        }
    }

    fn is_over(&self) -> bool {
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
            Targets::Balancer(url) => {
                endpoints = vec![Endpoint {
                    name: BALANCER_ENDPOINT.to_owned(),
                    url: url.clone(),
                }];
                BALANCER_ENDPOINT.to_owned()
            }
            Targets::Any(first) => {
                endpoints.rotate_left(first % count);
                ANY.to_owned()
            }
            Targets::Only(one) => {
                endpoints = vec![endpoints.swap_remove(one % count)];
                endpoints[0].name.clone()
            }
        };
        let client = client_of(&endpoints)?;
        self.recorder.role().mark(&client);

        let made = (client, name);
        self.client = Some(made.clone());
        Ok(made)
    }

    /// Executes a request, records it, and returns its outcome.
    async fn ask(&mut self, request: Request) -> anyhow::Result<Outcome> {
        let (client, endpoint) = self.client()?;
        let start_ns = self.recorder.now_ns();
        let outcome = execute::execute(&client, &request).await;
        self.recorder
            .take(self.number, &endpoint, start_ns, request, outcome.clone());
        Ok(outcome)
    }
}

/// A client with the timeouts of this workload.
pub(crate) fn client_of(endpoints: &[Endpoint]) -> anyhow::Result<Client> {
    let mut config = config(endpoints.iter().map(|endpoint| &endpoint.url));
    config.request_timeout = REQUEST_TIMEOUT;
    config.dial_timeout = REQUEST_TIMEOUT / 4;
    Ok(Client::new(config)?)
}

/// Keeps a steady pace, without catching up after delays.
struct Pace {
    interval: Duration,
    next: Instant,
}

impl Pace {
    fn new(interval: Duration) -> Pace {
        Pace {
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
    let client = client_of(endpoints)?;
    let number = recorder.client_number();
    let until = Instant::now() + READ_SETS_WITHIN;
    for epoch in 0..=clients::epoch_at(recorder.now_ns()) {
        let request = Request::SetRead {
            set: clients::set_name(recorder, epoch),
            serializable: false,
        };
        loop {
            let start_ns = recorder.now_ns();
            let outcome = execute::execute(&client, &request).await;
            recorder.take(number, ANY, start_ns, request.clone(), outcome.clone());
            match outcome {
                Outcome::Ok(_) => break,
                Outcome::Failed(error) | Outcome::Unknown(error) => {
                    anyhow::ensure!(
                        Instant::now() < until,
                        "not possible within {} s; last error: {error}",
                        READ_SETS_WITHIN.as_secs()
                    );
                    tokio::time::sleep(READ_SETS_PAUSE).await;
                }
            }
        }
    }
    Ok(())
}

/// Reads all keys of the run at a revision.
///
/// # Errors
/// If the cluster does not answer.
pub(crate) async fn read_all_at(
    endpoints: &[Endpoint],
    recorder: &Recorder,
    revision: u64,
) -> anyhow::Result<()> {
    let request = Request::Read {
        keys: Keys::Prefix(recorder.prefix().to_owned()),
        serializable: true,
        revision: Some(revision),
    };
    let mut config = config(endpoints.iter().map(|endpoint| &endpoint.url));
    config.request_timeout = READ_SETS_WITHIN;
    let start_ns = recorder.now_ns();
    let mut outcome = execute::execute(&Client::new(config)?, &request).await;
    match &mut outcome {
        // Leases may have expired since, in revisions that the history has for other writes.
        Outcome::Ok(answer) => answer.revision = revision,
        Outcome::Failed(error) | Outcome::Unknown(error) => {
            anyhow::bail!("cannot read revision {revision}: {error}")
        }
    }
    recorder.take(recorder.client_number(), ANY, start_ns, request, outcome);
    Ok(())
}

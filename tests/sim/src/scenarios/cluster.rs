//! The machines of a scenario and the network between them.
//!
//! A scenario is a scripted test in the simulation. Its `Trace` records the events, and its
//! `Verdict` collects the violations. *Founders* are the initial members of a cluster.

use std::{
    cell::{RefCell, RefMut},
    path::Path,
    sync::Arc,
};

use bytes::Bytes;
use futures::future::join_all;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use kv_node::{Env, Transport};
use tokio::time::{Instant, sleep, timeout};
use tonic::body::Body;
use tower::ServiceExt;

use super::{POLL_INTERVAL, RunningNode, STEP_TIMEOUT, deadline, wait_until};
use crate::{
    host::Machine,
    link_faults::Link,
    net::{FIRST_CLIENT_HOST, Host, Net, Weather},
    plan::ClusterSettings,
    random::Random,
    run::Outcome,
    settings::ExternalStorage,
    trace::Trace,
    verdict::Verdict,
};

/// The delay and packet loss ("weather") of a local network that loses nothing.
const LOSSLESS_NETWORK: Weather = Weather {
    delay_ms_min: 0,
    delay_ms_max: 1,
    lost_percent: 0,
};

/// The environment of one simulated run.
pub(super) struct World {
    seed: u64,
    trace: Arc<Trace>,
    verdict: Arc<Verdict>,
    net: Arc<Net>,
    storage: ExternalStorage,
}

impl World {
    pub(super) fn new(seed: u64, temp_dir: &Path) -> World {
        let is_verbose = true;
        let trace = Arc::new(Trace::new(is_verbose));
        World {
            seed,
            verdict: Verdict::new(trace.clone()),
            net: Net::new(
                trace.clone(),
                Random::for_purpose(seed, "network"),
                LOSSLESS_NETWORK,
            ),
            storage: ExternalStorage::new(temp_dir.to_owned()),
            trace,
        }
    }

    pub(super) fn outcome(&self) -> Outcome {
        let (trace_hash, _) = self.trace.hash_and_event_count();
        Outcome {
            seed: self.seed,
            trace: trace_hash,
            simulated_ms: self.trace.now_ns() / 1_000_000,
            violations: self.verdict.violations(),
            ..Outcome::default()
        }
    }
}

/// Changes the environment of a node before each of its starts.
type EnvOverride = Box<dyn Fn(&mut Env)>;

/// The machines `n0`, `n1`, …, with the flags and the environment for their nodes.
pub(super) struct TestCluster {
    pub net: Arc<Net>,
    flags: Vec<String>,
    machines: Vec<RefCell<Machine>>,
    founders: usize,
    override_env: EnvOverride,
    cut_links: RefCell<Vec<Link>>,
}

impl TestCluster {
    /// Machines with a static list of members. Those after the founders join the existing cluster.
    pub(super) fn new(world: &World, machine_count: usize, founders: usize) -> TestCluster {
        let settings = ClusterSettings {
            first_host: 0,
            nodes: founders,
            heartbeat_ms: 100,
            election_ms: 300,
            snapshot_count: 20,
            sync_ms_max: 1,
            drift_ppm: Vec::new(),
            weather: LOSSLESS_NETWORK,
            flags: String::new(),
            standby_flags: None,
            // Peer URLs have addresses instead of host names.
            has_names: false,
            has_large_values: false,
            // Nodes probe their links.
            diagnoses: true,
            keyless_leases_max: None,
        };

        let machines = (0..machine_count).map(|host| {
            RefCell::new(Machine::new(
                host,
                world.net.clone(),
                world.trace.clone(),
                world.verdict.clone(),
                settings.clone(),
                world.storage.clone(),
                world.seed,
            ))
        });

        TestCluster {
            net: world.net.clone(),
            flags: vec![
                "--initial-corrupt-check=false --corrupt-check-time=0".to_owned();
                machine_count
            ],
            machines: machines.collect(),
            founders,
            override_env: Box::new(|_| {}),
            cut_links: RefCell::default(),
        }
    }

    /// Machines that discover each other with `--join`.
    pub(super) fn with_discovery(
        world: &World,
        machine_count: usize,
        founders: usize,
    ) -> TestCluster {
        let peers: Vec<String> = (0..machine_count).map(Net::peer_url).collect();
        let join = peers.join(",").replace("http://", "");
        TestCluster::new(world, machine_count, founders)
            .with_flags(&format!("--join={join} --bootstrap-expect={founders}"))
    }

    /// Adds flags for all nodes.
    pub(super) fn with_flags(mut self, flags: &str) -> TestCluster {
        for host in 0..self.flags.len() {
            self.add_flags(host, flags);
        }
        self
    }

    /// Adds flags for one node. They override earlier ones from its next start on.
    pub(super) fn add_flags(&mut self, host: Host, flags: &str) {
        self.flags[host] = format!("{} {flags}", self.flags[host]);
    }

    /// Replaces the clocks or the connections of all nodes.
    pub(super) fn with_env(mut self, change: impl Fn(&mut Env) + 'static) -> TestCluster {
        self.override_env = Box::new(change);
        self
    }

    /// A machine, for access to its disks.
    pub(super) fn machine(&self, host: Host) -> RefMut<'_, Machine> {
        self.machines[host].borrow_mut()
    }

    /// Starts the founders, and waits until they know their leader and all have published their
    /// client URLs.
    pub(super) async fn bootstrap(&self) -> Vec<RunningNode> {
        let nodes = self.start_all(0..self.founders).await;
        wait_until("all founders have announced themselves", || {
            nodes.iter().all(|server| {
                let members = server.node.members();
                let announced = members
                    .iter()
                    .filter(|member| !member.client_urls.is_empty());
                announced.count() == self.founders && server.node.status().leader.is_some()
            })
        })
        .await;
        nodes
    }

    /// Starts nodes at the same time.
    pub(super) async fn start_all(
        &self,
        hosts: impl IntoIterator<Item = Host>,
    ) -> Vec<RunningNode> {
        join_all(hosts.into_iter().map(|host| self.start(host))).await
    }

    /// Starts a node, or starts it again.
    pub(super) async fn start(&self, host: Host) -> RunningNode {
        self.try_start(host).await.unwrap()
    }

    /// Runs a node that must end with an error, during its start or afterwards, and returns the
    /// message.
    pub(super) async fn run_until_error(&self, host: Host) -> String {
        let server = match self.try_start(host).await {
            Ok(server) => server,
            Err(error) => return format!("{error:#}"),
        };

        let reason = timeout(STEP_TIMEOUT, server.node.failed())
            .await
            .expect("the node fails");
        server.stop().await;
        reason
    }

    pub(super) async fn try_start(&self, host: Host) -> anyhow::Result<RunningNode> {
        self.machine(host).set_flags(&self.flags[host]);
        let mut prepared = self.machine(host).prepare_process()?;
        (self.override_env)(&mut prepared.env);
        let started = timeout(
            STEP_TIMEOUT,
            Box::pin(RunningNode::start(prepared, self.net.clone())),
        )
        .await;
        Ok(started.expect("the start ends")?)
    }

    /// Cuts the links for which `is_cut(from, to)` is true, and restores all others. Clients still
    /// reach every node.
    pub(super) fn cut(&self, is_cut: impl Fn(Host, Host) -> bool) {
        self.heal();
        let hosts = || 0..self.machines.len();
        let links = hosts().flat_map(|from| hosts().map(move |to| (from, to)));
        let links: Vec<Link> = links
            .filter(|&(from, to)| from != to && is_cut(from, to))
            .collect();

        self.net.cut(&links);
        self.cut_links.replace(links);
    }

    /// Restores the links that [`TestCluster::cut`] has cut.
    pub(super) fn heal(&self) {
        self.net.heal(&self.cut_links.take());
    }

    /// A connection to the client port of a node, for gRPC or HTTP.
    pub(super) fn client(&self, host: Host) -> Transport {
        self.net.client(FIRST_CLIENT_HOST, host)
    }

    /// Sends an HTTP request, and returns once the head of the response has arrived.
    pub(super) async fn send(
        &self,
        host: Host,
        request: http::request::Builder,
        body: &'static [u8],
    ) -> Response<Body> {
        let request = request.body(Body::new(Full::new(Bytes::from_static(body))));
        self.client(host).oneshot(request.unwrap()).await.unwrap()
    }

    /// Waits until the response of a node to a GET satisfies `is_expected`, and returns its text.
    pub(super) async fn wait_for_body(
        &self,
        host: Host,
        path: &str,
        is_expected: impl Fn(&str) -> bool,
    ) -> String {
        let deadline = deadline();
        loop {
            let text = read_body(self.send(host, Request::get(path), b"").await).await;
            if is_expected(&text) {
                return text;
            }
            assert!(Instant::now() < deadline, "{path}: {text}");
            sleep(POLL_INTERVAL * 5).await;
        }
    }

    /// Waits until `/readyz` succeeds. It is polled often, so that the caller sees the state in
    /// which the node became ready.
    pub(super) async fn wait_until_ready(&self, host: Host) {
        let deadline = deadline();
        loop {
            let response = self.send(host, Request::get("/readyz"), b"").await;
            if response.status().is_success() {
                return;
            }
            assert!(
                Instant::now() < deadline,
                "not ready: {}",
                read_body(response).await
            );
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Reads the body of a response to its end.
pub(super) async fn read_body(response: Response<Body>) -> String {
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    String::from_utf8(bytes.to_vec()).unwrap()
}

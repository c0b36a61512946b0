//! The control port of the demo. The web console uses it to inject faults, and to show the results
//! of a checker that repeatedly puts load on the cluster and verifies what its clients observe.
//!
//! The port accepts only local connections. Requests must come from the console, and contain the
//! token that is in the address that the demo prints.
//!
//! | request | effect |
//! | --- | --- |
//! | `GET /events` | the state of the nodes and of the checker, as server-sent events. The load runs while a client is subscribed |
//! | `POST /nodes/NAME/ACTION` | `kill`, `start`, `pause`, `continue`, `cut-off`, `reconnect`, `slow-disk` or `fast-disk` |
//! | `POST /nodes` | adds a node |
//! | `POST /names` | registers a name in the sample web app, by forwarding the request to its `POST /api/names` |
//! | `POST /reads` | writes the time, and reads it on each node: linearizable and serializable |

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::extract::{DefaultBodyLimit, Path, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use futures::stream;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use kv_node::FaultSettings;
use parking_lot::Mutex;
use quorate_chaos::proof::{Proof as CheckerResults, clean_up as delete_checker_keys};
use quorate_chaos::{Disturbance as SkipReason, proof::prove as run_checker};
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};
use webapp::Server;

use super::child::ConsoleCommand;
use super::plan::{CONSOLE_NODES_MAX, NodePorts, store_url};
use super::{clock, names};
use crate::http_client::put_json;

/// Interval of the events, and of the background tasks that repeat faults and look for listeners.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long a slow disk takes for a write.
const SLOW_DISK_MS: u64 = 200;
/// Timeout for the request that sets a node's faults.
const SET_FAULTS_TIMEOUT: Duration = Duration::from_millis(500);
/// Number of actions that are listed.
const TIMELINE_ENTRIES_MAX: usize = 50;
/// The load ends after this many intervals without a listener.
const IDLE_INTERVALS_MAX: u32 = 20;

/// The control port. Clones share it.
#[derive(Clone)]
pub(crate) struct ControlPort(Arc<ControlState>);

struct ControlState {
    port: u16,
    token: String,
    /// The origin of the console.
    origin: HeaderValue,
    /// The address of the web apps, if the demo has any.
    web_url: Option<String>,
    nodes: Mutex<BTreeMap<String, ControlledNode>>,
    /// Names and client URLs, for the load.
    client_urls: watch::Sender<Vec<(String, String)>>,
    /// How many faults have been injected so far.
    fault_count: AtomicU64,
    /// What was done to the nodes, the newest last.
    timeline: Mutex<VecDeque<TimelineEntry>>,
    /// The results of the checker. Each listener of the events holds a receiver.
    checker_results: watch::Sender<CheckerResults>,
    /// Why the checker last skipped a round: another client changed its keys, or compacted them.
    last_skip_reason: watch::Sender<Option<SkipReason>>,
    add_node_sender: mpsc::Sender<()>,
    /// Wakes the event streams after an action.
    changed: Notify,
}

/// A node as the control port sees it.
struct ControlledNode {
    ports: NodePorts,
    commands: mpsc::Sender<ConsoleCommand>,
    condition: NodeCondition,
}

/// What has been done to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum NodeCondition {
    #[serde(rename = "running")]
    Running,
    #[serde(rename = "down")]
    Down,
    #[serde(rename = "paused")]
    Paused,
    #[serde(rename = "cut off")]
    CutOff,
    #[serde(rename = "slow disk")]
    SlowDisk,
}

impl NodeCondition {
    /// Whether clients get responses from the node.
    fn is_responsive(self) -> bool {
        !matches!(self, NodeCondition::Down | NodeCondition::Paused)
    }

    /// Whether an action with this command to the process applies to the node. A page that is out
    /// of date can send others, which would record a killed or paused node as running.
    fn allows(self, command: Option<ConsoleCommand>) -> bool {
        use ConsoleCommand::{Continue, Kill, Pause, Start};
        match self {
            NodeCondition::Down => matches!(command, Some(Start | Kill)),
            NodeCondition::Paused => matches!(command, Some(Continue | Pause | Kill)),
            NodeCondition::Running | NodeCondition::CutOff | NodeCondition::SlowDisk => true,
        }
    }
}

/// The data of an event.
#[derive(Serialize)]
struct StatusReport {
    nodes: Vec<NodeReport>,
    nodes_max: u16,
    /// The address of the web apps, which serve the registration form.
    form: Option<String>,
    faults: u64,
    timeline: VecDeque<TimelineEntry>,
    /// Why the checker last skipped a round, as a sentence.
    disturbed: Option<String>,
    /// The results of the checker.
    #[serde(flatten)]
    proof: CheckerResults,
}

/// An action of the user on a node. It has the same fields as the cluster's own events, so that the
/// console can list both together.
#[derive(Clone, Serialize)]
struct TimelineEntry {
    at_unix_ms: u64,
    kind: &'static str,
    text: String,
}

#[derive(Serialize)]
struct NodeReport {
    name: String,
    state: NodeCondition,
}

impl ControlPort {
    /// Opens the port. The console is at `console_port`, and the web apps at `web_url`.
    /// `add_node_sender` gets a message when a node is to be added.
    pub(crate) async fn open(
        console_port: u16,
        web_url: Option<String>,
        add_node_sender: mpsc::Sender<()>,
    ) -> anyhow::Result<ControlPort> {
        let server = Server::bind("127.0.0.1:0").await?;
        let control = ControlPort(Arc::new(ControlState {
            port: server.local_addr()?.port(),
            token: format!("{:032x}", rand::random::<u128>()),
            origin: HeaderValue::try_from(plain_http_url(console_port))?,
            web_url,
            nodes: Mutex::default(),
            client_urls: watch::Sender::new(Vec::new()),
            fault_count: AtomicU64::new(0),
            timeline: Mutex::default(),
            checker_results: watch::Sender::new(CheckerResults::default()),
            last_skip_reason: watch::Sender::new(None),
            add_node_sender,
            changed: Notify::new(),
        }));

        let router = Router::new()
            .route("/events", get(stream_events))
            .route("/nodes", post(add_node))
            .route("/nodes/{name}/{action}", post(apply_action))
            .route(
                "/names",
                post(register_name).layer(DefaultBodyLimit::max(names::BYTES_MAX)),
            )
            .route("/reads", post(compare_reads))
            .layer(from_fn_with_state(control.clone(), require_console))
            .with_state(control.clone());

        tokio::spawn(server.serve(router, std::future::pending()));
        tokio::spawn(control.clone().reapply_faults_periodically());
        tokio::spawn(control.clone().run_load_on_demand());
        Ok(control)
    }

    /// The end of the console's address, which contains the port and the token.
    pub(crate) fn url_fragment(&self) -> String {
        format!("#demo={}.{}", self.0.port, self.0.token)
    }

    /// Adds a node that the console can break.
    pub(crate) fn register_node(
        &self,
        name: &str,
        ports: NodePorts,
        commands: mpsc::Sender<ConsoleCommand>,
    ) {
        let condition = NodeCondition::Running;
        let node = ControlledNode {
            ports,
            commands,
            condition,
        };
        self.0.nodes.lock().insert(name.to_owned(), node);

        let client = (name.to_owned(), plain_http_url(ports.client));
        self.0
            .client_urls
            .send_modify(|clients| clients.push(client));
    }

    /// Repeats the faults of all nodes, because a node that was restarted has none.
    async fn reapply_faults_periodically(self) {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.0.fault_count.load(Ordering::Relaxed) > 0 {
                self.apply_faults().await;
            }
        }
    }

    async fn apply_faults(&self) {
        let settings = fault_settings(&self.0.nodes.lock());
        let requests = settings.into_iter().map(|(port, settings)| async move {
            let url = format!("{}/quorate/faults", plain_http_url(port));
            // The node may be down.
            let _ = put_json(&url, &settings, SET_FAULTS_TIMEOUT).await;
        });
        futures::future::join_all(requests).await;
    }

    /// Runs the checker, and with it the load, while the events have a listener.
    async fn run_load_on_demand(self) {
        loop {
            while self.0.checker_results.receiver_count() == 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }

            let load = run_checker(
                self.0.client_urls.subscribe(),
                &self.0.checker_results,
                &self.0.last_skip_reason,
            );
            tokio::select! {
                // Only fails if a client cannot be created. The next attempt follows.
                _ = load => tokio::time::sleep(POLL_INTERVAL).await,
                () = self.wait_until_without_listeners() => {}
            }

            let nodes = self.0.client_urls.borrow().clone();
            // An interrupted round has left its keys behind.
            delete_checker_keys(&nodes).await;
        }
    }

    /// Completes when the events have had no listener for a while.
    async fn wait_until_without_listeners(&self) {
        let mut idle_intervals = 0;
        while idle_intervals < IDLE_INTERVALS_MAX {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.0.checker_results.receiver_count() == 0 {
                idle_intervals += 1;
            } else {
                idle_intervals = 0;
            }
        }
    }

    /// Adds an action of the user to the timeline.
    fn record_action(&self, text: String) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();

        let mut timeline = self.0.timeline.lock();
        if timeline.len() == TIMELINE_ENTRIES_MAX {
            timeline.pop_front();
        }
        timeline.push_back(TimelineEntry {
            at_unix_ms: now.as_millis() as u64,
            kind: "fault",
            text,
        });
    }

    fn report(&self) -> StatusReport {
        let nodes = self.0.nodes.lock();
        let node_reports = nodes.iter().map(|(name, node)| NodeReport {
            name: name.clone(),
            state: node.condition,
        });

        StatusReport {
            nodes: node_reports.collect(),
            nodes_max: CONSOLE_NODES_MAX,
            form: self.0.web_url.clone(),
            faults: self.0.fault_count.load(Ordering::Relaxed),
            timeline: self.0.timeline.lock().clone(),
            disturbed: self
                .0
                .last_skip_reason
                .borrow()
                .as_ref()
                .map(ToString::to_string),
            proof: self.0.checker_results.borrow().clone(),
        }
    }
}

fn plain_http_url(port: u16) -> String {
    let certs = None;
    store_url(port, certs)
}

/// The faults of each node, by its peer port. If a node is cut off, it and the others cannot reach
/// each other.
fn fault_settings(nodes: &BTreeMap<String, ControlledNode>) -> Vec<(u16, FaultSettings)> {
    let is_cut_off = |node: &ControlledNode| node.condition == NodeCondition::CutOff;

    let mut by_port = Vec::new();
    for (name, node) in nodes {
        let others = nodes.iter().filter(|(other, _)| *other != name);
        let unreachable = others.filter(|(_, other)| is_cut_off(node) || is_cut_off(other));
        let faults = FaultSettings {
            unreachable: unreachable
                .map(|(_, other)| format!("127.0.0.1:{}", other.ports.peer))
                .collect::<BTreeSet<_>>(),
            sync_delay_ms: if node.condition == NodeCondition::SlowDisk {
                SLOW_DISK_MS
            } else {
                0
            },
        };
        by_port.push((node.ports.peer, faults));
    }
    by_port
}

async fn stream_events(State(control): State<ControlPort>) -> Response {
    // The load runs as long as this receiver exists.
    let subscription = control.0.checker_results.subscribe();
    let has_sent_event = false;
    let events = stream::unfold(
        (control, subscription, has_sent_event),
        |(control, subscription, has_sent_event)| async move {
            if has_sent_event {
                // A change is reported at once.
                let _ = tokio::time::timeout(POLL_INTERVAL, control.0.changed.notified()).await;
            }
            let event = Event::default()
                .json_data(control.report())
                .unwrap_or_default();
            let has_sent_event = true;
            Some((
                Ok::<_, Infallible>(event),
                (control, subscription, has_sent_event),
            ))
        },
    );
    Sse::new(events).into_response()
}

async fn add_node(State(control): State<ControlPort>) -> StatusCode {
    match control.0.add_node_sender.try_send(()) {
        Ok(()) => StatusCode::ACCEPTED,
        Err(_) => StatusCode::CONFLICT,
    }
}

async fn register_name(State(control): State<ControlPort>, json: String) -> Response {
    let Some(web_url) = &control.0.web_url else {
        return (StatusCode::NOT_FOUND, "this demo has no web apps\n").into_response();
    };
    let response = names::register(web_url, json).await;
    response
        .unwrap_or_else(|error| (StatusCode::BAD_GATEWAY, format!("{error:#}\n")).into_response())
}

async fn compare_reads(State(control): State<ControlPort>) -> Json<Vec<clock::NodeReads>> {
    let nodes = control.0.client_urls.borrow().clone();
    Json(clock::compare_reads(&nodes).await)
}

async fn apply_action(
    State(control): State<ControlPort>,
    Path((name, action)): Path<(String, String)>,
) -> Response {
    // Network and disk faults need no command to the process: `apply_faults` sets them below.
    let (command, condition, verb) = match action.as_str() {
        "kill" => (Some(ConsoleCommand::Kill), NodeCondition::Down, "killed"),
        "start" => (
            Some(ConsoleCommand::Start),
            NodeCondition::Running,
            "started",
        ),
        "pause" => (Some(ConsoleCommand::Pause), NodeCondition::Paused, "paused"),
        "continue" => (
            Some(ConsoleCommand::Continue),
            NodeCondition::Running,
            "continued",
        ),
        "cut-off" => (None, NodeCondition::CutOff, "cut off"),
        "slow-disk" => (None, NodeCondition::SlowDisk, "slowed down the disk of"),
        "reconnect" => (None, NodeCondition::Running, "reconnected"),
        "fast-disk" => (None, NodeCondition::Running, "repaired the disk of"),
        _ => return (StatusCode::NOT_FOUND, "there is no such action\n").into_response(),
    };

    if condition == NodeCondition::CutOff {
        // To demonstrate stale reads (`POST /reads`), the node needs a recent value from before the
        // partition. Write it first: once the condition is set, the partition can begin at any
        // moment.
        let nodes = control.0.client_urls.borrow().clone();
        clock::replicate_time_to_node(&nodes, &name).await;
    }

    let commands = {
        let mut nodes = control.0.nodes.lock();
        let mut others = nodes.iter().filter(|(other, _)| **other != name);
        if !condition.is_responsive() && !others.any(|(_, node)| node.condition.is_responsive()) {
            let reason =
                "This is the last running node, and this page needs one. Start another one first.";
            return (StatusCode::CONFLICT, reason).into_response();
        }

        let Some(node) = nodes.get_mut(&name) else {
            return (StatusCode::NOT_FOUND, "there is no such node\n").into_response();
        };
        if !node.condition.allows(command) {
            let reason = "This node is not running. Start or continue it first.";
            return (StatusCode::CONFLICT, reason).into_response();
        }
        if condition != NodeCondition::Running && node.condition != condition {
            control.0.fault_count.fetch_add(1, Ordering::Relaxed);
        }
        node.condition = condition;
        node.commands.clone()
    };

    control.record_action(format!("You {verb} {name}"));
    control.0.changed.notify_waiters();

    if let Some(command) = command {
        // The demo is ending if this fails.
        let _ = commands.send(command).await;
    }
    control.apply_faults().await;
    StatusCode::NO_CONTENT.into_response()
}

/// Rejects everything but requests of the console with the right token. The console's CORS
/// preflight requests are answered without one, because browsers send them without credentials.
async fn require_console(
    State(control): State<ControlPort>,
    request: Request,
    next: Next,
) -> Response {
    let ControlState { origin, token, .. } = &*control.0;
    let headers = request.headers();
    let is_console = headers.get(header::ORIGIN) == Some(origin);
    let expected = format!("Bearer {token}");
    let has_token = headers
        .get(header::AUTHORIZATION)
        .is_some_and(|sent| sent.as_bytes() == expected.as_bytes());

    let mut response = match (is_console, request.method()) {
        (true, &Method::OPTIONS) => StatusCode::NO_CONTENT.into_response(),
        (true, _) if has_token => next.run(request).await,
        _ => {
            return (
                StatusCode::FORBIDDEN,
                "open the console with the link that the demo prints\n",
            )
                .into_response();
        }
    };

    response.headers_mut().extend(cors_headers(origin));
    response
}

/// The headers that let the console read a response.
fn cors_headers(origin: &HeaderValue) -> HeaderMap {
    HeaderMap::from_iter([
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, origin.clone()),
        (
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static("authorization"),
        ),
        (
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("GET, POST"),
        ),
        (header::VARY, HeaderValue::from_static("origin")),
    ])
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::TcpStream;

    use super::*;

    #[test]
    fn a_node_that_is_cut_off_reaches_nobody_and_nobody_reaches_it() {
        let node = |peer, condition| ControlledNode {
            ports: NodePorts { client: 1, peer },
            commands: mpsc::channel(1).0,
            condition,
        };
        let nodes = BTreeMap::from([
            ("n1".to_owned(), node(10, NodeCondition::CutOff)),
            ("n2".to_owned(), node(20, NodeCondition::SlowDisk)),
            ("n3".to_owned(), node(30, NodeCondition::Running)),
        ]);

        let by_port = fault_settings(&nodes);

        let unreachable: Vec<Vec<&str>> = by_port
            .iter()
            .map(|(_, faults)| faults.unreachable.iter().map(String::as_str).collect())
            .collect();
        assert_eq!(
            unreachable,
            [
                vec!["127.0.0.1:20", "127.0.0.1:30"],
                vec!["127.0.0.1:10"],
                vec!["127.0.0.1:10"]
            ]
        );

        let delays: Vec<u64> = by_port
            .iter()
            .map(|(_, faults)| faults.sync_delay_ms)
            .collect();
        assert_eq!(delays, [0, SLOW_DISK_MS, 0]);
    }

    const NO_WEB_APPS: Option<String> = None;
    const CONSOLE_PORT: u16 = 2379;
    const CONSOLE_ORIGIN: &str = "http://127.0.0.1:2379";

    /// Sends a request, and returns the status.
    fn post(control: &ControlPort, path: &str, origin: &str, token: &str) -> String {
        let mut stream = TcpStream::connect(("127.0.0.1", control.0.port)).unwrap();
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: 127.0.0.1\r\norigin: {origin}\r\n\
             authorization: Bearer {token}\r\nconnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        response.split(' ').nth(1).unwrap().to_owned()
    }

    /// Every page in the browser can send requests to this port.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn requests_need_the_origin_and_token_of_the_console() {
        let (add_node_sender, mut add_node_requests) = mpsc::channel(1);
        let control = ControlPort::open(CONSOLE_PORT, NO_WEB_APPS, add_node_sender)
            .await
            .unwrap();
        let token = &*control.0.token;

        for (origin, token) in [
            ("http://evil.example", token),
            ("http://localhost:2379", token),
            ("http://127.0.0.1:8080", token),
            (CONSOLE_ORIGIN, "0"),
        ] {
            assert_eq!(post(&control, "/nodes", origin, token), "403", "{origin}");
        }
        assert!(add_node_requests.try_recv().is_err());

        assert_eq!(post(&control, "/nodes", CONSOLE_ORIGIN, token), "202");
        assert!(add_node_requests.try_recv().is_ok());
    }

    /// The console is served by the nodes, so it needs at least one.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_last_node_keeps_running() {
        let control = ControlPort::open(CONSOLE_PORT, NO_WEB_APPS, mpsc::channel(1).0)
            .await
            .unwrap();
        let (commands, _receiver) = mpsc::channel(9);
        for name in ["n1", "n2"] {
            control.register_node(name, NodePorts { client: 1, peer: 1 }, commands.clone());
        }

        for (action, status) in [
            ("n1/kill", "204"),
            ("n2/pause", "409"),
            ("n1/start", "204"),
            ("n2/pause", "204"),
        ] {
            let path = format!("/nodes/{action}");
            assert_eq!(
                post(&control, &path, CONSOLE_ORIGIN, &control.0.token),
                status,
                "{action}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stopped_node_is_only_recorded_as_running_once_it_is_resumed() {
        let control = ControlPort::open(CONSOLE_PORT, NO_WEB_APPS, mpsc::channel(1).0)
            .await
            .unwrap();
        let (commands, _receiver) = mpsc::channel(9);
        for name in ["n1", "n2"] {
            control.register_node(name, NodePorts { client: 1, peer: 1 }, commands.clone());
        }

        for (action, status, condition) in [
            ("kill", "204", NodeCondition::Down),
            ("continue", "409", NodeCondition::Down),
            ("reconnect", "409", NodeCondition::Down),
            ("slow-disk", "409", NodeCondition::Down),
            ("start", "204", NodeCondition::Running),
            ("pause", "204", NodeCondition::Paused),
            ("start", "409", NodeCondition::Paused),
            ("continue", "204", NodeCondition::Running),
        ] {
            let path = format!("/nodes/n1/{action}");
            let response = post(&control, &path, CONSOLE_ORIGIN, &control.0.token);
            assert_eq!(response, status, "{action}");
            assert_eq!(control.report().nodes[0].state, condition, "{action}");
        }
    }
}

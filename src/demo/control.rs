//! The control port of the demo: the console uses it to break things, and to show what the checker
//! finds.
//!
//! Only for this machine. Requests must come from the console, and contain the token that is in the
//! address that the demo prints.
//!
//! | request | effect |
//! | --- | --- |
//! | `GET /events` | the state of the nodes and of the checker, as server-sent events. The load runs while somebody listens |
//! | `POST /nodes/NAME/ACTION` | `kill`, `start`, `pause`, `continue`, `cut-off`, `reconnect`, `slow-disk` or `fast-disk` |
//! | `POST /nodes` | adds a node |
//! | `POST /names` | registers a name: `POST /api/names` of the web apps, through the balancer |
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
use quorate_chaos::internals::{Disturbance, prove};
use quorate_chaos::proof::{Proof, clean_up};
use serde::Serialize;
use tokio::sync::{Notify, mpsc, watch};
use webapp::Server;

use super::child::Order;
use super::plan::{NODES_ADDED_UP_TO, NodePorts, store_url};
use super::{clock, names};
use crate::http_get::put_json;

/// Interval of the events.
const INTERVAL: Duration = Duration::from_millis(500);
/// How long a slow disk takes for a write.
const SLOW_DISK_MS: u64 = 200;
/// Timeout for a node to take its faults.
const FAULTS_WITHIN: Duration = Duration::from_millis(500);
/// Number of actions that are listed.
const TIMELINE_MAX: usize = 50;
/// The load ends after this many intervals without a listener.
const UNHEARD_MAX: u32 = 20;

/// The control port. Clones share it.
#[derive(Clone)]
pub(crate) struct Control(Arc<ControlInner>);

struct ControlInner {
    port: u16,
    token: String,
    /// The origin of the console.
    origin: HeaderValue,
    /// The address of the web apps, if the demo has any.
    form: Option<String>,
    nodes: Mutex<BTreeMap<String, Controlled>>,
    /// Names and client URLs, for the load.
    clients: watch::Sender<Vec<(String, String)>>,
    faults: AtomicU64,
    /// What was done to the nodes, the newest last.
    timeline: Mutex<VecDeque<Done>>,
    proof: watch::Sender<Proof>,
    disturbed: watch::Sender<Option<Disturbance>>,
    newcomers: mpsc::Sender<()>,
    changed: Notify,
}

/// A node as the control port sees it.
struct Controlled {
    ports: NodePorts,
    orders: mpsc::Sender<Order>,
    condition: Condition,
}

/// What has been done to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
enum Condition {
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

impl Condition {
    /// Whether clients get responses from the node.
    fn responds(self) -> bool {
        !matches!(self, Condition::Down | Condition::Paused)
    }
}

/// The data of an event.
#[derive(Serialize)]
struct Report {
    nodes: Vec<NodeReport>,
    nodes_max: u16,
    form: Option<String>,
    faults: u64,
    timeline: VecDeque<Done>,
    /// Why the checker last skipped a round, as a sentence.
    disturbed: Option<String>,
    #[serde(flatten)]
    proof: Proof,
}

/// What the visitor did to a node, in the form of the events of the cluster.
#[derive(Clone, Serialize)]
struct Done {
    at_unix_ms: u64,
    kind: &'static str,
    text: String,
}

#[derive(Serialize)]
struct NodeReport {
    name: String,
    state: Condition,
}

impl Control {
    /// Opens the port. The console is at `console_port`, and the web apps at `form`.
    /// `newcomers` gets a message when a node is to be added.
    pub(crate) async fn open(
        console_port: u16,
        form: Option<String>,
        newcomers: mpsc::Sender<()>,
    ) -> anyhow::Result<Control> {
        let server = Server::bind("127.0.0.1:0").await?;
        let control = Control(Arc::new(ControlInner {
            port: server.local_addr()?.port(),
            token: format!("{:032x}", rand::random::<u128>()),
            origin: HeaderValue::try_from(store_url(console_port, None))?,
            form,
            nodes: Mutex::default(),
            clients: watch::Sender::new(Vec::new()),
            faults: AtomicU64::new(0),
            timeline: Mutex::default(),
            proof: watch::Sender::new(Proof::default()),
            disturbed: watch::Sender::new(None),
            newcomers,
            changed: Notify::new(),
        }));
        let router = Router::new()
            .route("/events", get(events))
            .route("/nodes", post(add))
            .route("/nodes/{name}/{action}", post(act))
            .route(
                "/names",
                post(register).layer(DefaultBodyLimit::max(names::BYTES_MAX)),
            )
            .route("/reads", post(compare_reads))
            .layer(from_fn_with_state(control.clone(), guard))
            .with_state(control.clone());
        tokio::spawn(server.serve(router, std::future::pending()));
        tokio::spawn(control.clone().keep_faults());
        tokio::spawn(control.clone().keep_load());
        Ok(control)
    }

    /// The end of the console's address, which contains the port and the token.
    pub(crate) fn fragment(&self) -> String {
        format!("#demo={}.{}", self.0.port, self.0.token)
    }

    /// Adds a node that the console can break.
    pub(crate) fn know(&self, name: &str, ports: NodePorts, orders: mpsc::Sender<Order>) {
        let condition = Condition::Running;
        let node = Controlled {
            ports,
            orders,
            condition,
        };
        self.0.nodes.lock().insert(name.to_owned(), node);
        let client = (name.to_owned(), store_url(ports.client, None));
        self.0.clients.send_modify(|clients| clients.push(client));
    }

    /// Repeats the faults of all nodes, because a node that was restarted has none.
    async fn keep_faults(self) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            if self.0.faults.load(Ordering::Relaxed) > 0 {
                self.set_faults().await;
            }
        }
    }

    async fn set_faults(&self) {
        let settings = settings(&self.0.nodes.lock());
        let sent = settings.into_iter().map(|(port, settings)| async move {
            let url = format!("{}/quorate/faults", store_url(port, None));
            // The node may be down.
            let _ = put_json(&url, &settings, FAULTS_WITHIN).await;
        });
        futures::future::join_all(sent).await;
    }

    /// Runs the load while somebody listens to the events.
    async fn keep_load(self) {
        loop {
            while self.0.proof.receiver_count() == 0 {
                tokio::time::sleep(INTERVAL).await;
            }
            let unheard = async {
                let mut unheard = 0;
                while unheard < UNHEARD_MAX {
                    tokio::time::sleep(INTERVAL).await;
                    unheard = if self.0.proof.receiver_count() == 0 {
                        unheard + 1
                    } else {
                        0
                    };
                }
            };
            let proving = prove(self.0.clients.subscribe(), &self.0.proof, &self.0.disturbed);
            tokio::select! {
                // Only fails if a client cannot be created. The next attempt follows.
                _ = proving => tokio::time::sleep(INTERVAL).await,
                () = unheard => {}
            }
            let nodes = self.0.clients.borrow().clone();
            clean_up(&nodes).await;
        }
    }

    /// Adds an action of the visitor to the timeline.
    fn note(&self, text: String) {
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let mut timeline = self.0.timeline.lock();
        if timeline.len() == TIMELINE_MAX {
            timeline.pop_front();
        }
        timeline.push_back(Done {
            at_unix_ms: now.as_millis() as u64,
            kind: "fault",
            text,
        });
    }

    fn report(&self) -> Report {
        let nodes = self.0.nodes.lock();
        let report = |(name, node): (&String, &Controlled)| NodeReport {
            name: name.clone(),
            state: node.condition,
        };
        Report {
            nodes: nodes.iter().map(report).collect(),
            nodes_max: NODES_ADDED_UP_TO,
            form: self.0.form.clone(),
            faults: self.0.faults.load(Ordering::Relaxed),
            timeline: self.0.timeline.lock().clone(),
            disturbed: self.0.disturbed.borrow().as_ref().map(ToString::to_string),
            proof: self.0.proof.borrow().clone(),
        }
    }
}

/// The faults of each node, by its peer port. If a node is cut off, it and the others cannot reach
/// each other.
fn settings(nodes: &BTreeMap<String, Controlled>) -> Vec<(u16, FaultSettings)> {
    let is_cut = |node: &Controlled| node.condition == Condition::CutOff;
    let one = |(name, node): (&String, &Controlled)| {
        let others = nodes.iter().filter(|(other, _)| *other != name);
        let unreachable = others.filter(|(_, other)| is_cut(node) || is_cut(other));
        let faults = FaultSettings {
            unreachable: unreachable
                .map(|(_, other)| format!("127.0.0.1:{}", other.ports.peer))
                .collect::<BTreeSet<_>>(),
            sync_delay_ms: if node.condition == Condition::SlowDisk {
                SLOW_DISK_MS
            } else {
                0
            },
        };
        (node.ports.peer, faults)
    };
    nodes.iter().map(one).collect()
}

async fn events(State(control): State<Control>) -> Response {
    // The load runs as long as this receiver exists.
    let listening = control.0.proof.subscribe();
    let events = stream::unfold(
        (control, listening, false),
        |(control, listening, is_later)| async move {
            if is_later {
                // A change is reported at once.
                let _ = tokio::time::timeout(INTERVAL, control.0.changed.notified()).await;
            }
            let event = Event::default()
                .json_data(control.report())
                .unwrap_or_default();
            Some((Ok::<_, Infallible>(event), (control, listening, true)))
        },
    );
    Sse::new(events).into_response()
}

async fn add(State(control): State<Control>) -> StatusCode {
    match control.0.newcomers.try_send(()) {
        Ok(()) => StatusCode::ACCEPTED,
        Err(_) => StatusCode::CONFLICT,
    }
}

async fn register(State(control): State<Control>, json: String) -> Response {
    let Some(form) = &control.0.form else {
        return (StatusCode::NOT_FOUND, "this demo has no web apps\n").into_response();
    };
    let response = names::register(form, json).await;
    response
        .unwrap_or_else(|error| (StatusCode::BAD_GATEWAY, format!("{error:#}\n")).into_response())
}

async fn compare_reads(State(control): State<Control>) -> Json<Vec<clock::Reads>> {
    let nodes = control.0.clients.borrow().clone();
    Json(clock::compare(&nodes).await)
}

async fn act(
    State(control): State<Control>,
    Path((name, action)): Path<(String, String)>,
) -> Response {
    let (order, condition, done) = match action.as_str() {
        "kill" => (Some(Order::Kill), Condition::Down, "killed"),
        "start" => (Some(Order::Start), Condition::Running, "started"),
        "pause" => (Some(Order::Pause), Condition::Paused, "paused"),
        "continue" => (Some(Order::Continue), Condition::Running, "continued"),
        "cut-off" => (None, Condition::CutOff, "cut off"),
        "slow-disk" => (None, Condition::SlowDisk, "slowed down the disk of"),
        "reconnect" => (None, Condition::Running, "reconnected"),
        "fast-disk" => (None, Condition::Running, "repaired the disk of"),
        _ => return (StatusCode::NOT_FOUND, "there is no such action\n").into_response(),
    };
    if condition == Condition::CutOff {
        // From now on, it grows old on this node. Once the node counts as cut off, that can happen
        // at any moment.
        let nodes = control.0.clients.borrow().clone();
        clock::write_to(&nodes, &name).await;
    }
    let orders = {
        let mut nodes = control.0.nodes.lock();
        let mut others = nodes.iter().filter(|(other, _)| **other != name);
        if !condition.responds() && !others.any(|(_, node)| node.condition.responds()) {
            let why =
                "This is the last running node, and this page needs one. Start another one first.";
            return (StatusCode::CONFLICT, why).into_response();
        }
        let Some(node) = nodes.get_mut(&name) else {
            return (StatusCode::NOT_FOUND, "there is no such node\n").into_response();
        };
        if condition != Condition::Running && node.condition != condition {
            control.0.faults.fetch_add(1, Ordering::Relaxed);
        }
        node.condition = condition;
        node.orders.clone()
    };
    control.note(format!("You {done} {name}"));
    control.0.changed.notify_waiters();
    if let Some(order) = order {
        // The demo is ending if this fails.
        let _ = orders.send(order).await;
    }
    control.set_faults().await;
    StatusCode::NO_CONTENT.into_response()
}

/// Rejects everything but requests of the console with the right token, and answers the browser's
/// question whether the console may send requests here.
async fn guard(State(control): State<Control>, request: Request, next: Next) -> Response {
    let ControlInner { origin, token, .. } = &*control.0;
    let headers = request.headers();
    let is_console = headers.get(header::ORIGIN) == Some(origin);
    let wanted = format!("Bearer {token}");
    let has_token = headers
        .get(header::AUTHORIZATION)
        .is_some_and(|sent| sent.as_bytes() == wanted.as_bytes());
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
    response.headers_mut().extend(shared(origin));
    response
}

/// The headers that let the console read a response.
fn shared(origin: &HeaderValue) -> HeaderMap {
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
        let node = |peer, condition| Controlled {
            ports: NodePorts { client: 1, peer },
            orders: mpsc::channel(1).0,
            condition,
        };
        let nodes = BTreeMap::from([
            ("n1".to_owned(), node(10, Condition::CutOff)),
            ("n2".to_owned(), node(20, Condition::SlowDisk)),
            ("n3".to_owned(), node(30, Condition::Running)),
        ]);
        let found = settings(&nodes);
        let unreachable: Vec<Vec<&str>> = found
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
        let delays: Vec<u64> = found
            .iter()
            .map(|(_, faults)| faults.sync_delay_ms)
            .collect();
        assert_eq!(delays, [0, SLOW_DISK_MS, 0]);
    }

    const CONSOLE: &str = "http://127.0.0.1:2379";

    /// Sends a request, and returns the status.
    fn post(control: &Control, path: &str, origin: &str, token: &str) -> String {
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
    async fn only_the_console_with_the_token_is_heard() {
        let (newcomers, mut wanted) = mpsc::channel(1);
        let control = Control::open(2379, None, newcomers).await.unwrap();
        let token = &*control.0.token;
        for (origin, token) in [
            ("http://evil.example", token),
            ("http://localhost:2379", token),
            ("http://127.0.0.1:8080", token),
            (CONSOLE, "0"),
        ] {
            assert_eq!(post(&control, "/nodes", origin, token), "403", "{origin}");
        }
        assert!(wanted.try_recv().is_err());
        assert_eq!(post(&control, "/nodes", CONSOLE, token), "202");
        assert!(wanted.try_recv().is_ok());
    }

    /// The console comes from a node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_last_node_keeps_running() {
        let control = Control::open(2379, None, mpsc::channel(1).0).await.unwrap();
        let (orders, _taken) = mpsc::channel(9);
        for name in ["n1", "n2"] {
            control.know(name, NodePorts { client: 1, peer: 1 }, orders.clone());
        }
        for (action, status) in [
            ("n1/kill", "204"),
            ("n2/pause", "409"),
            ("n1/start", "204"),
            ("n2/pause", "204"),
        ] {
            let path = format!("/nodes/{action}");
            assert_eq!(
                post(&control, &path, CONSOLE, &control.0.token),
                status,
                "{action}"
            );
        }
    }
}

//! Keeps clients away from a node until it has caught up, so that they use the other members.
//!
//! etcd accepts no connections until then. A node does, because it answers probes and reports its state.
//! Connections from gRPC libraries are only kept briefly ([`StartupGate`]), and calls that they would not
//! repeat after an error are sent back unprocessed. Other calls are rejected before they are executed, in the
//! way that makes each kind of client try another member. The error depends on the client: etcd's Go client
//! retries a write after only one specific error message, and our earlier releases after others.

use std::{sync::Arc, time::Duration};

use axum::{Router, extract::Request, response::Response};
use http::HeaderMap;
use kv_proto::Method;
use kv_serve::internals::StartupGate;
use tokio::{
    sync::{SetOnce, watch},
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{
    ClientPort,
    admin::probes,
    gateway,
    large_responses::admission::time_left,
    request::{
        client::Client,
        leader_wait::LeaderWait,
        session::{is_for_diagnosis, needs_leader},
    },
    web::event_source,
};
use crate::node::{Node, archiver::empty_cluster};
use starting::Obstacle;

mod starting;

/// How long a call waits if its client would try again, and may have further endpoints.
const BRIEF_WAIT: Duration = Duration::from_millis(50);
/// How long other gRPC calls wait for the node, because it may be the only endpoint of their client. A restarted node needs less, unless its store is large.
const START_WAIT: Duration = Duration::from_secs(2);

/// How long a request whose client would not try again waits for a quorum, unless its own deadline is earlier.
const QUORUM_WAIT_MAX: Duration = Duration::from_secs(60);

/// Answers on the client port until the node serves clients. Clones share the state.
#[derive(Clone)]
pub(crate) struct Admission {
    starting: Router,
    progress: watch::Receiver<String>,
    started: Arc<SetOnce<(Node, ClientPort)>>,
    opened: CancellationToken,
}

/// What a request needs from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// A running node: the request is about this node, so no other could answer it.
    Node,
    /// The list of members. Without a leader, the stored one is better than none: it is needed to repair the cluster.
    Members,
    /// The stored users, for a login that only shows the state of the cluster.
    Users,
    /// The current state of the cluster.
    Data,
}

impl Need {
    fn of_request(path: &str, headers: &HeaderMap) -> Need {
        if is_for_diagnosis(headers) && method_of(path) == Some(Method::Authenticate) {
            return Need::Users;
        }
        Need::of(path)
    }

    fn of(path: &str) -> Need {
        match method_of(path) {
            Some(
                Method::Status
                | Method::Defragment
                | Method::Hash
                | Method::HashKV
                | Method::Snapshot
                | Method::MoveLeader,
            ) => Need::Node,
            Some(Method::MemberList) => Need::Members,
            Some(_) => Need::Data,
            None if path == "/v1/kv" || path.starts_with("/v1/kv/") => Need::Data,
            None if matches!(
                path,
                "/v1/undo"
                    | "/v1/revert"
                    | "/v1/import"
                    | "/v1/history"
                    | "/v1/revision"
                    | "/v1/cluster/changes"
            ) =>
            {
                Need::Data
            }
            None => Need::Node,
        }
    }

    fn is_met_by(self, node: &Node) -> bool {
        match self {
            Need::Node | Need::Users => true,
            Need::Members => node.leader_fault().is_some() && node.is_listed(),
            Need::Data => false,
        }
    }
}

/// The method that a path of gRPC or of the JSON gateway calls.
fn method_of(path: &str) -> Option<Method> {
    if !gateway::is_path(path) {
        return Method::of_path(path);
    }
    let (_, rest) = path[1..].split_once('/')?;
    let mut methods = Method::ALL.iter().copied();
    methods.find(|method| method.gateway_paths().contains(&rest))
}

/// How long a call waits before it is sent back unprocessed. `None` if it gets a response or an error instead.
fn hold_timeout(path: &str, headers: &HeaderMap, node: Option<&Node>) -> Option<Duration> {
    let need = Need::of_request(path, headers);
    if need == Need::Node || node.is_some_and(|node| need.is_met_by(node)) {
        return None;
    }
    match Client::of(headers) {
        // The Go client retries all other calls after an error, and more than once, which helps while all members are starting.
        Client::EtcdGo => (Method::of_path(path) == Some(Method::RangeStream)).then_some(Duration::ZERO),
        // Leave time for the client's second attempt.
        Client::Grpc => Some(time_left(headers).map_or(START_WAIT, |left| START_WAIT.min(left / 4))),
        Client::Quorate | Client::Http => None,
    }
}

/// Until when a request for etcd's API waits at a node that has restarted while there is no quorum. etcd would accept no request meanwhile,
/// so its clients would wait too. `None` if the request is to be refused at once.
fn quorum_deadline(node: &Node, path: &str, headers: &HeaderMap) -> Option<Instant> {
    let is_stream = matches!(
        Method::of_path(path),
        Some(Method::Watch | Method::LeaseKeepAlive)
    );
    let (client, longest) = match Client::of(headers) {
        _ if needs_leader(headers) || node.inner.peer_logs.history().is_outvoted() => return None,
        // The Go client opens streams again without a limit, and has enough attempts for an election.
        Client::EtcdGo if is_stream || !*node.leaderless().borrow() => return None,
        Client::EtcdGo => (Client::EtcdGo, node.leader_wait_max()),
        Client::Grpc => (Client::Grpc, QUORUM_WAIT_MAX),
        Client::Http if gateway::is_path(path) => (Client::Grpc, QUORUM_WAIT_MAX),
        Client::Http | Client::Quorate => return None,
    };
    Some(LeaderWait::new(client, headers).until(Instant::now(), longest))
}

impl Admission {
    /// `progress` describes what the node is waiting for.
    pub(crate) fn new(progress: watch::Receiver<String>) -> Admission {
        Admission {
            starting: starting::router(progress.clone()),
            progress,
            started: Arc::default(),
            opened: CancellationToken::new(),
        }
    }

    /// From now on, `port` answers the requests that do not need a node that has caught up. Can only be called once.
    pub(crate) fn start(&self, node: Node, port: ClientPort) {
        assert!(self.started.set((node, port)).is_ok(), "a node starts once");
    }

    /// Lets in the clients that wait at the gate. The node serves them from now on.
    pub(crate) fn open(&self) {
        self.opened.cancel();
    }

    /// The gate that holds back clients until [`Admission::open`].
    pub(crate) fn gate(&self) -> StartupGate {
        // The node counts the connections that pass this gate, so the gate must not keep it alive.
        let started = Arc::downgrade(&self.started);
        StartupGate::new(self.opened.clone(), move |uri, headers| {
            let started = started.upgrade()?;
            hold_timeout(uri.path(), headers, started.get().map(|(node, _)| node))
        })
    }

    /// The service of the client port until the node has caught up.
    pub(crate) fn router(&self) -> Router {
        let admission = self.clone();
        Router::new().fallback(async move |request: Request| {
            let is_event_source =
                event_source::is_asking(&request) && request.uri().path().starts_with("/v1/");
            let response = admission.clone().answer(request).await;
            if is_event_source {
                return event_source::prompt_reconnect(response);
            }
            response
        })
    }

    async fn answer(self, request: Request) -> Response {
        if probes::is_for_peers(request.uri()) {
            return probes::not_found(request).await;
        }
        let client = Client::of(request.headers());
        let need = Need::of_request(request.uri().path(), request.headers());
        let has_choice = need != Need::Node && matches!(client, Client::EtcdGo | Client::Quorate);
        let start_wait = match client {
            Client::Http => Duration::ZERO,
            _ if has_choice => BRIEF_WAIT,
            _ => START_WAIT,
        };
        let Ok((node, port)) = timeout(start_wait, self.started.wait()).await else {
            if client == Client::Quorate && need == Need::Users {
                return starting::login_refusal(&self.progress.borrow());
            }
            if client != Client::Http || need != Need::Node || gateway::is_path(request.uri().path()) {
                return starting::refusal(client, request.uri().path(), Obstacle::Starting);
            }
            let Ok(response) = self.starting.oneshot(request).await;
            return response;
        };
        let wait = if has_choice {
            BRIEF_WAIT
        } else {
            node.limits().request_timeout
        };
        let serves = || async {
            need.is_met_by(node) || node.serves_by(Instant::now() + wait).await || need.is_met_by(node)
        };
        let deadline = quorum_deadline(node, request.uri().path(), request.headers());
        let gets_leader = || async {
            match deadline {
                Some(deadline) if node.leader_fault().is_some() => node.has_leader_by(deadline).await,
                _ => false,
            }
        };
        let is_admitted = serves().await || (gets_leader().await && serves().await);
        if !is_admitted {
            if client == Client::Quorate
                && let Some(reason) = empty_cluster::failed_check(node).and_then(|check| check.failure)
            {
                return starting::refusal_with_reason(starting::no_leader(request.uri().path()), &reason);
            }
            let obstacle = node
                .leader_fault()
                .map_or(Obstacle::Behind, |_| Obstacle::NoLeader);
            return starting::refusal(client, request.uri().path(), obstacle);
        }
        let Ok(response) = port.clone().oneshot(request).await;
        response
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[test]
    fn only_requests_about_this_node_need_no_data() {
        for (path, expected) in [
            ("/etcdserverpb.KV/Put", Need::Data),
            ("/etcdserverpb.Maintenance/Alarm", Need::Data),
            ("/v3lockpb.Lock/Lock", Need::Data),
            ("/v3beta/kv/lease/revoke", Need::Data),
            ("/v1/kv/a", Need::Data),
            ("/v1/undo", Need::Data),
            ("/etcdserverpb.Cluster/MemberList", Need::Members),
            ("/v3/cluster/member/list", Need::Members),
            ("/etcdserverpb.Maintenance/Snapshot", Need::Node),
            ("/v3/maintenance/status", Need::Node),
            ("/grpc.health.v1.Health/Check", Need::Node),
            ("/v1/cluster", Need::Node),
            ("/metrics", Need::Node),
        ] {
            assert_eq!(Need::of(path), expected, "{path}");
        }
    }

    #[test]
    fn calls_are_sent_back_if_their_client_would_not_repeat_them() {
        let grpc = ("content-type", "application/grpc");
        let agent = ("user-agent", "grpc");
        let go = [grpc, agent, ("client-api-version", "3.7")];
        let hurried = [grpc, agent, ("grpc-timeout", "2S")];
        for (method, headers, expected) in [
            (Method::RangeStream, &go[..], Some(Duration::ZERO)),
            (Method::Put, &go, None),
            (Method::Put, &[grpc], None),
            (Method::Put, &[grpc, agent], Some(START_WAIT)),
            (Method::Watch, &[grpc, agent], Some(START_WAIT)),
            (Method::MemberList, &hurried, Some(Duration::from_millis(500))),
            (Method::Snapshot, &[grpc, agent], None),
        ] {
            let header = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
            let headers: HeaderMap = headers.iter().map(header).collect();
            assert_eq!(
                hold_timeout(method.path(), &headers, None),
                expected,
                "{method:?} {headers:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_a_start_unless_their_client_tries_again() {
        let admission = Admission::new(watch::channel(String::new()).1);
        let grpc = ("content-type", "application/grpc");
        let agent = ("user-agent", "grpc");
        let go = [grpc, agent, ("client-api-version", "3.5")];
        for (path, headers, expected) in [
            ("/livez", &[agent][..], Duration::ZERO),
            ("/v3/kv/put", &[agent], Duration::ZERO),
            (Method::Put.path(), &[grpc], BRIEF_WAIT),
            (Method::Put.path(), &go, BRIEF_WAIT),
            (Method::Status.path(), &go, START_WAIT),
            (Method::Put.path(), &[grpc, agent], START_WAIT),
        ] {
            let request = Request::builder().uri(path);
            let request = headers
                .iter()
                .fold(request, |request, (name, value)| request.header(*name, *value));
            let began = Instant::now();
            let request = request.body(Body::empty()).unwrap();
            admission.clone().answer(request).await;
            assert_eq!(began.elapsed(), expected, "{path} {headers:?}");
        }
    }
}

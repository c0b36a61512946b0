//! Holds or refuses requests until a node has caught up.
//!
//! etcd accepts no connections until then. A node does, because it answers probes and reports its
//! state. [`HoldPolicy`] decides how long the calls of etcd's clients wait. The [`StartupGate`]
//! keeps their connections short, so that they prefer the other members.

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use axum::{Router, extract::Request, response::Response};
use futures::future::BoxFuture;
use http::{HeaderMap, Uri};
use kv_proto::internals::{
    hold::{Client, HoldPolicy},
    retry::method_at,
};
use kv_serve::internals::{GateAction, GatePolicy, StartupGate};
use tokio::{
    sync::{SetOnce, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::{ClientPort, admin::probes, gateway, web::event_source};
use crate::{
    cluster::quorum_check::QuorumCheck,
    node::{Node, archiver::empty_cluster},
};
use need::Need;
use starting::Obstacle;

mod need;
mod starting;

/// How long a call of our client waits for a node that is about to serve.
const OWN_CLIENT_WAIT: Duration = Duration::from_millis(50);
/// How long a restart takes at most, unless the store is large. Calls wait this long if the node
/// may be the only one that can answer them.
const START_WAIT: Duration = Duration::from_secs(2);
/// How often a held call checks the conditions that no event announces.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Answers on the client port until the node serves clients. Clones share the state.
#[derive(Clone)]
pub(crate) struct Admission {
    starting: Router,
    progress: watch::Receiver<String>,
    startup: Arc<Startup>,
    opened: CancellationToken,
    stop: CancellationToken,
}

/// The parts of a node that become available while it starts.
#[derive(Default)]
struct Startup {
    quorum_check: OnceLock<QuorumCheck>,
    running: SetOnce<(Node, ClientPort)>,
}

impl Startup {
    fn node(&self) -> Option<&Node> {
        self.running.get().map(|(node, _)| node)
    }

    async fn is_served_elsewhere(&self) -> bool {
        match self.quorum_check.get() {
            Some(check) => check.finds_other_leader().await,
            None => false,
        }
    }
}

/// The node counts the connections that pass its gate, so the gate must not keep it alive.
struct Gate(Weak<Startup>);

impl GatePolicy for Gate {
    fn action(&self, uri: &Uri, headers: &HeaderMap) -> GateAction {
        let startup = self.0.upgrade();
        gate_action(
            uri.path(),
            headers,
            startup.as_deref().and_then(Startup::node),
        )
    }

    fn is_served_elsewhere(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            match self.0.upgrade() {
                Some(startup) => startup.is_served_elsewhere().await,
                None => false,
            }
        })
    }
}

fn gate_action(path: &str, headers: &HeaderMap, node: Option<&Node>) -> GateAction {
    let need = Need::for_request(path, headers);
    let policy = HoldPolicy::new(method_at(path), headers);
    let is_answerable = need == Need::Node || node.is_some_and(|node| need.is_met_by(node));

    if is_answerable || !policy.is_grpc || !policy.is_held() {
        GateAction::Answer
    } else if policy.is_repeated() {
        GateAction::Pass
    } else {
        // Leave time for the second attempt.
        GateAction::SendAwayAfter(
            policy
                .timeout
                .map_or(START_WAIT, |left| START_WAIT.min(left / 4)),
        )
    }
}

impl Admission {
    /// `progress` describes what the node is waiting for. `stop` ends the calls that are held.
    pub(crate) fn new(progress: watch::Receiver<String>, stop: CancellationToken) -> Admission {
        Admission {
            starting: starting::router(progress.clone()),
            progress,
            startup: Arc::default(),
            opened: CancellationToken::new(),
            stop,
        }
    }

    /// Lets clients be sent to other members. Only the first call has an effect.
    pub(crate) fn set_quorum_check(&self, check: QuorumCheck) {
        self.startup.quorum_check.get_or_init(|| check);
    }

    /// From now on, `port` answers the requests that do not need a node that has caught up. Can
    /// only be called once.
    pub(crate) fn start(&self, node: Node, port: ClientPort) {
        assert!(
            self.startup.running.set((node, port)).is_ok(),
            "a node starts once"
        );
    }

    /// Lets in the clients that wait. The node serves them from now on.
    pub(crate) fn open(&self) {
        self.opened.cancel();
    }

    /// The gate that holds back clients until [`Admission::open`].
    pub(crate) fn gate(&self) -> StartupGate {
        StartupGate::new(self.opened.clone(), Gate(Arc::downgrade(&self.startup)))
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

        let need = Need::for_request(request.uri().path(), request.headers());
        let policy = HoldPolicy::new(method_at(request.uri().path()), request.headers());
        let port = if policy.is_held() {
            self.hold(policy, need).await
        } else {
            self.wait_briefly(policy, need).await
        };

        let Some(port) = port else {
            return self.refuse(request, policy, need).await;
        };
        let Ok(response) = port.clone().oneshot(request).await;
        response
    }

    /// Holds a call of one of etcd's clients. Returns the service once it can answer.
    async fn hold(&self, policy: HoldPolicy, need: Need) -> Option<&ClientPort> {
        tokio::select! {
            biased;
            port = self.until_answerable(need) => port,
            () = self.stop.cancelled() => None,
            () = sleep(policy.hold()) => None,
            () = self.until_served_elsewhere(policy.brief_hold()), if policy.is_repeated() => None,
        }
    }

    /// Returns `None` if the node is outvoted, because only an operator can then make it serve.
    async fn until_answerable(&self, need: Need) -> Option<&ClientPort> {
        let (node, port) = self.startup.running.wait().await;
        while !self.opened.is_cancelled() && !need.is_met_by(node) {
            if node.inner.peer_logs.history().is_outvoted() {
                return None;
            }
            self.opened.run_until_cancelled(sleep(POLL_INTERVAL)).await;
        }
        Some(port)
    }

    async fn until_served_elsewhere(&self, delay: Duration) {
        sleep(delay).await;
        while !self.startup.is_served_elsewhere().await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets a probe, a REST request or a call of our client wait for a start that makes progress.
    async fn wait_briefly(&self, policy: HoldPolicy, need: Need) -> Option<&ClientPort> {
        let can_go_elsewhere = policy.is_grpc && policy.is_repeated() && need != Need::Node;
        let start_wait = match policy.is_grpc {
            true if can_go_elsewhere => OWN_CLIENT_WAIT,
            true => START_WAIT,
            false => Duration::ZERO,
        };
        let (node, port) = timeout(start_wait, self.startup.running.wait())
            .await
            .ok()?;

        let wait = if can_go_elsewhere {
            OWN_CLIENT_WAIT
        } else {
            node.limits().request_timeout
        };
        let is_admitted = need.is_met_by(node)
            || node.serves_by(Instant::now() + wait).await
            || need.is_met_by(node);
        is_admitted.then_some(port)
    }

    async fn refuse(&self, request: Request, policy: HoldPolicy, need: Need) -> Response {
        let path = request.uri().path();
        let is_own_call = policy.is_grpc && policy.client == Client::Quorate;

        if need == Need::Node && !policy.is_grpc && !gateway::is_path(path) {
            let Ok(response) = self.starting.clone().oneshot(request).await;
            return response;
        }
        if need == Need::Users && is_own_call {
            return starting::login_refusal(&self.progress.borrow());
        }
        let Some(node) = self.startup.node() else {
            return starting::refusal(policy, path, Obstacle::Starting);
        };

        if is_own_call
            && let Some(reason) = empty_cluster::failed_check(node).and_then(|check| check.failure)
        {
            return starting::refusal_with_reason(starting::no_leader(path), &reason);
        }
        let obstacle = node
            .leader_fault()
            .map_or(Obstacle::Behind, |_| Obstacle::NoLeader);
        starting::refusal(policy, path, obstacle)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use kv_proto::Method;

    use super::*;

    const GRPC: (&str, &str) = ("content-type", "application/grpc");
    const AGENT: (&str, &str) = ("user-agent", "grpc");
    const GO: (&str, &str) = ("client-api-version", "3.7");

    fn request(path: &str, headers: &[(&str, &str)]) -> Request {
        let mut request = Request::builder().uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn calls_are_sent_back_if_their_client_would_not_repeat_them() {
        use GateAction::{Answer, Pass, SendAwayAfter};

        let hurried = [GRPC, AGENT, ("grpc-timeout", "2S")];
        for (method, headers, expected) in [
            (
                Method::RangeStream,
                &[GRPC, GO][..],
                SendAwayAfter(START_WAIT),
            ),
            (Method::Put, &[GRPC, GO], Pass),
            (Method::Put, &[GRPC], Answer),
            (Method::Put, &[GRPC, AGENT], SendAwayAfter(START_WAIT)),
            (Method::Watch, &[GRPC, AGENT], SendAwayAfter(START_WAIT)),
            (
                Method::MemberList,
                &hurried,
                SendAwayAfter(Duration::from_millis(500)),
            ),
            (Method::Snapshot, &[GRPC, AGENT], Answer),
        ] {
            let request = request(method.path(), headers);
            let action = gate_action(method.path(), request.headers(), None);
            assert_eq!(action, expected, "{method:?} {headers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_a_start_unless_their_client_tries_again() {
        let admission = Admission::new(watch::channel(String::new()).1, CancellationToken::new());
        let deadline = ("grpc-timeout", "30S");
        for (path, headers, expected_ms) in [
            ("/livez", &[AGENT][..], 0),
            ("/v3/kv/put", &[AGENT], 60_000),
            (Method::Put.path(), &[GRPC], 50),
            (Method::Put.path(), &[GRPC, GO, deadline], 1_000),
            (Method::RangeStream.path(), &[GRPC, GO, deadline], 29_900),
            (Method::Put.path(), &[GRPC, AGENT, deadline], 29_900),
        ] {
            let began = Instant::now();
            admission.clone().answer(request(path, headers)).await;
            assert_eq!(
                began.elapsed().as_millis(),
                expected_ms,
                "{path} {headers:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn held_calls_are_refused_when_the_node_stops() {
        let stop = CancellationToken::new();
        let admission = Admission::new(watch::channel(String::new()).1, stop.clone());
        let began = Instant::now();

        let (response, ()) = tokio::join!(admission.answer(request("/v3/kv/put", &[])), async {
            sleep(START_WAIT).await;
            stop.cancel();
        });
        assert_eq!(
            (response.status().as_u16(), began.elapsed()),
            (503, START_WAIT)
        );
    }
}

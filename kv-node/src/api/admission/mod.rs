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
    retry::method_of_path,
};
use kv_serve::{GateAction, GatePolicy, StartupGate};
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
use requirement::Requirement;
use starting::NotReadyReason;

mod requirement;
mod starting;

/// How long a call of Quorate's client waits for a node that is about to serve.
const QUORATE_CLIENT_WAIT: Duration = Duration::from_millis(50);
/// How long a restart takes at most, unless the store is large. Calls wait this long if the node
/// may be the only one that can answer them.
const START_WAIT: Duration = Duration::from_secs(2);
/// How often a held call checks the conditions that no event announces.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Answers on the client port until the node serves clients. Clones share the state.
#[derive(Clone)]
pub(crate) struct StartupAdmission {
    /// Answers probes and the console until Raft runs.
    startup_router: Router,
    progress: watch::Receiver<String>,
    startup: Arc<StartupState>,
    /// Cancelled once the node serves clients.
    gate_opened: CancellationToken,
    stop: CancellationToken,
}

/// The parts of a node that become available while it starts.
#[derive(Default)]
struct StartupState {
    quorum_check: OnceLock<QuorumCheck>,
    /// The node and its client services, set once Raft runs.
    running: SetOnce<(Node, ClientPort)>,
}

impl StartupState {
    fn node(&self) -> Option<&Node> {
        self.running.get().map(|(node, _)| node)
    }

    /// Whether another member leads a quorum. False while the other members cannot be asked yet.
    async fn is_served_elsewhere(&self) -> bool {
        match self.quorum_check.get() {
            Some(check) => check.has_remote_leader().await,
            None => false,
        }
    }
}

/// Tells the [`StartupGate`] what to do with each request.
struct StartupGatePolicy {
    /// The node counts the connections that pass its gate, so the gate must not keep it alive.
    startup: Weak<StartupState>,
}

impl GatePolicy for StartupGatePolicy {
    fn action(&self, uri: &Uri, headers: &HeaderMap) -> GateAction {
        let startup = self.startup.upgrade();
        gate_action(
            uri.path(),
            headers,
            startup.as_deref().and_then(StartupState::node),
        )
    }

    fn is_served_elsewhere(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            match self.startup.upgrade() {
                Some(startup) => startup.is_served_elsewhere().await,
                None => false,
            }
        })
    }
}

/// `Answer` is for calls that need not wait, `PassThrough` for those that the client retries after
/// an error, and `RejectAfter` makes the client try another member.
fn gate_action(path: &str, headers: &HeaderMap, node: Option<&Node>) -> GateAction {
    // The gate holds back only gRPC calls, which are always POSTs.
    let requirement = Requirement::for_request(&http::Method::POST, path, headers);
    let policy = HoldPolicy::new(method_of_path(path), headers);
    let is_answerable =
        requirement.is_about_this_node() || node.is_some_and(|node| requirement.is_met_by(node));

    if is_answerable || !policy.is_grpc || !policy.is_held() {
        GateAction::Answer
    } else if policy.is_retried_by_caller() {
        GateAction::PassThrough
    } else {
        // Wait for at most a quarter of the call's time, to leave the rest for another member.
        GateAction::RejectAfter(
            policy
                .timeout
                .map_or(START_WAIT, |time_left| START_WAIT.min(time_left / 4)),
        )
    }
}

impl StartupAdmission {
    /// `progress` describes what the node is waiting for. `stop` ends the calls that are held.
    pub(crate) fn new(
        progress: watch::Receiver<String>,
        stop: CancellationToken,
    ) -> StartupAdmission {
        StartupAdmission {
            startup_router: starting::router(progress.clone()),
            progress,
            startup: Arc::default(),
            gate_opened: CancellationToken::new(),
            stop,
        }
    }

    /// Lets clients be sent to other members. Only the first call has an effect.
    pub(crate) fn set_quorum_check(&self, check: QuorumCheck) {
        self.startup.quorum_check.get_or_init(|| check);
    }

    /// From now on, `service` answers the requests that do not need a node that has caught up. Can
    /// only be called once.
    pub(crate) fn start(&self, node: Node, service: ClientPort) {
        assert!(
            self.startup.running.set((node, service)).is_ok(),
            "a node starts once"
        );
    }

    /// Lets in the clients that wait. The node serves them from now on.
    pub(crate) fn open(&self) {
        self.gate_opened.cancel();
    }

    /// The gate that holds back clients until [`StartupAdmission::open`].
    pub(crate) fn gate(&self) -> StartupGate {
        StartupGate::new(
            self.gate_opened.clone(),
            StartupGatePolicy {
                startup: Arc::downgrade(&self.startup),
            },
        )
    }

    /// The service of the client port until the node has caught up.
    pub(crate) fn router(&self) -> Router {
        let admission = self.clone();
        Router::new().fallback(async move |request: Request| {
            let is_event_source =
                event_source::is_requested(&request) && request.uri().path().starts_with("/v1/");
            let response = admission.clone().handle_request(request).await;
            if is_event_source {
                return event_source::prompt_reconnect(response);
            }
            response
        })
    }

    async fn handle_request(self, request: Request) -> Response {
        // Another node has mistaken this port for the peer port.
        if probes::is_peer_request(request.uri()) {
            return probes::not_found(request).await;
        }

        let requirement =
            Requirement::for_request(request.method(), request.uri().path(), request.headers());
        let policy = HoldPolicy::new(method_of_path(request.uri().path()), request.headers());
        let service = if policy.is_held() {
            self.hold_request(policy, requirement).await
        } else {
            self.wait_briefly(policy, requirement).await
        };

        let Some(service) = service else {
            return self.reject(request, policy, requirement).await;
        };
        let Ok(response) = service.clone().oneshot(request).await;
        response
    }

    /// Holds a call of one of etcd's clients. Returns the service once it can answer, or `None` if
    /// the call is to be rejected. A call that will be retried is rejected early if another member
    /// can serve it.
    async fn hold_request(
        &self,
        policy: HoldPolicy,
        requirement: Requirement,
    ) -> Option<&ClientPort> {
        tokio::select! {
            biased;
            service = self.wait_until_answerable(requirement) => service,
            () = self.stop.cancelled() => None,
            () = sleep(policy.hold_duration()) => None,
            () = self.wait_until_served_elsewhere(policy.brief_hold_duration()), if policy.is_retried_by_caller() => None,
        }
    }

    /// Returns `None` if the node is outvoted: the cluster has continued with another history, and
    /// only an operator can make the node serve.
    async fn wait_until_answerable(&self, requirement: Requirement) -> Option<&ClientPort> {
        let (node, service) = self.startup.running.wait().await;
        while !self.gate_opened.is_cancelled() && !requirement.is_met_by(node) {
            if node.inner.peer_logs.history().is_outvoted() {
                return None;
            }
            self.gate_opened
                .run_until_cancelled(sleep(POLL_INTERVAL))
                .await;
        }
        Some(service)
    }

    async fn wait_until_served_elsewhere(&self, delay: Duration) {
        sleep(delay).await;
        while !self.startup.is_served_elsewhere().await {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Lets a probe, a REST request or a call of Quorate's client wait, first for Raft to run and
    /// then for the node to serve. A call that its client can retry on another member waits only
    /// for a moment. Returns `None` if the request is to be rejected.
    async fn wait_briefly(
        &self,
        policy: HoldPolicy,
        requirement: Requirement,
    ) -> Option<&ClientPort> {
        let can_fail_over =
            policy.is_grpc && policy.is_retried_by_caller() && !requirement.is_about_this_node();
        let running_timeout = if can_fail_over {
            QUORATE_CLIENT_WAIT
        } else if policy.is_grpc {
            START_WAIT
        } else {
            Duration::ZERO
        };
        let (node, service) = timeout(running_timeout, self.startup.running.wait())
            .await
            .ok()?;

        let serving_timeout = if can_fail_over {
            QUORATE_CLIENT_WAIT
        } else {
            node.limits().request_timeout
        };
        // Check the requirement again after the wait: a node that has found no leader in the
        // meantime can answer with its stored list of members.
        let is_admitted = requirement.is_met_by(node)
            || node
                .wait_until_serving(Instant::now() + serving_timeout)
                .await
            || requirement.is_met_by(node);
        is_admitted.then_some(service)
    }

    async fn reject(
        &self,
        request: Request,
        policy: HoldPolicy,
        requirement: Requirement,
    ) -> Response {
        let path = request.uri().path();
        let is_quorate_client_call = policy.is_grpc && policy.client == Client::Quorate;

        // Probes and the console have their own responses while Raft does not run yet.
        if requirement == Requirement::RunningNode
            && !policy.is_grpc
            && !gateway::is_gateway_path(path)
        {
            let Ok(response) = self.startup_router.clone().oneshot(request).await;
            return response;
        }
        // `StoredUsers` is the requirement of a login that only serves to show the cluster's state.
        if requirement == Requirement::StoredUsers && is_quorate_client_call {
            return starting::reject_login(&self.progress.borrow());
        }
        let Some(node) = self.startup.node() else {
            return starting::rejection_response(policy, path, NotReadyReason::Starting);
        };

        // An empty cluster refuses clients if its archive may hold lost data. Quorate's client
        // shows the reason to the user.
        if is_quorate_client_call
            && let Some(reason) = empty_cluster::failed_check(node).and_then(|check| check.failure)
        {
            return starting::reject_with_reason(starting::no_leader_error(path), &reason);
        }

        let not_ready_reason = if node.no_leader_reason().is_some() {
            NotReadyReason::NoLeader
        } else {
            NotReadyReason::CatchingUp
        };
        starting::rejection_response(policy, path, not_ready_reason)
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use kv_proto::Method;

    use super::*;

    const GRPC: (&str, &str) = ("content-type", "application/grpc");
    const USER_AGENT: (&str, &str) = ("user-agent", "grpc");
    const ETCD_GO_CLIENT: (&str, &str) = ("client-api-version", "3.7");

    fn request(path: &str, headers: &[(&str, &str)]) -> Request {
        let mut request = Request::builder().uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(Body::empty()).unwrap()
    }

    #[test]
    fn gate_sends_away_calls_that_their_client_would_not_retry() {
        use GateAction::{Answer, PassThrough, RejectAfter};

        let short_timeout = [GRPC, USER_AGENT, ("grpc-timeout", "2S")];
        for (method, headers, expected) in [
            (
                Method::RangeStream,
                &[GRPC, ETCD_GO_CLIENT][..],
                RejectAfter(START_WAIT),
            ),
            (Method::Put, &[GRPC, ETCD_GO_CLIENT], PassThrough),
            (Method::Put, &[GRPC], Answer),
            (Method::Put, &[GRPC, USER_AGENT], RejectAfter(START_WAIT)),
            (Method::Watch, &[GRPC, USER_AGENT], RejectAfter(START_WAIT)),
            (
                Method::MemberList,
                &short_timeout,
                RejectAfter(Duration::from_millis(500)),
            ),
            (Method::Snapshot, &[GRPC, USER_AGENT], Answer),
        ] {
            let request = request(method.path(), headers);
            let running_node = None;
            let action = gate_action(method.path(), request.headers(), running_node);
            assert_eq!(action, expected, "{method:?} {headers:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_wait_for_a_start_unless_their_client_tries_again() {
        let admission =
            StartupAdmission::new(watch::channel(String::new()).1, CancellationToken::new());
        let deadline = ("grpc-timeout", "30S");

        // A call that is made only once waits until 100 ms before its deadline, or for 60 s without
        // one. etcd's Go client retries a put, but not a `RangeStream`. A gRPC call without a user
        // agent counts as one of Quorate's client.
        for (path, headers, expected_ms) in [
            ("/livez", &[USER_AGENT][..], 0),
            ("/v3/kv/put", &[USER_AGENT], 60_000),
            (Method::Put.path(), &[GRPC], 50),
            (Method::Put.path(), &[GRPC, ETCD_GO_CLIENT, deadline], 1_000),
            (
                Method::RangeStream.path(),
                &[GRPC, ETCD_GO_CLIENT, deadline],
                29_900,
            ),
            (Method::Put.path(), &[GRPC, USER_AGENT, deadline], 29_900),
        ] {
            let started_at = Instant::now();
            admission
                .clone()
                .handle_request(request(path, headers))
                .await;
            assert_eq!(
                started_at.elapsed().as_millis(),
                expected_ms,
                "{path} {headers:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn held_calls_are_refused_when_the_node_stops() {
        let stop = CancellationToken::new();
        let admission = StartupAdmission::new(watch::channel(String::new()).1, stop.clone());
        let started_at = Instant::now();

        let (response, ()) = tokio::join!(
            admission.handle_request(request("/v3/kv/put", &[])),
            async {
                sleep(START_WAIT).await;
                stop.cancel();
            }
        );

        assert_eq!(
            (response.status().as_u16(), started_at.elapsed()),
            (503, START_WAIT)
        );
    }
}

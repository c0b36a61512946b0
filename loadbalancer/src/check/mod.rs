//! Health checks of backends.
//!
//! A service with several paths has a backend for each path and instance. These share one check, so
//! that the load on an instance does not grow with its paths.
//!
//! A healthy node is also asked for its member id, to recognize a node with two addresses, and for
//! its cluster id, to detect nodes of other clusters.

mod port_owner;
mod probe;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::etcdserverpb::{AuthStatusRequest, auth_client::AuthClient};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

pub(crate) use self::port_owner::PortOwnerCheck;
use self::probe::Probe;
use crate::backend::{Backend, Kind, LastCheck};
use crate::cluster::ClusterSelector;
use crate::services::{HealthPath, protocol_name};
use crate::upstream::Dialer;
use crate::upstream::login::{Login, is_auth_error};

/// A healthy node is asked for its ids again after this many checks, because another node may have
/// taken over its address.
const IDENTIFY_INTERVAL_CHECKS: u32 = 20;

/// Interval and timeout of health checks.
#[derive(Debug, Clone, Copy)]
pub struct CheckTiming {
    /// Time between the starts of two checks.
    pub interval: Duration,
    /// A check that takes longer has failed.
    pub timeout: Duration,
}

/// Checks a web backend once.
pub(crate) async fn run_once(
    dialer: &Dialer,
    health_path: Option<&HealthPath>,
    timeout: Duration,
) -> LastCheck {
    Probe::new(Kind::Web, dialer.clone(), health_path)
        .run(timeout)
        .await
}

/// The last result of a periodic check, or `None` before the first one. The check ends when its
/// last receiver is dropped.
pub(crate) type CheckResults = watch::Receiver<Option<LastCheck>>;

/// Everything that the result of a check depends on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct CheckTarget {
    addr: SocketAddr,
    server_name: Option<String>,
    protocol: &'static str,
    health_path: Option<HealthPath>,
    timeout: Duration,
}

/// The checks that are running for one kind of backend.
#[derive(Debug)]
pub(crate) struct HealthChecks {
    kind: Kind,
    pub timing: CheckTiming,
    running: Mutex<HashMap<CheckTarget, watch::Sender<Option<LastCheck>>>>,
}

impl HealthChecks {
    #[must_use]
    pub(crate) fn new(kind: Kind, timing: CheckTiming) -> Arc<HealthChecks> {
        Arc::new(HealthChecks {
            kind,
            timing,
            running: Mutex::default(),
        })
    }

    /// Joins the check of a server, or starts it.
    #[must_use]
    pub(crate) fn subscribe(
        self: &Arc<Self>,
        dialer: &Dialer,
        health_path: Option<&HealthPath>,
        timeout: Duration,
    ) -> CheckResults {
        let target = CheckTarget {
            addr: dialer.addr,
            server_name: dialer.server_name().map(str::to_owned),
            protocol: protocol_name(dialer.protocol),
            health_path: health_path.cloned(),
            timeout,
        };

        let mut running = self.running.lock();
        if let Some(sender) = running.get(&target).filter(|sender| !sender.is_closed()) {
            let mut results = sender.subscribe();
            // The new subscriber gets the last result at once, instead of waiting for the next.
            results.mark_changed();
            return results;
        }

        let (sender, results) = watch::channel(None);
        running.insert(target.clone(), sender.clone());
        let probe = Probe::new(self.kind, dialer.clone(), health_path);
        kv_process::spawn(Arc::clone(self).run_periodically(target, probe, sender));
        results
    }

    async fn run_periodically(
        self: Arc<Self>,
        target: CheckTarget,
        mut probe: Probe,
        sender: watch::Sender<Option<LastCheck>>,
    ) {
        let mut ticks = tokio::time::interval(self.timing.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            let check = async {
                ticks.tick().await;
                probe.run(target.timeout).await
            };
            tokio::select! {
                check = check => drop(sender.send_replace(Some(check))),
                () = sender.closed() => {
                    let mut running = self.running.lock();
                    // The last subscriber may have left while another one was joining.
                    if sender.is_closed() {
                        // `subscribe` may already have replaced this check with a new one.
                        if running.get(&target).is_some_and(|current| current.same_channel(&sender)) {
                            running.remove(&target);
                        }
                        return;
                    }
                }
            }
        }
    }
}

/// Applies the results of its check to a backend. Notifies `backend_changed` when its state or
/// member id changes.
///
/// A node reports its ids before its first successful check counts, so nodes of other clusters
/// never get requests. `cluster` decides which cluster is served, and `is_seed` says whether the
/// backend's address comes from `--seed`.
pub(crate) async fn apply_results(
    backend: Arc<Backend>,
    mut results: CheckResults,
    is_seed: bool,
    cluster: Arc<ClusterSelector>,
    timing: CheckTiming,
    login: Arc<Login>,
    backend_changed: Arc<Notify>,
) {
    // At 0, the next successful check asks the node for its ids. Every change of its state resets
    // the count, so that the ids are verified again.
    let mut checks_until_identify = 0u32;
    while results.changed().await.is_ok() {
        let Some(check) = results.borrow_and_update().clone() else {
            continue;
        };

        backend.http1.close_expired();
        let is_unresponsive = !check.passed && check.latency >= timing.timeout;
        backend.set_unresponsive(is_unresponsive);
        if is_unresponsive {
            backend.http2.ping_and_close_silent();
            // This pool waits longer for the reply, because an interruption would fail its calls.
            backend.http2_with_grace.ping_and_close_silent();
        }

        // Another node may come up at the address of one that is down.
        if !check.passed {
            checks_until_identify = 0;
        }
        if backend.kind == Kind::Node && check.passed {
            if checks_until_identify > 0 {
                checks_until_identify -= 1;
            } else if let Some(identity) = identify(&backend.dial, timing.timeout, &login).await {
                checks_until_identify = IDENTIFY_INTERVAL_CHECKS;
                *backend.members.lock() = identity.members;
                let has_cluster_changed =
                    cluster.record_cluster_id(&backend, identity.cluster_id, is_seed, &check);
                if backend.set_member_id(identity.member_id) || has_cluster_changed {
                    backend_changed.notify_one();
                }
            }
        }

        if backend.kind == Kind::Node {
            let has_state_changed = cluster.record_check(&backend, &check);
            if has_state_changed {
                checks_until_identify = 0;
                backend_changed.notify_one();
            }
            // A copy of the cluster has the same ids. The check is ignored while the node may
            // belong to such a copy, so that the node is not marked as up.
            if cluster.should_defer_check(&backend, &check) {
                continue;
            }
        }

        let has_state_changed = backend.record_check(check);
        if has_state_changed {
            checks_until_identify = 0;
            backend_changed.notify_one();
        }
    }
}

/// The ids that a node reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeIdentity {
    /// The backend's member id.
    pub member_id: u64,
    /// The id of its cluster; 0 if not reported.
    pub cluster_id: u64,
    /// The ids of all members that it knows; empty if it does not list them.
    pub members: Vec<u64>,
}

/// Asks a node for its ids. `None` if it does not report them.
pub(crate) async fn identify(
    dialer: &Dialer,
    timeout: Duration,
    login: &Login,
) -> Option<NodeIdentity> {
    let channel = dialer.grpc_channel(timeout)?;
    let (header, members) = match login.fetch_members(&channel).await {
        Ok(response) => (response.header?, response.members),
        // A node of another cluster rejects this cluster's tokens, so its ids must come from a call
        // that needs none.
        Err(status) if is_auth_error(&status) => {
            let response = AuthClient::new(channel)
                .auth_status(AuthStatusRequest {})
                .await;
            (response.ok()?.into_inner().header?, Vec::new())
        }
        Err(_) => return None,
    };

    (header.member_id != 0).then(|| NodeIdentity {
        member_id: header.member_id,
        cluster_id: header.cluster_id,
        members: members.iter().map(|member| member.id).collect(),
    })
}

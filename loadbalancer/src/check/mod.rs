//! Health checks of backends.
//!
//! A service with several paths has a backend for each path and instance. These share one check, so
//! that the load on an instance does not grow with its paths.
//!
//! A healthy node is also asked for its member id, to recognize a node with two addresses, and for
//! its cluster id, to detect nodes of other clusters.

mod probe;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::etcdserverpb::{AuthStatusRequest, auth_client::AuthClient};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::probe::Probe;
use crate::backend::{Backend, Kind, LastCheck};
use crate::cluster::Cluster;
use crate::login::{Login, is_refusal};
use crate::services::{HealthPath, protocol_name};
use crate::upstream::Dial;

/// A healthy node is asked for its ids again after this many checks, because another node may have
/// taken over its address.
const IDENTIFY_EVERY: u32 = 20;

/// Interval and timeout of health checks.
#[derive(Debug, Clone, Copy)]
pub struct CheckTiming {
    /// Time between the starts of two checks.
    pub interval: Duration,
    /// A check that takes longer has failed.
    pub timeout: Duration,
}

/// Checks a web backend once.
pub(crate) async fn once(dial: &Dial, health: Option<&HealthPath>, timeout: Duration) -> LastCheck {
    Probe::new(Kind::Web, dial.clone(), health)
        .run(timeout)
        .await
}

/// The last result of a check. The check ends when nobody holds this any more.
pub(crate) type Results = watch::Receiver<Option<LastCheck>>;

/// Everything that the result of a check depends on.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Target {
    addr: SocketAddr,
    server_name: Option<String>,
    protocol: &'static str,
    health: Option<HealthPath>,
}

/// The checks that are running for one kind of backend.
#[derive(Debug)]
pub(crate) struct Checks {
    kind: Kind,
    pub timing: CheckTiming,
    running: Mutex<HashMap<Target, watch::Sender<Option<LastCheck>>>>,
}

impl Checks {
    #[must_use]
    pub(crate) fn new(kind: Kind, timing: CheckTiming) -> Arc<Checks> {
        Arc::new(Checks {
            kind,
            timing,
            running: Mutex::default(),
        })
    }

    /// Joins the check of a server, or starts it.
    #[must_use]
    pub(crate) fn subscribe(self: &Arc<Self>, dial: &Dial, health: Option<&HealthPath>) -> Results {
        let target = Target {
            addr: dial.addr,
            server_name: dial.server_name().map(str::to_owned),
            protocol: protocol_name(dial.protocol),
            health: health.cloned(),
        };
        let mut running = self.running.lock();
        if let Some(sender) = running.get(&target).filter(|sender| !sender.is_closed()) {
            let mut results = sender.subscribe();
            results.mark_changed();
            return results;
        }
        let (sender, results) = watch::channel(None);
        running.insert(target.clone(), sender.clone());
        let probe = Probe::new(self.kind, dial.clone(), health);
        kv_process::spawn(Arc::clone(self).repeat(target, probe, sender));
        results
    }

    async fn repeat(
        self: Arc<Self>,
        target: Target,
        mut probe: Probe,
        sender: watch::Sender<Option<LastCheck>>,
    ) {
        let mut ticks = tokio::time::interval(self.timing.interval);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let check = async {
                ticks.tick().await;
                probe.run(self.timing.timeout).await
            };
            tokio::select! {
                check = check => drop(sender.send_replace(Some(check))),
                () = sender.closed() => {
                    let mut running = self.running.lock();
                    // The last subscriber may have left while another one was joining.
                    if sender.is_closed() {
                        if running.get(&target).is_some_and(|known| known.same_channel(&sender)) {
                            running.remove(&target);
                        }
                        return;
                    }
                }
            }
        }
    }
}

/// Applies the results of its check to a backend. Notifies `changed` when its state or member id
/// changes.
///
/// A node reports its ids before its first successful check counts, so nodes of other clusters
/// never get requests.
pub(crate) async fn watch(
    backend: Arc<Backend>,
    mut results: Results,
    is_seed: bool,
    cluster: Arc<Cluster>,
    timing: CheckTiming,
    login: Arc<Login>,
    changed: Arc<Notify>,
) {
    let mut until_identify = 0u32;
    while results.changed().await.is_ok() {
        let Some(check) = results.borrow_and_update().clone() else {
            continue;
        };
        backend.http1.sweep();
        let is_silent = !check.good && check.latency >= timing.timeout;
        backend.set_silent(is_silent);
        if is_silent {
            backend.http2.probe();
            backend.http2_with_grace.probe();
        }
        // Another node may come up at the address of one that is down.
        if !check.good {
            until_identify = 0;
        }
        if backend.kind == Kind::Node && check.good {
            if until_identify > 0 {
                until_identify -= 1;
            } else if let Some(id) = identify(&backend.dial, timing.timeout, &login).await {
                until_identify = IDENTIFY_EVERY;
                *backend.members.lock() = id.members;
                let judged = cluster.reported(&backend, id.cluster, is_seed, &check);
                if backend.set_member_id(id.member) || judged {
                    changed.notify_one();
                }
            }
        }
        if backend.kind == Kind::Node {
            if cluster.checked(&backend, &check) {
                until_identify = 0;
                changed.notify_one();
            }
            if cluster.must_wait(&backend, &check) {
                continue;
            }
        }
        if backend.checked(check) {
            until_identify = 0;
            changed.notify_one();
        }
    }
}

/// The ids that a node reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// The backend's member id.
    pub member: u64,
    /// The id of its cluster; 0 if not reported.
    pub cluster: u64,
    /// The ids of all members that it knows; empty if it does not list them.
    pub members: Vec<u64>,
}

/// Asks a node for its ids. `None` if it does not report them.
pub(crate) async fn identify(dial: &Dial, timeout: Duration, login: &Login) -> Option<Identity> {
    let channel = dial.channel(timeout)?;
    let (header, members) = match login.members(&channel).await {
        Ok(answer) => (answer.header?, answer.members),
        // A node of another cluster rejects this cluster's tokens, so its ids must come from a call
        // that needs none.
        Err(status) if is_refusal(&status) => {
            let answer = AuthClient::new(channel)
                .auth_status(AuthStatusRequest {})
                .await;
            (answer.ok()?.into_inner().header?, Vec::new())
        }
        Err(_) => return None,
    };

    (header.member_id != 0).then(|| Identity {
        member: header.member_id,
        cluster: header.cluster_id,
        members: members.iter().map(|member| member.id).collect(),
    })
}

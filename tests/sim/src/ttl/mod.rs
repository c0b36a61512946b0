//! Applications that write keys with a TTL, and operators who follow Quorate's advice beside them.
//! No application that behaves well may be harmed.
//!
//! A run has three stages:
//!
//! 1. Before the plan's faults, a member is absent while the others restart, and the followers are
//!    rolled back to an earlier release ([`members`]). Nothing else fails meanwhile, so the
//!    applications must make progress. In some runs, the followers stay on that release.
//! 2. During the plan's faults, compactions and changes of quotas, the applications continue, and
//!    an operator prunes the leases of a faulty client.
//! 3. Afterwards, a program leaks leases until the status prints a command, which the operator runs
//!    ([`prune`]).
//!
//! [`rounds`] has the applications with their undos and reverts, and [`sessions`] those that renew
//! a lease. They check their own results, because the history has no requests for undo or revert.

mod api;
mod members;
mod observations;
mod prune;
mod rounds;
mod sessions;

use std::{collections::BTreeMap, sync::Arc};

use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use self::{api::Api, members::MemberRestarts, observations::Observations, sessions::Sessions};
use crate::{
    clients::Client,
    injector::FaultInjector,
    plan::{ClusterSettings, Plan},
};

/// The number of applications that run rounds.
const APPLICATION_COUNT: u32 = 2;
/// The limit on leases without keys. It exceeds what the clients that behave well hold at any time.
const KEYLESS_LEASES_MAX: u64 = 32;
/// With shorter heartbeats, most of the CPU time would go into waiting for leases to become idle.
const HEARTBEAT_MS_MIN: u64 = 200;

impl Plan {
    /// Adds the clients of this module, and lightens the ordinary load in return.
    pub(crate) fn with_ttl_keys(mut self) -> Plan {
        self.has_ttl_keys = true;
        self.cluster.keyless_leases_max = Some(KEYLESS_LEASES_MAX);

        let slowdown = HEARTBEAT_MS_MIN.div_ceil(self.cluster.heartbeat_ms);
        self.cluster.heartbeat_ms *= slowdown;
        self.cluster.election_ms *= slowdown;

        self.load.clients = 3;
        self.load.pause_ms_max = 1200;
        self.load.watchers = 1;
        // Clients with leases need a watcher of all keys to resolve their unknown outcomes, which
        // would see writes that the history lacks.
        self.load.tenants = 0;
        // An undo needs its revision to survive for a second or two.
        self.load.compaction_ms_max = 5000;
        self
    }
}

/// The clients of this module in one run.
pub(crate) struct TtlWorkload {
    observations: Arc<Observations>,
    members: MemberRestarts,
    applications: Vec<Api>,
    sessions: Sessions,
    /// Leaks leases, and acts as the operator who prunes them.
    leaker: Api,
}

impl TtlWorkload {
    /// `new_client` is called with consecutive numbers from 0.
    pub(crate) fn new(
        injector: FaultInjector,
        cluster: &ClusterSettings,
        new_client: impl Fn(u32) -> Client,
    ) -> TtlWorkload {
        let observations = Arc::new(Observations::new(injector.verdict.clone()));
        let new_api = |number| Api::new(new_client(number), observations.clone());

        let mut sessions = Sessions::new(new_api(APPLICATION_COUNT));
        sessions.add_pair();

        TtlWorkload {
            applications: (0..APPLICATION_COUNT).map(new_api).collect(),
            sessions,
            leaker: new_api(APPLICATION_COUNT + 1),
            members: MemberRestarts {
                injector,
                cluster: cluster.clone(),
                observations: observations.clone(),
            },
            observations,
        }
    }

    /// Runs the first stage, and leaves the clients of the second in `clients`.
    pub(crate) async fn start(&self, clients: &mut JoinSet<()>, shutdown: &CancellationToken) {
        let seed = self.members.injector.seed;
        for (number, api) in self.applications.iter().enumerate() {
            clients.spawn(rounds::run(api.clone(), number, seed, shutdown.clone()));
        }

        if let Err(violation) = self.members.run(KEYLESS_LEASES_MAX).await {
            self.observations.add_violation(violation);
        }

        let leaker = self.leaker.clone();
        clients.spawn(prune::prune_faulty_client(leaker, shutdown.clone()));
    }

    /// Runs the last stage, once all members serve again. Returns how often each case occurred.
    pub(crate) async fn finish(mut self) -> BTreeMap<String, u64> {
        // A restarted member does not know who granted the earlier leases, so `--granted-by` would
        // spare them in any case.
        self.sessions.add_pair();
        if let Err(violation) = prune::check_printed_command(self.leaker).await {
            self.observations.add_violation(violation);
        }
        self.sessions.finish().await;

        self.observations.check_coverage();
        self.observations.counts()
    }
}

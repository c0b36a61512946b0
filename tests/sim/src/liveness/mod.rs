//! Liveness while faults last. The faults of an [`Outage`] all begin at once. Before they end,
//! [`availability`] checks what the [`observers`] saw at each member, and [`diagnosis`] checks the
//! problems that the members report.
//!
//! Observers are clients that keep using each member. An outage is shared if all members have the
//! same fault. A `Flawed` link is impaired rather than cut: with `Far`, for example, each message
//! takes longer.

mod availability;
mod diagnosis;
mod observers;

use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::observers::Observers;
use crate::{
    host::CrashKind,
    injector::FaultInjector,
    link_faults::LinkFault,
    net::Host,
    outage::{FAULT_DURATION, Outage, OutageFault, WARM_UP},
};

impl Outage {
    /// Causes the faults, judges what the members do, and ends the faults.
    pub(crate) async fn run(self, injector: FaultInjector, election_timeout: Duration) {
        let observers =
            Observers::start(&injector.net, self.nodes, self.has_low_bandwidth_link()).await;
        let observers = match observers {
            Ok(observers) => observers,
            Err(status) => {
                return injector
                    .verdict
                    .add_violation(format!("without any fault: {status}"));
            }
        };

        sleep(WARM_UP).await;
        let leader = injector.leader().await.map_or(0, |(leader, _)| leader);
        // The outage numbers the members from the leader.
        let to_host = |node: usize| (leader + node) % self.nodes;
        injector
            .trace
            .log(format_args!("counting from node {leader}: {self:?}"));
        let observe_for = Duration::ZERO;
        if let Err(violation) =
            diagnosis::check_no_findings(&injector.net, self.nodes, observe_for).await
        {
            injector
                .verdict
                .add_violation(format!("before any fault, {violation}"));
        }

        let started_at = Instant::now();
        for fault in &self.faults {
            fault.begin(&injector, &to_host).await;
        }
        let lasting_outage = self.wait_and_get_lasting_faults(&injector, &to_host).await;

        let (observations, reports) = tokio::join!(
            observers.finish(),
            diagnosis::fetch_reports(&injector.net, self.nodes)
        );
        if let Err(violation) = diagnosis::check_reports(&lasting_outage, &reports, &to_host) {
            injector.verdict.add_violation(violation);
        }
        for node in 0..self.nodes {
            if let Err(violation) = self.check_availability(
                node,
                &observations[to_host(node)],
                started_at,
                election_timeout,
            ) {
                injector
                    .verdict
                    .add_violation(format!("node {} {violation}", to_host(node)));
            }
        }

        injector.trace.log(format_args!("the outage ends"));
        injector.net.clear_faults();
        for fault in &self.faults {
            fault.end(&injector, &to_host).await;
        }

        // After a time to recover, all findings must be gone and must not return.
        sleep(FAULT_DURATION).await;
        let observe_for = WARM_UP;
        if let Err(violation) =
            diagnosis::check_no_findings(&injector.net, self.nodes, observe_for).await
        {
            injector
                .verdict
                .add_violation(format!("after the outage, {violation}"));
        }
    }

    /// Waits for `FAULT_DURATION`, and returns the outage with only the faults that have lasted. A
    /// stalled simulated store still writes for a caller that waits for it, so a stall is left out
    /// if the store has written during the second half of that time.
    async fn wait_and_get_lasting_faults(
        &self,
        injector: &FaultInjector,
        to_host: &impl Fn(usize) -> Host,
    ) -> Outage {
        let write_counts = async || {
            let cluster = injector.cluster.lock().await;
            (0..self.nodes)
                .map(|node| {
                    let (write_count, _) = cluster[to_host(node)].node()?.store().write_progress();
                    Some(write_count)
                })
                .collect::<Vec<_>>()
        };

        sleep(FAULT_DURATION / 2).await;
        let before = write_counts().await;
        sleep(FAULT_DURATION / 2).await;
        let after = write_counts().await;

        let mut lasting_outage = self.clone();
        lasting_outage.faults.retain(
            |fault| !matches!(*fault, OutageFault::StoreStalls(node) if before[node] != after[node]),
        );
        lasting_outage
    }

    fn check_availability(
        &self,
        node: usize,
        observations: &availability::Observations,
        started_at: Instant,
        election_timeout: Duration,
    ) -> Result<(), String> {
        let window = started_at..started_at + FAULT_DURATION;
        if self.only_stalls_disks() {
            let can_commit = !self.affects_all_members();
            observations.check_renews(&window, can_commit)?;
        }

        // `check_serves` takes the longest pause in service that is allowed.
        match self.faults.first() {
            _ if self.is_down(node) => Ok(()),
            Some(OutageFault::Flawed(_, LinkFault::Far { ms })) if self.affects_all_members() => {
                // The first read takes up to five round trips, or ten delays of `ms`. One more is
                // the margin.
                observations.check_serves(
                    window,
                    (3 * election_timeout).max(Duration::from_millis(11 * ms)),
                )
            }
            // With any other shared fault, there is no healthy majority that would have to serve.
            _ if self.affects_all_members() => Ok(()),
            // Member 0 is the leader. When it is killed, its connections break, so the followers do
            // not wait for the election timeout.
            Some(OutageFault::Killed(0)) if self.faults.len() == 1 && self.nodes == 3 => {
                observations.check_serves(window, election_timeout * 3 / 4)
            }
            _ if self.healthy.contains(&node) => {
                observations.check_serves(window, 3 * election_timeout)
            }
            // The member is faulty. A change of leader may take three election timeouts, and a
            // member that stores entries too slowly needs five more to notice that.
            _ => {
                let detection_timeout = 8 * election_timeout;
                observations.check_serves_or_rejects(window, election_timeout, detection_timeout)
            }
        }
    }
}

impl OutageFault {
    async fn begin(self, injector: &FaultInjector, to_host: &impl Fn(usize) -> Host) {
        let mut cluster = injector.cluster.lock().await;
        match self {
            OutageFault::Flawed((from, to), link_fault) => injector
                .net
                .set_link_fault((to_host(from), to_host(to)), link_fault),
            OutageFault::Cut((from, to)) => injector.net.cut(&[(to_host(from), to_host(to))]),
            OutageFault::Killed(node) => cluster[to_host(node)].crash(CrashKind::Process),
            OutageFault::PoweredOff(node) => {
                // The seed determines which unsynced writes are lost or torn.
                cluster[to_host(node)].crash(CrashKind::Power(injector.seed))
            }
            OutageFault::Frozen(node) => {
                injector.net.freeze(to_host(node));
                cluster[to_host(node)].freeze_disk();
            }
            OutageFault::LogStalls(node) => cluster[to_host(node)].freeze_disk(),
            OutageFault::StoreStalls(node) => cluster[to_host(node)].set_store_stalled(true),
            OutageFault::Lookups(dns_behavior) => injector.net.set_dns_behavior(dns_behavior),
        }
    }

    async fn end(self, injector: &FaultInjector, to_host: &impl Fn(usize) -> Host) {
        let mut cluster = injector.cluster.lock().await;
        match self {
            // `Net::clear_faults` has already ended these.
            OutageFault::Flawed(..) | OutageFault::Lookups(_) => {}
            OutageFault::Cut((from, to)) => injector.net.heal(&[(to_host(from), to_host(to))]),
            OutageFault::Killed(node) | OutageFault::PoweredOff(node) => {
                cluster[to_host(node)].start()
            }
            OutageFault::Frozen(node) => {
                cluster[to_host(node)].thaw_disk();
                injector.net.thaw(to_host(node));
            }
            OutageFault::LogStalls(node) => cluster[to_host(node)].thaw_disk(),
            OutageFault::StoreStalls(node) => cluster[to_host(node)].set_store_stalled(false),
        }
    }
}

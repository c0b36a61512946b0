//! Liveness while faults last. The faults of an [`Outage`] all begin at once, and stay until
//! [`promise`] has judged what the [`observers`] saw at each member, and [`diagnosis`] what the
//! members say is wrong.

mod diagnosis;
mod observers;
mod promise;

use std::time::Duration;

use tokio::time::{Instant, sleep};

use self::observers::Observers;
use crate::{
    flaws::Flaw,
    host::Ending,
    injector::Injector,
    net::Host,
    outage::{CALM, LASTS, Outage, Partial},
};

impl Outage {
    /// Causes the faults, judges what the members do, and ends the faults.
    pub(crate) async fn play(self, injector: Injector, election: Duration) {
        let observers =
            Observers::start(&injector.net, self.nodes, self.has_low_bandwidth_link()).await;
        let observers = match observers {
            Ok(observers) => observers,
            Err(status) => {
                return injector
                    .verdict
                    .violated(format!("without any fault: {status}"));
            }
        };
        sleep(CALM).await;
        let leader = injector.leader().await.map_or(0, |(host, _)| host);
        let host = |node: usize| (leader + node) % self.nodes;
        injector
            .trace
            .say(format_args!("counting from node {leader}: {self:?}"));
        if let Err(what) = diagnosis::stays_empty(&injector.net, self.nodes, Duration::ZERO).await {
            injector
                .verdict
                .violated(format!("before any fault, {what}"));
        }
        let began = Instant::now();
        for fault in &self.faults {
            fault.begin(&injector, &host).await;
        }
        let lasting = self.wait_out(&injector, &host).await;
        let (seen, reports) = tokio::join!(
            observers.finish(),
            diagnosis::reports(&injector.net, self.nodes)
        );
        if let Err(what) = diagnosis::judge(&lasting, &reports, &host) {
            injector.verdict.violated(what);
        }
        for node in 0..self.nodes {
            if let Err(what) = self.judge(node, &seen[host(node)], began, election) {
                injector
                    .verdict
                    .violated(format!("node {} {what}", host(node)));
            }
        }
        injector.trace.say(format_args!("the outage ends"));
        injector.net.repair();
        for fault in &self.faults {
            fault.end(&injector, &host).await;
        }
        sleep(LASTS).await;
        if let Err(what) = diagnosis::stays_empty(&injector.net, self.nodes, CALM).await {
            injector
                .verdict
                .violated(format!("after the outage, {what}"));
        }
    }

    /// Waits for the end, and returns the faults that have lasted. A simulated store also writes
    /// for a caller that waits for it, so its stall can be interrupted.
    async fn wait_out(&self, injector: &Injector, host: &impl Fn(usize) -> Host) -> Outage {
        let written = async || {
            let cluster = injector.cluster.lock().await;
            let of = |node| {
                Some(kv_store::internals::write_progress(cluster[host(node)].node()?.store()).0)
            };
            (0..self.nodes).map(of).collect::<Vec<_>>()
        };
        sleep(LASTS / 2).await;
        let before = written().await;
        sleep(LASTS / 2).await;
        let after = written().await;
        let mut lasting = self.clone();
        lasting.faults.retain(
            |fault| !matches!(*fault, Partial::StoreStalls(node) if before[node] != after[node]),
        );
        lasting
    }

    fn judge(
        &self,
        node: usize,
        seen: &promise::Seen,
        began: Instant,
        election: Duration,
    ) -> Result<(), String> {
        let during = began..began + LASTS;
        match self.faults.first() {
            _ if self.is_down(node) => Ok(()),
            Some(Partial::Flawed(_, Flaw::Far { ms })) if self.is_shared() => {
                // The first read takes up to five round trips.
                seen.serves(during, (3 * election).max(Duration::from_millis(11 * ms)))
            }
            _ if self.is_shared() => Ok(()),
            // A killed leader's connections break, so the followers do not wait for the election
            // timeout.
            Some(Partial::Killed(0)) if self.faults.len() == 1 && self.nodes == 3 => {
                seen.serves(during, election * 3 / 4)
            }
            _ if self.healthy.contains(&node) => seen.serves(during, 3 * election),
            // The leader may change for three election timeouts, and a member that stores entries
            // too late notices that after five.
            _ => seen.serves_or_refuses(during, election, 8 * election),
        }
    }
}

impl Partial {
    async fn begin(self, injector: &Injector, host: &impl Fn(usize) -> Host) {
        let mut cluster = injector.cluster.lock().await;
        match self {
            Partial::Flawed((from, to), flaw) => injector.net.impair((host(from), host(to)), flaw),
            Partial::Cut((from, to)) => injector.net.cut(&[(host(from), host(to))]),
            Partial::Killed(node) => cluster[host(node)].crash(Ending::Process),
            Partial::PoweredOff(node) => cluster[host(node)].crash(Ending::Power(injector.seed)),
            Partial::Frozen(node) => {
                injector.net.freeze(host(node));
                cluster[host(node)].freeze_disk();
            }
            Partial::LogStalls(node) => cluster[host(node)].freeze_disk(),
            Partial::StoreStalls(node) => cluster[host(node)].stall_store(true),
            Partial::Lookups(lookups) => injector.net.set_lookups(lookups),
        }
    }

    async fn end(self, injector: &Injector, host: &impl Fn(usize) -> Host) {
        let mut cluster = injector.cluster.lock().await;
        match self {
            Partial::Flawed(..) | Partial::Lookups(_) => {}
            Partial::Cut((from, to)) => injector.net.heal(&[(host(from), host(to))]),
            Partial::Killed(node) | Partial::PoweredOff(node) => cluster[host(node)].start(),
            Partial::Frozen(node) => {
                cluster[host(node)].thaw_disk();
                injector.net.thaw(host(node));
            }
            Partial::LogStalls(node) => cluster[host(node)].thaw_disk(),
            Partial::StoreStalls(node) => cluster[host(node)].stall_store(false),
        }
    }
}

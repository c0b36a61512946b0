//! Condenses snapshots into the reports that the balancer sends to the nodes.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use kv_proto::internals::balancers::{
    Frontend, Instance, Listener, REPORT_INTERVAL, Report, Site, SiteState,
};

use super::service::{InstanceStats, ServiceStats};
use super::snapshot::{PoolSnapshot, Snapshot};
use crate::backend::Kind;
use crate::backend::health::State;
use crate::config::PublishedPorts;
use crate::telemetry::responses::SERVER_ERRORS;

/// How long after the balancer's start a site may wait for its first web app.
const SITE_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Builds the successive reports of one balancer.
#[derive(Debug)]
pub(crate) struct ReportBuilder {
    id: String,
    stats_addr: SocketAddr,
    ports: PublishedPorts,
    /// The uptime at the previous report.
    reported_at: Duration,
    store_totals: Totals,
    site_totals: Totals,
    has_site_been_up: bool,
}

/// The responses of a listener up to the previous report.
#[derive(Debug, Default)]
struct Totals {
    responses: u64,
    errors: u64,
}

impl ReportBuilder {
    pub(crate) fn new(id: String, stats_addr: SocketAddr, ports: PublishedPorts) -> Self {
        ReportBuilder {
            id,
            stats_addr,
            ports,
            reported_at: Duration::ZERO,
            store_totals: Totals::default(),
            site_totals: Totals::default(),
            has_site_been_up: false,
        }
    }

    /// The next report, with the traffic since the previous one.
    pub(crate) fn build(&mut self, snapshot: &Snapshot, uptime: Duration) -> Report {
        let elapsed = uptime.saturating_sub(std::mem::replace(&mut self.reported_at, uptime));
        let (web_pools, node_pools): (Vec<_>, Vec<_>) = snapshot
            .pools
            .iter()
            .partition(|pool| pool.kind == Kind::Web);
        let store = node_pools.first().map(|pool| {
            describe_frontend(pool, self.ports.console, &mut self.store_totals, elapsed)
        });

        let mut report = Report {
            id: self.id.clone(),
            host: snapshot.host.clone(),
            version: snapshot.version.to_owned(),
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            is_stopping: snapshot.draining,
            store: store.unwrap_or_default(),
            site: self.describe_site(&web_pools, elapsed),
            stats: describe_listener(self.stats_addr, self.ports.stats),
        };
        report.truncate();
        report
    }

    /// `pools` has the pool of the web listener, followed by those of its services.
    fn describe_site(&mut self, pools: &[&PoolSnapshot], elapsed: Duration) -> Option<Site> {
        let (listener_pool, routes) = pools.split_first()?;
        let mut instances = ServiceStats::new(pools.to_vec()).instances;
        instances.sort_by_key(|instance| instance.state() == State::Up);

        let is_usable =
            |instance: &&InstanceStats<'_>| matches!(instance.state(), State::Up | State::HalfOpen);
        let frontend = Frontend {
            usable: instances.iter().filter(is_usable).count(),
            backends: instances.len(),
            ..describe_frontend(
                listener_pool,
                self.ports.site,
                &mut self.site_totals,
                elapsed,
            )
        };

        let services_down: BTreeSet<&str> = routes
            .iter()
            .filter(|pool| pool.usable == 0 && !is_being_checked(pool))
            .filter_map(|pool| Some(&*pool.route.as_ref()?.service))
            .collect();
        Some(Site {
            frontend,
            state: self.site_state(listener_pool, routes),
            services_down: services_down.len(),
            instances: instances.iter().map(describe_instance).collect(),
        })
    }

    /// A listener with backends of its own needs one of them, unless a service has taken over the
    /// root path. A listener with only routes needs any instance, once it has had one.
    fn site_state(&mut self, listener_pool: &PoolSnapshot, routes: &[&PoolSnapshot]) -> SiteState {
        let is_up = match routes.iter().find(|pool| pool.path() == Some("/")) {
            Some(root) => root.usable > 0,
            None if listener_pool.can_have_backends => listener_pool.usable > 0,
            None => routes.iter().any(|pool| pool.usable > 0),
        };
        self.has_site_been_up |= is_up;

        let is_overdue = listener_pool.can_have_backends && self.reported_at > SITE_STARTUP_TIMEOUT;
        if is_up {
            SiteState::Up
        } else if self.has_site_been_up || is_overdue {
            SiteState::Down
        } else {
            SiteState::Waiting
        }
    }
}

fn is_being_checked(pool: &PoolSnapshot) -> bool {
    let mut backends = pool.backends.iter();
    backends.any(|backend| backend.state == State::Unchecked)
}

fn describe_listener(bound: SocketAddr, published_port: Option<u16>) -> Listener {
    Listener {
        ip: Some(bound.ip()).filter(|ip| !ip.is_unspecified()),
        port: published_port.unwrap_or(bound.port()),
        is_secure: false,
    }
}

/// Describes the pool of a listener, and advances its `totals`.
fn describe_frontend(
    pool: &PoolSnapshot,
    published_port: Option<u16>,
    totals: &mut Totals,
    elapsed: Duration,
) -> Frontend {
    let counts = pool.responses.map(|responses| responses.counts);
    let counts = counts.unwrap_or_default();
    let current = Totals {
        responses: counts.iter().sum(),
        errors: counts[SERVER_ERRORS],
    };
    let previous = std::mem::replace(totals, current);
    // The first and the last report can follow their predecessors at once.
    let seconds = elapsed.as_secs_f64().max(1.0);

    let bound = pool.listen.parse();
    let listener = bound.map(|bound| describe_listener(bound, published_port));
    Frontend {
        listener: Listener {
            is_secure: pool.is_secure,
            ..listener.unwrap_or_default()
        },
        usable: pool.usable,
        backends: pool.backends.len(),
        requests_per_s: totals.responses.saturating_sub(previous.responses) as f64 / seconds,
        errors_per_s: totals.errors.saturating_sub(previous.errors) as f64 / seconds,
    }
}

fn describe_instance(instance: &InstanceStats<'_>) -> Instance {
    let history = instance.requests_per_second();
    let seconds = REPORT_INTERVAL.as_secs();
    let recent = history.iter().rev().take(seconds as usize);
    Instance {
        name: instance.label().to_owned(),
        state: instance.state().as_str().to_owned(),
        requests_per_s: recent.copied().map(f64::from).sum::<f64>() / seconds as f64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::Pool;
    use crate::stats::snapshot::{RouteSnapshot, pool_snapshot};

    fn any_addr() -> SocketAddr {
        SocketAddr::from(([0, 0, 0, 0], 80))
    }

    fn empty_pool() -> PoolSnapshot {
        let in_flight_max = 1;
        pool_snapshot(&Pool::for_service(in_flight_max), any_addr())
    }

    fn route(service: &str, usable: usize) -> PoolSnapshot {
        PoolSnapshot {
            route: Some(RouteSnapshot {
                path: format!("/{service}"),
                service: service.to_owned(),
            }),
            usable,
            ..empty_pool()
        }
    }

    /// The site's state and its number of services that are down, in each of a series of reports.
    fn site_states<const N: usize>(
        reports: [(Duration, Vec<PoolSnapshot>); N],
    ) -> [(SiteState, usize); N] {
        let mut builder = ReportBuilder::new(String::new(), any_addr(), PublishedPorts::default());
        reports.map(|(uptime, pools)| {
            let snapshot = Snapshot {
                host: String::new(),
                version: "1.2.3",
                uptime_s: uptime.as_secs(),
                draining: false,
                pools,
            };
            let site = builder.build(&snapshot, uptime).site.unwrap();
            (site.state, site.services_down)
        })
    }

    #[test]
    fn site_without_any_web_app_is_down_after_the_startup() {
        let states = site_states([
            (SITE_STARTUP_TIMEOUT / 2, vec![empty_pool()]),
            (SITE_STARTUP_TIMEOUT * 2, vec![empty_pool()]),
        ]);
        assert_eq!(states, [(SiteState::Waiting, 0), (SiteState::Down, 0)]);
    }

    #[test]
    fn site_with_only_routes_is_down_once_it_has_lost_all_instances() {
        let listener = || PoolSnapshot {
            can_have_backends: false,
            ..empty_pool()
        };
        let uptime = SITE_STARTUP_TIMEOUT * 2;

        let states = site_states([
            (uptime, vec![listener()]),
            (uptime, vec![listener(), route("a", 1), route("b", 0)]),
            (uptime, vec![listener()]),
        ]);
        assert_eq!(
            states,
            [
                (SiteState::Waiting, 0),
                (SiteState::Up, 1),
                (SiteState::Down, 0)
            ]
        );
    }
}

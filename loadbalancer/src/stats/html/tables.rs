//! The contents of the page's tables. Their markup is in `templates/_tables.html`.

use super::text::{RateChart, format_duration, format_latency};
use crate::backend::health::State;
use crate::stats::service::{InstanceStats, ServiceStats};
use crate::stats::snapshot::{BackendSnapshot, CheckSnapshot, PoolSnapshot};

/// Number of paths and of instances that are listed in a service's row. Its own page lists all.
const PATHS_SHOWN_MAX: usize = 4;
const INSTANCES_SHOWN_MAX: usize = 8;
/// Number of services without a path that are named.
const PATHLESS_SHOWN_MAX: usize = 20;

/// The counters that the page of a service shows, in total and for each path.
pub(super) const COUNTERS: &[Counter] = &[
    Counter::new("requests", |pool| pool.requests),
    Counter::new("cache hits", |pool| pool.cached),
    Counter::new("retries", |pool| pool.retries),
    Counter::new("not delivered", |pool| pool.undelivered),
    Counter::new("outcome unknown", |pool| pool.broken),
    Counter::new("rejected", |pool| pool.rejected),
];

/// A counter that every pool has.
pub(super) struct Counter {
    pub(super) label: &'static str,
    read: fn(&PoolSnapshot) -> u64,
}

impl Counter {
    const fn new(label: &'static str, read: fn(&PoolSnapshot) -> u64) -> Counter {
        Counter { label, read }
    }

    pub(super) fn of_pool(&self, pool: &PoolSnapshot) -> u64 {
        (self.read)(pool)
    }

    pub(super) fn of_service(&self, service: &ServiceStats<'_>) -> u64 {
        service.sum(self.read)
    }
}

/// The first items of a list, and the number of the others.
pub(super) struct Excerpt<T> {
    pub(super) shown: Vec<T>,
    pub(super) omitted: usize,
}

impl<T> Excerpt<T> {
    fn new(items: impl IntoIterator<Item = T>, shown_max: usize) -> Excerpt<T> {
        let mut items = items.into_iter();
        Excerpt {
            shown: items.by_ref().take(shown_max).collect(),
            omitted: items.count(),
        }
    }
}

/// The services that have no row, because no requests are routed to them.
pub(super) fn pathless_services(pool: &PoolSnapshot) -> Excerpt<&str> {
    Excerpt::new(pool.pathless.iter().map(String::as_str), PATHLESS_SHOWN_MAX)
}

/// The result of a health check.
pub(super) struct CheckCell<'a> {
    pub(super) class: &'static str,
    pub(super) text: &'a str,
    pub(super) latency: String,
    /// The instance whose check failed, in a row that stands for several.
    pub(super) instance: Option<&'a str>,
}

impl<'a> CheckCell<'a> {
    fn new(check: &'a CheckSnapshot) -> CheckCell<'a> {
        CheckCell {
            class: if check.good { "good" } else { "bad" },
            text: &check.text,
            latency: format_latency(check.latency_us),
            instance: None,
        }
    }

    fn of_service(service: &'a ServiceStats<'a>) -> Option<CheckCell<'a>> {
        let (instance, check) = service.most_relevant_check()?;
        Some(CheckCell {
            instance: (!check.good).then_some(instance.label()),
            ..CheckCell::new(check)
        })
    }
}

/// A service in the overview.
pub(super) struct ServiceRow<'a> {
    pub(super) name: &'a str,
    pub(super) paths: Excerpt<&'a str>,
    pub(super) up_count: usize,
    pub(super) instance_count: usize,
    /// `None` if the circuits of all paths are closed.
    pub(super) worst_circuit: Option<&'static str>,
    pub(super) instances: Excerpt<&'a InstanceStats<'a>>,
    pub(super) requests: u64,
    pub(super) rate: RateChart,
    pub(super) in_flight: u64,
    pub(super) errors: u64,
    pub(super) not_served: u64,
    pub(super) check: Option<CheckCell<'a>>,
}

impl<'a> ServiceRow<'a> {
    pub(super) fn new(name: &'a str, service: &'a ServiceStats<'a>) -> ServiceRow<'a> {
        let paths = service.pools.iter().filter_map(|pool| pool.path());

        let mut in_flight = 0;
        let mut errors = 0;
        for instance in &service.instances {
            in_flight += instance.sum(|backend| backend.in_flight as u64);
            errors += instance.sum(|backend| backend.errors);
        }

        ServiceRow {
            name,
            paths: Excerpt::new(paths, PATHS_SHOWN_MAX),
            up_count: service.up_count(),
            instance_count: service.instances.len(),
            worst_circuit: worst_circuit(service),
            instances: select_instances(service),
            requests: service.sum(|pool| pool.requests),
            rate: RateChart::new(&service.requests_per_second()),
            in_flight,
            errors,
            not_served: service.sum(|pool| pool.undelivered + pool.rejected),
            check: CheckCell::of_service(service),
        }
    }

    pub(super) fn state_class(&self) -> &'static str {
        match self.up_count {
            0 => "bad",
            up_count if up_count < self.instance_count => "notice",
            _ => "good",
        }
    }
}

/// The worst circuit among the paths of a service: open is worse than half open.
fn worst_circuit(service: &ServiceStats<'_>) -> Option<&'static str> {
    let circuits = service.pools.iter().map(|pool| pool.circuit);
    circuits
        .filter(|circuit| *circuit != "closed")
        .max_by_key(|circuit| *circuit == "open")
}

/// The instances that a service's row names. If there are too many, those that are up are omitted
/// first.
fn select_instances<'a>(service: &'a ServiceStats<'a>) -> Excerpt<&'a InstanceStats<'a>> {
    let mut instances: Vec<_> = service.instances.iter().collect();
    if instances.len() > INSTANCES_SHOWN_MAX {
        instances.sort_by_key(|instance| instance.state() == State::Up);
    }
    Excerpt::new(instances, INSTANCES_SHOWN_MAX)
}

/// A node or an instance, with its counters added up over all paths.
pub(super) struct InstanceRow<'a> {
    /// The backend that is in the worst state.
    pub(super) backend: &'a BackendSnapshot,
    pub(super) since: String,
    pub(super) requests: u64,
    pub(super) rate: RateChart,
    pub(super) in_flight: u64,
    pub(super) errors: u64,
    pub(super) retries: u64,
    pub(super) ejections: u64,
    pub(super) check: Option<CheckCell<'a>>,
}

impl<'a> InstanceRow<'a> {
    pub(super) fn new(instance: &InstanceStats<'a>) -> InstanceRow<'a> {
        let backend = instance.worst_backend;
        InstanceRow {
            backend,
            since: format_duration(backend.since_ms),
            requests: instance.sum(|stats| stats.requests),
            rate: RateChart::new(&instance.requests_per_second()),
            in_flight: instance.sum(|stats| stats.in_flight as u64),
            errors: instance.sum(|stats| stats.errors),
            retries: instance.sum(|stats| stats.retries),
            ejections: instance.sum(|stats| stats.ejections),
            check: backend.last_check.as_ref().map(CheckCell::new),
        }
    }

    /// The ID of the node's cluster, if the balancer serves another one.
    pub(super) fn wrong_cluster_id(&self) -> Option<&str> {
        let id = self.backend.cluster_id.as_deref();
        id.filter(|_| self.backend.state == State::WrongCluster)
    }
}

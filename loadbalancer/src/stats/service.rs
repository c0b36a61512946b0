//! A service as a whole. The balancer has a pool for each path, but people think of services and
//! their instances.

use std::collections::BTreeMap;

use super::snapshot::{BackendSnapshot, CheckSnapshot, PoolSnapshot};
use crate::backend::health::State;

/// The pools of one service, or the pool of a listener.
#[derive(Debug)]
pub(super) struct ServiceStats<'a> {
    /// Sorted by path.
    pub pools: Vec<&'a PoolSnapshot>,
    /// Sorted by name.
    pub instances: Vec<InstanceStats<'a>>,
}

/// A server, with its backend in each pool of the service.
#[derive(Debug)]
pub(super) struct InstanceStats<'a> {
    pub name: Option<&'a str>,
    /// The backend that is in the worst state.
    pub worst_backend: &'a BackendSnapshot,
    /// The path of that backend, if the others are in a better state.
    pub worst_path: Option<&'a str>,
    backends: Vec<&'a BackendSnapshot>,
}

/// The services that have paths, by name.
pub(super) fn group_by_service(pools: &[PoolSnapshot]) -> BTreeMap<&str, ServiceStats<'_>> {
    let mut by_service: BTreeMap<&str, Vec<&PoolSnapshot>> = BTreeMap::new();
    for pool in pools {
        if let Some(route) = &pool.route {
            by_service.entry(&route.service).or_default().push(pool);
        }
    }

    by_service
        .into_iter()
        .map(|(name, pools)| (name, ServiceStats::new(pools)))
        .collect()
}

impl<'a> ServiceStats<'a> {
    pub(super) fn new(mut pools: Vec<&'a PoolSnapshot>) -> ServiceStats<'a> {
        pools.sort_by_key(|pool| pool.path());

        let mut by_address: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for pool in &pools {
            for backend in &pool.backends {
                by_address
                    .entry(&backend.address)
                    .or_default()
                    .push((*pool, backend));
            }
        }

        let mut instances: Vec<_> = by_address
            .values()
            .filter_map(|backends| InstanceStats::new(backends))
            .collect();
        // Sort by the label without its trailing number, and then by length, so that `web-10` comes
        // after `web-9`.
        instances.sort_by_key(|instance| {
            (
                instance.label().trim_end_matches(char::is_numeric),
                instance.label().len(),
                instance.label(),
            )
        });
        ServiceStats { pools, instances }
    }

    /// The backends of a listener itself.
    pub(super) fn of_listener(pool: &'a PoolSnapshot) -> ServiceStats<'a> {
        ServiceStats::new(vec![pool])
    }

    pub(super) fn sum(&self, read_counter: impl Fn(&PoolSnapshot) -> u64) -> u64 {
        self.pools.iter().map(|pool| read_counter(pool)).sum()
    }

    /// Number of instances that are up on all their paths.
    pub(super) fn up_count(&self) -> usize {
        self.instances
            .iter()
            .filter(|instance| instance.state() == State::Up)
            .count()
    }

    /// The most relevant of the instances' last checks: a failed one if there is any. Draining
    /// instances come last, because they get no more requests.
    pub(super) fn most_relevant_check(&self) -> Option<(&InstanceStats<'a>, &'a CheckSnapshot)> {
        let checks = self
            .instances
            .iter()
            .filter_map(|instance| Some((instance, instance.worst_backend.last_check.as_ref()?)));
        checks.min_by_key(|(instance, check)| (instance.state() == State::Draining, check.good))
    }

    pub(super) fn requests_per_second(&self) -> Vec<u32> {
        sum_request_rates(self.pools.iter().flat_map(|pool| &pool.backends))
    }
}

impl<'a> InstanceStats<'a> {
    /// Combines the backends that have the same address. `None` if there are none.
    fn new(backends: &[(&'a PoolSnapshot, &'a BackendSnapshot)]) -> Option<InstanceStats<'a>> {
        // Among backends in equally bad states, choose the one that has been in its state longest.
        let (pool, worst) = backends
            .iter()
            .max_by_key(|(_, backend)| (severity(backend.state), backend.since_ms))?;
        let has_mixed_states = backends
            .iter()
            .any(|(_, backend)| backend.state != worst.state);

        Some(InstanceStats {
            name: pool.names.get(&worst.address).map(String::as_str),
            worst_backend: worst,
            worst_path: if has_mixed_states { pool.path() } else { None },
            backends: backends.iter().map(|(_, backend)| *backend).collect(),
        })
    }

    /// The instance's name, or else its address.
    pub(super) fn label(&self) -> &'a str {
        self.name.unwrap_or(&self.worst_backend.address)
    }

    pub(super) fn state(&self) -> State {
        self.worst_backend.state
    }

    pub(super) fn sum(&self, read_counter: impl Fn(&BackendSnapshot) -> u64) -> u64 {
        self.backends
            .iter()
            .map(|backend| read_counter(backend))
            .sum()
    }

    pub(super) fn requests_per_second(&self) -> Vec<u32> {
        sum_request_rates(self.backends.iter().copied())
    }
}

/// How bad a state is; higher is worse. `Draining` ranks lowest, because an instance that only
/// gives up one of its paths is not draining as a whole.
fn severity(state: State) -> u8 {
    match state {
        State::Draining => 0,
        State::Up => 1,
        State::Unchecked => 2,
        State::HalfOpen => 3,
        State::Ejected => 4,
        State::Down | State::WrongCluster => 5,
    }
}

/// Adds up the requests in each second. The histories end at the same time, but can differ in
/// length.
fn sum_request_rates<'a>(backends: impl Iterator<Item = &'a BackendSnapshot>) -> Vec<u32> {
    let mut newest_first: Vec<u32> = Vec::new();
    for backend in backends {
        let history = &backend.requests_per_second;
        newest_first.resize(newest_first.len().max(history.len()), 0);
        for (sum, value) in newest_first.iter_mut().zip(history.iter().rev()) {
            *sum = sum.saturating_add(*value);
        }
    }

    newest_first.reverse();
    newest_first
}

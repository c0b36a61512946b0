//! A service as a whole. The balancer has a pool for each path, but people think of services and
//! their instances.

use std::collections::BTreeMap;

use super::snapshot::{BackendSnapshot, CheckSnapshot, PoolSnapshot};
use crate::health::State;

/// The pools of one service, or the pool of a listener.
#[derive(Debug)]
pub(super) struct Service<'a> {
    /// Sorted by path.
    pub pools: Vec<&'a PoolSnapshot>,
    /// Sorted by name.
    pub instances: Vec<Instance<'a>>,
}

/// A server, with its backend in each pool of the service.
#[derive(Debug)]
pub(super) struct Instance<'a> {
    pub name: Option<&'a str>,
    /// The backend that is in the worst state, and its path if the others are better.
    pub worst: (&'a BackendSnapshot, Option<&'a str>),
    backends: Vec<&'a BackendSnapshot>,
}

/// The services that have paths, by name.
pub(super) fn services(pools: &[PoolSnapshot]) -> BTreeMap<&str, Service<'_>> {
    let mut all: BTreeMap<&str, Vec<&PoolSnapshot>> = BTreeMap::new();
    for pool in pools {
        if let Some(route) = &pool.route {
            all.entry(&route.service).or_default().push(pool);
        }
    }
    all.into_iter()
        .map(|(name, pools)| (name, Service::new(pools)))
        .collect()
}

impl<'a> Service<'a> {
    pub(super) fn new(mut pools: Vec<&'a PoolSnapshot>) -> Service<'a> {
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
            .filter_map(|all| Instance::new(all))
            .collect();
        // The length puts web-10 after web-9.
        instances.sort_by_key(|it| {
            (
                it.label().trim_end_matches(char::is_numeric),
                it.label().len(),
                it.label(),
            )
        });
        Service { pools, instances }
    }

    pub(super) fn sum(&self, value: impl Fn(&PoolSnapshot) -> u64) -> u64 {
        self.pools.iter().map(|pool| value(pool)).sum()
    }

    /// Number of instances that are up on all their paths.
    pub(super) fn up(&self) -> usize {
        self.instances
            .iter()
            .filter(|it| it.state() == State::Up)
            .count()
    }

    /// The last check that says most: a failed one if there is any.
    pub(super) fn last_check(&self) -> Option<(&Instance<'a>, &'a CheckSnapshot)> {
        let checks = self
            .instances
            .iter()
            .filter_map(|it| Some((it, it.worst.0.last_check.as_ref()?)));
        checks.min_by_key(|(instance, check)| (instance.state() == State::Draining, check.good))
    }

    pub(super) fn per_second(&self) -> Vec<u32> {
        per_second(self.pools.iter().flat_map(|pool| &pool.backends))
    }
}

impl<'a> Instance<'a> {
    fn new(all: &[(&'a PoolSnapshot, &'a BackendSnapshot)]) -> Option<Instance<'a>> {
        let (pool, worst) = all
            .iter()
            .max_by_key(|(_, it)| (severity(it.state), it.since_ms))?;
        let differs = all.iter().any(|(_, it)| it.state != worst.state);
        Some(Instance {
            name: pool.names.get(&worst.address).map(String::as_str),
            worst: (worst, pool.path().filter(|_| differs)),
            backends: all.iter().map(|(_, backend)| *backend).collect(),
        })
    }

    /// The instance's name, or else its address.
    pub(super) fn label(&self) -> &'a str {
        self.name.unwrap_or(&self.worst.0.address)
    }

    pub(super) fn state(&self) -> State {
        self.worst.0.state
    }

    pub(super) fn sum(&self, value: impl Fn(&BackendSnapshot) -> u64) -> u64 {
        self.backends.iter().map(|backend| value(backend)).sum()
    }

    pub(super) fn per_second(&self) -> Vec<u32> {
        per_second(self.backends.iter().copied())
    }
}

/// An instance that only gives up one of its paths is not draining as a whole.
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
fn per_second<'a>(backends: impl Iterator<Item = &'a BackendSnapshot>) -> Vec<u32> {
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

//! Makes sure that all nodes of a pool belong to the same cluster. Otherwise, clients would alternate between
//! different stores.
//!
//! The first cluster id that a node from a seed reports is chosen. It is kept as long as a seed has it, or a node from the
//! member list that is not down; then the id of another seed is chosen. (While no node of the cluster responds, the list
//! stays the same, and nodes that are gone for good would keep it.) A node's cluster id is compared before its first
//! successful health check counts, so nodes of other clusters never get a request.

use parking_lot::Mutex;

use crate::backend::Backend;
use crate::health::State;

/// The cluster that is served, once it is known.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    id: Mutex<Option<u64>>,
}

impl Cluster {
    /// The id of the cluster that is served.
    #[must_use]
    pub(crate) fn id(&self) -> Option<u64> {
        *self.id.lock()
    }

    /// Records the cluster id that a node reports; 0 means unknown. If no cluster has been chosen yet and the node
    /// comes from a seed, its cluster is chosen. Returns whether the id or the state of the node has changed.
    pub(crate) fn reported(&self, backend: &Backend, id: u64, is_seed: bool) -> bool {
        let mut served = self.id.lock();
        let is_new_id = backend.set_cluster_id(id);
        if served.is_none() && is_seed && id != 0 {
            *served = Some(id);
            tracing::info!(backend = %backend.addr, cluster_id = %format_args!("{id:x}"), "cluster chosen");
        }
        judge(backend, *served, is_new_id) || is_new_id
    }

    /// Chooses the cluster of another seed if no backend belongs to the current one any more. Returns whether the
    /// cluster has changed. `backends` yields each backend and whether it comes from a seed.
    pub(crate) fn choose<'a>(&self, backends: impl Iterator<Item = (&'a Backend, bool)> + Clone) -> bool {
        let mut served = self.id.lock();
        let before = *served;
        let of_seed = backends
            .clone()
            .find_map(|(b, is_seed)| b.cluster_id().filter(|_| is_seed));
        let is_kept = |id: u64| {
            let mut own = backends.clone().filter(|(b, _)| b.cluster_id() == Some(id));
            own.any(|(b, is_seed)| is_seed || of_seed.is_none() || b.state().0 != State::Down)
        };
        if served.is_none_or(|id| !is_kept(id)) {
            *served = of_seed;
            if *served != before
                && let Some(id) = *served
            {
                tracing::info!(cluster_id = %format_args!("{id:x}"), "cluster chosen");
            }
        }
        for (backend, _) in backends {
            judge(backend, *served, false);
        }
        *served != before
    }
}

/// Excludes a node of another cluster, or admits it again. Returns whether this changed its state.
fn judge(backend: &Backend, served: Option<u64>, is_new_id: bool) -> bool {
    let (reported, served) = match (backend.cluster_id(), served) {
        (Some(reported), Some(served)) if reported != served => (reported, served),
        _ => return backend.set_foreign(false),
    };
    let changed = backend.set_foreign(true);
    if changed || is_new_id {
        tracing::warn!(
            backend = %backend.addr,
            cluster_id = %format_args!("{reported:x}"),
            served = %format_args!("{served:x}"),
            "the node belongs to another cluster: sending it no requests. If that cluster replaces the served one, restart \
             the balancer"
        );
    }
    changed
}

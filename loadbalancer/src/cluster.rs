//! Makes sure that all nodes of a pool belong to the same cluster. Otherwise, clients would alternate between
//! different stores.
//!
//! The cluster of the first healthy seed is chosen. Until a node is healthy, the choice is provisional, and follows the
//! largest number of seeds. Another cluster takes over if it has a majority of the seeds and no node of the chosen one
//! responds, or if the chosen one has neither a seed nor a node that is up. A node's cluster id is compared before its
//! first successful health check counts, so nodes of other clusters never get a request.

use parking_lot::Mutex;

use crate::backend::Backend;
use crate::health::State;

/// The cluster that is served, once it is known.
#[derive(Debug, Default)]
pub(crate) struct Cluster {
    choice: Mutex<Choice>,
}

#[derive(Debug, Default)]
struct Choice {
    id: Option<u64>,
    /// Whether a healthy node has confirmed a choice.
    is_confirmed: bool,
}

impl Choice {
    fn set(&mut self, id: Option<u64>) {
        if std::mem::replace(&mut self.id, id) != id
            && let Some(id) = id
        {
            tracing::info!(cluster_id = %format_args!("{id:x}"), "cluster chosen");
        }
        self.is_confirmed &= id.is_some();
    }
}

impl Cluster {
    /// The id of the cluster that is served.
    #[must_use]
    pub(crate) fn id(&self) -> Option<u64> {
        self.choice.lock().id
    }

    /// Whether a healthy node has confirmed the choice.
    #[must_use]
    pub(crate) fn is_confirmed(&self) -> bool {
        self.choice.lock().is_confirmed
    }

    /// Records the cluster id that a healthy node reports; 0 means unknown. If the node comes from a seed, its cluster
    /// replaces a provisional choice. Returns whether the id or the state of the node has changed.
    pub(crate) fn reported(&self, backend: &Backend, id: u64, is_seed: bool) -> bool {
        let mut choice = self.choice.lock();
        let is_new_id = backend.set_cluster_id(id);
        if !choice.is_confirmed && is_seed && id != 0 {
            choice.set(Some(id));
        }
        choice.is_confirmed |= choice.id == Some(id);
        judge(backend, choice.id, is_new_id) || is_new_id
    }

    /// Reviews the choice, and excludes the nodes of other clusters. `backends` yields each backend and whether it comes
    /// from a seed.
    pub(crate) fn choose<'a>(&self, backends: impl Iterator<Item = (&'a Backend, bool)> + Clone) {
        let mut choice = self.choice.lock();
        let seeds = backends.clone().filter(|(_, is_seed)| *is_seed);
        let seeds: Vec<Option<u64>> = seeds.map(|(backend, _)| backend.cluster_id()).collect();
        let favorite = seeds
            .iter()
            .flatten()
            .copied()
            .max_by_key(|id| count(&seeds, *id));

        let mut own = backends
            .clone()
            .filter(|(backend, _)| backend.cluster_id() == choice.id);
        let is_kept = match (choice.id, favorite) {
            (Some(_), None) => own.next().is_some(),
            (Some(id), Some(favorite)) if choice.is_confirmed => {
                // A survivor without a quorum may have the only data, while wiped nodes have formed an empty cluster.
                let has_survivor = own
                    .clone()
                    .any(|(backend, _)| backend.last_check().is_some_and(|check| check.has_response));
                let has_majority = count(&seeds, favorite) * 2 > seeds.len();
                let is_outvoted = count(&seeds, id) == 0 || (has_majority && !has_survivor);
                !is_outvoted || own.any(|(backend, _)| backend.state().0 != State::Down)
            }
            _ => false,
        };
        if !is_kept {
            choice.set(favorite);
        }

        for (backend, _) in backends {
            judge(backend, choice.id, false);
        }
    }
}

/// How many seeds belong to a cluster.
fn count(seeds: &[Option<u64>], id: u64) -> usize {
    seeds.iter().filter(|seed| **seed == Some(id)).count()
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
            "the node belongs to another cluster: sending it no requests. That cluster takes over once it has most of the \
             seeds and no node of the served one responds"
        );
    }
    changed
}

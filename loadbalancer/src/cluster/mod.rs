//! Makes sure that all nodes of a pool belong to the same cluster. Otherwise, clients would
//! alternate between different stores.
//!
//! The cluster of the first healthy seed is chosen. Until a node is healthy, the choice is
//! provisional, and follows the largest number of seeds. Another cluster takes over if it has a
//! majority of the seeds and no node of the chosen one responds, or if the chosen one has neither a
//! seed nor a node that is up. A node's cluster id is compared before its first successful health
//! check counts, so nodes of other clusters never get a request.
//!
//! A cluster id can be derived from the nodes' flags. If a cluster has moved and its old machines
//! start with empty disks, they form a second one with the same id. Nodes that have no member in
//! common with the chosen cluster are therefore excluded too, until none of its nodes responds.
//! Nodes that have served at the same time as the chosen cluster stay excluded even then, see
//! [`crate::cluster::terms`].
//!
//! A *seed* is a node address from the balancer's configuration. A *copy* is a second cluster with
//! the same cluster and member IDs, which `TermTracker` recognizes because it serves in another
//! term at the same time.

pub(crate) mod members;
pub(crate) mod terms;

use parking_lot::Mutex;

use crate::backend::health::State;
use crate::backend::{Backend, LastCheck};
use crate::cluster::terms::TermTracker;

/// The cluster that is served, once it is known.
#[derive(Debug, Default)]
pub(crate) struct ClusterSelector {
    choice: Mutex<ClusterChoice>,
}

#[derive(Debug, Default)]
struct ClusterChoice {
    id: Option<u64>,
    /// Whether a healthy node has confirmed a choice.
    is_confirmed: bool,
    /// The member ids that a healthy node of this cluster has last reported.
    members: Vec<u64>,
    term_tracker: TermTracker,
}

impl ClusterChoice {
    /// Chooses a cluster. `None` drops the choice together with its confirmation. A direct switch
    /// to another cluster stays confirmed.
    fn set_id(&mut self, id: Option<u64>) {
        if self.id != id {
            self.id = id;
            self.members.clear();
            if let Some(id) = id {
                tracing::info!(cluster_id = %format_args!("{id:x}"), "cluster chosen");
            }
        }
        self.is_confirmed &= id.is_some();
    }

    /// Whether a node with the chosen cluster id lists one of the known members. `None` if there is
    /// nothing to compare.
    fn shares_member_with(&self, backend: &Backend) -> Option<bool> {
        let reported_members = backend.members.lock();
        if backend.cluster_id() != self.id || reported_members.is_empty() || self.members.is_empty()
        {
            return None;
        }
        Some(reported_members.iter().any(|id| self.members.contains(id)))
    }

    fn has_other_id(&self, backend: &Backend) -> bool {
        let ids = backend.cluster_id().zip(self.id);
        ids.is_some_and(|(reported, served)| reported != served)
    }

    fn has_other_members(&self, backend: &Backend) -> bool {
        self.shares_member_with(backend) == Some(false)
    }

    /// Whether a node must get no requests, because it belongs to another cluster or to a copy.
    fn excludes(&self, backend: &Backend) -> bool {
        self.has_other_id(backend)
            || self.has_other_members(backend)
            || self.term_tracker.is_in_other_cluster(backend.addr)
    }

    /// Lets a cluster with the same id take over if no node of the chosen one responds.
    fn switch_members_if_unreachable<'a>(
        &mut self,
        mut backends: impl Iterator<Item = &'a Backend> + Clone,
    ) {
        let has_responsive_node = backends.clone().any(|backend| {
            // A node that has not been checked yet may still respond.
            let responds = backend.last_check().is_none_or(|check| check.has_response);
            let is_in_chosen_cluster =
                self.shares_member_with(backend) == Some(true) && !self.excludes(backend);
            is_in_chosen_cluster && (responds || health_state(backend) != State::Down)
        });
        if has_responsive_node {
            return;
        }

        let successor = backends.find(|backend| {
            self.has_other_members(backend)
                && !self.term_tracker.is_in_other_cluster(backend.addr)
                && backend.last_check().is_some_and(|check| check.passed)
        });
        if let Some(successor) = successor {
            tracing::warn!(backend = %successor.addr, "switching to a cluster with the same id and other members");
            self.members.clone_from(&successor.members.lock());
        }
    }
}

impl ClusterSelector {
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

    /// Records the cluster id that a healthy node reports; 0 means unknown. If the node comes from
    /// a seed, its cluster replaces a provisional choice. Returns whether the id or the state of
    /// the node has changed.
    pub(crate) fn record_cluster_id(
        &self,
        backend: &Backend,
        id: u64,
        is_seed: bool,
        check: &LastCheck,
    ) -> bool {
        let mut choice = self.choice.lock();
        let is_new_id = backend.set_cluster_id(id);
        if !choice.is_confirmed && is_seed && id != 0 {
            choice.set_id(Some(id));
        }
        choice.is_confirmed |= choice.id == Some(id);

        // Follow changes of the membership, but only as reported by a node that certainly belongs
        // to the chosen cluster.
        let lists_members = !backend.members.lock().is_empty();
        let may_be_other_cluster =
            choice.excludes(backend) || choice.term_tracker.has_conflicting_term(check);
        if lists_members && choice.id == Some(id) && !may_be_other_cluster {
            choice.members.clone_from(&backend.members.lock());
        }

        update_exclusion(backend, &choice, is_new_id) || is_new_id
    }

    /// Records the term in a node's health check. Returns whether the state of the node has
    /// changed.
    pub(crate) fn record_check(&self, backend: &Backend, check: &LastCheck) -> bool {
        let mut choice = self.choice.lock();
        if choice.has_other_id(backend) {
            choice.term_tracker.remove(backend.addr);
        } else {
            let has_other_members = choice.has_other_members(backend);
            choice
                .term_tracker
                .record(backend.addr, check, has_other_members);
        }
        let is_new_id = false;
        update_exclusion(backend, &choice, is_new_id)
    }

    /// Whether a successful check must not bring a node up yet, because the node may belong to a
    /// copy. A node that is up stays up, so that an election interrupts nothing.
    pub(crate) fn should_defer_check(&self, backend: &Backend, check: &LastCheck) -> bool {
        let choice = self.choice.lock();
        matches!(health_state(backend), State::Unchecked | State::Down)
            && choice.term_tracker.has_conflicting_term(check)
    }

    /// Decides again which cluster is served, and excludes the nodes of other clusters. `backends`
    /// yields each backend and whether it comes from a seed.
    pub(crate) fn choose<'a>(&self, backends: impl Iterator<Item = (&'a Backend, bool)> + Clone) {
        let mut choice = self.choice.lock();
        let seeds = backends.clone().filter(|(_, is_seed)| *is_seed);
        // `None` for a seed that has not reported an id.
        let seed_cluster_ids: Vec<Option<u64>> =
            seeds.map(|(backend, _)| backend.cluster_id()).collect();
        let most_common_id = seed_cluster_ids
            .iter()
            .flatten()
            .copied()
            .max_by_key(|id| count_seeds(&seed_cluster_ids, *id));

        let mut chosen_nodes = backends
            .clone()
            .filter(|(backend, _)| backend.cluster_id() == choice.id && !choice.excludes(backend));
        let keeps_choice = match (choice.id, most_common_id) {
            // No seed has reported an id, so the choice lasts while one of its nodes is known.
            (Some(_), None) => chosen_nodes.next().is_some(),
            (Some(id), Some(most_common_id)) if choice.is_confirmed => {
                // A node of the chosen cluster that responds outweighs a majority of the seeds.
                // Even without a quorum it may have the only data, while wiped nodes have formed an
                // empty cluster.
                let has_responsive_node = chosen_nodes.clone().any(|(backend, _)| {
                    backend.last_check().is_some_and(|check| check.has_response)
                });
                let most_common_has_majority =
                    count_seeds(&seed_cluster_ids, most_common_id) * 2 > seed_cluster_ids.len();
                let has_no_seed = count_seeds(&seed_cluster_ids, id) == 0;
                let is_outvoted = has_no_seed || (most_common_has_majority && !has_responsive_node);
                // Even an outvoted cluster stays chosen until all of its nodes are down.
                !is_outvoted
                    || chosen_nodes.any(|(backend, _)| health_state(backend) != State::Down)
            }
            // There is no choice yet, or a provisional one, which follows the seeds.
            _ => false,
        };
        if !keeps_choice {
            choice.set_id(most_common_id);
        }
        choice.switch_members_if_unreachable(backends.clone().map(|(backend, _)| backend));

        // Terms are compared only among nodes that may have the chosen cluster id.
        let comparable = backends
            .clone()
            .filter(|(backend, _)| !choice.has_other_id(backend));
        let comparable: Vec<_> = comparable.map(|(backend, _)| backend.addr).collect();
        choice.term_tracker.retain(&comparable);

        for (backend, _) in backends {
            let is_new_id = false;
            update_exclusion(backend, &choice, is_new_id);
        }
    }
}

fn health_state(backend: &Backend) -> State {
    let (state, _since) = backend.state();
    state
}

/// How many seeds belong to a cluster.
fn count_seeds(seed_cluster_ids: &[Option<u64>], id: u64) -> usize {
    seed_cluster_ids
        .iter()
        .filter(|reported| **reported == Some(id))
        .count()
}

/// Excludes a node of another cluster, or admits it again. Returns whether this changed its state.
/// `is_new_id` says that the node has just reported another cluster id, which is logged even if it
/// was excluded before.
fn update_exclusion(backend: &Backend, choice: &ClusterChoice, is_new_id: bool) -> bool {
    if !choice.excludes(backend) {
        return backend.set_wrong_cluster(false);
    }

    let changed = backend.set_wrong_cluster(true);
    if changed || is_new_id {
        tracing::warn!(
            backend = %backend.addr,
            cluster_id = %format_args!("{:x}", backend.cluster_id().unwrap_or(0)),
            served = %format_args!("{:x}", choice.id.unwrap_or(0)),
            has_other_members = choice.has_other_members(backend),
            has_other_history = choice.term_tracker.is_in_other_cluster(backend.addr),
            "the node belongs to another cluster: sending it no requests. If that cluster replaces the served one and \
             the balancer does not switch to it, restart the balancer with only its nodes as seeds"
        );
    }
    changed
}

//! Whether the cluster is a primary or a standby, according to the locally applied state.
//!
//! A `Source` is the cluster that this one replicates; a primary has none. A fenced former primary
//! has its successor as its source.

use kv_core::{RevisionSkip, Role, Source};

use crate::node::Node;

impl Node {
    pub(crate) fn role(&self) -> Role {
        self.inner.store.with_state(kv_core::State::role)
    }

    /// Whether the cluster copies another one and waits to be promoted.
    pub(crate) fn is_standby(&self) -> bool {
        self.role() != Role::Primary
    }

    /// Whether the cluster only looks like a standby, until it has skipped revisions.
    pub(crate) fn has_pending_skip(&self) -> bool {
        let source = self.inner.store.with_state(|state| state.source().copied());
        RevisionSkip::is_pending(source)
    }

    /// Whether the cluster is new, and is about to become a standby. A write would make it a second
    /// primary instead.
    pub(crate) fn is_becoming_standby(&self) -> bool {
        // `--standby-of` names the cluster to replicate.
        self.inner.has_standby_of_flag
            && self
                .inner
                .store
                .with_state(|state| state.role() == Role::Primary && state.is_unused())
    }

    /// Whether the standby has copied only part of a full backup. See [`Role::Seeding`].
    pub(crate) fn is_seeding(&self) -> bool {
        matches!(self.role(), Role::Seeding { .. })
    }

    /// Whether this cluster was the primary until another one took over.
    pub(crate) fn is_superseded(&self) -> bool {
        is_fenced(*self.inner.source.borrow())
    }

    /// Resolves once [`Node::is_superseded`].
    pub(crate) async fn wait_until_superseded(&self) {
        self.wait_for_source(is_fenced).await;
    }

    /// Whether this cluster was the primary, and does not follow its successor. Its watches would
    /// never see another write.
    pub(crate) fn is_retired(&self) -> bool {
        self.is_retired_given_source(*self.inner.source.borrow())
    }

    /// Resolves once [`Node::is_retired`].
    pub(crate) async fn wait_until_retired(&self) {
        self.wait_for_source(|source| self.is_retired_given_source(source))
            .await;
    }

    /// A former primary cannot follow before its successor has taken over, or after it has
    /// diverged.
    fn is_retired_given_source(&self, source: Option<Source>) -> bool {
        let cannot_follow =
            source.is_some_and(|source| source.awaits_successor() || source.has_diverged());
        is_fenced(source) && (!self.inner.has_standby_of_flag || cannot_follow)
    }

    /// Resolves once the cluster's replication source satisfies `condition`.
    pub(super) async fn wait_for_source(&self, condition: impl Fn(Option<Source>) -> bool) {
        let mut source = self.inner.source.clone();
        // An error means that Raft has stopped, so the source will never change.
        if source.wait_for(|source| condition(*source)).await.is_err() {
            std::future::pending().await
        }
    }
}

fn is_fenced(source: Option<Source>) -> bool {
    source.is_some_and(|source| source.is_fenced())
}

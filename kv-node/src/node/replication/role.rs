//! Whether the cluster is a primary or a standby, according to the locally applied state.

use kv_core::{Source, State};

use crate::node::Node;

/// Whether a standby has only a part of a full backup, which is no state that its source ever had.
pub(super) fn is_seeding(state: &State) -> bool {
    state
        .source()
        .is_some_and(|source| state.revision() < source.backup_revision)
}

impl Node {
    /// Whether the cluster copies another one and waits to be promoted.
    pub(crate) fn is_standby(&self) -> bool {
        self.inner.store.with_state(|state| state.source().is_some())
    }

    /// Whether the cluster is new, and is about to become a standby. A write would make it a second primary instead.
    pub(crate) fn awaits_source(&self) -> bool {
        self.inner.is_to_follow
            && self
                .inner
                .store
                .with_state(|state| state.source().is_none() && state.is_unused())
    }

    /// See [`is_seeding`].
    pub(crate) fn is_seeding(&self) -> bool {
        self.inner.store.with_state(is_seeding)
    }

    /// Whether it was the primary until another cluster took over.
    pub(crate) fn is_superseded(&self) -> bool {
        is_fenced(*self.inner.source.borrow())
    }

    /// Resolves once [`Node::is_superseded`].
    pub(crate) async fn superseded(&self) {
        self.until_source(is_fenced).await;
    }

    /// Resolves once what the cluster is a standby of meets a condition.
    pub(super) async fn until_source(&self, condition: impl Fn(Option<Source>) -> bool) {
        let mut source = self.inner.source.clone();
        // Raft has stopped, so nothing will change.
        if source.wait_for(|source| condition(*source)).await.is_err() {
            std::future::pending().await
        }
    }
}

fn is_fenced(source: Option<Source>) -> bool {
    source.is_some_and(|source| source.is_fenced())
}

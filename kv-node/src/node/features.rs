//! Feature gates, which keep a node from using features that other members do not support.

use kv_core::{LogCommand, Outcome};
use tokio::time::Instant;

use super::{Node, ProposeError};
use crate::format::protocol::{Feature, PROTOCOL};

/// Why a feature is refused. Clients recognize the text.
pub(crate) const NOT_UPGRADED: &str = kv_proto::internals::messages::NOT_UPGRADED;

impl Node {
    /// Whether all members are known to speak the protocol of this build or a later one, and
    /// none is limited to an older one by `--compatible-with`.
    pub fn members_are_upgraded(&self) -> bool {
        self.inner.releases.cluster_version() >= PROTOCOL
    }

    /// Whether the cluster's version of the protocol includes a feature.
    pub(crate) fn may_use(&self, feature: Feature) -> bool {
        self.inner.releases.all_members_support(feature)
    }

    /// Like [`Node::may_use`], but brings this node's view of the members up to date before it
    /// refuses. The last of them may just have been upgraded.
    pub(crate) async fn may_use_after_poll(&self, feature: Feature) -> bool {
        if !self.may_use(feature) {
            let deadline = Instant::now() + self.limits().request_timeout;
            // Without a leader, the members that this node knows decide.
            let _ = self.members_barrier(deadline).await;
            self.inner.releases.poll_members().await;
        }
        self.may_use(feature)
    }

    /// Proposes any command and waits until it is applied, but only if this node leads in `term`.
    ///
    /// # Errors
    /// [`ProposeError::NotUnderstood`] if a member may be unable to apply it, and
    /// [`ProposeError::NoLeader`] if this node does not lead in that term.
    pub(crate) async fn propose_as_leader(
        &self,
        command: &LogCommand<'_>,
        term: u64,
        deadline: Instant,
    ) -> Result<Outcome, ProposeError> {
        if Feature::required_for_command(command).is_some_and(|feature| !self.may_use(feature)) {
            return Err(ProposeError::NotUnderstood);
        }

        self.inner
            .proposer
            .propose_as_leader(command, term, deadline)
            .await
    }
}

//! Feature gates, which keep a node from using features that other members do not support.

use kv_core::{Outcome, internals::LogCommand};
use tokio::time::Instant;

use super::{Node, ProposeError};
use crate::format::protocol::{Feature, PROTOCOL};

/// Why a feature is refused. Clients recognize the text.
pub(crate) const NOT_UPGRADED: &str = kv_proto::internals::messages::NOT_UPGRADED;

/// The oldest store format that supports standby replication.
const STANDBY_STORE_FORMAT_MIN: u32 = 4;

impl Node {
    /// Whether all members are known to speak the protocol of this build or a later one, and
    /// none is limited to an older one by `--compatible-with`.
    pub fn members_are_upgraded(&self) -> bool {
        self.inner.releases.common_version() >= PROTOCOL
    }

    /// Whether the releases of the members allow a feature.
    pub(crate) fn may_use(&self, feature: Feature) -> bool {
        let releases = &self.inner.releases;
        match feature {
            // Undo, revert and import. An older member applies them correctly, only slowly, so a
            // member that is down is no reason to refuse them.
            Feature::Rewrites => releases.all_responding_members_support(feature),
            // A member that is down must not block a failover. This is safe, because an older
            // store is upgraded to the required format only once all members have the feature.
            Feature::Standby => {
                kv_store::internals::format(self.store()) >= STANDBY_STORE_FORMAT_MIN
                    && releases.all_responding_members_support(feature)
            }
            // An existing cluster configuration proves that all members had the feature, so a
            // member that is down does not block changes to it. `serial` counts those changes.
            Feature::ClusterConfig => {
                self.inner.cluster_config.borrow().serial > 0
                    || releases.all_members_support(feature)
            }
            // A restored cluster signs its auth tokens with a random salt, which earlier releases
            // ignore.
            Feature::TokenSalt => {
                if !releases.all_responding_members_support(feature) {
                    return false;
                }
                // Once there is a salt, only responding members count. All nodes must decide alike,
                // and a restarted node does not remember the releases of the others.
                if self.shared_token_salt().is_some() {
                    return true;
                }
                // A member that has never responded does not prevent the creation of a salt. One
                // that is known to lack the feature does, even while it is down.
                !releases.is_known_unsupported(feature)
            }
            // While quotas are enforced, every write already needs the feature, so a member that is
            // down does not block changes to them.
            Feature::PrefixQuotas => {
                self.inner.space.enforces_prefix_quotas() || releases.all_members_support(feature)
            }
            _ => releases.all_members_support(feature),
        }
    }

    /// Like [`Node::may_use`], but asks the members before it refuses. They may have started or
    /// been upgraded since the last periodic poll.
    pub(crate) async fn may_use_after_poll(&self, feature: Feature) -> bool {
        if !self.may_use(feature) {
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

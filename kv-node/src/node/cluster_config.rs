//! Reads and amends the cluster's [`ClusterConfig`].

use std::time::Duration;

use kv_archive::internals::ParentHistory;
use kv_core::{
    Caller, Command, Source, StandbyChange,
    internals::{Amendment, Epoch, Lineage, LogCommand, Role},
};
use tokio::time::Instant;

use super::{Node, ProposeError, features::NOT_UPGRADED};
use crate::format::{
    protocol::Feature,
    types::{AppliedClusterConfig, ClusterConfig},
};

/// Timeout for applying an entry. It is long because entries can be large, and no client waits for
/// them.
const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the cluster has not applied a change of its configuration or its role.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotApplied {
    #[error("{NOT_UPGRADED}")]
    NotUpgraded,
    #[error("this cluster does not take the change: {0}")]
    Propose(ProposeError),
    #[error(transparent)]
    Refused(#[from] kv_core::Error),
}

impl From<ProposeError> for NotApplied {
    fn from(error: ProposeError) -> NotApplied {
        match error {
            ProposeError::NotUnderstood => NotApplied::NotUpgraded,
            error => NotApplied::Propose(error),
        }
    }
}

impl AppliedClusterConfig {
    /// A compare-and-set entry that applies `change`. It fails if another amendment is applied
    /// first.
    pub(crate) fn amended(
        &self,
        command: Option<Command>,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Amendment {
        let mut cluster_config = ClusterConfig::clone(self);
        if cluster_config.serial == 0 {
            cluster_config.incarnation = rand::random();
        }
        cluster_config.serial += 1;
        change(&mut cluster_config);
        Amendment {
            expected: self.bytes.clone(),
            cluster_config: cluster_config.encode(),
            command,
        }
    }

    /// The entry that fences a cluster that has `role`. It fails if the cluster has been promoted
    /// since this cluster configuration.
    pub(crate) fn fenced(&self, role: Role, fence: Command) -> Amendment {
        self.amended(Some(fence), |cluster_config| {
            // Clear the fields that remain from the cluster's last promotion.
            if role == Role::Primary {
                cluster_config.is_forcing = false;
                cluster_config.fallback = None;
            }
        })
    }
}

/// Wraps a standby change in a command that the node itself issues.
pub(super) fn own(change: StandbyChange) -> Command {
    Command::Standby(change).by(Caller::Node)
}

impl Node {
    /// The locally applied cluster configuration. It is never older than the state of the store.
    pub(crate) fn cluster_config(&self) -> AppliedClusterConfig {
        self.inner.cluster_config.borrow().clone()
    }

    /// Whether all members understand a cluster configuration.
    pub(crate) fn may_amend(&self) -> bool {
        self.may_use(Feature::ClusterConfig)
    }

    /// Proposes an entry and waits until it is applied, if this node still leads in a term: a
    /// change of an earlier leader must not follow those of a later one.
    pub(super) async fn apply_in_term(
        &self,
        term: u64,
        logged: &LogCommand<'_>,
    ) -> Result<(), NotApplied> {
        let outcome = self
            .propose_as_leader(logged, term, Instant::now() + APPLY_TIMEOUT)
            .await?;
        Ok(outcome.result.map(drop)?)
    }

    /// Applies a standby change, atomically with a cluster configuration amendment if all members
    /// support cluster configurations.
    pub(super) async fn change_role(
        &self,
        term: u64,
        change: StandbyChange,
        amend: impl FnOnce(&mut ClusterConfig),
    ) -> Result<(), NotApplied> {
        let command = own(change);
        let logged = if self.may_amend() {
            LogCommand::Amend(self.cluster_config().amended(Some(command), amend))
        } else {
            LogCommand::Copy {
                command,
                authors: Vec::new(),
            }
        };
        self.apply_in_term(term, &logged).await
    }

    /// Stops the writes of this cluster, unless it has been promoted since `seen` was its
    /// configuration.
    pub(super) async fn fence_self(
        &self,
        term: u64,
        seen: &AppliedClusterConfig,
        fence: Source,
    ) -> Result<(), NotApplied> {
        let command = own(StandbyChange::redirect(fence));
        let logged = if self.may_amend() {
            LogCommand::Amend(seen.fenced(self.role(), command))
        } else {
            LogCommand::Copy {
                command,
                authors: Vec::new(),
            }
        };
        self.apply_in_term(term, &logged).await
    }

    /// Whether this cluster's data came from another cluster, as far as this node can tell without
    /// a cluster configuration.
    pub(super) fn is_descendant(&self) -> bool {
        self.inner.restored.is_some()
            || self.inner.is_to_follow
            || Epoch::from_revision(self.store().revision()) > Epoch::FIRST
    }

    /// Records a primary's lineage in the cluster configuration, unless it is already recorded or
    /// cannot be yet. Works on any member.
    pub(crate) async fn found_history(&self) -> Result<(), NotApplied> {
        loop {
            let seen = self.cluster_config();
            match self.found_history_under(&seen).await {
                // Another amendment came first.
                Err(NotApplied::Refused(_)) if self.cluster_config() != seen => {}
                founded => return founded,
            }
        }
    }

    async fn found_history_under(&self, seen: &AppliedClusterConfig) -> Result<(), NotApplied> {
        if seen.history.is_some()
            || !self.may_amend()
            || self.role() != Role::Primary
            || self.awaits_source()
        {
            return Ok(());
        }
        let revision = self.store().revision();
        let founded = Lineage::new(self.lineage_id().unwrap_or_else(rand::random), revision);
        let history = match &self.inner.restored {
            Some(ParentHistory {
                lineage: Some(parent),
                revision,
            }) => founded.forked_from(Some(parent), *revision, false),
            _ if self.is_descendant() => founded.forked_from(None, revision, false),
            _ => founded,
        };
        let amendment = seen.amended(None, |cluster_config| {
            cluster_config.history = Some(history)
        });
        let deadline = Instant::now() + self.limits().request_timeout;
        let outcome = self
            .inner
            .proposer
            .propose_amendment(amendment, deadline)
            .await?;
        Ok(outcome.result.map(drop)?)
    }
}

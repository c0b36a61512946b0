//! Reads and amends the cluster's [`ClusterConfig`].
//!
//! The configuration is replicated, and holds the archive, encryption and standby settings, and the
//! lineage (the field `history`).
//!
//! A primary is fenced by giving it a `Source`.

use std::time::Duration;

use kv_archive::ParentHistory;
use kv_core::{
    Amendment, Caller, Command, Epoch, Lineage, LogCommand, Role, Source, StandbyChange,
    StandbyError,
};
use tokio::time::Instant;

use super::{Node, ProposeError, features::NOT_UPGRADED};
use crate::format::{
    protocol::Feature,
    types::{AppliedClusterConfig, ClusterConfig},
};

/// Timeout for applying an entry. It is long because entries can be large, and no client waits for
/// them.
pub(super) const APPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the cluster has not applied a change of its configuration or its role.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigChangeError {
    #[error("{NOT_UPGRADED}")]
    NotUpgraded,
    #[error("this cluster does not take the change: {0}")]
    Propose(ProposeError),
    #[error("an earlier change of this cluster's configuration was still being applied")]
    Overtaken,
    #[error(transparent)]
    Refused(#[from] kv_core::Error),
}

impl ConfigChangeError {
    /// The error for an entry that the state machine has refused.
    ///
    /// The state machine reports an outdated amendment as a competing cutover. But an amendment
    /// without a command has merely lost to another one, such as that of a cancelled replication
    /// step, which a slow disk applies late.
    fn from_refusal(log_command: &LogCommand<'_>, error: kv_core::Error) -> ConfigChangeError {
        match (log_command, error) {
            (
                LogCommand::Amend(Amendment { command: None, .. }),
                kv_core::Error::Standby(StandbyError::OtherCutover),
            ) => ConfigChangeError::Overtaken,
            _ => ConfigChangeError::Refused(error),
        }
    }
}

impl From<ProposeError> for ConfigChangeError {
    fn from(error: ProposeError) -> ConfigChangeError {
        match error {
            ProposeError::NotUnderstood => ConfigChangeError::NotUpgraded,
            error => ConfigChangeError::Propose(error),
        }
    }
}

impl AppliedClusterConfig {
    /// A compare-and-set entry that applies `change`. It fails if another amendment is applied
    /// first.
    pub(crate) fn prepare_amendment(&self, change: impl FnOnce(&mut ClusterConfig)) -> Amendment {
        self.prepare_amendment_with_command(None, change)
    }

    /// Like [`Self::prepare_amendment`], and atomically applies `command` to the store, if there is
    /// one.
    pub(crate) fn prepare_amendment_with_command(
        &self,
        command: Option<Command>,
        change: impl FnOnce(&mut ClusterConfig),
    ) -> Amendment {
        let mut cluster_config = ClusterConfig::clone(self);
        // `serial` counts the amendments. The first one picks the incarnation, a random ID by which
        // an archive recognizes its writer.
        if cluster_config.serial == 0 {
            cluster_config.incarnation = rand::random();
        }
        cluster_config.serial += 1;
        cluster_config.lease_checkpoint_term_id = None;
        change(&mut cluster_config);

        Amendment {
            expected: self.bytes.clone(),
            cluster_config: cluster_config.encode(),
            command,
        }
    }

    /// The entry that fences a cluster that has `role`. It fails if the configuration has changed
    /// since `self` was read, as it does when the cluster is promoted.
    pub(crate) fn prepare_fence(&self, role: Role, fence: Command) -> Amendment {
        self.prepare_amendment_with_command(Some(fence), |cluster_config| {
            if role == Role::Primary {
                forget_last_promotion(cluster_config);
            }
        })
    }
}

/// Clears the fields that remain from a primary's last promotion: whether it was being forced, and
/// the revision to fall back to while a full backup was copied.
pub(super) fn forget_last_promotion(cluster_config: &mut ClusterConfig) {
    cluster_config.is_forcing = false;
    cluster_config.fallback = None;
}

/// Wraps a standby change in a command that the node itself issues.
pub(super) fn standby_command(change: StandbyChange) -> Command {
    Command::Standby(change).by(Caller::Node)
}

/// The log entry for a standby command in a cluster whose members do not all support amendments.
/// Such commands travel in the same kind of entry as the data that a standby copies.
fn without_amendment(command: Command) -> LogCommand<'static> {
    LogCommand::Copy {
        command,
        authors: Vec::new(),
    }
}

impl Node {
    /// The locally applied cluster configuration. It is never older than the state of the store.
    pub(crate) fn cluster_config(&self) -> AppliedClusterConfig {
        self.inner.cluster_config.borrow().clone()
    }

    /// The ID of the lineage in the cluster's configuration, once it has one.
    pub(crate) fn recorded_lineage_id(&self) -> Option<u64> {
        let config = self.cluster_config();
        config.history.as_ref().map(|lineage| lineage.id)
    }

    /// Whether all members understand a cluster configuration.
    pub(crate) fn can_amend_config(&self) -> bool {
        self.may_use(Feature::ClusterConfig)
    }

    /// Proposes an entry and waits until it is applied, if this node still leads in `term`. A
    /// change from an earlier leader must not be applied after those from a later one.
    pub(super) async fn propose_and_wait_in_term(
        &self,
        term: u64,
        log_command: &LogCommand<'_>,
    ) -> Result<(), ConfigChangeError> {
        let outcome = self
            .propose_as_leader(log_command, term, Instant::now() + APPLY_TIMEOUT)
            .await?;
        let result = outcome.result.map(drop);
        result.map_err(|error| ConfigChangeError::from_refusal(log_command, error))
    }

    /// Applies a standby change, atomically with a cluster configuration amendment if all members
    /// support cluster configurations.
    pub(super) async fn apply_standby_change(
        &self,
        term: u64,
        change: StandbyChange,
        amend: impl FnOnce(&mut ClusterConfig),
    ) -> Result<(), ConfigChangeError> {
        let log_command = self.prepare_standby_change(change, amend);
        self.propose_and_wait_in_term(term, &log_command).await
    }

    /// The entry that [`Node::apply_standby_change`] applies.
    pub(super) fn prepare_standby_change(
        &self,
        change: StandbyChange,
        amend: impl FnOnce(&mut ClusterConfig),
    ) -> LogCommand<'static> {
        let command = standby_command(change);
        if self.can_amend_config() {
            LogCommand::Amend(
                self.cluster_config()
                    .prepare_amendment_with_command(Some(command), amend),
            )
        } else {
            without_amendment(command)
        }
    }

    /// Stops the writes of this cluster by making `successor` its source. Fails if the cluster has
    /// been promoted since `current_config` was read.
    pub(super) async fn fence_self(
        &self,
        term: u64,
        current_config: &AppliedClusterConfig,
        successor: Source,
    ) -> Result<(), ConfigChangeError> {
        let command = standby_command(StandbyChange::redirect(successor));
        let log_command = if self.can_amend_config() {
            LogCommand::Amend(current_config.prepare_fence(self.role(), command))
        } else {
            without_amendment(command)
        };
        self.propose_and_wait_in_term(term, &log_command).await
    }

    /// Whether this cluster's data came from another cluster, as far as this node can tell without
    /// a cluster configuration.
    pub(super) fn has_data_from_another_cluster(&self) -> bool {
        self.inner.restored_from.is_some()
            || self.inner.has_standby_of_flag
            || Epoch::from_revision(self.store().revision()) > Epoch::FIRST
    }

    /// Records a primary's lineage in the cluster configuration, unless it is already recorded or
    /// cannot be yet. Works on any member.
    pub(crate) async fn ensure_lineage(&self) -> Result<(), ConfigChangeError> {
        loop {
            let current_config = self.cluster_config();
            match self.try_record_lineage(&current_config).await {
                // Another amendment came first.
                Err(ConfigChangeError::Refused(_)) if self.cluster_config() != current_config => {}
                result => return result,
            }
        }
    }

    /// One attempt of `ensure_lineage`. The lineage of a cluster whose data came from another one
    /// is recorded as a fork of that cluster's.
    async fn try_record_lineage(
        &self,
        current_config: &AppliedClusterConfig,
    ) -> Result<(), ConfigChangeError> {
        if current_config.history.is_some()
            || !self.can_amend_config()
            || self.role() != Role::Primary
            || self.is_becoming_standby()
        {
            return Ok(());
        }

        let revision = self.store().revision();
        let new_lineage = Lineage::new(self.lineage_id().unwrap_or_else(rand::random), revision);
        let is_forced = false;
        let lineage = match &self.inner.restored_from {
            Some(ParentHistory {
                lineage: Some(parent),
                revision,
                ..
            }) => new_lineage.forked_from(Some(parent), *revision, is_forced),
            _ if self.has_data_from_another_cluster() => {
                let unknown_parent = None;
                new_lineage.forked_from(unknown_parent, revision, is_forced)
            }
            _ => new_lineage,
        };

        let amendment = current_config
            .prepare_amendment(|cluster_config| cluster_config.history = Some(lineage));
        let deadline = Instant::now() + self.limits().request_timeout;
        let outcome = self
            .inner
            .proposer
            .propose_amendment(amendment, deadline)
            .await?;
        Ok(outcome.result.map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_amendment_with_a_command_reports_another_cutover() {
        let refuse = |command| {
            let amendment = LogCommand::Amend(Amendment {
                expected: "outdated".into(),
                cluster_config: "new".into(),
                command,
            });
            ConfigChangeError::from_refusal(&amendment, StandbyError::OtherCutover.into())
        };

        assert!(matches!(refuse(None), ConfigChangeError::Overtaken));
        let abandon = standby_command(StandbyChange::Abandon { id: 1 });
        assert!(matches!(
            refuse(Some(abandon)),
            ConfigChangeError::Refused(_)
        ));
    }
}

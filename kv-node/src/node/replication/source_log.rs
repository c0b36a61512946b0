//! Detects a rollback of a standby's source by the terms of its Raft log.
//!
//! Revisions do not show every rollback: a compaction erases them, and leases, users and roles have
//! none. So a primary describes its log in each answer. The standby stores the last entry before it
//! copies anything, and expects that entry in all later answers.
//!
//! Members answer after a read barrier, so lag cannot explain a missing entry. A source that is a
//! standby describes no log, because it recovers from a rollback by copying again. Neither do
//! releases up to 0.1.4.
//!
//! A standby shares its lineage with its source. An incarnation is a random number that identifies
//! the Raft log of one cluster. The lineage and the incarnation are in the replicated cluster
//! configuration, which log entries called amendments change. Its field `disputed` names a lineage
//! in which the standby and its source have different writes.

#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;

use kv_backup::{LogTerms, Term};
use kv_core::{Evidence, Lineage, LogCommand, State};
use serde::{Deserialize, Serialize};

use super::{copy::StandbyLeader, error::ReplicationError};
use crate::{format::types::CopiedPosition, node::Node};

/// The JSON in [`kv_proto::copies::HISTORY_HEADER`]. Earlier releases read it as a plain lineage.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SourceHistory {
    #[serde(flatten)]
    pub(super) lineage: Lineage,
    /// `None` if the source describes no log, for example because it is a standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    log: Option<SourceLog>,
    /// Whether the source encrypts its archive and backups. Releases before 0.2.0 do not say.
    #[serde(default)]
    pub(super) is_encrypted: bool,
}

/// The applied part of a primary's log. A term's ID is a random number that its leader chose.
#[derive(Clone, Serialize, Deserialize)]
struct SourceLog {
    incarnation: u64,
    /// The number, first index and ID of each term. Field names would make the header too large for
    /// common proxies.
    terms: Vec<(u64, u64, Option<u64>)>,
    last_index: u64,
}

impl SourceLog {
    fn new(incarnation: u64, log: &LogTerms, from_index: u64) -> SourceLog {
        // Start at the term that contains `from_index`.
        let first = log
            .terms
            .iter()
            .rposition(|term| term.first_index <= from_index);
        let terms = log.terms.iter().skip(first.unwrap_or(0));
        SourceLog {
            incarnation,
            terms: terms
                .map(|term| (term.number, term.first_index, term.id))
                .collect(),
            last_index: log.last_index,
        }
    }

    fn terms(&self) -> LogTerms {
        let terms = self.terms.iter().map(|&(number, first_index, id)| Term {
            number,
            first_index,
            id,
        });
        LogTerms {
            terms: terms.collect(),
            last_index: self.last_index,
        }
    }
}

impl SourceHistory {
    /// Describes this node's cluster, without the terms that end before `from_index`. `None` until
    /// it has a lineage.
    pub(crate) fn from_node(node: &Node, from_index: u64) -> Option<SourceHistory> {
        let terms = node.applied_terms().filter(|_| !node.is_standby());
        let cluster_config = node.cluster_config();
        Some(SourceHistory {
            lineage: cluster_config.history.clone()?,
            log: terms.map(|terms| SourceLog::new(cluster_config.incarnation, &terms, from_index)),
            is_encrypted: cluster_config.is_encrypted,
        })
    }

    pub(super) fn parse(header: Option<&[u8]>) -> Result<Option<SourceHistory>, ReplicationError> {
        let parsed = header.map(serde_json::from_slice).transpose();
        parsed.map_err(|_| ReplicationError::UnreadableChanges)
    }

    /// The source's last applied entry; `None` if the source describes no log.
    pub(super) fn position(&self) -> Option<CopiedPosition> {
        let log = self.log.as_ref()?;
        Some(CopiedPosition {
            incarnation: log.incarnation,
            promotions: self.lineage.promotions,
            entry: log.terms().end()?,
            is_lost: false,
        })
    }

    /// Whether the source still has the entry at an earlier position.
    pub(super) fn compare_position(&self, position: CopiedPosition) -> Evidence {
        test_only_bug!("source-rollback-forgotten" => return Evidence::Inconclusive);
        // The source has been a standby since `position` was stored. If it was rolled back during
        // that time, it copied the lost data again before its promotion, so a missing log entry
        // does not prove a loss.
        if self.lineage.promotions > position.promotions {
            return Evidence::Inconclusive;
        }
        match &self.log {
            Some(log) if log.incarnation == position.incarnation => {
                log.terms().check_contains(position.entry)
            }
            _ => Evidence::Inconclusive,
        }
    }
}

impl StandbyLeader<'_> {
    /// Fails if the source has lost the stored position, and keeps failing until the source shows
    /// it again.
    pub(super) async fn check_source_log(
        self,
        source: Option<&SourceHistory>,
    ) -> Result<(), ReplicationError> {
        let current_config = self.node.cluster_config();
        let (Some(position), Some(local_lineage), Some(source)) = (
            current_config.copied_position,
            &current_config.history,
            source,
        ) else {
            return Ok(());
        };
        // Another lineage is rejected anyway, and an empty standby has nothing to lose.
        if local_lineage.id != source.lineage.id || self.node.store().with_state(State::is_unused) {
            return Ok(());
        }

        let was_lost = position.is_lost && current_config.disputed == Some(local_lineage.id);
        let is_lost = match source.compare_position(position) {
            Evidence::Contradicts => true,
            Evidence::Confirms => false,
            Evidence::Inconclusive => was_lost,
        };

        if is_lost != was_lost {
            let amendment = current_config.prepare_amendment(|cluster_config| {
                cluster_config.copied_position = Some(CopiedPosition {
                    is_lost,
                    ..position
                });
                // The dispute remains even if the entry is back, because an earlier release may
                // have copied more without storing its position. It ends only when the source shows
                // the last revision of the standby.
                cluster_config.disputed = Some(local_lineage.id);
            });
            self.node
                .propose_and_wait_in_term(self.term, &LogCommand::Amend(amendment))
                .await?;
        }

        if is_lost {
            Err(ReplicationError::SourceHasOtherHistory)
        } else {
            Ok(())
        }
    }

    /// Stores the position of a source that has passed [`StandbyLeader::check_source_log`]. Call it
    /// before the copy, so that no crash leaves data beyond the stored position.
    pub(super) async fn store_source_position(
        self,
        source: Option<&SourceHistory>,
    ) -> Result<(), ReplicationError> {
        let position = source.and_then(SourceHistory::position);
        let current_config = self.node.cluster_config();
        if position.is_none()
            || position == current_config.copied_position
            || !self.node.can_amend_config()
        {
            return Ok(());
        }

        let amendment = current_config
            .prepare_amendment(|cluster_config| cluster_config.copied_position = position);
        Ok(self
            .node
            .propose_and_wait_in_term(self.term, &LogCommand::Amend(amendment))
            .await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INCARNATION: u64 = 7;
    const OTHER_INCARNATION: u64 = 8;

    /// A source whose log ends at index 30. Each term is `(number, first index, ID)`.
    fn source(incarnation: u64, terms: &[(u64, u64, Option<u64>)]) -> SourceHistory {
        let lineage_id = u64::MAX;
        let revision = 9;
        let parent = None;
        let is_forced = false;
        SourceHistory {
            lineage: Lineage::new(lineage_id, revision).forked_from(parent, revision, is_forced),
            log: Some(SourceLog {
                incarnation,
                terms: terms.to_vec(),
                last_index: 30,
            }),
            is_encrypted: false,
        }
    }

    #[test]
    fn only_another_entry_in_the_same_cluster_is_a_rollback() {
        let first_term = (1, 1, Some(11));
        let position = source(INCARNATION, &[first_term]).position().unwrap();

        for (incarnation, terms, expected) in [
            (INCARNATION, vec![first_term], Evidence::Confirms),
            // Entry 30 belongs to another term now.
            (
                INCARNATION,
                vec![first_term, (2, 30, Some(22))],
                Evidence::Contradicts,
            ),
            // Term 1 has another ID, so it was repeated after a rollback.
            (INCARNATION, vec![(1, 1, Some(12))], Evidence::Contradicts),
            // Another cluster's log, a term without an ID, and unknown terms prove nothing.
            (
                OTHER_INCARNATION,
                vec![(1, 1, Some(12))],
                Evidence::Inconclusive,
            ),
            (INCARNATION, vec![(1, 1, None)], Evidence::Inconclusive),
            (INCARNATION, vec![], Evidence::Inconclusive),
        ] {
            assert_eq!(
                source(incarnation, &terms).compare_position(position),
                expected,
                "{terms:?}"
            );
        }
    }

    #[test]
    fn a_later_promotion_makes_the_position_obsolete() {
        let position = source(INCARNATION, &[(1, 1, Some(11))]).position().unwrap();
        let mut promoted = source(INCARNATION, &[(1, 1, Some(12))]);
        // The source has handed over to another cluster, and has taken over again.
        promoted.lineage.promotions += 2;
        assert_eq!(promoted.compare_position(position), Evidence::Inconclusive);
    }

    #[test]
    fn release_0_1_4_and_this_one_read_each_others_headers() {
        let current = source(INCARNATION, &[(1, 1, Some(11))]);
        let header = serde_json::to_vec(&current).unwrap();
        assert_eq!(
            serde_json::from_slice::<Lineage>(&header).unwrap(),
            current.lineage
        );

        let header = serde_json::to_vec(&current.lineage).unwrap();
        let earlier = SourceHistory::parse(Some(&header)).unwrap().unwrap();
        assert_eq!(earlier.lineage, current.lineage);
        assert_eq!(
            earlier.compare_position(current.position().unwrap()),
            Evidence::Inconclusive
        );
    }
}

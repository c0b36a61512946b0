//! A cluster's role in standby replication. [`Source`] stores the role as sentinel values, which
//! only this module decodes.
//!
//! `Source::cutover` stores the promotion in progress. `ERA_REVISIONS` is the length of an epoch,
//! which the public API calls an era.

use crate::{ERA_REVISIONS, Source, State};

/// The `Source::cutover` while no promotion is in progress.
const NO_CUTOVER: u64 = 0;
/// The `Source::cluster_id` of a standby that has not reached its source yet.
const UNKNOWN_CLUSTER_ID: u64 = 0;

/// The number of a span of `ERA_REVISIONS` revisions. A later epoch proves a skip, but a skip can
/// stay in its epoch. Where lineages are known, they decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch(pub i64);

impl Epoch {
    /// The epoch of a cluster that has never skipped revisions.
    pub const FIRST: Epoch = Epoch(0);

    /// The epoch of a revision.
    pub fn from_revision(revision: i64) -> Epoch {
        Epoch(revision / ERA_REVISIONS)
    }

    /// The revision with which the epoch begins.
    pub fn first_revision(self) -> i64 {
        self.0 * ERA_REVISIONS
    }
}

/// The replicated state of a cluster, as far as failover is concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The cluster accepts writes.
    Primary,
    /// A new standby that has not reached its source yet.
    SourceUnknown,
    /// The standby has copied part of a full backup, so its data is not a state that the source
    /// ever had.
    Seeding {
        /// The ID of the source.
        source_id: u64,
        /// The revision of the backup.
        backup_revision: i64,
    },
    /// The standby applies the changes of its source.
    Following {
        /// The ID of the source.
        source_id: u64,
        /// The revision of the last backup that it has copied; 0 for none.
        backup_revision: i64,
    },
    /// A primary that has stopped its writes for a successor, which may still lack some.
    Fenced {
        /// The ID of the successor.
        successor_id: u64,
        /// Identifies the successor's attempt at a promotion.
        token: u32,
    },
    /// A former primary that has seen its successor take over, and follows it.
    Succeeded {
        /// The ID of the successor.
        successor_id: u64,
    },
    /// A former primary that was replaced by force. It may have writes that its successor lacks, so
    /// it cannot follow.
    Diverged {
        /// The ID of the successor.
        successor_id: u64,
    },
}

impl Role {
    /// Decodes the role from the stored source and the current revision of a cluster.
    pub fn from_source(source: Option<Source>, revision: i64) -> Role {
        let Some(source) = source else {
            return Role::Primary;
        };

        let id = source.cluster_id;
        let backup_revision = source.backup_revision;
        if source.has_diverged() {
            Role::Diverged { successor_id: id }
        } else if source.awaits_successor() {
            // The token is stored in `backup_revision`, counting down from the value for token 0.
            let token_0_encoding = Source::fenced(id, 0).backup_revision;
            let token = (token_0_encoding - backup_revision) as u32;
            Role::Fenced {
                successor_id: id,
                token,
            }
        } else if backup_revision < 0 {
            // The only other negative sentinel is that of `Source::succeeded`.
            Role::Succeeded { successor_id: id }
        } else if id == UNKNOWN_CLUSTER_ID {
            Role::SourceUnknown
        } else if revision < backup_revision {
            Role::Seeding {
                source_id: id,
                backup_revision,
            }
        } else {
            Role::Following {
                source_id: id,
                backup_revision,
            }
        }
    }

    /// Encodes the role, with no promotion in progress. A primary has no source, and gives `None`.
    pub fn to_source(self) -> Option<Source> {
        let standby = |cluster_id, backup_revision| Source {
            cluster_id,
            backup_revision,
            cutover: NO_CUTOVER,
        };

        match self {
            Role::Primary => None,
            Role::SourceUnknown => Some(standby(UNKNOWN_CLUSTER_ID, 0)),
            Role::Seeding {
                source_id,
                backup_revision,
            } => Some(standby(source_id, backup_revision)),
            Role::Following {
                source_id,
                backup_revision,
            } => Some(standby(source_id, backup_revision)),
            Role::Fenced {
                successor_id,
                token,
            } => Some(Source::fenced(successor_id, token)),
            Role::Succeeded { successor_id } => Some(Source::succeeded(successor_id)),
            Role::Diverged { successor_id } => Some(Source::diverged(successor_id)),
        }
    }

    /// The ID of the cluster that it follows, or that has taken over from it. `None` for a primary,
    /// and for a standby that does not know the ID yet.
    pub fn remote_cluster_id(self) -> Option<u64> {
        self.to_source()
            .map(|source| source.cluster_id)
            .filter(|id| *id != UNKNOWN_CLUSTER_ID)
    }
}

/// A promotion that an operator has asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Promotion {
    /// A promotion that waits for the primary's last write, with the ID of the attempt, which is
    /// not 0.
    Planned(u64),
    /// A promotion that proceeds without the primary.
    Forced,
}

impl Promotion {
    /// The promotion that is in progress.
    pub fn from_source(source: Option<Source>) -> Option<Promotion> {
        match source?.cutover {
            NO_CUTOVER => None,
            Source::FORCED => Some(Promotion::Forced),
            id => Some(Promotion::Planned(id)),
        }
    }

    /// The value of `Source::cutover` for this promotion.
    pub fn id(self) -> u64 {
        match self {
            Promotion::Planned(id) => id,
            Promotion::Forced => Source::FORCED,
        }
    }
}

impl State {
    /// The role of the cluster that has this state.
    pub fn role(&self) -> Role {
        Role::from_source(self.source().copied(), self.revision())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REVISION: i64 = 50;

    fn roles() -> impl Strategy<Value = Role> {
        let token = prop_oneof![Just(0), Just(u32::MAX), any::<u32>()];
        (1..=u64::MAX, token, 0..=REVISION).prop_flat_map(|(id, token, past_revision)| {
            let future_revision = REVISION + 1 + past_revision;
            prop::sample::select(vec![
                Role::Primary,
                Role::SourceUnknown,
                Role::Seeding {
                    source_id: id,
                    backup_revision: future_revision,
                },
                Role::Following {
                    source_id: id,
                    backup_revision: past_revision,
                },
                Role::Fenced {
                    successor_id: id,
                    token,
                },
                Role::Succeeded { successor_id: id },
                Role::Diverged { successor_id: id },
            ])
        })
    }

    proptest! {
        #[test]
        fn role_and_promotion_round_trip_through_the_source(role in roles(), id in 1..Source::FORCED) {
            for promotion in [None, Some(Promotion::Planned(id)), Some(Promotion::Forced)] {
                let cutover = promotion.map_or(NO_CUTOVER, Promotion::id);
                let source = role.to_source().map(|source| Source { cutover, ..source });
                prop_assert_eq!(Role::from_source(source, REVISION), role);
                // A primary has no source in which to store a promotion.
                let expected = promotion.filter(|_| role != Role::Primary);
                prop_assert_eq!(Promotion::from_source(source), expected);
            }
        }
    }
}

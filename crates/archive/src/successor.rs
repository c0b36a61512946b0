//! Fencing through the archive: how a standby that only knows the archive tells the cluster behind
//! it to stop accepting writes.
//!
//! A cluster's `Source` names the cluster that it follows or that has fenced it; a primary has
//! none. A `PrimaryTerm` is the period in which one cluster is the primary, not a Raft term.

use kv_core::{PrimaryTerm, Source};
use serde::{Deserialize, Serialize};

use crate::{Archive, ArchiveError};

/// A cluster that takes over from that of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Successor {
    /// The successor waits for the primary's last write, see [`Source::fenced`].
    Waiting {
        /// The successor's cluster ID.
        cluster_id: u64,
        /// Identifies this attempt to take over.
        token: u32,
    },
    /// The successor has taken over by force.
    Forced {
        /// The successor's cluster ID.
        cluster_id: u64,
        /// The successor's first revision after the takeover.
        revision: i64,
    },
}

impl Successor {
    /// The source that a cluster with this source must adopt to be fenced; `None` if it needs no
    /// change. `revision` is the one at which its lineage began, or without one the current one.
    pub fn fence(self, revision: i64, source: Option<Source>) -> Option<Source> {
        match self {
            Successor::Waiting { cluster_id, token } => {
                let fence = Source::fenced(cluster_id, token);
                // A primary has no source, and is always fenced. A cluster that already follows the
                // successor still needs the token of this attempt, which the successor waits for.
                let needs_fence = source.is_none_or(|current| {
                    let follows_successor = current.cluster_id == cluster_id;
                    let is_taking_over = current.cutover != 0;
                    current != fence
                        && follows_successor
                        && !is_taking_over
                        && !current.has_diverged()
                });
                needs_fence.then_some(fence)
            }
            // Only a primary from before the takeover is fenced. A cluster that was rebuilt from
            // its successor can have the old ID, but it has a later revision.
            Successor::Forced {
                cluster_id,
                revision: takeover_revision,
            } => (source.is_none() && revision < takeover_revision)
                .then(|| Source::diverged(cluster_id)),
        }
    }
}

fn successor_object_name(timeline: u32) -> String {
    format!("{timeline:04}/successor")
}

/// The contents of a timeline's object `successor`, which asks its primary to stop writing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fence {
    /// Who takes over.
    pub successor: Successor,
    /// The term of the primary to fence. The object can outlast its attempt, and must not stop a
    /// later primary. Release 0.1.2 neither writes nor reads this.
    pub primary_term: Option<PrimaryTerm>,
}

impl Fence {
    /// Stores the primary term as the field `tenure` inside the variant, where 0.1.2 ignores it.
    fn to_json(self) -> String {
        let mut json = serde_json::json!(self.successor);
        if let Some(fields) = json
            .as_object_mut()
            .and_then(|variants| variants.values_mut().next())
            && let Some(primary_term) = self.primary_term
        {
            fields["tenure"] = serde_json::json!(primary_term);
        }
        json.to_string()
    }

    fn from_json(bytes: &[u8]) -> Option<Fence> {
        let json: serde_json::Value = serde_json::from_slice(bytes).ok()?;
        let variant_fields = json.as_object()?.values().next()?;
        Some(Fence {
            successor: Successor::deserialize(&json).ok()?,
            primary_term: Option::deserialize(&variant_fields["tenure"]).ok()?,
        })
    }
}

impl Archive {
    /// The successor of a timeline, if it has one.
    ///
    /// # Errors
    /// [`ArchiveError::Store`]; [`ArchiveError::Damaged`] if its object cannot be read.
    pub async fn successor(&self, timeline: u32) -> Result<Option<Successor>, ArchiveError> {
        Ok(self
            .read_fence(timeline)
            .await?
            .map(|fence| fence.successor))
    }

    /// Like [`Archive::successor`], but also returns the primary term that the fence applies to.
    pub async fn read_fence(&self, timeline: u32) -> Result<Option<Fence>, ArchiveError> {
        let name = successor_object_name(timeline);
        let Some(json) = self.get(&name).await? else {
            return Ok(None);
        };

        match Fence::from_json(&json) {
            Some(fence) => Ok(Some(fence)),
            None => Err(self.damage_error(
                &name,
                "cannot be read, so it is unknown whether another cluster has taken over",
            )),
        }
    }

    /// Names the successor of a timeline. `None` removes the current one.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn set_successor(
        &self,
        timeline: u32,
        successor: Option<Successor>,
    ) -> Result<(), ArchiveError> {
        let fence = successor.map(|successor| Fence {
            successor,
            primary_term: None,
        });
        self.set_fence(timeline, fence).await
    }

    /// Like [`Archive::set_successor`], but can limit the fence to one primary term.
    pub async fn set_fence(&self, timeline: u32, fence: Option<Fence>) -> Result<(), ArchiveError> {
        match fence {
            Some(fence) => {
                self.put(&successor_object_name(timeline), fence.to_json().into())
                    .await
            }
            None => self.delete(vec![successor_object_name(timeline)]).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_0_1_2_and_this_one_read_each_others_fences() {
        let successor = Successor::Waiting {
            cluster_id: 7,
            token: 9,
        };
        let legacy_json = br#"{"waiting":{"cluster_id":7,"token":9}}"#;
        assert_eq!(
            Fence::from_json(legacy_json),
            Some(Fence {
                successor,
                primary_term: None
            })
        );

        let fence = Fence {
            successor,
            primary_term: Some(PrimaryTerm {
                history: u64::MAX,
                promotions: 2,
            }),
        };
        assert_eq!(Fence::from_json(fence.to_json().as_bytes()), Some(fence));
        assert_eq!(serde_json::from_str(&fence.to_json()).ok(), Some(successor));
        assert_eq!(Fence::from_json(&legacy_json[..20]), None);
    }
}

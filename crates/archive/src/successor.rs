//! Fencing through the archive: how a standby that only knows the archive tells the cluster behind it to stop accepting writes.

use kv_core::{ERA_REVISIONS, Source};
use serde::{Deserialize, Serialize};

use crate::{Archive, ArchiveError};

/// A cluster that takes over from that of a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Successor {
    /// It waits for the last write, see [`Source::fenced`].
    Waiting {
        /// Its ID.
        cluster_id: u64,
        /// Names the attempt.
        token: u32,
    },
    /// It has taken over by force.
    Forced {
        /// Its ID.
        cluster_id: u64,
        /// Its first revision since.
        revision: i64,
    },
}

impl Successor {
    /// How a cluster at this revision and with this source has to be fenced, if it has to.
    pub fn fence(self, revision: i64, source: Option<Source>) -> Option<Source> {
        match self {
            Successor::Waiting { cluster_id, token } => {
                let fence = Source::fenced(cluster_id, token);
                let is_free = |own: Source| {
                    own != fence && own.cluster_id == cluster_id && own.cutover == 0 && !own.has_diverged()
                };
                source.is_none_or(is_free).then_some(fence)
            }
            // A cluster that has been built again from its successor can have the same ID as before.
            Successor::Forced {
                cluster_id,
                revision: since,
            } => (source.is_none() && revision < since).then(|| Source::diverged(cluster_id)),
        }
    }
}

fn name_of(timeline: u32) -> String {
    format!("{timeline:04}/successor")
}

impl Archive {
    /// The successor of a timeline, if it has one.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn successor(&self, timeline: u32) -> Result<Option<Successor>, ArchiveError> {
        let found = self.get(&name_of(timeline)).await?;
        Ok(found.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Names the successor of a timeline, or none.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn set_successor(
        &self,
        timeline: u32,
        successor: Option<Successor>,
    ) -> Result<(), ArchiveError> {
        match successor.map(|successor| serde_json::json!(successor).to_string()) {
            Some(json) => self.put(&name_of(timeline), json.into()).await,
            None => self.delete(vec![name_of(timeline)]).await,
        }
    }

    /// Makes a cluster at this revision the successor of all timelines of earlier eras.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn replace_earlier(&self, cluster_id: u64, revision: i64) -> Result<(), ArchiveError> {
        let revision = revision - revision % ERA_REVISIONS;
        if revision == 0 {
            return Ok(());
        }
        for timeline in self.timelines().await? {
            let is_earlier = timeline.head.is_some_and(|head| head.to.revision < revision);
            if is_earlier && timeline.replaced_by.is_none() {
                let successor = Successor::Forced { cluster_id, revision };
                self.set_successor(timeline.number, Some(successor)).await?;
            }
        }
        Ok(())
    }
}

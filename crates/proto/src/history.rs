//! The JSON of `GET /v1/history` and `GET /v1/revision`: who changed which keys, and when.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::rewrite::Change;

/// A page of the history of some keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct History {
    /// The current revision.
    pub revision: i64,
    /// The oldest revision that is not compacted; 0 before the first compaction. Below it, only the
    /// last write of each key that existed at that revision is retained.
    pub compacted: i64,
    /// The revisions that wrote any of the keys, newest first.
    pub revisions: Vec<Revision>,
    /// The `until` parameter for the next page, if there are older revisions.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<i64>,
}

/// What one revision did to the keys that were asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Revision {
    /// The revision number.
    pub revision: i64,
    /// The time of the write in RFC 3339, if known.
    pub time: Option<String>,
    /// The time of the write in milliseconds since 1970, if known.
    pub unix_ms: Option<u64>,
    /// Who wrote it.
    pub author: Author,
    /// The undo, revert or import that wrote it; `None` for an ordinary write.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rewrite: Option<Mark>,
    /// Number of keys that it created.
    pub created: usize,
    /// Number of existing keys that it wrote.
    pub updated: usize,
    /// Number of keys that it deleted.
    pub deleted: usize,
    /// The changes of the first keys that it wrote, in order. They have values only if those were
    /// asked for, and are not compacted.
    pub changes: Vec<Change>,
}

/// Marks a revision as written by an undo, revert or import.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Mark {
    /// `undo`, `revert` or `import`.
    pub action: String,
    /// The revision that was undone, or reverted to. Missing if the values came from elsewhere.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,
    /// If the operation was split over several revisions: the revision that was current before its
    /// first part. It is the same for all parts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part_of: Option<i64>,
}

/// In words, such as `undo of 1433, in parts`.
impl fmt::Display for Mark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.action)?;
        if let Some(revision) = self.revision {
            let preposition = if self.action == "undo" { "of" } else { "to" };
            write!(f, " {preposition} {revision}")?;
        }
        if self.part_of.is_some() {
            f.write_str(", in parts")?;
        }
        Ok(())
    }
}

/// Who wrote a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Author {
    /// `client`, `lease` if one has expired, `node`, or `unknown`.
    pub kind: String,
    /// The user of a client that has authenticated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The address of a client. Only administrators get it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The address of the proxy that reported `address`. Any client can claim to be a proxy, so
    /// only this address can be trusted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub through: Option<String>,
    /// The ID of the lease, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<String>,
}

/// The author in words, such as `ada from 10.0.0.9 through 10.0.0.1`.
impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.kind.as_str(), &self.lease) {
            (_, Some(lease)) => write!(f, "lease {lease} expired")?,
            ("client", _) => f.write_str(self.user.as_deref().unwrap_or("anonymous"))?,
            ("node", _) => f.write_str("the cluster")?,
            (kind, _) => f.write_str(kind)?,
        }

        for (preposition, address) in [("from", &self.address), ("through", &self.through)] {
            if let Some(address) = address {
                write!(f, " {preposition} {address}")?;
            }
        }
        Ok(())
    }
}

/// The revision that was the current one at some time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Moment {
    /// The revision number.
    pub revision: i64,
    /// When it was written, in RFC 3339, if that is known.
    pub time: Option<String>,
}

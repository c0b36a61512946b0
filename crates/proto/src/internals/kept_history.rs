//! How far back a cluster's history reaches, as `GET /v1/cluster` presents it.

use serde::{Deserialize, Serialize};

use super::format_duration_ms;

/// The oldest revision that can still be read, watched or reverted to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeptHistory {
    /// The revision.
    pub oldest_revision: i64,
    /// How long ago it was written, in milliseconds. If its time is not recorded, this is the age
    /// of the first revision that has one.
    pub age_ms: u64,
}

impl KeptHistory {
    /// A description for people.
    #[must_use]
    pub fn in_words(&self) -> String {
        let age = format_duration_ms(self.age_ms);
        format!("reaches back {age}, to revision {}", self.oldest_revision)
    }
}

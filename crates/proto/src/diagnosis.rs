//! Structured details of the problems in a cluster report.

use serde::{Deserialize, Serialize};

use crate::cluster::Problem;

/// An item of `problems` in `GET /v1/cluster`, with all its fields. Release 0.1.2 only sends those
/// of [`Problem`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Finding {
    /// What is wrong, and what to do.
    #[serde(flatten)]
    pub problem: Problem,
    /// The kind, such as `disk-slow`. Unlike the texts, it stays the same in later releases.
    pub code: String,
    /// The IDs of the members that are identified as the cause.
    pub culprits: Vec<String>,
    /// If the evidence fits several causes: the IDs of the members among which the cause lies.
    pub suspects: Vec<String>,
    /// The faulty links: the ID of the member that connects, and that of the other one.
    pub links: Vec<[String; 2]>,
    /// The observations that support the finding, one line each.
    pub evidence: Vec<String>,
}

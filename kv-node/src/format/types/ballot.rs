//! The ballot on which the initial members agree. It is stored in the data directory, and sent
//! between nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Member;

/// A proposal to bootstrap a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ballot {
    /// The ID of the node that wrote it. The ballot of a lower ID takes precedence.
    pub author: u64,
    /// The ID of the new cluster.
    pub cluster_id: u64,
    /// The first voters.
    pub founders: BTreeMap<u64, Member>,
}

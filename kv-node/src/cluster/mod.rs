//! Cluster management, mostly by the leader: membership, leader transfer and lease expiry.
//!
//! May import `consensus` and the layers below it.
//!
//! | module | contents |
//! | --- | --- |
//! | `bootstrap` | creating or finding a cluster |
//! | `membership` | joining, leaving, and autopilot, which promotes and replaces members |
//! | `lease` | renewals and expiry |
//! | `monitor` | measures the health of this node and its followers at each tick |
//! | `probe` | tests the link to another member |
//! | `leader_transfer` | decides which member should lead, and transfers the leadership |
//! | `control` | the calls between nodes that do not belong to Raft |
//! | `peer_calls` | asks all other members at once, and chooses their addresses |
//! | `fencing` | finds out whether `recover` has replaced this cluster |
//! | `duplicates` | keeps a second process with the identity of a member from displacing it |
//! | `log_survey` | exchanges log summaries, to detect members whose histories have diverged |
//! | `quorum_check` | tells a starting node whether the other members serve |
//! | `peer_repair` | fetches the records of damaged blocks from other members |
//! | `releases`, `versions` | the cluster's version of the protocol, which decides on features |
//! | `status` | members and their state, as clients and probes see them |

pub(crate) mod bootstrap;
pub(crate) mod control;
pub(crate) mod duplicates;
pub(crate) mod fencing;
pub(crate) mod leader_transfer;
pub(crate) mod lease;
pub(crate) mod log_survey;
pub(crate) mod membership;
pub(crate) mod monitor;
pub(crate) mod peer_calls;
pub(crate) mod peer_repair;
pub(crate) mod probe;
pub(crate) mod quorum_check;
pub(crate) mod releases;
pub(crate) mod status;
mod versions;

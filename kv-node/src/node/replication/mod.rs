//! Standby replication: following another cluster, and taking over from it. Runs only on the
//! leader.
//!
//! | module | contents |
//! | --- | --- |
//! | `failover` | what the leader does next, without I/O or a clock |
//! | `driver` | executes those decisions, and publishes the status |
//! | `replicator`, `seed` | apply the stream of changes; and a full backup, where the stream does not reach back far enough |
//! | `copy` | divides the copied changes into entries of the log |
//! | `source_log` | detects a rollback of the source by the terms of its log |
//! | `takeover` | the last steps of a promotion |
//! | `revision_skip` | skips the revisions that clients may have seen |
//! | `rivals` | which of two primaries must stop |
//! | `upstream` | a cluster or an archive as the source |
//! | `role`, `error` | whether the cluster is a primary or a standby; why a step has failed |

mod copy;
pub(crate) mod driver;
mod error;
mod failover;
mod replicator;
mod revision_skip;
mod rivals;
mod role;
mod seed;
pub(crate) mod source_log;
mod takeover;
mod upstream;

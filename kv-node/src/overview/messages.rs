//! The messages that members exchange for the cluster overview.
//!
//! The overview is the status report of the whole cluster, which a member assembles by asking all
//! others for their state.

use std::collections::BTreeMap;

use kv_proto::{
    cluster::Event,
    internals::{NodeReport, balancers::Balancer},
    usage::Usage,
};
use serde::{Deserialize, Serialize};

use super::{attribution::ReachedLimit, evidence::Evidence};
use crate::{
    cluster::membership::report::AutopilotReport,
    telemetry::instruments::{BucketCounts, LastVote, ScheduledBackups},
};

/// Who wants the state of a member. Release 0.1.2 sends `null`, which counts as `Watcher`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Requester {
    /// A member that runs its periodic diagnosis, to log problems and export them as metrics. It
    /// needs no request statistics, which cost time to measure.
    Routine,
    /// A member on which an operator is viewing the cluster status.
    #[default]
    #[serde(other)]
    Watcher,
}

/// The response of a member when it is asked for its state.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct StateResponse {
    pub(super) cluster_id: u64,
    pub(super) node: NodeReport,
    /// `writes` and `reads` are latency histograms of client requests, since measurement began.
    pub(super) writes: BucketCounts,
    pub(super) reads: BucketCounts,
    /// The clients that have recently sent requests, or hold watches.
    pub(super) usage: Usage,
    /// The limits at which the member has recently rejected requests. Empty before release 0.1.5.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) reached_limits: Vec<ReachedLimit>,
    /// The status of the cluster's archive and standby replication.
    /// Empty unless the member leads; `None` before release 0.1.2.
    pub(super) copies: Option<kv_proto::copies::Copies>,
    /// `None` without `--backup-dir`, and before release 0.1.6.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) scheduled_backups: Option<ScheduledBackups>,
    /// The member's `--compatible-with`, if that flag is set.
    pub(super) compatible_with: Option<String>,
    /// How the member answered the latest request for its vote.
    pub(super) ballot: Option<LastVote>,
    /// The leader's report on the health of all members; `None` from other members.
    pub(super) report: Option<AutopilotReport>,
    /// How long each member takes to answer a heartbeat, by its ID. Empty unless the member leads.
    pub(super) round_trips_us: BTreeMap<u64, u64>,
    /// The member's timeline of recent events. Empty for `Requester::Routine`.
    pub(super) events: Vec<Event>,
    /// The member's observations, from which problems are diagnosed; `None` before release 0.1.3.
    pub(super) evidence: Option<Evidence>,
    /// The balancers that report to the member. Empty for `Requester::Routine`, and before release
    /// 0.1.6.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) balancers: Vec<Balancer>,
}

/// A request that passes the backups, elections and outages in the sender's timeline to another
/// member. The response contains those in the recipient's timeline.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SharedEvents {
    pub(super) cluster_id: u64,
    pub(super) events: Vec<Event>,
}

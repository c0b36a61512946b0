//! Follows one write through the cluster: when its entry reached each stage on each member.
//!
//! Clocks of different machines cannot be compared. So each member says how long ago something
//! happened, and half of the round trip is added. Of several responses, the fastest one is the most
//! accurate. `causal_order` then corrects estimates that would put a step before its cause.
//!
//! `Overview` monitors the cluster from this node. `instruments` are the node's own measurements.

use std::time::Duration;

use futures::future::join_all;
use kv_proto::cluster::{Trace, TraceStep};
use tokio::time::Instant;

use super::{
    Overview, STAGES_RPC,
    causal_order::{WriteParticipants, enforce_causal_order},
    units::micros,
};
use crate::{format::types::Member, telemetry::instruments::StageAges};

/// Followers learn with the next heartbeat that an entry is committed.
const COMMIT_PROPAGATION_DELAY: Duration = Duration::from_millis(250);
/// Number of times each member is asked.
const SAMPLES_PER_MEMBER: usize = 3;
/// Timeout for all responses of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The times that the API layer has measured for a write.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WriteTimes {
    /// When the request arrived.
    pub(crate) received_at: Instant,
    /// When it was passed on to the leader; `None` if this node leads.
    pub(crate) forwarded_at: Option<Instant>,
    /// When watches on this node got the event.
    pub(crate) watch_notified_at: Option<Instant>,
    /// When the response was ready.
    pub(crate) responded_at: Instant,
    /// The revision of the write.
    pub(crate) revision: i64,
}

impl Overview {
    /// Builds the trace of a write that has just been answered.
    pub(crate) async fn trace_write(&self, key: String, write: WriteTimes) -> Trace {
        tokio::time::sleep(COMMIT_PROPAGATION_DELAY).await;
        // The log index of the write; 0 if it is not known.
        let index = self
            .0
            .node
            .instruments()
            .stages()
            .index_for_revision(write.revision)
            .unwrap_or(0);

        let members = self.members();
        let stage_times = members
            .iter()
            .map(|(id, (member, _is_voter))| self.fetch_stage_times(*id, member, index));
        let stage_times = join_all(stage_times).await;

        let offset_us =
            |moment: Instant| micros(moment.saturating_duration_since(write.received_at));
        let member_name = |id: u64| members.get(&id).map_or("", |(member, _)| &*member.name);
        let local_name = member_name(self.0.node.identity().member_id);
        let step = |member: &str, stage: &str, at: Instant| TraceStep {
            at_us: offset_us(at),
            member: member.to_owned(),
            stage: stage.to_owned(),
        };

        let mut steps = vec![
            step(local_name, "received", write.received_at),
            step(local_name, "answered", write.responded_at),
        ];
        steps.extend(
            write
                .forwarded_at
                .map(|at| step(local_name, "forwarded", at)),
        );
        steps.extend(
            write
                .watch_notified_at
                .map(|at| step(local_name, "watched", at)),
        );
        for ((member, _), stage_times) in members.values().zip(stage_times) {
            steps.extend(
                stage_times
                    .into_iter()
                    .map(|(stage, at)| step(&member.name, stage, at)),
            );
        }

        let voters = members.values().filter(|(_, is_voter)| *is_voter);
        let participants = WriteParticipants {
            receiver: local_name,
            leader: self.0.node.leader().map_or("", member_name),
            voters: voters.map(|(member, _)| &*member.name).collect(),
        };
        Trace {
            key,
            received_by: local_name.to_owned(),
            revision: write.revision,
            index,
            total_us: offset_us(write.responded_at),
            steps: enforce_causal_order(steps, &participants),
        }
    }

    /// When the entry reached each stage on a member, by the clock of this node.
    async fn fetch_stage_times(
        &self,
        id: u64,
        member: &Member,
        index: u64,
    ) -> Vec<(&'static str, Instant)> {
        if id == self.0.node.identity().member_id {
            let ages = self.0.node.instruments().stages().ages(index);
            return ages_to_instants(ages, Instant::now());
        }
        let Some(url) = member.address() else {
            return Vec::new();
        };

        let mut fastest_response: Option<(Duration, Vec<_>)> = None;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        for _ in 0..SAMPLES_PER_MEMBER {
            let sent_at = Instant::now();
            let call = self
                .0
                .client
                .call::<StageAges>(url, STAGES_RPC, &index, RESPONSE_TIMEOUT);
            let Ok(Ok(ages)) = tokio::time::timeout_at(deadline, call).await else {
                break;
            };

            let round_trip = sent_at.elapsed();
            if fastest_response
                .as_ref()
                .is_none_or(|(fastest, _)| round_trip < *fastest)
            {
                // The member is assumed to have answered halfway through the round trip.
                fastest_response =
                    Some((round_trip, ages_to_instants(ages, sent_at + round_trip / 2)));
            }
        }
        fastest_response
            .map(|(_, stage_times)| stage_times)
            .unwrap_or_default()
    }
}

fn ages_to_instants(ages: StageAges, measured_at: Instant) -> Vec<(&'static str, Instant)> {
    let stages = [
        ("appended", ages.appended_us),
        ("synced", ages.synced_us),
        ("committed", ages.committed_us),
        ("applied", ages.applied_us),
    ];
    stages
        .into_iter()
        .filter_map(|(stage, age_us)| {
            Some((
                stage,
                measured_at.checked_sub(Duration::from_micros(age_us?))?,
            ))
        })
        .collect()
}

//! Follows one write through the cluster: when its entry reached each stage on each member.
//!
//! Clocks of different machines cannot be compared. So each member says how long ago something
//! happened, and half of the round trip is added. Of several responses, the fastest one is the most
//! accurate. What remains wrong with these estimates is corrected as far as the order of the steps
//! is known (`order`).

use std::time::Duration;

use futures::future::join_all;
use kv_proto::cluster::{Trace, TraceStep};
use tokio::time::Instant;

use super::{
    Overview, STAGES,
    order::{Roles, correct},
    units::micros,
};
use crate::{format::types::Member, telemetry::instruments::Ago};

/// Followers learn with the next heartbeat that an entry is committed.
const SETTLED_AFTER: Duration = Duration::from_millis(250);
/// Number of times each member is asked.
const TRIES: usize = 3;
/// Timeout for all responses of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The moments of a write that the API has measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Write {
    /// When the request arrived.
    pub(crate) received: Instant,
    /// When it was passed on to the leader; `None` if this node leads.
    pub(crate) forwarded: Option<Instant>,
    /// When watches on this node got the event.
    pub(crate) watched: Option<Instant>,
    /// When the response was ready.
    pub(crate) answered: Instant,
    /// The revision of the write.
    pub(crate) revision: i64,
}

impl Overview {
    /// Builds the trace of a write that has just been answered.
    pub(crate) async fn trace(&self, key: String, write: Write) -> Trace {
        tokio::time::sleep(SETTLED_AFTER).await;
        let index = self
            .0
            .node
            .instruments()
            .stages()
            .index_of(write.revision)
            .unwrap_or(0);
        let members = self.members();
        let moments = members
            .iter()
            .map(|(id, (member, _))| self.moments(*id, member, index));
        let moments = join_all(moments).await;
        let since = |moment: Instant| micros(moment.saturating_duration_since(write.received));
        let name = |id: u64| members.get(&id).map_or("", |(member, _)| &*member.name);
        let own = name(self.0.node.identity().member_id);
        let step = |member: &str, stage: &str, at: Instant| TraceStep {
            at_us: since(at),
            member: member.to_owned(),
            stage: stage.to_owned(),
        };
        let mut steps = vec![
            step(own, "received", write.received),
            step(own, "answered", write.answered),
        ];
        steps.extend(write.forwarded.map(|at| step(own, "forwarded", at)));
        steps.extend(write.watched.map(|at| step(own, "watched", at)));
        for ((member, _), moments) in members.values().zip(moments) {
            steps.extend(
                moments
                    .into_iter()
                    .map(|(stage, at)| step(&member.name, stage, at)),
            );
        }
        let voters = members.values().filter(|(_, votes)| *votes);
        let roles = Roles {
            receiver: own,
            leader: self.0.node.leader().map_or("", name),
            voters: voters.map(|(member, _)| &*member.name).collect(),
        };
        Trace {
            key,
            received_by: own.to_owned(),
            revision: write.revision,
            index,
            total_us: since(write.answered),
            steps: correct(steps, &roles),
        }
    }

    /// When the entry reached each stage on a member, by the clock of this node.
    async fn moments(&self, id: u64, member: &Member, index: u64) -> Vec<(&'static str, Instant)> {
        if id == self.0.node.identity().member_id {
            let ago = self.0.node.instruments().stages().ago(index);
            return stages(ago, Instant::now());
        }
        let Some(url) = member.address() else {
            return Vec::new();
        };
        let mut best: Option<(Duration, Vec<_>)> = None;
        let give_up = Instant::now() + RESPONSE_TIMEOUT;
        for _ in 0..TRIES {
            let asked = Instant::now();
            let call = self
                .0
                .client
                .call::<Ago>(url, STAGES, &index, RESPONSE_TIMEOUT);
            let Ok(Ok(ago)) = tokio::time::timeout_at(give_up, call).await else {
                break;
            };
            let took = asked.elapsed();
            if best.as_ref().is_none_or(|(fastest, _)| took < *fastest) {
                best = Some((took, stages(ago, asked + took / 2)));
            }
        }
        best.map(|(_, moments)| moments).unwrap_or_default()
    }
}

fn stages(ago: Ago, now: Instant) -> Vec<(&'static str, Instant)> {
    let stages = [
        ("appended", ago.appended_us),
        ("synced", ago.synced_us),
        ("committed", ago.committed_us),
        ("applied", ago.applied_us),
    ];
    let at = |us: u64| now.checked_sub(Duration::from_micros(us));
    stages
        .into_iter()
        .filter_map(|(stage, us)| Some((stage, at(us?)?)))
        .collect()
}

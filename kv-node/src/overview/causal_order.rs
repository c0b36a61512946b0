//! Adjusts the estimated times in a write's trace so that no step precedes its causes. No I/O and
//! no clock.

use kv_proto::cluster::TraceStep;

/// The stages of a write, in their order. At `watched`, its event has been passed to the watches.
const STAGES: [&str; 8] = [
    "received",
    "forwarded",
    "appended",
    "synced",
    "committed",
    "applied",
    "watched",
    "answered",
];
/// The index of the stage that needs a quorum.
const COMMITTED_STAGE: usize = 4;

/// The names of the members that have a part in a write.
pub(super) struct WriteParticipants<'a> {
    /// The member that received the request. Its times are measured, those of all others are
    /// estimated.
    pub(super) receiver: &'a str,
    /// The leader; empty if it is not known.
    pub(super) leader: &'a str,
    /// All voters.
    pub(super) voters: Vec<&'a str>,
}

/// Clamps each estimated time, so that the step is no earlier than its causes and no later than its
/// measured effects. Returns the steps sorted by time, with causes first where times are equal.
pub(super) fn enforce_causal_order(
    mut steps: Vec<TraceStep>,
    participants: &WriteParticipants<'_>,
) -> Vec<TraceStep> {
    let quorum = commit_quorum(&steps, &participants.voters);
    steps.sort_by_key(|step| participants.causal_rank(step));

    for index in 0..steps.len() {
        let step = &steps[index];
        if step.member == participants.receiver {
            continue;
        }

        let causes = steps[..index]
            .iter()
            .filter(|cause| participants.is_cause(cause, step, &quorum));
        let effects = steps[index..].iter().filter(|effect| {
            effect.member == participants.receiver && participants.is_cause(step, effect, &quorum)
        });
        let earliest = causes.map(|cause| cause.at_us).max().unwrap_or(0);
        let latest = effects.map(|effect| effect.at_us).min().unwrap_or(u64::MAX);
        steps[index].at_us = step.at_us.min(latest).max(earliest);
    }

    steps.sort_by_key(|step| step.at_us);
    steps
}

/// The quorum that committed the write: the majority of voters that synced it first.
fn commit_quorum<'a>(steps: &[TraceStep], voters: &[&'a str]) -> Vec<&'a str> {
    let reached_at_us = |voter: &str, stage: &str| {
        let mut voter_steps = steps.iter().filter(|step| step.member == voter);
        voter_steps
            .find(|step| step.stage == stage)
            .map(|step| step.at_us)
    };

    let mut synced: Vec<(u64, &'a str)> = Vec::new();
    for voter in voters {
        // If a member was told that the write is committed before its disk had it, the others did
        // not need this disk.
        let committed = reached_at_us(voter, "committed").unwrap_or(u64::MAX);
        if let Some(at_us) = reached_at_us(voter, "synced")
            && at_us <= committed
        {
            synced.push((at_us, *voter));
        }
    }

    synced.sort_unstable();
    synced.truncate(voters.len() / 2 + 1);
    synced.into_iter().map(|(_, voter)| voter).collect()
}

fn stage_index(step: &TraceStep) -> usize {
    let stage = STAGES.iter().position(|stage| *stage == step.stage);
    stage.unwrap_or(STAGES.len())
}

impl WriteParticipants<'_> {
    /// Causes have a lower rank than their effects: the leader reaches a stage first.
    fn causal_rank(&self, step: &TraceStep) -> (usize, bool) {
        (stage_index(step), step.member != self.leader)
    }

    /// Whether `step` can only have happened after `cause`.
    fn is_cause(&self, cause: &TraceStep, step: &TraceStep, quorum: &[&str]) -> bool {
        if self.causal_rank(cause) >= self.causal_rank(step) {
            return false;
        }

        let is_cause_on_leader = cause.member == self.leader;
        let is_needed_for_commit =
            quorum.contains(&&*cause.member) && stage_index(step) >= COMMITTED_STAGE;
        match &*cause.stage {
            "received" | "forwarded" => true,
            // The others get the entry from the leader, and hear from it that the entry is
            // committed.
            "appended" => is_cause_on_leader || is_needed_for_commit || cause.member == step.member,
            "committed" => is_cause_on_leader || cause.member == step.member,
            "synced" => is_needed_for_commit,
            // The leader answers a member that has forwarded a write once it has applied it.
            "applied" => is_cause_on_leader && step.stage == "answered",
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Corrects steps that are written as `n1 received 0, …`. n2 leads n1 and n3.
    fn reorder(receiver: &str, steps: &str) -> String {
        let steps = steps.split(',').map(|text| {
            let words: Vec<&str> = text.split_whitespace().collect();
            let [member, stage, at_us] = words[..] else {
                panic!("{text}")
            };
            TraceStep {
                at_us: at_us.parse().unwrap(),
                member: member.to_owned(),
                stage: stage.to_owned(),
            }
        });
        let participants = WriteParticipants {
            receiver,
            leader: "n2",
            voters: vec!["n1", "n2", "n3"],
        };

        let steps = enforce_causal_order(steps.collect(), &participants);
        let words = steps
            .iter()
            .map(|step| format!("{} {} {}", step.member, step.stage, step.at_us));
        words.collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn follower_steps_are_ordered_after_leader_steps() {
        // The disk of n3 is slow, so the write is committed without it.
        let steps = "n2 received 0, n2 appended 100, n2 synced 600, n2 committed 700, n2 applied 750, n2 answered 800, \
            n1 appended 40, n1 synced 720, n1 committed 900, n3 appended 150, n3 committed 650, n3 synced 1500";
        assert_eq!(
            reorder("n2", steps),
            "n2 received 0, n2 appended 100, n1 appended 100, n3 appended 150, n2 synced 600, n1 synced 700, \
             n2 committed 700, n3 committed 700, n2 applied 750, n2 answered 800, n1 committed 900, n3 synced 1500"
        );
    }

    #[test]
    fn leader_steps_are_clamped_to_measured_steps_of_forwarding_member() {
        let steps = "n1 received 0, n1 forwarded 20, n1 appended 900, n1 synced 1400, n1 committed 2000, n1 applied 2100, \
            n1 answered 2200, n2 appended 1000, n2 synced 1700, n2 committed 2300, n2 applied 2400, \
            n3 appended 10, n3 synced 950, n3 committed 1100";
        assert_eq!(
            reorder("n1", steps),
            "n1 received 0, n1 forwarded 20, n2 appended 900, n1 appended 900, n3 appended 900, n3 synced 950, \
             n1 synced 1400, n2 synced 1700, n2 committed 2000, n1 committed 2000, n3 committed 2000, n1 applied 2100, \
             n2 applied 2200, n1 answered 2200"
        );
    }
}

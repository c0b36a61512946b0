//! Findings about members whose histories have forked, or that withhold their votes to prevent a
//! fork.
//!
//! A member is *outvoted* once it finds that the cluster continues with another history, and has
//! *yielded* if it stays so when the other side stops.
//!
//! A reporter is a member that has just responded.

use kv_process::{shell::shell_quote, words::count};

use super::{
    finding::{Code, Finding},
    input::{DiagnosisInput, ReportingMember},
};
use crate::{consensus::health::limits, format::types::LogSummary};

const MANUAL_REFERENCE: &str = "See \"Restoring machines from disk snapshots\" in the manual.";

/// The members with one history, or all that conflict with one member.
struct ForkSide<'a> {
    members: Vec<ReportingMember<'a>>,
    /// The member with the highest revision, and among those with the latest entry.
    newest: ReportingMember<'a>,
}

impl<'a> ForkSide<'a> {
    fn from_members(members: impl Iterator<Item = ReportingMember<'a>>) -> Option<ForkSide<'a>> {
        let members: Vec<_> = members.collect();
        let newest = *members.iter().max_by_key(|reporter| {
            (
                reporter.node.revision,
                log_summary(**reporter).and_then(LogSummary::last_term_and_index),
            )
        })?;
        Some(ForkSide { members, newest })
    }

    fn conflicting_with(
        input: &DiagnosisInput<'a>,
        other: ReportingMember<'a>,
    ) -> Option<ForkSide<'a>> {
        ForkSide::from_members(
            input
                .reporters()
                .filter(|reporter| logs_conflict(*reporter, other)),
        )
    }

    /// Divides the members by history. After several restores, those that conflict with one member
    /// can also conflict with each other.
    fn split_by_history(&self) -> Vec<ForkSide<'a>> {
        let members = || self.members.iter().copied();
        let has_diverged = |reporter: &ReportingMember<'a>| logs_conflict(*reporter, self.newest);
        let first = ForkSide::from_members(members().filter(|reporter| !has_diverged(reporter)));
        let rest = ForkSide::from_members(members().filter(has_diverged))
            .map(|rest| rest.split_by_history());
        first.into_iter().chain(rest.unwrap_or_default()).collect()
    }

    fn ids(&self) -> impl Iterator<Item = &'a str> {
        self.members.iter().map(|reporter| reporter.id)
    }

    /// Whether this side and `additional_voters` form a quorum, both of the cluster's voters and of
    /// the voters that its newest member knows. An older disk image may list members that were
    /// removed since. Members that have yielded do not vote.
    fn has_quorum(&self, input: &DiagnosisInput<'_>, additional_voters: &[&'a str]) -> bool {
        let voting = || {
            self.members
                .iter()
                .filter(|reporter| !has_yielded(**reporter))
        };
        let ids = || {
            voting()
                .map(|reporter| reporter.id)
                .chain(additional_voters.iter().copied())
        };
        let voters = self
            .newest
            .evidence
            .log
            .iter()
            .flat_map(|report| &report.voters);

        let supporting_voters = voters
            .clone()
            .filter(|voter| ids().any(|id| id == format!("{voter:x}")));
        input.is_majority(ids()) && supporting_voters.count() > voters.count() / 2
    }

    /// For example, `n1 and n2 at revision 40: 31 keys, lineage 3f…`.
    fn describe(&self, input: &DiagnosisInput<'_>) -> String {
        let revision = self.newest.node.revision;
        let keys = usize::try_from(self.newest.node.keys).unwrap_or(usize::MAX);
        let lineage = log_summary(self.newest).and_then(|log| log.lineage);

        format!(
            "{} at revision {revision}: {}{}",
            input.format_names(self.ids()),
            count(keys, "key"),
            lineage
                .map(|id| format!(", lineage {id:x}"))
                .unwrap_or_default(),
        )
    }
}

fn log_summary(reporter: ReportingMember<'_>) -> Option<&LogSummary> {
    reporter.evidence.log.as_ref()?.log.as_ref()
}

/// Whether a member stays outvoted when the other side stops.
fn has_yielded(reporter: ReportingMember<'_>) -> bool {
    reporter
        .evidence
        .log
        .as_ref()
        .is_some_and(|report| report.has_yielded)
}

fn logs_conflict(left: ReportingMember<'_>, right: ReportingMember<'_>) -> bool {
    let logs = log_summary(left).zip(log_summary(right));
    logs.is_some_and(|(left, right)| left.conflicts_with(right))
}

pub(super) fn diagnose(input: &DiagnosisInput<'_>) -> Option<Finding> {
    test_only_bug!("fork-unreported" => return None);
    check_conflicting_logs(input)
        .or_else(|| check_outvoted(input))
        .or_else(|| check_withheld_votes(input))
        .or_else(|| check_absent_forked_member(input))
}

fn check_conflicting_logs(input: &DiagnosisInput<'_>) -> Option<Finding> {
    // The sides are described relative to a reference member. It belongs to the side that serves
    // clients, or else to the largest side, which has the fewest conflicts. The lowest rank wins,
    // and a member without conflicts has none.
    let rank = |reporter: &ReportingMember<'_>| {
        let is_serving = reporter
            .evidence
            .log
            .as_ref()
            .is_some_and(|report| report.has_quorum && !report.is_outvoted);
        let conflict_count = ForkSide::conflicting_with(input, *reporter)?.members.len();
        Some((!is_serving, conflict_count))
    };
    let reference_member = input
        .reporters()
        .filter(|reporter| rank(reporter).is_some())
        .min_by_key(rank)?;

    let diverged = ForkSide::conflicting_with(input, reference_member)?;
    let other_sides = diverged.split_by_history();
    // A member whose log ends before one of several forks agrees with both of its sides, so it
    // belongs to neither.
    let main_side = ForkSide::from_members(input.reporters().filter(|reporter| {
        other_sides
            .iter()
            .all(|side| logs_conflict(*reporter, side.newest))
    }))?;

    let common_revision = other_sides
        .iter()
        .map(|side| log_summary(main_side.newest)?.last_common_revision(log_summary(side.newest)?))
        .min()?;
    let fork_point = common_revision.map_or("at an unknown revision".to_owned(), |revision| {
        format!("after revision {revision}")
    });
    let history_count_note =
        (other_sides.len() > 1).then(|| format!(" There are {} histories.", other_sides.len() + 1));
    let text = format!(
        "The history of {} has forked from the history of {} {fork_point}.{} Each side may have the only copy of some writes.",
        input.format_names(diverged.ids()),
        input.format_names(main_side.ids()),
        history_count_note.unwrap_or_default(),
    );

    let no_additional_voters: [&str; 0] = [];
    let has_majority = main_side.has_quorum(input, &no_additional_voters);
    let sides = || std::iter::once(&main_side).chain(&other_sides);
    // For each side, the steps that keep its data and abandon that of the others.
    let choices = sides().map(|side| {
        let steps = if !has_majority {
            election_steps(input, side)
        } else if side.newest.id == main_side.newest.id {
            replacement_steps(input, &diverged)
        } else {
            recovery_steps(input, side)
        };
        format!(
            "To keep the data of {}: {steps}.",
            input.format_names(side.ids())
        )
    });

    let fix = format!(
        "Save this output, choose one side, and do not delete any data directory. {MANUAL_REFERENCE}"
    );
    // Clients print the remedy as one paragraph, but each item of the evidence on a line of its
    // own.
    let finding = Finding::error(Code::HistoryForked, text, fix)
        .with_evidence(sides().map(|side| side.describe(input)))
        .with_evidence(choices)
        .with_evidence([key_copy_steps(common_revision)]);
    Some(if has_majority {
        finding.with_culprits(diverged.ids())
    } else {
        finding.with_suspects(main_side.ids().chain(diverged.ids()))
    })
}

/// Reports that this member was outvoted by nodes that are not in its membership. For example, they
/// joined the cluster that this member created, and this member then lost its disk.
fn check_outvoted(input: &DiagnosisInput<'_>) -> Option<Finding> {
    let local = input
        .reporters()
        .find(|reporter| reporter.id == input.cluster.reported_by)?;

    // Wait for all members, because one that has not responded yet may reveal the whole fork. A
    // member that has yielded stays outvoted, so it need not wait.
    let have_all_responded = input.reporters().count() == input.cluster.members.len();
    let report = local.evidence.log.as_ref()?;
    let is_confirmed = report.has_yielded || (report.is_outvoted && have_all_responded);
    if !is_confirmed {
        return None;
    }

    let text = format!(
        "The history of {} has forked from that of the cluster, which continues without it. It may have the only copy of some writes.",
        local.name
    );
    let fix = format!(
        "Ask the other nodes with --endpoints: their status shows both sides. Do not delete any data directory. {MANUAL_REFERENCE}"
    );
    let side = ForkSide::from_members(input.reporters().filter(|reporter| has_yielded(*reporter)));
    let choice = side.map(|side| {
        format!(
            "To keep the data of {}: {}.",
            input.format_names(side.ids()),
            recovery_steps(input, &side)
        )
    });
    Some(
        Finding::error(Code::HistoryForked, text, fix)
            .with_evidence(choice)
            .with_suspects([local.id]),
    )
}

/// Reports members that are down, and whose fork the leader has recorded earlier.
fn check_absent_forked_member(input: &DiagnosisInput<'_>) -> Option<Finding> {
    let mut recorded = input.leader_view.iter().filter(|report| report.is_forked);
    let member = recorded.find(|report| !input.evidence.contains_key(&*report.id))?;

    let text = format!(
        "{} does not respond, and its history had forked from that of the cluster. It may have the only copy of some writes.",
        member.name
    );
    let fix = format!(
        "Start it to see both sides. To continue without it, keep its data directory, and run `quorate member remove {}`. {MANUAL_REFERENCE}",
        member.id
    );
    Some(Finding::error(Code::HistoryForked, text, fix))
}

/// How to replace the members of one side while the other side has a quorum.
fn replacement_steps(input: &DiagnosisInput<'_>, side: &ForkSide<'_>) -> String {
    let mut steps = Vec::new();
    for reporter in &side.members {
        let urls = input
            .member(reporter.id)
            .map(|member| member.peer_urls.join(","));
        steps.push(format!(
            "stop {name}, move its data directory aside, run `quorate member remove {}` and `quorate member add {} --peer-urls {}`, \
             and start it with the printed settings",
            reporter.id,
            shell_quote(input.member_name(reporter.id)),
            shell_quote(urls.unwrap_or_default()),
            name = input.member_name(reporter.id),
        ));
    }
    format!("{} (with --join, skip the commands)", steps.join("; then "))
}

/// How to keep the data of a side when no side has a quorum. Members whose logs end before the fork
/// vote for neither side while both are running, so stopping one side may let the other win.
fn election_steps(input: &DiagnosisInput<'_>, side_to_keep: &ForkSide<'_>) -> String {
    let Some(other) = ForkSide::conflicting_with(input, side_to_keep.newest) else {
        return recovery_steps(input, side_to_keep);
    };

    let with_log = input
        .reporters()
        .filter(|reporter| log_summary(*reporter).is_some());
    let undecided: Vec<&str> = with_log
        .filter(|reporter| {
            !side_to_keep
                .ids()
                .chain(other.ids())
                .any(|id| id == reporter.id)
        })
        .map(|reporter| reporter.id)
        .collect();
    if !side_to_keep.has_quorum(input, &undecided) {
        return recovery_steps(input, side_to_keep);
    }

    format!(
        "stop {}, and wait until the others have a leader. Then {}",
        input.format_names(other.ids()),
        replacement_steps(input, &other)
    )
}

/// How to create a new cluster from one side.
fn recovery_steps(input: &DiagnosisInput<'_>, side: &ForkSide<'_>) -> String {
    let voters = side
        .newest
        .evidence
        .log
        .iter()
        .flat_map(|report| &report.voters);
    let ids = voters.map(|id| format!("{id:x}"));
    let lost_voter_ids: Vec<String> = ids.filter(|id| id != side.newest.id).collect();

    let name = input.member_name(side.newest.id);
    if lost_voter_ids.is_empty() && !has_yielded(side.newest) {
        // This voter can serve alone, so `recover` would refuse it.
        return format!(
            "stop all other members, move their data directories aside, wait until {name} serves again, and add them to it as new members"
        );
    }

    let flag = if lost_voter_ids.is_empty() {
        String::new()
    } else {
        format!(" --lost {}", lost_voter_ids.join(","))
    };
    format!(
        "stop all members, run `quorate recover DATA_DIR{flag} --into NEW_DIR` on {name}, and follow its output"
    )
}

/// How to copy the keys that the abandoned side has written since the fork. They are read from the
/// files, because a forked member serves no clients.
fn key_copy_steps(common_revision: Option<i64>) -> String {
    let first_revision = common_revision.map_or(1, |revision| revision + 1);
    format!(
        "To copy keys from the other side afterwards: run `quorate salvage OLD_DIR --to fork.json --keys-since {first_revision}` and \
         `quorate import fork.json`. This overwrites keys that both sides have, and deletes none."
    )
}

/// Reports starting members that withhold their votes for a member that has more entries, although
/// that member is not elected.
fn check_withheld_votes(input: &DiagnosisInput<'_>) -> Option<Finding> {
    if input.cluster.leader.is_some() {
        return None;
    }

    let past_startup = input
        .reporters()
        .filter(|reporter| reporter.node.uptime_ms >= limits::STARTUP_GRACE_MS);
    // `awaited` is the member for which the reporter withholds its vote.
    let waiting = past_startup.filter(|reporter| reporter.evidence.awaited.is_some());
    // A member may wait for one that waits in turn. Only the last in that chain prevents the
    // election.
    let mut awaited_ids = waiting
        .clone()
        .filter_map(|reporter| reporter.evidence.awaited.as_deref());
    let awaited = awaited_ids.find(|id| {
        !input
            .reporters()
            .any(|reporter| reporter.id == *id && reporter.evidence.awaited.is_some())
    })?;

    let waiting = input.format_names(waiting.map(|reporter| reporter.id));
    let name = input.member_name(awaited);
    if input.is_voter(awaited) && !input.is_majority(input.reporters().map(|reporter| reporter.id))
    {
        // The awaited member would be elected if a quorum were running.
        return None;
    }

    let text = format!(
        "{name} has entries that {waiting} would lose by electing another leader, but it is not elected."
    );
    let fix = format!(
        "If {name} is a voter, repair its disk and its network. Otherwise stop all members, and run `quorate recover` on its data. To continue \
         without its latest writes, stop only {name}, and keep its data directory. {MANUAL_REFERENCE}"
    );
    Some(Finding::error(Code::VotesWithheld, text, fix).with_suspects([awaited]))
}

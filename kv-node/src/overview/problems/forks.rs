//! Findings about members whose histories have forked, or that withhold their votes to prevent a
//! fork.

use kv_process::{shell, words::count};

use super::{
    case::{Case, Reporter},
    finding::{Code, Finding},
};
use crate::{consensus::health::limits, format::types::LogSummary};

const PROCEDURE: &str = "See \"Restoring machines from disk snapshots\" in the manual.";

/// The members with one history, or all that conflict with one member.
struct Side<'a> {
    members: Vec<Reporter<'a>>,
    /// The member with the highest revision, and among those with the latest entry.
    newest: Reporter<'a>,
}

impl<'a> Side<'a> {
    fn of(members: impl Iterator<Item = Reporter<'a>>) -> Option<Side<'a>> {
        let members: Vec<_> = members.collect();
        let newest = *members.iter().max_by_key(|it| {
            (
                it.node.revision,
                log_of(**it).and_then(LogSummary::last_term_and_index),
            )
        })?;
        Some(Side { members, newest })
    }

    fn against(case: &Case<'a>, other: Reporter<'a>) -> Option<Side<'a>> {
        Side::of(case.reporters().filter(|it| conflict(*it, other)))
    }

    /// Divides the members by history. After several restores, those that conflict with one member
    /// can also conflict with each other.
    fn by_history(&self) -> Vec<Side<'a>> {
        let members = || self.members.iter().copied();
        let is_apart = |it: &Reporter<'a>| conflict(*it, self.newest);
        let first = Side::of(members().filter(|it| !is_apart(it)));
        let rest = Side::of(members().filter(is_apart)).map(|rest| rest.by_history());
        first.into_iter().chain(rest.unwrap_or_default()).collect()
    }

    fn ids(&self) -> impl Iterator<Item = &'a str> {
        self.members.iter().map(|it| it.id)
    }

    /// Whether this side and `allies` form a quorum, both of the cluster's voters and of the voters
    /// that its newest member knows. An older disk image may list members that were removed since.
    /// Members that have yielded do not vote.
    fn has_quorum(&self, case: &Case<'_>, allies: &[&'a str]) -> bool {
        let voting = || self.members.iter().filter(|it| !has_yielded(**it));
        let ids = || voting().map(|it| it.id).chain(allies.iter().copied());
        let voters = self
            .newest
            .evidence
            .log
            .iter()
            .flat_map(|report| &report.voters);
        let is_here = |id: &&u64| ids().any(|own| own == format!("{id:x}"));
        case.is_majority(ids()) && voters.clone().filter(is_here).count() > voters.count() / 2
    }

    /// `n1 and n2 at revision 40: 31 keys, 28 revisions since the fork, lineage 3f…`
    fn evidence(&self, case: &Case<'_>, common: Option<i64>) -> String {
        let revision = self.newest.node.revision;
        let keys = usize::try_from(self.newest.node.keys).unwrap_or(usize::MAX);
        let since = common.and_then(|common| usize::try_from(revision - common).ok());
        let since = since.map(|since| format!(", {} since the fork", count(since, "revision")));
        let lineage = log_of(self.newest).and_then(|log| log.lineage);
        format!(
            "{} at revision {revision}: {}{}{}",
            case.names(self.ids()),
            count(keys, "key"),
            since.unwrap_or_default(),
            lineage
                .map(|id| format!(", lineage {id:x}"))
                .unwrap_or_default(),
        )
    }
}

fn log_of(reporter: Reporter<'_>) -> Option<&LogSummary> {
    reporter.evidence.log.as_ref()?.log.as_ref()
}

/// Whether a member stays outvoted when the other side stops.
fn has_yielded(reporter: Reporter<'_>) -> bool {
    reporter
        .evidence
        .log
        .as_ref()
        .is_some_and(|report| report.has_yielded)
}

fn conflict(one: Reporter<'_>, other: Reporter<'_>) -> bool {
    let logs = log_of(one).zip(log_of(other));
    logs.is_some_and(|(one, other)| one.conflicts_with(other))
}

pub(super) fn find(case: &Case<'_>) -> Option<Finding> {
    planted!("fork-unreported" => return None);
    forked(case)
        .or_else(|| outvoted(case))
        .or_else(|| withheld(case))
        .or_else(|| absent(case))
}

fn forked(case: &Case<'_>) -> Option<Finding> {
    // The side that serves comes first, or else the largest one.
    let rank = |it: &Reporter<'_>| {
        let leads = it
            .evidence
            .log
            .as_ref()
            .is_some_and(|report| report.has_quorum && !report.is_outvoted);
        let against = Side::against(case, *it)?.members.len();
        Some((!leads, against))
    };
    let first = case
        .reporters()
        .filter(|it| rank(it).is_some())
        .min_by_key(rank)?;
    let apart = Side::against(case, first)?;
    let others = apart.by_history();
    // A member whose log ends before one of several forks agrees with both of its sides, so it
    // belongs to neither.
    let is_main = |it: &Reporter<'_>| others.iter().all(|side| conflict(*it, side.newest));
    let main = Side::of(case.reporters().filter(is_main))?;
    let fork_of = |side: &Side<'_>| log_of(main.newest)?.last_common_revision(log_of(side.newest)?);
    let common = others.iter().map(fork_of).min()?;
    let after = common.map_or("at an unknown revision".to_owned(), |at| {
        format!("after revision {at}")
    });
    let more = (others.len() > 1).then(|| format!(" There are {} histories.", others.len() + 1));
    let text = format!(
        "The history of {} has forked from the history of {} {after}.{} Each side may have the only copy of some writes.",
        case.names(apart.ids()),
        case.names(main.ids()),
        more.unwrap_or_default(),
    );
    let has_majority = main.has_quorum(case, &[]);
    let choice = |side: &Side<'_>| {
        let steps = if !has_majority {
            election(case, side)
        } else if side.newest.id == main.newest.id {
            replacement(case, &apart)
        } else {
            recovery(case, side)
        };
        format!("To keep the data of {}: {steps}.", case.names(side.ids()))
    };
    let sides = || std::iter::once(&main).chain(&others);
    let fix = format!(
        "Save this output, choose one side, and do not delete any data directory. {PROCEDURE}"
    );
    // Clients print the remedy as one paragraph, but each item of the evidence on a line of its
    // own.
    let finding = Finding::error(Code::HistoryForked, text, fix)
        .evidence(sides().map(|side| side.evidence(case, common)))
        .evidence(sides().map(choice))
        .evidence([copying(common)]);
    Some(if has_majority {
        finding.culprits(apart.ids())
    } else {
        finding.suspects(main.ids().chain(apart.ids()))
    })
}

/// Reports that this member was outvoted by nodes outside its membership, such as those that joined
/// a founder before the founder lost its disk.
fn outvoted(case: &Case<'_>) -> Option<Finding> {
    let own = case
        .reporters()
        .find(|it| it.id == case.cluster.reported_by)?;
    // Wait for all members, because one that has not responded yet may reveal the whole fork. A
    // stored verdict needs no response.
    let have_all_responded = case.reporters().count() == case.cluster.members.len();
    own.evidence
        .log
        .as_ref()
        .filter(|report| report.has_yielded || (report.is_outvoted && have_all_responded))?;
    let text = format!(
        "The history of {} has forked from that of the cluster, which continues without it. It may have the only copy of some writes.",
        own.name
    );
    let fix = format!(
        "Ask the other nodes with --endpoints: their status shows both sides. Do not delete any data directory. {PROCEDURE}"
    );
    let side = Side::of(case.reporters().filter(|it| has_yielded(*it)));
    let choice = side.map(|side| {
        format!(
            "To keep the data of {}: {}.",
            case.names(side.ids()),
            recovery(case, &side)
        )
    });
    Some(
        Finding::error(Code::HistoryForked, text, fix)
            .evidence(choice)
            .suspects([own.id]),
    )
}

/// Reports members that are down, and whose fork the leader has recorded earlier.
fn absent(case: &Case<'_>) -> Option<Finding> {
    let mut recorded = case.seen.iter().filter(|seen| seen.is_forked);
    let member = recorded.find(|seen| !case.evidence.contains_key(&*seen.id))?;
    let text = format!(
        "{} does not respond, and its history had forked from that of the cluster. It may have the only copy of some writes.",
        member.name
    );
    let fix = format!(
        "Start it to see both sides. To continue without it, keep its data directory, and run `quorate member remove {}`. {PROCEDURE}",
        member.id
    );
    Some(Finding::error(Code::HistoryForked, text, fix))
}

/// How to replace the members of one side while the other side has a quorum.
fn replacement(case: &Case<'_>, side: &Side<'_>) -> String {
    let steps = |it: &Reporter<'_>| {
        let urls = case.member(it.id).map(|member| member.peer_urls.join(","));
        format!(
            "stop {name}, move its data directory aside, run `quorate member remove {}` and `quorate member add {} --peer-urls {}`, \
             and start it with the printed settings",
            it.id,
            shell::word(case.name(it.id)),
            shell::word(urls.unwrap_or_default()),
            name = case.name(it.id),
        )
    };
    let steps: Vec<String> = side.members.iter().map(steps).collect();
    format!("{} (with --join, skip the commands)", steps.join("; then "))
}

/// How to keep a side that has no quorum. Members whose logs end before the fork vote for neither
/// side while both are running.
fn election(case: &Case<'_>, kept: &Side<'_>) -> String {
    let Some(other) = Side::against(case, kept.newest) else {
        return recovery(case, kept);
    };
    let has_no_side = |it: &Reporter<'_>| !kept.ids().chain(other.ids()).any(|id| id == it.id);
    let with_log = case.reporters().filter(|it| log_of(*it).is_some());
    let undecided: Vec<&str> = with_log.filter(has_no_side).map(|it| it.id).collect();
    if !kept.has_quorum(case, &undecided) {
        return recovery(case, kept);
    }
    format!(
        "stop {}, and wait until the others have a leader. Then {}",
        case.names(other.ids()),
        replacement(case, &other)
    )
}

/// How to create a new cluster from one side.
fn recovery(case: &Case<'_>, side: &Side<'_>) -> String {
    let voters = side
        .newest
        .evidence
        .log
        .iter()
        .flat_map(|report| &report.voters);
    let ids = voters.map(|id| format!("{id:x}"));
    let lost: Vec<String> = ids.filter(|id| id != side.newest.id).collect();
    let name = case.name(side.newest.id);
    if lost.is_empty() && !has_yielded(side.newest) {
        // This voter can serve alone, so `recover` would refuse it.
        return format!(
            "stop all other members, move their data directories aside, wait until {name} serves again, and add them to it as new members"
        );
    }

    let flag = if lost.is_empty() {
        String::new()
    } else {
        format!(" --lost {}", lost.join(","))
    };
    format!(
        "stop all members, run `quorate recover DATA_DIR{flag} --into NEW_DIR` on {name}, and follow its output"
    )
}

/// How to copy the keys that the abandoned side has written since the fork. The backup is made from
/// the files, because nobody can log in to a member without a leader. It has no authentication,
/// because the spare node cannot verify client certificates.
fn copying(common: Option<i64>) -> String {
    let changed = common.map(|at| format!(" --min-mod-rev {}", at + 1));
    format!(
        "To copy keys from the other side afterwards: run `quorate salvage OLD_DIR --to fork.db --without-auth`, restore that on a spare node, and run \
         `quorate get '' --prefix{} -w json --endpoints http://SPARE > fork.json` and `quorate import fork.json`. This overwrites keys that \
         both sides have, and deletes none.",
        changed.unwrap_or_default()
    )
}

/// Starting members wait for one that has more entries than they have, and that is not elected.
fn withheld(case: &Case<'_>) -> Option<Finding> {
    if case.cluster.leader.is_some() {
        return None;
    }
    let settled = case
        .reporters()
        .filter(|it| it.node.uptime_ms >= limits::STARTUP_MS);
    let waiting = settled.filter(|it| it.evidence.awaited.is_some());
    // A member may wait for one that waits in turn. Only the last in that chain prevents the
    // election.
    let waits = |id: &str| {
        case.reporters()
            .any(|it| it.id == id && it.evidence.awaited.is_some())
    };
    let mut named = waiting
        .clone()
        .filter_map(|it| it.evidence.awaited.as_deref());
    let awaited = named.find(|id| !waits(id))?;
    let waiting = case.names(waiting.map(|it| it.id));
    let name = case.name(awaited);
    if case.votes(awaited) && !case.is_majority(case.reporters().map(|it| it.id)) {
        // The awaited member would be elected if a quorum were running.
        return None;
    }
    let text = format!(
        "{name} has entries that {waiting} would lose by electing another leader, but it is not elected."
    );
    let fix = format!(
        "If {name} is a voter, repair its disk and its network. Otherwise stop all members, and run `quorate recover` on its data. To continue \
         without its latest writes, stop only {name}, and keep its data directory. {PROCEDURE}"
    );
    Some(Finding::error(Code::VotesWithheld, text, fix).suspects([awaited]))
}

//! Decides from the other members' log summaries for whom this node may vote, and whether the
//! cluster has continued with a forked history, in which case the node is *outvoted*. Has no I/O:
//! `cluster::log_survey` collects the summaries.
//!
//! A node cannot tell whether its disk is an older copy, and a majority of such nodes would elect a
//! leader that lacks acknowledged writes. So until a node has caught up, it votes for no candidate
//! that is behind a member that it can reach.
//!
//! Two sides with different voters can each have a quorum. A node that has *yielded* to the leader
//! of such a side stores that verdict and stays outvoted, because it cannot tell whether a silent
//! rival was shut down or still serves behind a partition.
//!
//! Two logs have *forked* if they have committed different entries at the same index, for example
//! after disks were replaced by older copies. A *rival* is a member whose log has forked from this
//! node's, and an *ally* is one on the same side of the fork.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::term_history::TermHistory;
use crate::format::types::LogSummary;

/// The length of the grace period after a node's start, in election timeouts. During it, the node
/// also withholds its vote while a member is still opening its log, or a voter has more uncommitted
/// entries than the candidate. Such a voter may be unable to win, so the period has to end.
const GRACE_ELECTION_TIMEOUTS: u32 = 10;
/// For how many election timeouts the last report of a member is kept while calls to it time out.
const REPORT_TTL_ELECTION_TIMEOUTS: u32 = 3;

/// What a member says about its log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct LogReport {
    pub member_id: u64,
    /// `None` while the member opens its log.
    pub log: Option<LogSummary>,
    /// The voters according to the member's log. Empty while it opens its store.
    pub voters: BTreeSet<u64>,
    /// Whether the member leads, and a quorum of these voters responds to it.
    pub has_quorum: bool,
    /// Whether the member has found that the cluster continues with another history.
    pub is_outvoted: bool,
    /// Whether the member stays outvoted even if the other side stops. Always `false` from release
    /// 0.1.4.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_yielded: bool,
}

impl LogReport {
    /// Whether the member's history has forked from that of a log.
    pub(crate) fn conflicts_with(&self, other: &LogSummary) -> bool {
        self.log
            .as_ref()
            .is_some_and(|log| log.conflicts_with(other))
    }
}

/// The result of asking the node at a peer URL.
pub(crate) enum SurveyResponse {
    Report(LogReport),
    /// No member that can report runs there.
    Absent,
    /// There was no response, but a member may still run there.
    TimedOut,
}

/// The latest reports of the other members. Clones share them.
#[derive(Clone)]
pub(crate) struct PeerLogs {
    /// The terms of this node's log. Its `summary` has only the latest ones, and its `full_summary`
    /// all that it remembers.
    history: TermHistory,
    election_timeout: Duration,
    state: Arc<Mutex<SurveyState>>,
}

struct SurveyState {
    /// The reports and their times of arrival, by peer URL.
    reports: BTreeMap<String, (LogReport, Instant)>,
    /// When the node began to take part in elections; `None` once it has caught up.
    starting_since: Option<Instant>,
    may_be_duplicate: bool,
    /// See [`PeerLogs::outvoted_by`].
    outvoted_by: BTreeSet<u64>,
}

impl PeerLogs {
    /// Creates the tracker for a node that is about to start Raft.
    pub(crate) fn new(history: TermHistory, election_timeout: Duration) -> PeerLogs {
        let state = SurveyState {
            reports: BTreeMap::new(),
            starting_since: Some(Instant::now()),
            may_be_duplicate: false,
            outvoted_by: BTreeSet::new(),
        };
        PeerLogs {
            history,
            election_timeout,
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub(crate) fn history(&self) -> &TermHistory {
        &self.history
    }

    /// Stores the report from `url`, or forgets the previous one if the member is gone. After a
    /// timeout, a recent report is kept, because the member may only be slow.
    pub(crate) fn record(&self, url: &str, response: SurveyResponse) {
        if let SurveyResponse::Report(LogReport { log: Some(log), .. }) = &response {
            self.history.record_peer_summary(log);
        }

        let reports = &mut self.state.lock().reports;
        let report_ttl = self.election_timeout * REPORT_TTL_ELECTION_TIMEOUTS;
        match response {
            SurveyResponse::Report(report) => {
                reports.insert(url.to_owned(), (report, Instant::now()));
            }
            SurveyResponse::TimedOut
                if reports
                    .get(url)
                    .is_some_and(|(_, at)| at.elapsed() < report_ttl) => {}
            SurveyResponse::TimedOut | SurveyResponse::Absent => drop(reports.remove(url)),
        }
    }

    /// The summary of this node's log to send to the member at a peer URL. It is the full summary
    /// if the short one does not suffice for a comparison with the log that the member has
    /// reported.
    pub(crate) fn summary_for(&self, url: &str) -> Option<LogSummary> {
        let latest = self.state.lock().reports.get(url).cloned();
        let remote_log = latest.and_then(|(report, _)| report.log);
        self.history.summary_for(remote_log.as_ref())
    }

    /// Forgets the reports from all other peer URLs.
    pub(crate) fn retain(&self, urls: &BTreeSet<String>) {
        self.state
            .lock()
            .reports
            .retain(|url, _| urls.contains(url));
    }

    pub(crate) fn reports(&self) -> Vec<LogReport> {
        let state = self.state.lock();
        state
            .reports
            .values()
            .map(|(report, _)| report.clone())
            .collect()
    }

    /// The reports of the members whose history has forked from that of this node.
    pub(crate) fn conflicting_reports(&self) -> Vec<LogReport> {
        let local_log = self.history.full_summary().unwrap_or_default();
        let mut reports = self.reports();
        reports.retain(|report| report.conflicts_with(&local_log));
        reports
    }

    /// Whether there is a rival that has not been outvoted. If so, this node must not give up its
    /// membership, even if that rival rejects it.
    pub(crate) fn has_rival(&self) -> bool {
        self.conflicting_reports()
            .iter()
            .any(|report| !report.is_outvoted)
    }

    /// From now on, this node votes by the rules of Raft alone.
    pub(crate) fn mark_caught_up(&self) {
        self.state.lock().starting_since = None;
    }

    /// Whether this node has not caught up since its start.
    pub(crate) fn is_starting(&self) -> bool {
        self.state.lock().starting_since.is_some()
    }

    /// Whether this node has a new address, and the member may still run at the old one. See
    /// `cluster::duplicates`.
    pub(crate) fn may_be_duplicate(&self) -> bool {
        let state = self.state.lock();
        state.may_be_duplicate && state.starting_since.is_some()
    }

    pub(crate) fn set_may_be_duplicate(&self, may_be_duplicate: bool) {
        self.state.lock().may_be_duplicate = may_be_duplicate;
    }

    /// Whether another member is known to have all committed entries of this one.
    pub(crate) fn is_committed_log_replicated(&self) -> bool {
        let local_log = self.history.summary().unwrap_or_default();
        let reports = self
            .reports()
            .into_iter()
            .filter(|report| !report.is_outvoted);
        reports
            .filter_map(|report| report.log)
            .any(|log| log.covers_commits_of(&local_log))
    }

    /// Whether this node is still starting, and within `GRACE_ELECTION_TIMEOUTS` of its start.
    pub(crate) fn is_in_grace_period(&self) -> bool {
        let since = self.state.lock().starting_since;
        since.is_some_and(|since| since.elapsed() < self.election_timeout * GRACE_ELECTION_TIMEOUTS)
    }

    /// The voters of the side to which this node has yielded, or none.
    pub(crate) fn outvoted_by(&self) -> BTreeSet<u64> {
        self.state.lock().outvoted_by.clone()
    }

    /// Restores [`PeerLogs::outvoted_by`] after a restart. It takes effect with the next
    /// [`PeerLogs::update_outvoted`].
    pub(crate) fn restore_outvoted_by(&self, outvoted_by: BTreeSet<u64>) {
        self.state.lock().outvoted_by = outvoted_by;
    }

    /// Decides from the latest reports whether this node is outvoted. `has_leader` says whether it
    /// leads or follows a leader.
    pub(crate) fn update_outvoted(&self, local_voters: &BTreeSet<u64>, has_leader: bool) {
        let was_outvoted = self.history.is_outvoted();
        let local_id = self.history.node_id().unwrap_or_default();
        let local_log = self.history.full_summary().unwrap_or_default();
        let reports = self.reports();
        let voters = latest_voters(&local_log, &reports).unwrap_or(local_voters);

        let mut rivals = self.conflicting_reports();
        for rival in &mut rivals {
            // Disregard a claimed quorum that the reports of this node's side contradict.
            if is_quorum_refuted(rival, local_id, &local_log, &reports) {
                rival.has_quorum = false;
            }
        }

        // Yield to a rival that wins now, or else keep yielding to the side that won earlier.
        let winners = rivals
            .iter()
            .filter(|rival| is_winning_rival(rival, voters, has_leader));
        let outvoted_by = winners
            .map(|winner| winner.voters.clone())
            .chain([self.outvoted_by()])
            .find(|winning_voters| {
                must_keep_yielding(winning_voters, &local_log, local_voters, &reports)
            });
        let is_outvoted = outvoted_by.is_some()
            || is_outvoted_by_rivals(voters, has_leader, &rivals)
            || (was_outvoted && should_stay_outvoted(&local_log, voters, &reports));

        self.state.lock().outvoted_by = outvoted_by.unwrap_or_default();
        self.history.set_outvoted(is_outvoted);
        if is_outvoted && !was_outvoted {
            tracing::error!(
                "the history of this member has forked from that of the cluster: it keeps its data, which may be the only copy of \
                 some writes, and serves no clients. `quorate status` says what to do"
            );
        }
    }

    /// Whether this node may vote for a candidate whose log is at least as recent as its own.
    pub(crate) fn may_vote_for_candidate(&self, candidate: &LogSummary) -> bool {
        let local_log = self.history.summary().unwrap_or_default();
        !self.history.is_outvoted()
            && !candidate.lacks_committed_entry_of(&local_log)
            && self.find_member_ahead_of(candidate).is_none()
    }

    /// Whether this node may vote for itself.
    pub(crate) fn may_campaign(&self) -> bool {
        !self.history.is_outvoted() && self.campaign_blocker().is_none()
    }

    /// A member whose log is ahead of this starting node's, which keeps the node from campaigning.
    pub(crate) fn campaign_blocker(&self) -> Option<u64> {
        let local_log = self.summary_while_starting()?;
        self.find_member_ahead_of(&local_log)
    }

    /// The summary of this node's log; `None` once the node has caught up.
    fn summary_while_starting(&self) -> Option<LogSummary> {
        if !self.is_starting() {
            return None;
        }
        self.history.summary()
    }

    /// A member whose log is ahead of the candidate's, so that this starting node must not vote for
    /// the candidate. Always `None` once this node has caught up.
    fn find_member_ahead_of(&self, candidate: &LogSummary) -> Option<u64> {
        test_only_bug!("starting-node-votes" => return None);
        let local_log = self.summary_while_starting()?;
        let is_in_grace = self.is_in_grace_period();
        let mut reports = self.reports().into_iter();
        let ahead = reports.find(|report| is_ahead(report, candidate, &local_log, is_in_grace));
        ahead.map(|report| report.member_id)
    }
}

/// Whether a member may have acknowledged writes that a candidate lacks. Members whose log has
/// forked from `local_log` do not count: they would keep a majority from electing any leader.
fn is_ahead(
    member: &LogReport,
    candidate: &LogSummary,
    local_log: &LogSummary,
    is_in_grace: bool,
) -> bool {
    let Some(log) = &member.log else {
        // The member is opening its log, which may turn out to be ahead.
        return is_in_grace;
    };
    if member.is_outvoted || log.conflicts_with(local_log) {
        return false;
    }

    // Entries that are not known to be committed only count during the grace period, and not on a
    // learner, which cannot be elected. A member that reports no voters yet may be a voter.
    let is_learner = !member.voters.is_empty() && !member.voters.contains(&member.member_id);
    let has_later_entries = log.last_term_and_index() > candidate.last_term_and_index();
    candidate.lacks_committed_entry_of(log) || (is_in_grace && !is_learner && has_later_entries)
}

/// The voters according to the longest log that continues `local_log`; `None` if no report has such
/// a log. The local voters may be outdated, because this node's disk may be an older copy.
fn latest_voters<'a>(
    local_log: &LogSummary,
    reports: &'a [LogReport],
) -> Option<&'a BTreeSet<u64>> {
    let log_end = |report: &LogReport| {
        report
            .log
            .as_ref()
            .and_then(LogSummary::last_term_and_index)
    };
    let continuations = reports
        .iter()
        .filter(|report| !report.voters.is_empty())
        .filter(|report| {
            log_end(report) > local_log.last_term_and_index() && !report.conflicts_with(local_log)
        });
    continuations
        .max_by_key(|report| log_end(report))
        .map(|report| &report.voters)
}

/// Whether a node is outvoted by the members that conflict with it: they leave its `voters` no
/// quorum, or they have a leader and more voters. Both sides can have a quorum if one was restored
/// to a time when the cluster was smaller.
fn is_outvoted_by_rivals(
    voters: &BTreeSet<u64>,
    has_leader: bool,
    conflicting: &[LogReport],
) -> bool {
    let opposing_voters = voters
        .iter()
        .filter(|id| conflicting.iter().any(|report| report.member_id == **id))
        .count();
    leaves_no_quorum(opposing_voters, voters)
        || conflicting
            .iter()
            .any(|rival| is_winning_rival(rival, voters, has_leader))
}

/// Whether `opposing_voters` of the `voters` are enough to leave the rest without a majority.
fn leaves_no_quorum(opposing_voters: usize, voters: &BTreeSet<u64>) -> bool {
    opposing_voters > 0 && voters.len() - opposing_voters <= voters.len() / 2
}

/// Whether a rival leads more voters than this node has, or as many while this node has no leader.
fn is_winning_rival(rival: &LogReport, voters: &BTreeSet<u64>, has_leader: bool) -> bool {
    let is_larger = if has_leader {
        rival.voters.len() > voters.len()
    } else {
        rival.voters.len() >= voters.len()
    };
    rival.has_quorum && !rival.is_outvoted && is_larger
}

/// Whether so many of a rival's voters are on this node's side that its quorum must be outdated, or
/// consist of copies of their disks.
fn is_quorum_refuted(
    rival: &LogReport,
    local_id: u64,
    local_log: &LogSummary,
    reports: &[LogReport],
) -> bool {
    let Some(remote_log) = &rival.log else {
        return false;
    };

    let allies = reports
        .iter()
        .filter(|report| report.conflicts_with(remote_log) && !report.conflicts_with(local_log));
    let local_side: BTreeSet<u64> = allies
        .map(|ally| ally.member_id)
        .chain([local_id])
        .collect();
    leaves_no_quorum(
        local_side.intersection(&rival.voters).count(),
        &rival.voters,
    )
}

/// Whether a node must keep yielding to the side with `winning_voters`, even if none of them
/// responds.
///
/// If both sides have the same voters, no verdict is stored, because only one can have a quorum.
/// Otherwise, only a member with this node's history can overturn the verdict, by showing that
/// their side has grown or still serves.
fn must_keep_yielding(
    winning_voters: &BTreeSet<u64>,
    local_log: &LogSummary,
    voters: &BTreeSet<u64>,
    reports: &[LogReport],
) -> bool {
    let mut allies = reports.to_vec();
    allies.retain(|report| {
        report
            .log
            .as_ref()
            .is_some_and(|log| log.covers_commits_of(local_log) && !log.conflicts_with(local_log))
    });

    let voters = latest_voters(local_log, &allies).unwrap_or(voters);
    let is_local_side_serving = allies
        .iter()
        .any(|ally| ally.has_quorum && !ally.is_outvoted);
    winning_voters != voters && winning_voters.len() >= voters.len() && !is_local_side_serving
}

/// Whether a node that was outvoted remains so although its rivals have no leader, which may only
/// mean that they hold an election. It is released once the running voters with its own history
/// outnumber them, because a minority must not stop a majority.
fn should_stay_outvoted(
    local_log: &LogSummary,
    voters: &BTreeSet<u64>,
    reports: &[LogReport],
) -> bool {
    let mut rivals = BTreeSet::new();
    let mut allies = BTreeSet::new();
    for report in reports.iter().filter(|report| report.log.is_some()) {
        let conflicts = report.conflicts_with(local_log);
        if conflicts && !report.is_outvoted {
            rivals.insert(report.member_id);
        } else if !conflicts && voters.contains(&report.member_id) {
            allies.insert(report.member_id);
        }
    }

    // The node's own side consists of `allies` and the node itself. The node stays outvoted unless
    // that side is strictly larger than `rivals`.
    rivals.len() > allies.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::types::log_summary::tests::summary;

    /// The term and term ID of each entry. `summary` takes such entries and the commit index. An
    /// entry with another term ID at the same index belongs to a forked log.
    const LOG: [(u64, u64); 4] = [(0, 0), (1, 7), (1, 7), (1, 7)];

    /// The report of a member whose voters have the IDs from 1 to `voter_count`.
    fn report(member_id: u64, voter_count: u64, log: Option<LogSummary>) -> LogReport {
        LogReport {
            member_id,
            log,
            voters: (1..=voter_count).collect(),
            ..LogReport::default()
        }
    }

    #[test]
    fn a_starting_node_waits_for_committed_entries_and_briefly_for_others() {
        let local_log = summary(&LOG[..2], 1);
        let outvoted = LogReport {
            is_outvoted: true,
            ..report(2, 3, Some(summary(&LOG, 3)))
        };

        // The booleans say whether the member counts as ahead during and after the grace period.
        for (case, member, in_grace, after_grace) in [
            (
                "committed",
                report(2, 3, Some(summary(&LOG, 2))),
                true,
                true,
            ),
            (
                "committed on a learner",
                report(4, 3, Some(summary(&LOG, 2))),
                true,
                true,
            ),
            (
                "uncommitted",
                report(2, 3, Some(summary(&LOG, 1))),
                true,
                false,
            ),
            (
                "uncommitted on a learner",
                report(4, 3, Some(summary(&LOG, 1))),
                false,
                false,
            ),
            ("opening its log", report(2, 0, None), true, false),
            ("equal", report(2, 3, Some(local_log.clone())), false, false),
            (
                "another lineage",
                report(2, 3, Some(summary(&[(0, 0), (1, 9), (1, 9)], 2))),
                false,
                false,
            ),
            ("outvoted", outvoted, false, false),
        ] {
            let actual = [true, false]
                .map(|is_in_grace| is_ahead(&member, &local_log, &local_log, is_in_grace));
            assert_eq!(actual, [in_grace, after_grace], "{case}");
        }
    }

    #[test]
    fn a_minority_never_outvotes_a_majority() {
        let leader = |voters| LogReport {
            has_quorum: true,
            ..report(1, voters, None)
        };

        // The number of this node's voters, whether it has a leader, the reports of its rivals, and
        // whether it is outvoted.
        for (case, voter_count, has_leader, conflicting, expected) in [
            ("one of three", 3, false, vec![report(1, 3, None)], false),
            (
                "one of three at two URLs",
                3,
                false,
                vec![report(1, 3, None); 2],
                false,
            ),
            ("one that leads itself", 3, false, vec![leader(1)], false),
            (
                "two of three",
                3,
                false,
                vec![report(1, 3, None), report(2, 3, None)],
                true,
            ),
            ("a leader of as many", 3, false, vec![leader(3)], true),
            (
                "a leader of as many, beside another",
                3,
                true,
                vec![leader(3)],
                false,
            ),
            ("a leader of more", 3, true, vec![leader(5)], true),
            ("nobody", 0, false, vec![], false),
        ] {
            let voters = (1..=voter_count).collect();
            assert_eq!(
                is_outvoted_by_rivals(&voters, has_leader, &conflicting),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn an_outvoted_node_is_released_when_its_side_outnumbers_its_rivals() {
        let local_log = summary(&LOG, 3);
        let ally = |id| report(id, 5, Some(local_log.clone()));
        let rival = |id| report(id, 5, Some(summary(&[(0, 0), (1, 9), (1, 9)], 2)));
        let outvoted_rival = LogReport {
            is_outvoted: true,
            ..rival(2)
        };

        for (case, reports, expected) in [
            ("alone", vec![], false),
            ("one against one", vec![rival(2)], true),
            ("against an outvoted member", vec![outvoted_rival], false),
            ("two against one", vec![rival(2), ally(3)], false),
            ("two against two", vec![rival(2), ally(3), rival(4)], true),
            ("with a learner", vec![rival(2), ally(6)], true),
            (
                "with an unopened log",
                vec![rival(2), report(3, 0, None)],
                true,
            ),
        ] {
            let voters = (1..=5).collect();
            assert_eq!(
                should_stay_outvoted(&local_log, &voters, &reports),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn only_a_member_with_the_same_history_overturns_a_verdict() {
        let local_log = summary(&LOG[..3], 2);
        let ally = |voters| report(2, voters, Some(summary(&LOG, 3)));
        let leader = LogReport {
            has_quorum: true,
            ..ally(2)
        };
        let crashed_rival = report(2, 3, Some(summary(&[(0, 0), (1, 7), (2, 9)], 1)));

        for (case, reports, expected) in [
            ("alone", vec![], true),
            ("its whole side runs", vec![ally(2)], true),
            (
                "a rival has lost its commit index",
                vec![crashed_rival],
                true,
            ),
            (
                "a rival is empty",
                vec![report(2, 3, Some(LogSummary::default()))],
                true,
            ),
            ("its side has the same voters", vec![ally(3)], false),
            ("its side has more voters", vec![ally(5)], false),
            ("its side serves", vec![leader], false),
        ] {
            let winning_voters = BTreeSet::from([1, 2, 3]);
            let local_voters = BTreeSet::from([1, 2]);
            let actual = must_keep_yielding(&winning_voters, &local_log, &local_voters, &reports);
            assert_eq!(actual, expected, "{case}");
        }
    }

    #[test]
    fn quorum_of_disk_copies_of_running_members_is_refuted() {
        let local_log = summary(&LOG, 3);
        let rival = report(4, 4, Some(summary(&[(0, 0), (1, 7), (2, 9)], 2)));
        // The rival needs three of its four voters. This node is voter 1, and `log` is voter 2's.
        let local_id = 1;
        let is_refuted_with =
            |log| is_quorum_refuted(&rival, local_id, &local_log, &[report(2, 3, Some(log))]);

        assert!(is_refuted_with(local_log.clone()));
        assert!(
            !is_refuted_with(summary(&LOG[..2], 1)),
            "from before the fork"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn reports_of_absent_or_timed_out_members_are_dropped() {
        let election_timeout = Duration::from_secs(1);
        let peers = PeerLogs::new(TermHistory::default(), election_timeout);
        for url in ["refuses", "hangs"] {
            peers.record(url, SurveyResponse::Report(report(2, 3, None)));
        }

        peers.record("refuses", SurveyResponse::Absent);
        peers.record("hangs", SurveyResponse::TimedOut);
        assert_eq!(peers.reports().len(), 1);

        tokio::time::sleep(election_timeout * REPORT_TTL_ELECTION_TIMEOUTS).await;
        peers.record("hangs", SurveyResponse::TimedOut);
        assert_eq!(peers.reports(), []);
    }
}

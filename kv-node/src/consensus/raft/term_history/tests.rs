use bytes::Bytes;

use super::*;
use crate::format::types::log_summary::tests::{summary, summary_with_terms};

/// The term and the term's ID of each entry.
const LOG: [(u64, u64); 4] = [(0, 0), (1, 7), (1, 7), (1, 7)];
/// The commit index with which the summaries in these tests are created.
const COMMIT_INDEX: u64 = 0;

/// Member 1, which has followed member 2 in term 1, and has applied all of [`LOG`] but the last
/// entry.
fn follower() -> TermHistory {
    let history = TermHistory::default();
    *history.0.state.lock() = HistoryState {
        node_id: Some(1),
        log: summary(&LOG, COMMIT_INDEX),
        vote: Some(Vote::new_committed(1, 2)),
        ..HistoryState::default()
    };
    history.record_applied(Position::new(1, 2));
    history
}

#[test]
fn a_term_of_an_earlier_release_interrupts_the_tagged_terms() {
    let [first, third, fourth] = [1, 3, 4].map(|term| term_id::with_tag(term << 32));
    let untagged = 7;
    let history = TermHistory::default();
    let log = [(0, 0), (1, first), (2, untagged), (3, third), (4, fourth)];
    history.0.state.lock().log = summary(&log, COMMIT_INDEX);

    assert!(history.has_only_tagged_terms_after(fourth));
    assert!(history.has_only_tagged_terms_after(untagged));
    assert!(!history.has_only_tagged_terms_after(first));
    assert!(!history.has_only_tagged_terms_after(term_id::with_tag(0)));
}

/// The summary of a leader of term 2, with term ID 8, that has the first `entries` entries of
/// [`LOG`].
fn leader(entries: usize) -> LogSummary {
    LogSummary {
        last: LogSummary::OPEN_ENDED,
        ..summary(&[&LOG[..entries], &[(2, 8)]].concat(), COMMIT_INDEX)
    }
}

#[test]
fn a_leader_is_admitted_only_with_all_committed_entries() {
    let history = follower();
    let vote = Vote::new_committed(2, 3);
    assert_eq!(
        history.admit_leader(&vote, Some(&leader(2))),
        Err(ForkError)
    );
    assert_eq!(history.followed_term_id(), NO_LEADER);
    assert_eq!(history.admit_leader(&vote, Some(&leader(3))), Ok(()));
    assert_eq!(history.followed_term_id(), 8);
}

#[test]
fn a_leader_that_is_far_ahead_is_admitted_only_if_its_omitted_terms_agree() {
    let leader = summary_with_terms(200);
    let header = leader.shortened();
    let vote = Vote::new_committed(199, 3);
    let intact = follower();
    let forked = follower();
    intact.0.state.lock().log = summary_with_terms(3);

    // The header alone is never enough. With the full summary, only the intact log agrees.
    for (history, expected) in [(&intact, Ok(())), (&forked, Err(ForkError))] {
        assert_eq!(history.admit_leader(&vote, Some(&header)), Err(ForkError));
        history.record_peer_summary(&leader);
        assert_eq!(history.admit_leader(&vote, Some(&header)), expected);
    }

    // After the leader's snapshot, the member has all of the leader's terms.
    intact
        .record_snapshot(None, Position::new(199, 199))
        .unwrap();
    assert_eq!(intact.full_summary(), Some(leader));
    assert_eq!(intact.summary(), Some(header));
}

#[test]
fn a_leader_that_has_forgotten_the_terms_of_a_member_is_admitted() {
    let header = summary_with_terms(5000).shortened();
    let vote = Vote::new_committed(4999, 3);
    assert_eq!(follower().admit_leader(&vote, Some(&header)), Ok(()));
}

#[test]
fn second_leader_of_a_term_is_rejected_but_a_stale_leader_is_passed_to_raft() {
    let history = follower();
    assert_eq!(
        history.admit_leader(&Vote::new_committed(1, 3), None),
        Err(ForkError)
    );

    history.record_vote(&Vote::new(3, 2));
    assert_eq!(
        history.admit_leader(&Vote::new_committed(2, 3), Some(&leader(2))),
        Ok(())
    );
    assert_eq!(history.followed_term_id(), NO_LEADER);
}

#[test]
fn applied_entries_are_neither_truncated_nor_replaced() {
    let history = follower();
    assert!(
        history
            .record_truncation(Some(Position::new(1, 1)))
            .is_err()
    );
    assert!(history.record_truncation(Some(Position::new(1, 2))).is_ok());

    // A snapshot is refused if its sender lacks the last applied entry.
    let applied = Some(Position::new(1, 2));
    history.set_snapshot_source(Some(leader(2)));
    assert!(
        history
            .record_snapshot(applied, Position::new(2, 9))
            .is_err()
    );

    // If the sender has that entry, the snapshot must still end after it.
    history.set_snapshot_source(Some(leader(3)));
    assert!(
        history
            .record_snapshot(applied, Position::new(2, 2))
            .is_err()
    );
    assert!(
        history
            .record_snapshot(applied, Position::new(2, 9))
            .is_ok()
    );

    let local = history.summary().unwrap();
    assert_eq!(
        (local.terms, local.last, local.committed),
        (leader(3).terms, 9, Some(9))
    );
}

#[test]
fn a_leader_stores_the_id_that_it_has_announced() {
    let history = follower();
    assert_eq!(history.summary_as_leader(2), None);

    history.record_vote(&Vote::new(2, 1));
    let announced = history.summary_as_leader(2).unwrap();
    history.record_vote(&Vote::new_committed(2, 1));
    let mut blank = [kv_wal::Entry {
        position: Position::new(2, 4),
        payload: Bytes::from_static(&[0]),
    }];
    history.record_appended(&mut blank);

    let start = entry::term_start(&blank[0]).unwrap();
    assert_eq!(history.summary().unwrap().terms, announced.terms);
    assert_eq!(announced.terms.last().unwrap().id, Some(start.id));
    assert_eq!(
        (history.followed_term_id(), history.lineage()),
        (start.id, Some(start.lineage))
    );
}

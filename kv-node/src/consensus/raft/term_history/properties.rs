//! However much a member has forgotten, its summary never conflicts with the log that it
//! replicates.
//!
//! A *summary* lists the terms of a log, each with an ID that tells apart equal term numbers of
//! different histories. Logs whose summaries conflict have *forked*.

use bytes::Bytes;
use kv_wal::Position;
use proptest::{prelude::*, sample::Index};

use super::TermHistory;
use crate::format::types::log_summary::tests::summary;

#[derive(Debug, Clone, Copy)]
enum Event {
    Append,
    /// The member restarts with a store that is behind the log.
    Restart,
    Truncate,
    Snapshot,
    /// The entry that follows a snapshot is appended before the snapshot is installed.
    AppendThenSnapshot,
}

/// A member that receives parts of one log, given as the term and the term's ID of each entry.
struct Follower<'a> {
    entries: &'a [(u64, u64)],
    history: TermHistory,
    /// The index of the last entry in the store.
    applied_index: usize,
    /// The index of the last entry that the member has received.
    last_index: usize,
}

impl Follower<'_> {
    fn position(&self, index: usize) -> Position {
        let (term, _) = self.entries[index];
        Position::new(term, index as u64)
    }

    fn append(&mut self, index: usize) {
        let blank_payload = Bytes::from_static(&[0]);
        self.history.record_appended(&mut [kv_wal::Entry {
            position: self.position(index),
            payload: blank_payload,
        }]);
        self.last_index = index;
    }

    fn install_snapshot(&mut self, index: usize) {
        let applied = Some(self.position(self.applied_index));
        self.history
            .record_snapshot(applied, self.position(index))
            .unwrap();
        self.applied_index = index;
        self.last_index = self.last_index.max(index);
    }

    /// Applies an event. `choice` selects the log index that it concerns.
    fn handle(&mut self, event: Event, choice: Index) {
        // `stored_index` lies between the last applied and the last received entry, `future_index`
        // between the last received entry and the end of the log.
        let stored_index =
            self.applied_index + choice.index(self.last_index + 1 - self.applied_index);
        let future_index = self.last_index + choice.index(self.entries.len() - self.last_index);

        match event {
            Event::Append => {
                (self.last_index + 1..=future_index).for_each(|index| self.append(index))
            }
            Event::Restart => {
                self.history.record_applied(self.position(stored_index));
                self.applied_index = stored_index;
            }
            Event::Truncate => {
                self.history
                    .record_truncation(Some(self.position(stored_index)))
                    .unwrap();
                self.last_index = stored_index;
            }
            // A snapshot is only needed to skip entries that the member lacks.
            Event::Snapshot | Event::AppendThenSnapshot if future_index <= self.last_index + 1 => {}
            Event::Snapshot => self.install_snapshot(future_index),
            Event::AppendThenSnapshot => {
                self.append(future_index);
                self.install_snapshot(future_index - 1);
            }
        }
    }
}

fn events() -> impl Strategy<Value = Vec<(Event, Index)>> {
    let all = vec![
        Event::Append,
        Event::Restart,
        Event::Truncate,
        Event::Snapshot,
        Event::AppendThenSnapshot,
    ];
    prop::collection::vec((prop::sample::select(all), any::<Index>()), 1..10)
}

proptest! {
    #[test]
    fn intact_member_is_never_reported_as_forked(
        term_increases in prop::collection::vec(0..3u64, 1..400),
        events in events(),
        peer_last_index: Index,
    ) {
        let mut entries = vec![(0, 0)];
        for increase in term_increases {
            let (previous_term, _) = entries[entries.len() - 1];
            let term = previous_term + increase;
            let term_id = term;
            entries.push((term, term_id));
        }
        let leader_commit_index = entries.len() as u64 - 1;
        // `shortened` keeps only the latest terms, as many as fit into a request header.
        let leader = summary(&entries, leader_commit_index).shortened();
        // Another intact member, which has committed a prefix of the log.
        let peer_last_index = peer_last_index.index(entries.len());
        let peer = summary(&entries[..=peer_last_index], peer_last_index as u64);

        let mut follower = Follower {
            entries: &entries,
            history: TermHistory::default(),
            applied_index: 0,
            last_index: 0,
        };
        follower.history.set_snapshot_source(Some(leader.clone()));
        follower.append(0);

        for (event, choice) in events {
            follower.handle(event, choice);
            let mut local = follower.history.0.state.lock().full_summary();
            let (term, _) = entries[follower.last_index];
            prop_assert_eq!(local.last_term_and_index(), Some((term, follower.last_index as u64)));
            prop_assert!(!local.conflicts_with(&leader) && !leader.lacks_committed_entry_of(&local));

            // Even with all of its entries committed, the follower agrees with the other member.
            local.committed = Some(local.last);
            prop_assert!(!local.conflicts_with(&peer));
            let is_behind_peer = follower.last_index < peer_last_index;
            prop_assert_eq!(local.lacks_committed_entry_of(&peer), is_behind_peer);

            // A log with a different last entry is still detected.
            let forked = [&entries[..follower.last_index], &[(term + 1, u64::MAX)]].concat();
            prop_assert!(local.conflicts_with(&summary(&forked, local.last)));
        }
    }
}

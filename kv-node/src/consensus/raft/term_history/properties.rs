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
    /// A start with a store that is behind the log.
    Restart,
    Truncate,
    Snapshot,
    /// The next entry is appended before the snapshot is installed.
    SlowSnapshot,
}

/// A member that receives parts of one log, given as the term and the term's ID of each entry.
struct Follower<'a> {
    entries: &'a [(u64, u64)],
    history: TermHistory,
    /// The index of the last entry in the store.
    applied: usize,
    /// The index of the last entry that the member has received.
    last: usize,
}

impl Follower<'_> {
    fn position(&self, index: usize) -> Position {
        Position::new(self.entries[index].0, index as u64)
    }

    fn append(&mut self, index: usize) {
        self.history.record_appended(&mut [kv_wal::Entry {
            position: self.position(index),
            payload: Bytes::from_static(&[0]),
        }]);
        self.last = index;
    }

    fn install_snapshot(&mut self, index: usize) {
        let applied = Some(self.position(self.applied));
        self.history
            .record_snapshot(applied, self.position(index))
            .unwrap();
        self.applied = index;
        self.last = self.last.max(index);
    }

    /// Applies an event. `choice` selects the log index that it concerns.
    fn handle(&mut self, event: Event, choice: Index) {
        let stored_index = self.applied + choice.index(self.last + 1 - self.applied);
        let future_index = self.last + choice.index(self.entries.len() - self.last);

        match event {
            Event::Append => (self.last + 1..=future_index).for_each(|index| self.append(index)),
            Event::Restart => {
                self.history.record_applied(self.position(stored_index));
                self.applied = stored_index;
            }
            Event::Truncate => {
                self.history
                    .record_truncation(Some(self.position(stored_index)))
                    .unwrap();
                self.last = stored_index;
            }
            // A snapshot is only needed to skip entries that the member lacks.
            Event::Snapshot | Event::SlowSnapshot if future_index <= self.last + 1 => {}
            Event::Snapshot => self.install_snapshot(future_index),
            Event::SlowSnapshot => {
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
        Event::SlowSnapshot,
    ];
    prop::collection::vec((prop::sample::select(all), any::<Index>()), 1..10)
}

proptest! {
    #[test]
    fn intact_member_is_never_reported_as_forked(
        term_increases in prop::collection::vec(0..3u64, 1..400),
        events in events(),
        other_end: Index,
    ) {
        let mut entries = vec![(0, 0)];
        for increase in term_increases {
            let term = entries[entries.len() - 1].0 + increase;
            entries.push((term, term));
        }
        // The second argument of `summary` is the commit index.
        let leader = summary(&entries, entries.len() as u64 - 1).shortened();
        let other_end = other_end.index(entries.len());
        let other = summary(&entries[..=other_end], other_end as u64);

        let mut follower = Follower { entries: &entries, history: TermHistory::default(), applied: 0, last: 0 };
        follower.history.set_snapshot_source(Some(leader.clone()));
        follower.append(0);

        for (event, choice) in events {
            follower.handle(event, choice);
            let mut local = follower.history.0.state.lock().full_summary();
            let (term, _) = entries[follower.last];
            prop_assert_eq!(local.last_term_and_index(), Some((term, follower.last as u64)));
            prop_assert!(!local.conflicts_with(&leader) && !leader.lacks_committed_entry_of(&local));

            local.committed = Some(local.last);
            prop_assert!(!local.conflicts_with(&other));
            prop_assert_eq!(local.lacks_committed_entry_of(&other), follower.last < other_end);

            let forked = [&entries[..follower.last], &[(term + 1, u64::MAX)]].concat();
            prop_assert!(local.conflicts_with(&summary(&forked, local.last)));
        }
    }
}

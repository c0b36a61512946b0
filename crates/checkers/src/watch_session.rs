//! A watch on one node, as its client observed it.

use std::ops::Range;

use crate::history::{Event, Keys, Outcome, Record, Reply, Request, WatchEnd, WatchResponse};
use crate::key_index::{KeyId, KeyIndex};

/// A watch on one node, from when it was created until it ended.
pub(crate) struct WatchSession<'a> {
    pub(crate) record: &'a Record,
    pub(crate) watch_id: u64,
    pub(crate) keys: &'a Keys,
    /// The positions of the watched keys among the sorted keys of the history.
    pub(crate) key_ids: Range<KeyId>,
    pub(crate) prev_kv: bool,
    /// The first revision to watch.
    pub(crate) start_revision: u64,
    pub(crate) responses: &'a [WatchResponse],
    pub(crate) end: &'a WatchEnd,
    /// All compactions in the history that may have been executed.
    pub(crate) compactions: &'a [Compaction],
}

/// A compaction that may have been executed.
pub(crate) struct Compaction {
    pub(crate) revision: u64,
    pub(crate) start_ns: u64,
}

pub(crate) fn possible_compactions(history: &[Record]) -> Vec<Compaction> {
    let attempts = history.iter().filter_map(|record| match record.request {
        Request::Compact { revision } if !matches!(record.outcome, Outcome::Failed(_)) => {
            Some(Compaction {
                revision,
                start_ns: record.start_ns,
            })
        }
        _ => None,
    });
    attempts.collect()
}

impl<'a> WatchSession<'a> {
    /// `None` if the record is not that of a watch that was created.
    pub(crate) fn from_record(
        record: &'a Record,
        key_index: &KeyIndex,
        compactions: &'a [Compaction],
    ) -> Option<WatchSession<'a>> {
        let Request::Watch {
            watch,
            keys,
            start_revision,
            prev_kv,
        } = &record.request
        else {
            return None;
        };
        let answer = record.answer()?;
        let Reply::Watch { responses, end } = &answer.reply else {
            return None;
        };

        Some(WatchSession {
            record,
            watch_id: *watch,
            keys,
            key_ids: key_index.ids_matching(keys),
            prev_kv: *prev_kv,
            start_revision: start_revision.unwrap_or(answer.revision + 1),
            responses,
            end,
            compactions,
        })
    }

    /// Whether the state before `revision` may have been compacted by this time.
    pub(crate) fn may_be_compacted(&self, revision: u64, time_ns: u64) -> bool {
        self.compactions
            .iter()
            .any(|compaction| compaction.revision >= revision && compaction.start_ns < time_ns)
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = &'a Event> + use<'a> {
        self.responses.iter().flat_map(|response| &response.events)
    }

    /// The last revision whose events were all delivered. If there was none, this is the revision
    /// before `start_revision`.
    pub(crate) fn fully_delivered_revision(&self) -> u64 {
        // A response without events is a progress notification, which covers its own revision.
        let revisions = self.responses.iter().map(|response| {
            response
                .events
                .iter()
                .map(Event::revision)
                .max()
                .unwrap_or(response.revision)
        });
        revisions.max().unwrap_or(0).max(self.start_revision - 1)
    }
}

/// For each watch, its keys, and the first and last revision for which it delivered all events.
pub(crate) fn fully_watched_ranges(
    history: &[Record],
    key_index: &KeyIndex,
) -> impl Iterator<Item = (Range<KeyId>, u64, u64)> {
    const NO_COMPACTIONS: &[Compaction] = &[];
    let sessions = history
        .iter()
        .filter_map(|record| WatchSession::from_record(record, key_index, NO_COMPACTIONS));
    let ranges = sessions.map(|session| {
        (
            session.key_ids.clone(),
            session.start_revision,
            session.fully_delivered_revision(),
        )
    });
    ranges.filter(|(ids, from, to)| !ids.is_empty() && from <= to)
}

//! A watch on one node, as its client observed it.

use std::ops::Range;

use crate::history::{Event, Keys, Outcome, Record, Reply, Request, WatchEnd, WatchResponse};
use crate::names::{Id, Names};

/// A watch on one node, from when it was created until it ended.
pub(crate) struct Session<'a> {
    pub(crate) record: &'a Record,
    pub(crate) watch: u64,
    pub(crate) keys: &'a Keys,
    pub(crate) ids: Range<Id>,
    pub(crate) prev_kv: bool,
    /// The first revision to watch.
    pub(crate) start: u64,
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

pub(crate) fn compactions(history: &[Record]) -> Vec<Compaction> {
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

impl<'a> Session<'a> {
    pub(crate) fn of(
        record: &'a Record,
        names: &Names,
        compactions: &'a [Compaction],
    ) -> Option<Session<'a>> {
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
        Some(Session {
            record,
            watch: *watch,
            keys,
            ids: names.ids_of(keys),
            prev_kv: *prev_kv,
            start: start_revision.unwrap_or(answer.revision + 1),
            responses,
            end,
            compactions,
        })
    }

    /// Whether the state before `revision` may have been compacted by this time.
    pub(crate) fn may_lack(&self, revision: u64, by_ns: u64) -> bool {
        self.compactions
            .iter()
            .any(|compaction| compaction.revision >= revision && compaction.start_ns < by_ns)
    }

    pub(crate) fn events(&self) -> impl Iterator<Item = &'a Event> + use<'a> {
        self.responses.iter().flat_map(|response| &response.events)
    }

    /// The last revision whose events were all delivered. If there was none, this is the revision
    /// before `start`.
    pub(crate) fn delivered_through(&self) -> u64 {
        let revisions = self.responses.iter().map(|response| {
            response
                .events
                .iter()
                .map(Event::revision)
                .max()
                .unwrap_or(response.revision)
        });
        revisions.max().unwrap_or(0).max(self.start - 1)
    }
}

/// For each watch, its keys, and the first and last revision for which it delivered all events.
pub(crate) fn whole(
    history: &[Record],
    names: &Names,
) -> impl Iterator<Item = (Range<Id>, u64, u64)> {
    let sessions = history
        .iter()
        .filter_map(|record| Session::of(record, names, &[]));
    let whole = sessions.map(|session| {
        (
            session.ids.clone(),
            session.start,
            session.delivered_through(),
        )
    });
    whole.filter(|(ids, from, to)| !ids.is_empty() && from <= to)
}

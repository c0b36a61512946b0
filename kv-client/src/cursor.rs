//! The position of a watch in the history: which events it has returned, and where it can continue
//! on another server.
//!
//! Events are returned by whole revisions, so the position is a single number. Events that a server
//! sends again are returned only once.

use kv_proto::etcdserverpb::WatchResponse;
use kv_proto::mvccpb::Event;

/// Maximum size of the events of one revision, if the server sends them in fragments. Only the
/// deletion of very many keys, watched with their previous values, comes near it.
pub(crate) const REVISION_BYTES_MAX: usize = 1 << 30;

/// The position of one watch.
#[derive(Debug, Default)]
pub(crate) struct Cursor {
    /// The first revision with events that may not have been returned yet; 0 until the server
    /// reports its current revision.
    next_revision: i64,
    /// The first events of a revision whose other fragments are still to come.
    pending_events: Vec<Event>,
    pending_bytes: usize,
}

/// The events of one revision exceed [`REVISION_BYTES_MAX`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevisionTooLarge;

impl Cursor {
    /// Starts at this revision. With 0 or less, starts after the revision at which the watch is
    /// first created.
    pub(crate) fn new(start_revision: i64) -> Cursor {
        Cursor {
            next_revision: start_revision.max(0),
            ..Cursor::default()
        }
    }

    /// The revision from which to create the watch.
    pub(crate) fn next_revision(&self) -> i64 {
        self.next_revision
    }

    /// The watch was created, possibly again, when the store was at this revision.
    pub(crate) fn on_created(&mut self, revision: i64) {
        self.drop_pending();
        if self.next_revision == 0 {
            self.next_revision = revision + 1;
        }
    }

    /// The server has sent all events up to this revision.
    pub(crate) fn on_progress(&mut self, revision: i64) {
        self.next_revision = self.next_revision.max(revision + 1);
    }

    /// Adds the events of a response. Returns the new events of all revisions that are complete.
    pub(crate) fn on_response(
        &mut self,
        response: WatchResponse,
    ) -> Result<Vec<Event>, RevisionTooLarge> {
        let mut events = std::mem::take(&mut self.pending_events);
        self.pending_bytes += response.events.iter().map(event_bytes).sum::<usize>();
        events.extend(
            response
                .events
                .into_iter()
                .filter(|event| event_revision(event) >= self.next_revision),
        );
        let Some(last_revision) = events.last().map(event_revision) else {
            return Ok(events);
        };

        if response.fragment {
            // The last revision may continue in the next fragment, so hold its events back.
            let complete_count =
                events.partition_point(|event| event_revision(event) < last_revision);
            self.pending_events = events.split_off(complete_count);
            // Recount only when a new revision begins, so that a large one is not summed again for
            // each of its fragments.
            if complete_count > 0 {
                self.pending_bytes = self.pending_events.iter().map(event_bytes).sum();
            }
            if self.pending_bytes > REVISION_BYTES_MAX {
                self.drop_pending();
                return Err(RevisionTooLarge);
            }
            // A new stream must send the incomplete revision again from its first event.
            self.next_revision = self.next_revision.max(last_revision);
        } else {
            self.pending_bytes = 0;
            self.next_revision = last_revision + 1;
        }

        Ok(events)
    }

    fn drop_pending(&mut self) {
        self.pending_events = Vec::new();
        self.pending_bytes = 0;
    }
}

/// The revision of an event.
pub(crate) fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// The memory that an event takes, in bytes.
fn event_bytes(event: &Event) -> usize {
    let kvs = [&event.kv, &event.prev_kv].into_iter().flatten();
    size_of::<Event>() + kvs.map(|kv| kv.key.len() + kv.value.len()).sum::<usize>()
}

#[cfg(test)]
mod tests {
    use kv_proto::etcdserverpb::WatchResponse;
    use kv_proto::mvccpb::{Event, KeyValue};
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::{Cursor, event_revision};

    /// An event of a revision. Its position within the revision is stored as its version.
    fn event(revision: i64, position: i64) -> Event {
        let kv = KeyValue {
            mod_revision: revision,
            version: position,
            ..Default::default()
        };
        Event {
            kv: Some(kv),
            ..Default::default()
        }
    }

    fn watch_response(events: &[Event], fragment: bool) -> WatchResponse {
        WatchResponse {
            events: events.to_vec(),
            fragment,
            ..Default::default()
        }
    }

    /// The responses in which a server sends the history from `start_revision` on.
    fn server_responses(
        history: &[Event],
        start_revision: i64,
        revisions_per_batch: usize,
        events_per_fragment: usize,
    ) -> Vec<WatchResponse> {
        let requested_events: Vec<Event> = history
            .iter()
            .filter(|event| event_revision(event) >= start_revision)
            .cloned()
            .collect();
        let by_revision: Vec<&[Event]> = requested_events
            .chunk_by(|a, b| event_revision(a) == event_revision(b))
            .collect();

        let mut responses = Vec::new();
        for batch in by_revision.chunks(revisions_per_batch) {
            let batch = batch.concat();
            let fragments: Vec<_> = batch.chunks(events_per_fragment).collect();
            for (index, fragment) in fragments.iter().enumerate() {
                responses.push(watch_response(fragment, index + 1 < fragments.len()));
            }
        }
        responses
    }

    /// How a server behaves on one connection.
    #[derive(Debug)]
    struct ConnectionPlan {
        revisions_per_batch: usize,
        events_per_fragment: usize,
        responses_before_break: usize,
        /// How many revisions earlier than requested the server starts.
        repeated_revisions: i64,
    }

    const UNBROKEN_CONNECTION: ConnectionPlan = ConnectionPlan {
        revisions_per_batch: 3,
        events_per_fragment: 3,
        responses_before_break: usize::MAX,
        repeated_revisions: 0,
    };

    const EMPTY_STORE_REVISION: i64 = 1;
    const FIRST_WRITE_REVISION: i64 = 2;

    fn arbitrary_connection() -> impl Strategy<Value = ConnectionPlan> {
        (1..5_usize, 1..5_usize, 0..8_usize, 0..3_i64).prop_map(
            |(
                revisions_per_batch,
                events_per_fragment,
                responses_before_break,
                repeated_revisions,
            )| {
                ConnectionPlan {
                    revisions_per_batch,
                    events_per_fragment,
                    responses_before_break,
                    repeated_revisions,
                }
            },
        )
    }

    proptest! {
        /// Each event is returned once, in order and by whole revisions, wherever connections break
        /// and however events are batched.
        #[test]
        fn each_event_is_returned_once_and_in_order(
            event_counts in vec(1..6_i64, 1..20),
            connections in vec(arbitrary_connection(), 0..12),
        ) {
            let mut history = Vec::new();
            for (mod_revision, &event_count) in (FIRST_WRITE_REVISION..).zip(&event_counts) {
                history.extend((0..event_count).map(|position| event(mod_revision, position)));
            }

            // Every connection breaks after some responses, except the last one.
            let connections = connections.into_iter().chain([UNBROKEN_CONNECTION]);
            let mut cursor = Cursor::new(FIRST_WRITE_REVISION);
            let mut returned = Vec::new();
            for plan in connections {
                cursor.on_created(EMPTY_STORE_REVISION);
                let start = cursor.next_revision() - plan.repeated_revisions;
                let responses = server_responses(
                    &history,
                    start,
                    plan.revisions_per_batch,
                    plan.events_per_fragment,
                );

                for response in responses.into_iter().take(plan.responses_before_break) {
                    let events = cursor.on_response(response).unwrap();
                    if let Some(last) = events.last().map(event_revision) {
                        prop_assert!(cursor.next_revision() > last);
                        let revision_index = usize::try_from(last - FIRST_WRITE_REVISION).unwrap();
                        let event_count = event_counts[revision_index];
                        let expected = event(last, event_count - 1);
                        prop_assert_eq!(events.last(), Some(&expected), "an incomplete revision");
                    }
                    returned.extend(events);
                }
            }

            prop_assert_eq!(returned, history);
        }
    }

    #[test]
    fn watch_without_start_revision_resumes_after_its_first_creation() {
        let mut cursor = Cursor::new(0);
        cursor.on_created(7);
        assert_eq!(cursor.next_revision(), 8);

        // The watch is created again later, and the events in between are still to come.
        cursor.on_created(12);
        assert_eq!(cursor.next_revision(), 8);

        cursor.on_progress(10);
        assert_eq!(cursor.next_revision(), 11);
        cursor.on_progress(9);
        assert_eq!(cursor.next_revision(), 11, "never goes back");
    }
}

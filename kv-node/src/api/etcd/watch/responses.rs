//! Divides the events of a watch into responses.
//!
//! An `EncodingProfile` says how a watch's events are encoded, such as with or without their
//! previous values. `event.at.main` is the revision of an event.

use std::sync::Arc;

use kv_proto::etcdserverpb::WatchResponse;
use prost::Message;

use super::encoding::EncodingProfile;
use crate::watch::Event;

/// Size limit of a response with more than one revision, in bytes. Many clients accept no messages
/// above 4 MiB.
const WATCH_RESPONSE_BYTES_MAX: usize = 1 << 20;

/// A response whose events are not encoded yet.
pub(super) struct PendingResponse {
    /// All fields except the events.
    pub(super) head: WatchResponse,
    pub(super) profile: EncodingProfile,
    pub(super) events: Vec<Arc<Event>>,
    /// The size of the encoded response.
    pub(super) encoded_bytes: usize,
}

impl PendingResponse {
    pub(super) fn new(
        head: WatchResponse,
        profile: EncodingProfile,
        events: Vec<Arc<Event>>,
    ) -> PendingResponse {
        let events_bytes: usize = events.iter().map(|event| profile.encoded_len(event)).sum();
        PendingResponse {
            encoded_bytes: head.encoded_len() + events_bytes,
            head,
            profile,
            events,
        }
    }

    #[cfg(test)]
    pub(super) fn to_proto(&self) -> WatchResponse {
        WatchResponse {
            events: self
                .events
                .iter()
                .map(|event| self.profile.event_to_proto(event))
                .collect(),
            ..self.head.clone()
        }
    }
}

impl From<WatchResponse> for PendingResponse {
    fn from(head: WatchResponse) -> PendingResponse {
        PendingResponse::new(head, EncodingProfile::default(), Vec::new())
    }
}

/// How the events of a watch are divided into responses.
pub(super) struct ResponseSplitter {
    pub(super) profile: EncodingProfile,
    /// The size from which a response is split into fragments; `None` to never split a revision.
    pub(super) fragment_bytes: Option<usize>,
}

impl ResponseSplitter {
    /// The responses with these events, in order. `empty_response` creates a response without
    /// events; its argument is the revision up to which the watch has received all events with that
    /// response. For the last response, this is `through_revision`.
    pub(super) fn split_events(
        &self,
        events: Vec<Arc<Event>>,
        through_revision: i64,
        empty_response: impl Fn(i64) -> WatchResponse,
    ) -> Vec<PendingResponse> {
        let mut responses = Vec::new();
        let mut rest = events.into_iter();
        while !rest.as_slice().is_empty() {
            let count = self.count_fitting_events(rest.as_slice());
            let chunk: Vec<_> = rest.by_ref().take(count).collect();
            // Only the last response may report progress beyond its own events.
            let revision = match chunk.last() {
                Some(last) if !rest.as_slice().is_empty() => last.at.main,
                _ => through_revision,
            };

            let response = PendingResponse::new(empty_response(revision), self.profile, chunk);
            match self.fragment_bytes {
                Some(bytes_max) => push_fragments(response, bytes_max, &mut responses),
                None => responses.push(response),
            }
        }
        responses
    }

    /// How many of the events fit into one response: only whole revisions, and at least one.
    fn count_fitting_events(&self, events: &[Arc<Event>]) -> usize {
        let mut count = 0;
        let mut bytes = 0;
        for revision_events in events.chunk_by(|a, b| a.at.main == b.at.main) {
            // `decoded_bytes` estimates the memory that a client needs for an event.
            bytes += revision_events
                .iter()
                .map(|event| self.profile.decoded_bytes(event))
                .sum::<usize>();
            if count > 0 && bytes > WATCH_RESPONSE_BYTES_MAX {
                break;
            }
            count += revision_events.len();
        }
        count
    }
}

/// Splits a response into fragments that are smaller than `bytes_max` or contain a single event.
/// All but the last have `fragment` set.
fn push_fragments(
    response: PendingResponse,
    bytes_max: usize,
    responses: &mut Vec<PendingResponse>,
) {
    if response.encoded_bytes < bytes_max || response.events.len() < 2 {
        responses.push(response);
        return;
    }

    let PendingResponse {
        mut head,
        profile,
        events,
        ..
    } = response;
    let mut events = events.into_iter().peekable();
    head.fragment = true;
    let head_bytes = head.encoded_len();

    while events.peek().is_some() {
        let mut chunk = Vec::new();
        let mut bytes = head_bytes;
        // Take events while they fit, and at least one.
        while let Some(event) = events.next_if(|event| {
            bytes += profile.encoded_len(event);
            chunk.is_empty() || bytes < bytes_max
        }) {
            chunk.push(event);
        }

        head.fragment = events.peek().is_some();
        responses.push(PendingResponse::new(head.clone(), profile, chunk));
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::mvccpb;
    use proptest::prelude::*;

    use super::*;
    use crate::api::etcd::watch::encoding::tests::put_event;

    fn arbitrary_events() -> impl Strategy<Value = Vec<Arc<Event>>> {
        let revision = prop::collection::vec(0..600_000_usize, 1..6);
        prop::collection::vec(revision, 1..6).prop_map(|revisions| {
            let numbered = (2..).zip(revisions);
            let events = numbered.flat_map(|(main, sizes)| {
                (0..).zip(sizes).map(move |(sub, size)| (main, sub, size))
            });
            events
                .map(|(main, sub, size)| put_event(main, sub, size))
                .collect()
        })
    }

    /// Stores the revision in `watch_id`, where the test can check it.
    fn empty_response(revision: i64) -> WatchResponse {
        WatchResponse {
            watch_id: revision,
            ..Default::default()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn responses_deliver_each_event_once_and_keep_revisions_whole(events in arbitrary_events(), fragment_bytes in prop::option::of(1_000..2_000_000_usize)) {
            let through_revision = 100;
            let splitter = ResponseSplitter { profile: EncodingProfile::default(), fragment_bytes };
            let responses = splitter.split_events(events.clone(), through_revision, empty_response);
            let responses: Vec<_> = responses.iter().map(PendingResponse::to_proto).collect();

            let delivered: Vec<_> = responses.iter().flat_map(|response| response.events.clone()).collect();
            let expected: Vec<_> = events.iter().map(|event| splitter.profile.event_to_proto(event)).collect();
            prop_assert_eq!(delivered, expected);

            let mod_revision = |event: &mvccpb::Event| event.kv.as_ref().unwrap().mod_revision;
            for pair in responses.windows(2) {
                let (response, next) = (&pair[0], &pair[1]);
                let last_revision = mod_revision(response.events.last().unwrap());
                let next_revision = mod_revision(&next.events[0]);
                // Only fragments of the same response report the same revision.
                prop_assert_eq!(response.fragment, response.watch_id == next.watch_id);
                if response.fragment {
                    // A fragment is full: the next event would not have fit.
                    let with_next = WatchResponse {
                        events: [&response.events[..], &next.events[..1]].concat(),
                        ..response.clone()
                    };
                    prop_assert!(with_next.encoded_len() >= fragment_bytes.unwrap());
                } else {
                    prop_assert!(last_revision < next_revision, "a revision is not split");
                    prop_assert_eq!(response.watch_id, last_revision, "the response ends at this revision");
                }
            }

            for response in &responses {
                let has_single_event = response.events.len() == 1;
                prop_assert!(has_single_event || fragment_bytes.is_none_or(|max| response.encoded_len() < max));
            }

            let last = responses.last().unwrap();
            prop_assert_eq!((last.watch_id, last.fragment), (through_revision, false));
        }
    }
}

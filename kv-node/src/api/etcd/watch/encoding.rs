//! Encodes events once for all watches that receive them.
//!
//! The events of a response are its last field, so their bytes do not depend on the rest of it.
//! Successive events of a watch are encoded into one buffer, a *run*, and the latest runs are kept.
//! Other watches of the same keys send slices of them, however their events are divided into
//! responses. A buffer for each event would be slower: every slice becomes an HTTP/2 frame, which
//! costs both sides more than copying several kilobytes.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use bytes::Bytes;
use kv_core::{Record, Revision};
use kv_proto::mvccpb::{self, event::EventType};
use parking_lot::Mutex;
use prost::encoding::message as message_field;

use crate::{
    api::{etcd::convert, server::SMALL_MESSAGE_BYTES},
    watch::{Event, WatchSpec},
};

/// The number of the field `events` in a `WatchResponse`.
const EVENTS_FIELD: u32 = 11;
/// Minimum size of a slice that is sent as a separate HTTP/2 frame.
pub(super) const SLICE_BYTES_MIN: usize = 8 << 10;
/// Memory for the runs that are kept, in bytes.
const RUNS_BYTES_MAX: usize = 4 << 20;
/// Approximate memory use of a run, without its events.
const RUN_OVERHEAD_BYTES: usize = 256;

/// What determines the encoded events of a watch. Watches with the same profile can share runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EncodingProfile {
    /// Whether events include the previous value of their key (`prev_kv`).
    with_previous: bool,
    /// A hash of the keys and filters. A collision is harmless: it only causes cache misses.
    selection_hash: u64,
}

impl EncodingProfile {
    pub(super) fn from_spec(spec: &WatchSpec) -> EncodingProfile {
        let mut hasher = DefaultHasher::new();
        (&spec.interest.key, &spec.interest.range_end).hash(&mut hasher);
        (spec.filter.no_put, spec.filter.no_delete).hash(&mut hasher);
        EncodingProfile {
            with_previous: spec.previous,
            selection_hash: hasher.finish(),
        }
    }

    /// An event as a message.
    pub(super) fn event_to_proto(self, event: &Event) -> mvccpb::Event {
        let previous = event.previous().filter(|_| self.with_previous);
        let (kind, kv) = match &event.record {
            Record::Put(kv) => (EventType::Put, convert::key_value_to_proto(kv.clone())),
            // As in etcd: only the key and the revision of the deletion.
            Record::Delete { key } => (
                EventType::Delete,
                mvccpb::KeyValue {
                    key: key.clone(),
                    mod_revision: event.at.main,
                    ..Default::default()
                },
            ),
        };

        mvccpb::Event {
            r#type: kind.into(),
            kv: Some(kv),
            prev_kv: previous.cloned().map(convert::key_value_to_proto),
        }
    }

    /// The bytes that an event adds to a response.
    pub(super) fn encoded_len(self, event: &Event) -> usize {
        event.encoded_len(self.with_previous, || {
            message_field::encoded_len(EVENTS_FIELD, &self.event_to_proto(event))
        })
    }

    /// The approximate memory that a client needs for an event.
    pub(super) fn decoded_bytes(self, event: &Event) -> usize {
        let previous = event.previous().filter(|_| self.with_previous);
        event.bytes() + previous.map_or(0, |kv| kv.key.len() + kv.value.len())
    }
}

/// Successive events of a watch, encoded.
struct EncodedRun {
    bytes: Bytes,
    /// The revision of each event, and where its bytes end.
    event_ends: Vec<(Revision, usize)>,
}

impl EncodedRun {
    /// Encodes as many of the events as fit into a frame, and at least one.
    fn new(profile: EncodingProfile, events: &[Arc<Event>]) -> EncodedRun {
        let mut event_ends = Vec::new();
        let mut length = 0;
        for event in events {
            let end = length + profile.encoded_len(event);
            if length > 0 && end > SMALL_MESSAGE_BYTES {
                break;
            }
            event_ends.push((event.at, end));
            length = end;
        }

        let mut bytes = Vec::with_capacity(length);
        for event in &events[..event_ends.len()] {
            message_field::encode(EVENTS_FIELD, &profile.event_to_proto(event), &mut bytes);
        }
        assert_eq!(bytes.len(), length, "the size of an event never changes");

        let bytes = bytes.into();
        EncodedRun { bytes, event_ends }
    }

    /// The bytes of as many leading `events` as this run contains, and their number. Returns `None`
    /// if a partial match is not worth using, so that the caller encodes a new run.
    fn slice(&self, profile: EncodingProfile, events: &[Arc<Event>]) -> Option<(Bytes, usize)> {
        let first_index = self
            .event_ends
            .binary_search_by_key(&events[0].at, |(revision, _)| *revision);
        let (before, rest) = self.event_ends.split_at(first_index.ok()?);
        let start = before.last().map_or(0, |(_, end)| *end);

        let mut count = 0;
        let mut end = start;
        for (&(run_revision, run_event_end), event) in rest.iter().zip(events) {
            // The size differs if the previous value was compacted before one of the two watches
            // looked it up.
            if run_revision != event.at || run_event_end != end + profile.encoded_len(event) {
                break;
            }
            count += 1;
            end = run_event_end;
        }

        // If the match reaches the end of a long run, use it even if it covers only a few of
        // `events`: the remaining events are likely to be at the start of another cached run.
        let ends_long_run = count == rest.len() && self.bytes.len() >= SLICE_BYTES_MIN;
        (count == events.len() || ends_long_run).then(|| (self.bytes.slice(start..end), count))
    }

    fn memory_bytes(&self) -> usize {
        RUN_OVERHEAD_BYTES + self.bytes.len() + size_of_val(&self.event_ends[..])
    }
}

/// The latest runs of a node. Clones share them.
#[derive(Clone, Default)]
pub(super) struct EventEncoder(Arc<Mutex<RunCache>>);

/// The profile of a run, and the revision of its first event.
type RunKey = (EncodingProfile, Revision);

#[derive(Default)]
struct RunCache {
    by_start: BTreeMap<RunKey, Arc<EncodedRun>>,
    /// The runs, oldest first, including those that have been replaced.
    by_age: VecDeque<(RunKey, Arc<EncodedRun>)>,
    bytes: usize,
}

impl EventEncoder {
    /// The bytes of one or more events from the start of `events`, and their number.
    pub(super) fn encode(&self, profile: EncodingProfile, events: &[Arc<Event>]) -> (Bytes, usize) {
        let key = (profile, events[0].at);
        let cached_run = self.0.lock().last_at_or_before(key);
        if let Some(encoded) = cached_run.and_then(|run| run.slice(profile, events)) {
            return encoded;
        }

        let run = EncodedRun::new(profile, events);
        let encoded = (run.bytes.clone(), run.event_ends.len());
        self.0.lock().insert(key, Arc::new(run));
        encoded
    }
}

impl RunCache {
    /// The last run of a profile that begins at or before a revision.
    fn last_at_or_before(&self, key: RunKey) -> Option<Arc<EncodedRun>> {
        let (profile, _) = key;
        let ((run_profile, _), run) = self.by_start.range(..=key).next_back()?;
        (*run_profile == profile).then(|| run.clone())
    }

    fn insert(&mut self, key: RunKey, run: Arc<EncodedRun>) {
        // Remove the runs that begin inside the new one, such as those of watches that took their
        // events one by one. `last_at_or_before` would find them instead of the new run.
        let (profile, _) = key;
        for (revision, _) in &run.event_ends[1..] {
            self.by_start.remove(&(profile, *revision));
        }

        self.bytes += run.memory_bytes();
        self.by_start.insert(key, run.clone());
        self.by_age.push_back((key, run));

        // Evict the oldest runs.
        while self.bytes > RUNS_BYTES_MAX
            && let Some((key, oldest)) = self.by_age.pop_front()
        {
            self.bytes -= oldest.memory_bytes();
            // A newer run may have replaced this one under the same key.
            let is_still_indexed = self
                .by_start
                .get(&key)
                .is_some_and(|run| Arc::ptr_eq(run, &oldest));
            if is_still_indexed {
                self.by_start.remove(&key);
            }
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use kv_core::KeyValue;
    use kv_proto::etcdserverpb::WatchResponse;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    const PROFILE: EncodingProfile = EncodingProfile {
        with_previous: false,
        selection_hash: 0,
    };

    /// A put at revision `main`, which is operation number `sub` of its transaction.
    pub(crate) fn put_event(main: i64, sub: i64, value_bytes: usize) -> Arc<Event> {
        let kv = KeyValue {
            key: format!("{main}.{sub}").into(),
            value: vec![b'v'; value_bytes].into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease: 0,
        };
        Arc::new(Event::new(Revision { main, sub }, Record::Put(kv)))
    }

    fn encode_all(encoder: &EventEncoder, mut events: &[Arc<Event>]) -> Vec<Bytes> {
        let mut slices = Vec::new();
        while !events.is_empty() {
            let (slice, count) = encoder.encode(PROFILE, events);
            slices.push(slice);
            events = &events[count..];
        }
        slices
    }

    #[test]
    fn watches_share_bytes_wherever_their_responses_begin() {
        let events: Vec<_> = (1..500).map(|main| put_event(main, 0, 300)).collect();
        let encoder = EventEncoder::default();
        // The first watch receives its events one by one, which creates a short run for each.
        events
            .chunks(1)
            .for_each(|chunk| drop(encode_all(&encoder, chunk)));

        // The second one receives them all at once.
        let runs = encode_all(&encoder, &events);
        assert!(runs.len() < 10, "short runs are joined");

        // The third one divides them differently, and still gets slices of the same runs.
        for slice in events
            .chunks(70)
            .flat_map(|chunk| encode_all(&encoder, chunk))
        {
            assert!(
                runs.iter()
                    .any(|run| run.as_ptr_range().contains(&slice.as_ptr()))
            );
        }
    }

    #[test]
    fn old_runs_are_dropped() {
        let encoder = EventEncoder::default();
        for main in 1..20 {
            encoder.encode(PROFILE, &[put_event(main, 0, RUNS_BYTES_MAX / 4)]);
        }
        // With their overhead, only three of these runs fit.
        assert_eq!(encoder.0.lock().by_start.len(), 3);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

        /// The watches have the same profile, but differ in their events, and even in the size of
        /// an event. A size of 0 means that the watch has no event at that revision.
        #[test]
        fn each_watch_gets_its_own_events(
            watches in prop::collection::vec(prop::collection::vec(prop_oneof![1 => Just(0), 1 => Just(9_000), 12 => Just(3_000_usize)], 1..30), 1..8),
        ) {
            let encoder = EventEncoder::default();
            for sizes in watches {
                let wanted = (1..).zip(sizes).filter(|(_, size)| *size > 0);
                let events: Vec<_> = wanted.map(|(main, size)| put_event(main, 0, size)).collect();
                let expected = WatchResponse {
                    events: events.iter().map(|event| PROFILE.event_to_proto(event)).collect(),
                    ..Default::default()
                };
                prop_assert!(encode_all(&encoder, &events).concat() == expected.encode_to_vec());
            }
        }
    }
}

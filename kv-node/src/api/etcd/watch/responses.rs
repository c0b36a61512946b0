//! Divides the events of a watch into responses.

use std::sync::Arc;

use kv_proto::etcdserverpb::WatchResponse;
use prost::Message;

use super::encoding::View;
use crate::watch::Event;

/// Size limit of a response with more than one revision, in bytes. Many clients accept no messages
/// above 4 MiB.
const ANSWER_BYTES_MAX: usize = 1 << 20;

/// A response whose events are not encoded yet.
pub(super) struct Answer {
    /// All but the events.
    pub(super) head: WatchResponse,
    pub(super) view: View,
    pub(super) events: Vec<Arc<Event>>,
    /// The size of the encoded response.
    pub(super) bytes: usize,
}

impl Answer {
    pub(super) fn new(head: WatchResponse, view: View, events: Vec<Arc<Event>>) -> Answer {
        let events_bytes: usize = events.iter().map(|event| view.encoded_len(event)).sum();
        Answer {
            bytes: head.encoded_len() + events_bytes,
            head,
            view,
            events,
        }
    }

    #[cfg(test)]
    pub(super) fn message(&self) -> WatchResponse {
        WatchResponse {
            events: self
                .events
                .iter()
                .map(|event| self.view.message(event))
                .collect(),
            ..self.head.clone()
        }
    }
}

impl From<WatchResponse> for Answer {
    fn from(head: WatchResponse) -> Answer {
        Answer::new(head, View::default(), Vec::new())
    }
}

/// How the events of a watch are divided into responses.
pub(super) struct Answering {
    pub(super) view: View,
    /// The size from which a response is split into fragments; `None` to never split a revision.
    pub(super) fragment_bytes: Option<usize>,
}

impl Answering {
    /// The responses with these events, in order. `blank` creates a response without events; its
    /// argument is the revision up to which the watch has received all events with that response.
    /// For the last response, this is `through`.
    pub(super) fn answers(
        &self,
        events: Vec<Arc<Event>>,
        through: i64,
        blank: impl Fn(i64) -> WatchResponse,
    ) -> Vec<Answer> {
        let mut answers = Vec::new();
        let mut rest = events.into_iter();
        while !rest.as_slice().is_empty() {
            let count = self.whole_revisions(rest.as_slice());
            let piece: Vec<_> = rest.by_ref().take(count).collect();
            let revision = match piece.last() {
                Some(last) if !rest.as_slice().is_empty() => last.at.main,
                _ => through,
            };
            let answer = Answer::new(blank(revision), self.view, piece);
            match self.fragment_bytes {
                Some(bytes_max) => fragment(answer, bytes_max, &mut answers),
                None => answers.push(answer),
            }
        }
        answers
    }

    /// How many of the events fit into one response: only whole revisions, and at least one.
    fn whole_revisions(&self, events: &[Arc<Event>]) -> usize {
        let mut count = 0;
        let mut bytes = 0;
        for revision in events.chunk_by(|a, b| a.at.main == b.at.main) {
            bytes += revision
                .iter()
                .map(|event| self.view.decoded_bytes(event))
                .sum::<usize>();
            if count > 0 && bytes > ANSWER_BYTES_MAX {
                break;
            }
            count += revision.len();
        }
        count
    }
}

/// Splits a response into fragments that are smaller than `bytes_max` or contain a single event.
/// All but the last have `fragment` set.
fn fragment(answer: Answer, bytes_max: usize, answers: &mut Vec<Answer>) {
    if answer.bytes < bytes_max || answer.events.len() < 2 {
        answers.push(answer);
        return;
    }
    let Answer {
        mut head,
        view,
        events,
        ..
    } = answer;
    let mut events = events.into_iter().peekable();
    head.fragment = true;
    let blank_bytes = head.encoded_len();
    while events.peek().is_some() {
        let mut piece = Vec::new();
        let mut bytes = blank_bytes;
        while let Some(event) = events.next_if(|event| {
            bytes += view.encoded_len(event);
            piece.is_empty() || bytes < bytes_max
        }) {
            piece.push(event);
        }
        head.fragment = events.peek().is_some();
        answers.push(Answer::new(head.clone(), view, piece));
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::mvccpb;
    use proptest::prelude::*;

    use super::*;
    use crate::api::etcd::watch::encoding::tests::event;

    fn events() -> impl Strategy<Value = Vec<Arc<Event>>> {
        let revision = prop::collection::vec(0..600_000_usize, 1..6);
        prop::collection::vec(revision, 1..6).prop_map(|revisions| {
            let numbered = (2..).zip(revisions);
            let events = numbered.flat_map(|(main, sizes)| {
                (0..).zip(sizes).map(move |(sub, size)| (main, sub, size))
            });
            events.map(event).collect()
        })
    }

    fn blank(revision: i64) -> WatchResponse {
        WatchResponse {
            watch_id: revision,
            ..Default::default()
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 32, ..ProptestConfig::default() })]

        #[test]
        fn every_event_once_and_revisions_whole(events in events(), fragment_bytes in prop::option::of(1_000..2_000_000_usize)) {
            let answering = Answering { view: View::default(), fragment_bytes };
            let answers: Vec<_> = answering.answers(events.clone(), 100, blank).iter().map(Answer::message).collect();
            let delivered: Vec<_> = answers.iter().flat_map(|answer| answer.events.clone()).collect();
            let expected: Vec<_> = events.iter().map(|event| answering.view.message(event)).collect();
            prop_assert_eq!(delivered, expected);
            let main = |event: &mvccpb::Event| event.kv.as_ref().unwrap().mod_revision;
            for two in answers.windows(2) {
                let last = main(two[0].events.last().unwrap());
                let first = main(&two[1].events[0]);
                prop_assert_eq!(two[0].fragment, two[0].watch_id == two[1].watch_id);
                if two[0].fragment {
                    let with_next = WatchResponse {
                        events: [&two[0].events[..], &two[1].events[..1]].concat(),
                        ..two[0].clone()
                    };
                    prop_assert!(with_next.encoded_len() >= fragment_bytes.unwrap());
                } else {
                    prop_assert!(last < first, "a revision is not split");
                    prop_assert_eq!(two[0].watch_id, last, "the response ends at this revision");
                }
            }
            for answer in &answers {
                let single = answer.events.len() == 1;
                prop_assert!(single || fragment_bytes.is_none_or(|max| answer.encoded_len() < max));
            }
            let last = answers.last().unwrap();
            prop_assert_eq!((last.watch_id, last.fragment), (100, false));
        }
    }
}

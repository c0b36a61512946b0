//! Watches during a sequence. Some are created before its first request, others see past events
//! after its end.
//!
//! A sequence is a random list of requests that both Quorate and etcd get, so that their responses
//! can be compared. `+N` stands for the Nth revision of the sequence.

use std::fmt;

use kv_proto::Method;
use proptest::{prelude::*, sample::select};
use serde_json::{Map, Value, json};

use super::{
    requests::{Step, Transport, just_true, object, one_of},
    side::ComparedServer,
    wire::ResponseStream,
};

/// The requests that create the watches of one stream.
#[derive(Clone)]
pub(super) struct Watches {
    transport: Transport,
    create_requests: Vec<Value>,
}

impl fmt::Debug for Watches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?} Watch {}",
            self.transport,
            json!(self.create_requests)
        )
    }
}

/// Watches that see events as they happen.
pub(super) fn live_watches() -> impl Strategy<Value = Watches> {
    let start_revision = None;
    watches(create_request(start_revision))
}

/// Watches that see past events.
pub(super) fn past_watches() -> impl Strategy<Value = Watches> {
    let revision = (1..14)
        .prop_map(|revision| Value::from(format!("+{revision}")))
        .boxed();
    watches(create_request(Some(revision)))
}

fn watches(create: BoxedStrategy<Value>) -> impl Strategy<Value = Watches> {
    let transport = select(vec![Transport::Grpc, Transport::Json]);
    (transport, proptest::collection::vec(create, 0..3)).prop_map(|(transport, create_requests)| {
        Watches {
            transport,
            create_requests,
        }
    })
}

fn create_request(start_revision: Option<BoxedStrategy<Value>>) -> BoxedStrategy<Value> {
    let keys = select(vec![
        ("a", None),
        ("a", Some("b")),
        ("a", Some("\0")),
        ("\0", Some("\0")),
        ("b", None),
        ("b", Some("d")),
    ]);
    let keys = keys.prop_map(|(key, end)| {
        let mut create = Map::from_iter([("key".to_owned(), key.into())]);
        if let Some(end) = end {
            create.insert("range_end".to_owned(), end.into());
        }
        create
    });

    // With both filters, there would be no event to wait for.
    let filters = one_of(&["NOPUT", "NODELETE"])
        .prop_map(|filter| json!([filter]))
        .boxed();
    // Each field has its name, the probability that `object` includes it, and its values.
    let mut options = vec![
        ("prev_kv", 0.4, just_true()),
        ("filters", 0.2, filters),
        ("fragment", 0.1, just_true()),
    ];
    options.extend(start_revision.map(|revision| ("start_revision", 1.0, revision)));

    (keys, object(options))
        .prop_map(|(mut create, mut options)| {
            create.append(options.as_object_mut().unwrap());
            json!({"create_request": create})
        })
        .boxed()
}

/// Writes at the end of a sequence. Every watch sees at least one of them.
pub(super) async fn write_final_events(server: &ComparedServer) -> LastRevision {
    let mut revision = String::new();
    for (method, request) in [
        (Method::Put, json!({"key": "a", "value": "last"})),
        (Method::Put, json!({"key": "b", "value": "last"})),
        (Method::DeleteRange, json!({"key": "a"})),
        (Method::DeleteRange, json!({"key": "b"})),
    ] {
        let response = server.send(&Step::json(method, request)).await;
        // `send` returns the messages of a JSON response as a list in the field `json`.
        let header_revision = &response["json"][0]["header"]["revision"];
        revision = header_revision
            .as_str()
            .unwrap_or_else(|| panic!("{response}"))
            .to_owned();
    }
    LastRevision(revision.parse().unwrap())
}

/// The revision of the last write. The last four writes are puts of both keys and then their
/// deletions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastRevision(i64);

impl fmt::Display for LastRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:+}", self.0)
    }
}

impl LastRevision {
    /// The revision of the last event that a watch sees. The final writes are, in this order: put
    /// `a`, put `b`, delete `a`, delete `b`.
    fn last_event_revision(self, create: &Value) -> String {
        let create = &create["create_request"];
        // A watch sees `b` if it starts there or has no upper bound. All others see only `a`.
        let sees_b = create["key"] == "b" || matches!(create["range_end"].as_str(), Some("\0"));
        let skips_deletes = create["filters"] == json!(["NODELETE"]);
        let later_writes = match (sees_b, skips_deletes) {
            (true, false) => 0,  // delete `b`
            (false, false) => 1, // delete `a`
            (true, true) => 2,   // put `b`
            (false, true) => 3,  // put `a`
        };
        format!("{:+}", self.0 - later_writes)
    }
}

impl Watches {
    /// Makes all watches start at or before the first of the four final writes, so that each of
    /// them has a last event to wait for.
    pub(super) fn clamp_start_revisions(&self, last: LastRevision) -> Watches {
        let first_final_write = last.0 - 3;
        let mut watches = self.clone();
        for create in &mut watches.create_requests {
            let start = &mut create["create_request"]["start_revision"];
            let revision: i64 = start.as_str().unwrap().parse().unwrap();
            *start = format!("{:+}", revision.min(first_final_write)).into();
        }
        watches
    }

    /// Creates the watches. They see all requests sent after this returns.
    pub(super) async fn open(&self, server: &ComparedServer) -> OpenWatches {
        // Without any request, the gateway would wait for one.
        let responses = match self.create_requests.as_slice() {
            [] => None,
            create_requests => Some(
                server
                    .stream(self.transport, Method::Watch, create_requests)
                    .await,
            ),
        };
        let mut open = OpenWatches {
            responses,
            create_requests: self.create_requests.clone(),
            received: vec![Vec::new(); self.create_requests.len()],
        };

        // Wait for the first response of each watch, which confirms its creation. Events of earlier
        // watches can arrive in between.
        while open.received.iter().any(Vec::is_empty) {
            open.receive().await;
        }
        open
    }
}

/// Watches and the events that each has seen. They are collected, because the servers may split
/// them into responses differently.
pub(super) struct OpenWatches {
    /// `None` if there are no watches.
    responses: Option<ResponseStream>,
    create_requests: Vec<Value>,
    /// For each watch ID: its events, and its responses without events, in order.
    received: Vec<Vec<Value>>,
}

impl OpenWatches {
    /// Waits until each watch has received its last event, and returns everything received.
    pub(super) async fn collect_until(mut self, last: LastRevision) -> Value {
        while !self.has_all_events(last) {
            self.receive().await;
        }
        self.received.into()
    }

    fn has_all_events(&self, last: LastRevision) -> bool {
        self.create_requests
            .iter()
            .zip(&self.received)
            .all(|(create, received)| {
                let final_revision = last.last_event_revision(create);
                received.last().is_some_and(|newest| {
                    newest["canceled"] == true || newest["kv"]["mod_revision"] == final_revision
                })
            })
    }

    async fn receive(&mut self) {
        let responses = self.responses.as_mut().expect("there are watches");
        let response = responses.next().await;
        let mut response = response.unwrap_or_else(|| {
            panic!(
                "{:?} see no more than {:?}",
                self.create_requests, self.received
            )
        });

        // Watches are numbered in the order of their creation, and JSON omits the ID 0.
        let id = response["watch_id"]
            .as_str()
            .map_or(0, |id| id.parse().unwrap());
        let received: &mut Vec<Value> = &mut self.received[id];
        match response["events"].take() {
            Value::Array(events) => received.extend(events),
            _ => received.push(response),
        }
    }
}

//! Clients. Each sends one request at a time to random nodes, on keys that all clients share, and
//! records the outcome.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use quorate_checkers::history::{
    Answer, Compare, Keys, Op, Outcome, Record, RecordedCondition, Reply, Request, Txn,
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{
    net::{FIRST_CLIENT_HOST, Host, Net},
    plan::Load,
    random::Random,
    trace::Trace,
    wire::{call, is_certainly_not_executed, is_write},
};

/// The client's timeout for a request, which is longer than the node's.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(7);
/// How many of the latest records a client looks at to choose revisions and expected values.
const RECENT_RECORD_COUNT: usize = 20;
/// The requests that clients have sent so far, with their outcomes.
pub(crate) type History = Arc<Mutex<Vec<Record>>>;

/// One client.
#[derive(Clone)]
pub(crate) struct Client {
    /// Unique among the clients.
    pub number: u32,
    /// Connects the client to the nodes.
    pub net: Arc<Net>,
    /// Records what the client does.
    pub trace: Arc<Trace>,
    /// The client's random choices.
    pub random: Random,
    /// Records the requests and their outcomes.
    pub history: History,
    /// Cancelled when the client must send no further requests. Requests in flight are completed,
    /// because the history must contain them.
    pub shutdown: CancellationToken,
    /// How many keys the client uses, and how long it pauses.
    load: Load,
    nodes: Arc<Mutex<Vec<Host>>>,
    value_count: u64,
}

impl Client {
    /// A client that sends its requests to random `nodes`.
    pub(crate) fn new(
        number: u32,
        net: Arc<Net>,
        trace: Arc<Trace>,
        seed: u64,
        history: History,
        load: Load,
        nodes: Arc<Mutex<Vec<Host>>>,
    ) -> Client {
        Client {
            number,
            net,
            trace,
            random: Random::for_purpose(seed, &format!("client {number}")),
            history,
            shutdown: CancellationToken::new(),
            load,
            nodes,
            value_count: 0,
        }
    }

    /// Makes the client stop when `shutdown` is cancelled. By default it never stops.
    pub(crate) fn with_shutdown(self, shutdown: &CancellationToken) -> Client {
        Client {
            shutdown: shutdown.clone(),
            ..self
        }
    }

    /// Sends random requests until `shutdown` is cancelled.
    pub(crate) async fn run(mut self) {
        loop {
            self.sleep_up_to(Duration::from_millis(self.load.pause_ms_max))
                .await;
            if self.shutdown.is_cancelled() {
                return;
            }

            let request = self.draw_request();
            self.send_to_any_node(request).await;
        }
    }

    /// Compacts at random intervals until `shutdown` is cancelled.
    pub(crate) async fn run_compactions(mut self) {
        loop {
            self.sleep_up_to(Duration::from_millis(self.load.compaction_ms_max))
                .await;
            if self.shutdown.is_cancelled() {
                return;
            }

            let revision = self.recent_revision();
            self.send_to_any_node(Request::Compact { revision }).await;
        }
    }

    /// A random node.
    pub(crate) fn random_node(&mut self) -> Host {
        let nodes = self.nodes.lock();
        *self.random.pick(&nodes)
    }

    /// Waits for a random time of up to `pause_max`, or until `shutdown` is cancelled.
    pub(crate) async fn sleep_up_to(&mut self, pause_max: Duration) {
        let pause = self.random.duration_in(Duration::from_millis(1)..pause_max);
        tokio::select! {
            biased;
            () = self.shutdown.cancelled() => {}
            () = sleep(pause) => {}
        }
    }

    /// Sends a request to a random node.
    pub(crate) async fn send_to_any_node(&mut self, request: Request) -> Outcome {
        let node = self.random_node();
        self.send(node, request).await
    }

    /// A random revision at or shortly before the newest one that any client has recently seen.
    pub(crate) fn recent_revision(&mut self) -> u64 {
        let revisions_back = self.random.below(30);
        let history = self.history.lock();
        let responses = history.iter().rev().filter_map(Record::answer);
        let newest = responses
            .take(RECENT_RECORD_COUNT)
            .map(|response| response.revision)
            .max();
        newest.unwrap_or(1).saturating_sub(revisions_back).max(1)
    }

    fn random_key(&mut self) -> String {
        format!("r/{}", self.random.below(self.load.keys))
    }

    /// A value that no other write uses, so that a read reveals which write it has seen.
    pub(crate) fn unique_value(&mut self) -> String {
        self.value_count += 1;
        format!("{}-{}", self.number, self.value_count)
    }

    /// A value that a client recently wrote to a key or read from it, so that comparisons can
    /// succeed. `None` if the chosen read found no such key, or if no recent request used it.
    fn recent_value(&mut self, key: &str) -> Option<String> {
        let history = self.history.lock();
        let recent = history.iter().rev().take(RECENT_RECORD_COUNT);
        let recent_values = recent.filter_map(|record| match (&record.request, &record.outcome) {
            (
                Request::Put {
                    key: record_key,
                    value,
                    ..
                },
                _,
            ) if record_key == key => Some(Some(value.clone())),
            (
                Request::CompareAndSet {
                    key: record_key,
                    value,
                    ..
                },
                _,
            ) if record_key == key => Some(Some(value.clone())),
            (
                Request::Read {
                    keys: Keys::Key(record_key),
                    ..
                },
                Outcome::Ok(Answer {
                    reply: Reply::Read(read),
                    ..
                }),
            ) if record_key == key => Some(read.first().map(|kv| kv.value.clone())),
            _ => None,
        });
        // Choose among the three latest, so that some comparisons fail.
        let recent_values: Vec<Option<String>> = recent_values.take(3).collect();
        drop(history);

        if recent_values.is_empty() {
            None
        } else {
            self.random.pick(&recent_values).clone()
        }
    }

    /// A random request. The ranges of the `match` are the percentages of each kind.
    fn draw_request(&mut self) -> Request {
        let key = self.random_key();
        match self.random.below(100) {
            0..32 => Request::Read {
                keys: Keys::Key(key),
                serializable: self.random.chance_percent(15),
                revision: None,
            },
            32..35 => Request::Read {
                keys: Keys::Prefix("r/".to_owned()),
                serializable: self.random.chance_percent(50),
                revision: Some(self.recent_revision()),
            },
            35..60 => Request::Put {
                key,
                value: self.unique_value(),
                lease: None,
            },
            60..80 => Request::CompareAndSet {
                expected: self.recent_value(&key),
                key,
                value: self.unique_value(),
            },
            80..86 => Request::Delete {
                keys: Keys::Key(key),
            },
            86..90 => Request::Read {
                keys: Keys::Prefix("r/".to_owned()),
                serializable: self.random.chance_percent(50),
                revision: None,
            },
            _ => self.draw_txn(key),
        }
    }

    /// A transaction that writes `key` and a second key if `key` has a recently seen value, or is
    /// absent when there is no such value. Otherwise it reads both keys.
    fn draw_txn(&mut self, key: String) -> Request {
        let other_key = self.random_key();
        let condition = match self.recent_value(&key) {
            Some(value) => RecordedCondition::Value(value),
            None => RecordedCondition::Version(0),
        };

        let put = |key: &str, value| Op::Put {
            key: key.to_owned(),
            value,
            lease: None,
        };
        let mut then = vec![
            put(&key, self.unique_value()),
            Op::Read(Keys::Key(other_key.clone())),
        ];
        if other_key != key {
            then.push(put(&other_key, self.unique_value()));
        }

        Request::Txn(Txn {
            compares: vec![Compare {
                key: key.clone(),
                is: condition,
            }],
            then,
            otherwise: vec![Op::Read(Keys::Key(key)), Op::Read(Keys::Key(other_key))],
        })
    }

    /// Sends a request to a node, and records the outcome.
    pub(crate) async fn send(&mut self, node: Host, request: Request) -> Outcome {
        let transport = self
            .net
            .client(FIRST_CLIENT_HOST + self.number as usize, node);
        let start_ns = self.trace.now_ns();
        let result = match timeout(CLIENT_TIMEOUT, call(transport, &request)).await {
            Ok(result) => result,
            Err(_) => Err(Status::deadline_exceeded("the client timed out")),
        };

        let may_write = is_write(&request);
        let outcome = match result {
            Ok(response) => Outcome::Ok(response),
            Err(status) if !may_write || is_certainly_not_executed(&request, &status) => {
                Outcome::Failed(status.message().to_owned())
            }
            Err(status) => Outcome::Unknown(status.message().to_owned()),
        };

        self.trace.log(format_args!(
            "client {} sent to node {node} {request:?}: {outcome:?}",
            self.number
        ));
        self.history.lock().push(Record {
            client: self.number,
            endpoint: format!("n{node}"),
            start_ns,
            end_ns: self.trace.now_ns(),
            request,
            outcome: outcome.clone(),
        });
        outcome
    }
}

//! Compares Quorate with a real etcd: both get the same requests, over gRPC and JSON, and must give
//! the same responses.
//!
//! proptest generates sequences of requests. Each pair of servers runs a hundred sequences. A
//! sequence starts with all keys deleted and counts revisions from there (`+1` is its first write),
//! so that earlier sequences do not affect it. Some sequences change members, and some change
//! users, who send requests with their tokens. Everything is compared except the IDs of cluster and
//! members, tokens, and Raft's term.
//!
//! `scripts/oracle` installs etcd. Without it, the test prints a note and passes, except in CI.
//! `QUORATE_SEQUENCES` and `QUORATE_SEED` set the number of sequences and the random seed. A long
//! run is `QUORATE_SEQUENCES=20000 cargo test -p kv-node-tests differential`.
//!
//! docs/reference/etcd-compatibility.md lists the intentional differences. The test sends no
//! requests that would reveal them.

mod requests;
mod services;
mod side;
mod watches;
mod wire;

use std::{
    cell::{Cell, RefCell},
    fmt::{Debug, Display},
    time::Duration,
};

use proptest::{
    prop_oneof,
    strategy::Strategy,
    test_runner::{Config, RngAlgorithm, TestCaseError, TestError, TestRng, TestRunner},
};
use quorate_oracle::Etcd;
use tokio::{runtime::Runtime, time::timeout};

use self::{
    requests::{Step, data_request, steps},
    side::ComparedServer,
    watches::{LastRevision, Watches, write_final_events},
    wire::{CONNECTION_BROKEN, WireClient},
};
use crate::api_server::harness::TestServer;

/// Default number of sequences.
const SEQUENCES: u32 = 120;
/// After this many sequences, new servers are started, because etcd gets slower with each removed
/// member.
const SEQUENCES_PER_PAIR: u32 = 100;
/// etcd 3.5.1 sometimes stops responding after members were added and removed. After this timeout,
/// the sequence is skipped, and another one runs on new servers.
const ETCD_TIMEOUT: Duration = Duration::from_secs(15);
/// If Quorate exceeds this timeout, the test fails.
const QUORATE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often watches of past events are tried before a difference counts. etcd 3.5.1 sometimes
/// sends past events before it has registered the `prev_kv` option, and omits the previous values.
const HISTORY_ATTEMPTS_MAX: usize = 3;
/// The users of a sequence whose requests have no token.
const ANONYMOUS: &[Option<&str>] = &[None];

fn env_number(name: &str, default: u32) -> u32 {
    let Ok(text) = std::env::var(name) else {
        return default;
    };
    text.parse()
        .unwrap_or_else(|_| panic!("{name}={text} is not a number"))
}

fn runner() -> TestRunner {
    let config = Config {
        cases: env_number("QUORATE_SEQUENCES", SEQUENCES),
        failure_persistence: None,
        max_shrink_iters: 300,
        // A sequence is rejected if etcd stops responding. About one in a hundred may be.
        max_global_rejects: 2 + env_number("QUORATE_SEQUENCES", SEQUENCES) / 100,
        ..Config::default()
    };

    let mut seed = [0; 32];
    seed[..4].copy_from_slice(&env_number("QUORATE_SEED", 0).to_le_bytes());
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &seed))
}

/// A sequence of requests, with watches.
#[derive(Clone, Debug)]
struct Sequence {
    /// Fixed steps that run before the random ones.
    setup_steps: Vec<Step>,
    steps: Vec<Step>,
    /// Watches created before the steps, and watches of past events created after them. `None` if
    /// authentication or changes of members are tested.
    watches: Option<(Watches, Watches)>,
}

fn sequence() -> impl Strategy<Value = Sequence> {
    let data = (
        steps(data_request(), ANONYMOUS),
        watches::live_watches(),
        watches::past_watches(),
    );
    let data = data.prop_map(|(steps, live, past)| Sequence {
        setup_steps: Vec::new(),
        steps,
        watches: Some((live, past)),
    });

    let members = steps(services::member_request(), ANONYMOUS).prop_map(|steps| Sequence {
        setup_steps: Vec::new(),
        steps,
        watches: None,
    });

    let users = steps(services::auth_request(), &services::USERS).prop_map(|steps| Sequence {
        setup_steps: services::auth_setup_steps(),
        steps,
        watches: None,
    });

    prop_oneof![8 => data, 1 => members, 2 => users]
}

/// An etcd and a Quorate node.
struct ServerPair {
    etcd: ComparedServer,
    quorate: ComparedServer,
    sequences_run: u32,
    quorate_node: TestServer,
    /// Keeps etcd running.
    _etcd_process: Etcd,
}

/// Why a sequence was aborted.
enum AbortReason {
    /// The servers gave different responses. Contains the transcript up to there.
    Difference(String),
    /// etcd stopped responding, so the sequence cannot be compared.
    EtcdUnresponsive,
}

impl ServerPair {
    /// Starts both servers; `None` if etcd is not installed.
    async fn start() -> Option<ServerPair> {
        let etcd_process = Etcd::start().await?;
        let quorate_node = TestServer::start().await;
        Some(ServerPair {
            etcd: ComparedServer::new(WireClient::new(&etcd_process.address)),
            quorate: ComparedServer::new(WireClient::new(&quorate_node.address)),
            sequences_run: 0,
            quorate_node,
            _etcd_process: etcd_process,
        })
    }

    /// Runs `operation` on both servers.
    async fn run_on_both<'a, T>(
        &'a self,
        operation: impl AsyncFn(&'a ComparedServer) -> T,
    ) -> Result<(T, T), AbortReason> {
        match tokio::join!(
            timeout(ETCD_TIMEOUT, operation(&self.etcd)),
            timeout(QUORATE_TIMEOUT, operation(&self.quorate))
        ) {
            (Ok(etcd), Ok(quorate)) => Ok((etcd, quorate)),
            (_, Err(_)) => panic!("Quorate does not respond"),
            (Err(_), Ok(_)) => Err(AbortReason::EtcdUnresponsive),
        }
    }

    /// Empties the stores of both servers.
    async fn reset(&mut self) -> Result<(), AbortReason> {
        let (etcd, quorate) = tokio::join!(
            timeout(ETCD_TIMEOUT, self.etcd.reset()),
            self.quorate.reset()
        );
        quorate.unwrap_or_else(|error| panic!("{error}"));
        match etcd {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) if !indicates_unresponsive(&error) => panic!("etcd: {error}"),
            _ => Err(AbortReason::EtcdUnresponsive),
        }
    }

    /// Runs a sequence, starting with empty stores.
    async fn run(&mut self, sequence: &Sequence) -> Result<(), AbortReason> {
        self.sequences_run += 1;
        self.reset().await?;
        let mut transcript = Transcript::default();
        let Some((live, past)) = &sequence.watches else {
            return self.run_steps(sequence, &mut transcript).await;
        };

        // Watches that are open during the steps must see the same events on both servers.
        let (etcd_watches, quorate_watches) = self
            .run_on_both(async |server| live.open(server).await)
            .await?;
        self.run_steps(sequence, &mut transcript).await?;

        // These writes give every watch a known last event, at which collecting stops.
        let (last_revision, quorate_last_revision) = self
            .run_on_both(async |server| write_final_events(server).await)
            .await?;
        transcript.compare(&"last", last_revision, quorate_last_revision)?;
        let Ok(etcd_events) =
            timeout(ETCD_TIMEOUT, etcd_watches.collect_until(last_revision)).await
        else {
            return Err(AbortReason::EtcdUnresponsive);
        };
        transcript.compare(
            live,
            etcd_events,
            quorate_watches.collect_until(last_revision).await,
        )?;

        // So must watches that start afterwards, at a past revision.
        self.compare_history(
            &past.clamp_start_revisions(last_revision),
            last_revision,
            &mut transcript,
        )
        .await
    }

    /// Compares watches of past events. They can be repeated, because the past does not change.
    async fn compare_history(
        &self,
        watches: &Watches,
        last_revision: LastRevision,
        transcript: &mut Transcript,
    ) -> Result<(), AbortReason> {
        let mut attempts = 0;
        loop {
            let responses = self.run_on_both(async |server| {
                watches
                    .open(server)
                    .await
                    .collect_until(last_revision)
                    .await
            });
            let (etcd, quorate) = responses.await?;
            attempts += 1;
            if etcd == quorate || attempts == HISTORY_ATTEMPTS_MAX {
                return transcript.compare(watches, etcd, quorate);
            }
        }
    }

    async fn run_steps(
        &self,
        sequence: &Sequence,
        transcript: &mut Transcript,
    ) -> Result<(), AbortReason> {
        for step in sequence.setup_steps.iter().chain(&sequence.steps) {
            let (etcd, quorate) = self
                .run_on_both(async |server| server.send(step).await)
                .await?;
            transcript.compare(step, etcd, quorate)?;
        }
        Ok(())
    }
}

/// Whether a response from etcd reports a timeout or a broken connection.
fn indicates_unresponsive(response: &str) -> bool {
    response.contains("etcdserver: request timed out") || response.contains(CONNECTION_BROKEN)
}

/// The requests and responses so far.
#[derive(Default)]
struct Transcript(String);

impl Transcript {
    /// Records the request and its response, or fails if the two responses differ.
    fn compare<T: Display + PartialEq>(
        &mut self,
        request: &impl Debug,
        etcd: T,
        quorate: T,
    ) -> Result<(), AbortReason> {
        if etcd != quorate {
            let etcd = etcd.to_string();
            if indicates_unresponsive(&etcd) {
                return Err(AbortReason::EtcdUnresponsive);
            }
            let transcript = format!("{}{request:?}", self.0);
            return Err(AbortReason::Difference(format!(
                "\n{transcript}\netcd    {etcd}\nQuorate {quorate}"
            )));
        }

        self.0 += &format!("{request:?}\n        {etcd}\n");
        Ok(())
    }
}

/// Runs sequences one after another. Replaces the servers after `SEQUENCES_PER_PAIR` sequences, or
/// when etcd stops responding.
struct Comparison {
    runtime: Runtime,
    pair: RefCell<Option<ServerPair>>,
    sequences_compared: Cell<u32>,
}

impl Comparison {
    fn run_sequence(&self, sequence: &Sequence) -> Result<(), TestCaseError> {
        let previous_pair = self.pair.borrow_mut().take();
        let (pair, outcome) = self.runtime.block_on(async {
            let mut pair = match previous_pair {
                Some(pair) if pair.sequences_run < SEQUENCES_PER_PAIR => pair,
                old_pair => {
                    stop(old_pair).await;
                    ServerPair::start().await.expect("there was an etcd before")
                }
            };

            let outcome = pair.run(sequence).await;
            if !matches!(outcome, Err(AbortReason::EtcdUnresponsive)) {
                return (Some(pair), outcome);
            }
            stop(Some(pair)).await;
            (None, outcome)
        });
        *self.pair.borrow_mut() = pair;

        match outcome {
            Ok(()) => {
                self.sequences_compared
                    .set(self.sequences_compared.get() + 1);
                if self.sequences_compared.get().is_multiple_of(500) {
                    eprintln!(
                        "{} sequences without a difference",
                        self.sequences_compared.get()
                    );
                }
                Ok(())
            }
            Err(AbortReason::Difference(transcript)) => Err(TestCaseError::fail(transcript)),
            Err(AbortReason::EtcdUnresponsive) => {
                eprintln!(
                    "etcd no longer responds; skipping this sequence and starting new servers: {sequence:?}"
                );
                Err(TestCaseError::reject("etcd no longer responds"))
            }
        }
    }
}

async fn stop(pair: Option<ServerPair>) {
    if let Some(pair) = pair {
        pair.quorate_node.stop().await;
    }
}

#[test]
fn the_same_answers_as_etcd() {
    let runtime = Runtime::new().unwrap();
    let Some(pair) = runtime.block_on(ServerPair::start()) else {
        return;
    };
    let comparison = Comparison {
        runtime,
        pair: RefCell::new(Some(pair)),
        sequences_compared: Cell::new(0),
    };

    let outcome = runner().run(&sequence(), |sequence| comparison.run_sequence(&sequence));
    comparison.runtime.block_on(stop(comparison.pair.take()));

    match outcome {
        Ok(()) => {}
        Err(TestError::Fail(transcript, _)) => panic!("{transcript}"),
        Err(error) => panic!("{error}"),
    }
}

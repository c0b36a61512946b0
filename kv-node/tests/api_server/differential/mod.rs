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
    requests::{Step, data, steps},
    side::Side,
    watches::{Last, Watches, finish},
    wire::{BROKEN, Wire},
};
use crate::api_server::harness::Server;

/// Default number of sequences.
const SEQUENCES: u32 = 120;
/// After this many sequences, new servers are started, because etcd gets slower with each removed
/// member.
const SEQUENCES_OF_A_PAIR: u32 = 100;
/// etcd 3.5.1 sometimes stops responding after members were added and removed. After this timeout,
/// the sequence is skipped, and another one runs on new servers.
const ETCD_MAX: Duration = Duration::from_secs(15);
/// If Quorate exceeds this timeout, the test fails.
const QUORATE_MAX: Duration = Duration::from_secs(60);
/// Attempts at watches of past events: etcd 3.5.1 sometimes sends past events before it has noticed
/// that previous values are requested, and then omits them.
const PAST_ASKED_MAX: usize = 3;

fn number(name: &str, default: u32) -> u32 {
    let given = std::env::var(name).ok();
    given.map_or(default, |text| {
        text.parse()
            .unwrap_or_else(|_| panic!("{name}={text} is not a number"))
    })
}

fn runner() -> TestRunner {
    let config = Config {
        cases: number("QUORATE_SEQUENCES", SEQUENCES),
        failure_persistence: None,
        max_shrink_iters: 300,
        // Sequences during which etcd stops responding.
        max_global_rejects: 2 + number("QUORATE_SEQUENCES", SEQUENCES) / 100,
        ..Config::default()
    };
    let mut seed = [0; 32];
    seed[..4].copy_from_slice(&number("QUORATE_SEED", 0).to_le_bytes());
    TestRunner::new_with_rng(config, TestRng::from_seed(RngAlgorithm::ChaCha, &seed))
}

/// A sequence of requests, with watches.
#[derive(Clone, Debug)]
struct Sequence {
    /// Fixed steps at the beginning.
    before: Vec<Step>,
    steps: Vec<Step>,
    /// Watches created before the steps, and watches of past events created after them. `None` if
    /// authentication or changes of members are tested.
    watches: Option<(Watches, Watches)>,
}

fn sequence() -> impl Strategy<Value = Sequence> {
    let data = (steps(data(), &[None]), watches::live(), watches::past());
    let data = data.prop_map(|(steps, live, past)| Sequence {
        before: Vec::new(),
        steps,
        watches: Some((live, past)),
    });
    let members = steps(services::members(), &[None]).prop_map(|steps| Sequence {
        before: Vec::new(),
        steps,
        watches: None,
    });
    let users = steps(services::users(), &services::USERS).prop_map(|steps| Sequence {
        before: services::users_before(),
        steps,
        watches: None,
    });
    prop_oneof![8 => data, 1 => members, 2 => users]
}

/// An etcd and a Quorate node.
struct Pair {
    etcd: Side,
    quorate: Side,
    /// How many sequences they have run.
    sequences: u32,
    server: Server,
    _oracle: Etcd,
}

/// Why a sequence was aborted.
enum Stop {
    /// The servers gave different responses. Contains the transcript up to there.
    Difference(String),
    /// etcd stopped responding, so the sequence cannot be compared.
    Silence,
}

impl Pair {
    /// Starts both servers; `None` if etcd is not installed.
    async fn start() -> Option<Pair> {
        let oracle = Etcd::start().await?;
        let server = Server::start().await;
        Some(Pair {
            etcd: Side::new(Wire::to(&oracle.address)),
            quorate: Side::new(Wire::to(&server.address)),
            sequences: 0,
            server,
            _oracle: oracle,
        })
    }

    /// Runs `ask` on both servers.
    async fn both<'a, T>(&'a self, ask: impl AsyncFn(&'a Side) -> T) -> Result<(T, T), Stop> {
        match tokio::join!(
            timeout(ETCD_MAX, ask(&self.etcd)),
            timeout(QUORATE_MAX, ask(&self.quorate))
        ) {
            (Ok(etcd), Ok(quorate)) => Ok((etcd, quorate)),
            (_, Err(_)) => panic!("Quorate does not respond"),
            (Err(_), Ok(_)) => Err(Stop::Silence),
        }
    }

    /// Empties the stores of both servers.
    async fn reset(&mut self) -> Result<(), Stop> {
        let (etcd, quorate) =
            tokio::join!(timeout(ETCD_MAX, self.etcd.reset()), self.quorate.reset());
        quorate.unwrap_or_else(|refusal| panic!("{refusal}"));
        match etcd {
            Ok(Ok(())) => Ok(()),
            Ok(Err(refusal)) if !is_silence(&refusal) => panic!("etcd: {refusal}"),
            _ => Err(Stop::Silence),
        }
    }

    /// Runs a sequence, starting with empty stores.
    async fn run(&mut self, sequence: &Sequence) -> Result<(), Stop> {
        self.sequences += 1;
        self.reset().await?;
        let mut transcript = Transcript::default();
        let Some((live, past)) = &sequence.watches else {
            return self.ask(sequence, &mut transcript).await;
        };
        let (theirs, ours) = self.both(async |side| live.open(side).await).await?;
        self.ask(sequence, &mut transcript).await?;
        let (last, our_last) = self.both(async |side| finish(side).await).await?;
        transcript.compare(&"last", (last, our_last))?;
        let Ok(theirs) = timeout(ETCD_MAX, theirs.close(last)).await else {
            return Err(Stop::Silence);
        };
        transcript.compare(live, (theirs, ours.close(last).await))?;
        self.past(&past.before(last), last, &mut transcript).await
    }

    /// Compares watches of past events. They can be repeated, because the past does not change.
    async fn past(
        &self,
        watches: &Watches,
        last: Last,
        transcript: &mut Transcript,
    ) -> Result<(), Stop> {
        let mut asked = 0;
        loop {
            let both = self.both(async |side| watches.open(side).await.close(last).await);
            let (etcd, quorate) = both.await?;
            asked += 1;
            if etcd == quorate || asked == PAST_ASKED_MAX {
                return transcript.compare(watches, (etcd, quorate));
            }
        }
    }

    async fn ask(&self, sequence: &Sequence, transcript: &mut Transcript) -> Result<(), Stop> {
        for step in sequence.before.iter().chain(&sequence.steps) {
            let answers = self.both(async |side| side.ask(step).await).await?;
            transcript.compare(step, answers)?;
        }
        Ok(())
    }
}

/// Whether a response from etcd only says that it is stuck.
fn is_silence(answer: &str) -> bool {
    answer.contains("etcdserver: request timed out") || answer.contains(BROKEN)
}

/// The requests and responses so far.
#[derive(Default)]
struct Transcript(String);

impl Transcript {
    fn compare<T: Display + PartialEq>(
        &mut self,
        asked: &impl Debug,
        (etcd, quorate): (T, T),
    ) -> Result<(), Stop> {
        if etcd != quorate {
            let etcd = etcd.to_string();
            if is_silence(&etcd) {
                return Err(Stop::Silence);
            }
            let asked = format!("{}{asked:?}", self.0);
            return Err(Stop::Difference(format!(
                "\n{asked}\netcd    {etcd}\nQuorate {quorate}"
            )));
        }
        self.0 += &format!("{asked:?}\n        {etcd}\n");
        Ok(())
    }
}

/// Runs sequences one after another, and sometimes starts new servers.
struct Comparison {
    runtime: Runtime,
    pair: RefCell<Option<Pair>>,
    compared: Cell<u32>,
}

impl Comparison {
    fn take(&self, sequence: &Sequence) -> Result<(), TestCaseError> {
        let kept = self.pair.borrow_mut().take();
        let (pair, outcome) = self.runtime.block_on(async {
            let mut pair = match kept {
                Some(pair) if pair.sequences < SEQUENCES_OF_A_PAIR => pair,
                worn => {
                    stop(worn).await;
                    Pair::start().await.expect("there was an etcd before")
                }
            };
            let outcome = pair.run(sequence).await;
            if !matches!(outcome, Err(Stop::Silence)) {
                return (Some(pair), outcome);
            }
            stop(Some(pair)).await;
            (None, outcome)
        });
        *self.pair.borrow_mut() = pair;
        match outcome {
            Ok(()) => {
                self.compared.set(self.compared.get() + 1);
                if self.compared.get().is_multiple_of(500) {
                    eprintln!("{} sequences without a difference", self.compared.get());
                }
                Ok(())
            }
            Err(Stop::Difference(transcript)) => Err(TestCaseError::fail(transcript)),
            Err(Stop::Silence) => {
                eprintln!(
                    "etcd no longer responds; skipping this sequence and starting new servers: {sequence:?}"
                );
                Err(TestCaseError::reject("etcd no longer responds"))
            }
        }
    }
}

async fn stop(pair: Option<Pair>) {
    if let Some(pair) = pair {
        pair.server.stop().await;
    }
}

#[test]
fn the_same_answers_as_etcd() {
    let runtime = Runtime::new().unwrap();
    let Some(pair) = runtime.block_on(Pair::start()) else {
        return;
    };
    let comparison = Comparison {
        runtime,
        pair: RefCell::new(Some(pair)),
        compared: Cell::new(0),
    };
    let outcome = runner().run(&sequence(), |sequence| comparison.take(&sequence));
    comparison.runtime.block_on(stop(comparison.pair.take()));
    match outcome {
        Ok(()) => {}
        Err(TestError::Fail(transcript, _)) => panic!("{transcript}"),
        Err(error) => panic!("{error}"),
    }
}

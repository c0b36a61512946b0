//! Retries a call across endpoints, and chooses the error to return.
//!
//! A write tries one endpoint after another, and stops at the first attempt that may have been
//! executed. A read also starts a second attempt on another endpoint when the first one is slow,
//! and uses the first response.
//!
//! A node without a leader holds a request for some time before it refuses it, in case an election
//! ends. If the deadline came first, the outcome of a write would be unknown. So a write that was
//! refused waits for a leader with a read, which can be given up.

use std::future::Future;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kv_proto::etcdserverpb::MemberListRequest;
use kv_proto::internals::messages;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status};

use crate::Error;
use crate::call::Encoded;
use crate::classify::{Failure, Kind};
use crate::connection::{Channel, Connection};
use crate::pool::Pool;

/// Pause after the first round over all endpoints. It doubles every round.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
/// Longest pause between rounds: much shorter than an election.
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// The request timeout is divided by this to get the time after which a read without a response is
/// also sent elsewhere.
const HEDGE_AFTER_PART: u32 = 4;

/// A call makes no further attempt if less than this is left, or less than a fifth of the request
/// timeout: an attempt cut off by the deadline would turn "certainly not executed" into "unknown".
const LAST_ATTEMPT: Duration = Duration::from_millis(500);
const LAST_ATTEMPT_PART: u32 = 5;

/// The time limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) dial: Duration,
    pub(crate) request: Duration,
}

/// Runs a write. Retries only after failures that exclude its execution.
pub(crate) async fn write<T, Fut>(
    pool: &Pool,
    limits: Limits,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let mut record = Record::new(limits);
    loop {
        for index in pool.order() {
            // Without time for a response, an attempt would say nothing about the endpoint, and
            // make the outcome unknown.
            let began = Instant::now();
            if !record.has_time_at(began) {
                break;
            }
            match attempt(pool, pool.connection(index), record.deadline, &call).await {
                Ok(answer) => {
                    pool.answered(index);
                    return Ok(answer);
                }
                Err(failure) => {
                    note(pool, index, &failure);
                    if failure.kind == Kind::Rejected {
                        return Err(rejected(failure));
                    }
                    if !failure.kind.is_certainly_not_executed() {
                        return Err(Error::OutcomeUnknown {
                            message: failure.message,
                        });
                    }
                    record.add(index, began, failure);
                }
            }
        }
        let pause = record.next_round();
        if record.is_hopeless() || record.is_too_late(pause) {
            return Err(record.into_error());
        }
        tokio::time::sleep(pause).await;
        if record.is_any(Kind::NoLeader) {
            if !finds_leader(pool, limits, record.deadline - record.reserve()).await {
                return Err(record.into_error());
            }
            record.slowest_refusal = None;
        }
    }
}

/// Waits until an endpoint has a leader. Also true if the servers reject the question, because the
/// write may still be accepted.
// Boxed, so that it does not enlarge the future of every write.
fn finds_leader(pool: &Pool, limits: Limits, deadline: Instant) -> BoxFuture<'_, bool> {
    // Every user may ask this, and standbys answer it, too.
    let request = Encoded::new(&MemberListRequest { linearizable: true }, true);
    let call = move |channel| request.clone().send(channel);
    Box::pin(async move {
        let answer = timeout_at(deadline, read(pool, limits, call)).await;
        matches!(answer, Ok(Ok(_) | Err(Error::Rejected { .. })))
    })
}

/// Runs a read. Tries other endpoints after any failure except a rejection, and also while an
/// endpoint is slow.
pub(crate) async fn read<T, Fut>(
    pool: &Pool,
    limits: Limits,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let mut record = Record::new(limits);
    let mut queue = pool.order();
    queue.reverse(); // taken from the end
    let mut next_launch = Instant::now();
    let mut running = FuturesUnordered::new();
    let mut running_on: Vec<(usize, Instant)> = Vec::new();
    loop {
        tokio::select! {
            biased;
            Some((index, began, result)) = running.next() => {
                running_on.retain(|&(other, _)| other != index);
                let failure: Failure = match result {
                    Ok(answer) => {
                        // Endpoints that have not responded yet would slow down the next read, too.
                        running_on.iter().for_each(|&(slow, _)| pool.failed(slow));
                        pool.answered(index);
                        return Ok(answer);
                    }
                    Err(failure) => failure,
                };
                note(pool, index, &failure);
                if failure.kind == Kind::Rejected {
                    return Err(rejected(failure));
                }
                record.add(index, began, failure);
                next_launch = Instant::now();
                if queue.is_empty() {
                    let pause = record.next_round();
                    next_launch += pause;
                    if running_on.is_empty() && (record.is_hopeless() || record.is_too_late(pause)) {
                        return Err(record.into_error());
                    }
                    queue = pool.order();
                    queue.retain(|index| running_on.iter().all(|(other, _)| other != index));
                    queue.reverse();
                }
            }
            () = sleep_until(next_launch), if !queue.is_empty() => {
                if let Some(index) = queue.pop() {
                    let connection = pool.connection(index);
                    let deadline = record.deadline;
                    let call = &call;
                    let began = Instant::now();
                    running.push(async move { (index, began, attempt(pool, connection, deadline, call).await) });
                    running_on.push((index, began));
                    next_launch = began + limits.request / HEDGE_AFTER_PART;
                }
            }
            () = sleep_until(record.deadline) => {
                for (index, began) in running_on {
                    pool.failed(index);
                    record.add(index, began, unanswered(pool.connection(index), limits.request));
                }
                return Err(record.into_error());
            }
        }
    }
}

/// Runs a read once, on one connection.
pub(crate) async fn on_one<T, Fut>(
    pool: &Pool,
    connection: &Connection,
    limits: Limits,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    attempt(pool, connection, Instant::now() + limits.request, &call)
        .await
        .map_err(of_one)
}

/// The error of a read that is sent to only one endpoint.
pub(crate) fn of_one(failure: Failure) -> Error {
    match failure.kind {
        Kind::Unreachable | Kind::NoLeader => Error::NoQuorum {
            message: failure.message,
        },
        Kind::Lost | Kind::Unavailable => Error::Timeout {
            message: failure.message,
        },
        Kind::Busy | Kind::Rejected | Kind::Foreign | Kind::Faulty => rejected(failure),
    }
}

/// Makes one attempt: connects and authenticates if necessary, sends the request and waits for the
/// response. A connection that was closed while idle and a token that is no longer valid are
/// replaced once.
async fn attempt<T, Fut>(
    pool: &Pool,
    connection: &Connection,
    deadline: Instant,
    call: &impl Fn(Channel) -> Fut,
) -> Result<T, Failure>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let started = Instant::now();
    let mut is_redialled = false;
    let mut is_signed_again = false;
    let failure = loop {
        let channel = match channel(pool, connection, deadline).await {
            Ok(channel) => channel,
            Err(failure) => break failure,
        };
        let failure: Failure = match timeout_at(deadline, call(channel)).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status.into(),
            Err(_) => return Err(unanswered(connection, started.elapsed())),
        };
        // A server at its connection limit would refuse the new connection too.
        let is_full = failure.message == messages::TOO_MANY_CONNECTIONS;
        if failure.kind == Kind::Unreachable && !is_redialled && !is_full {
            is_redialled = true;
        } else if pool.auth().is_outdated(&failure) && !is_signed_again {
            is_signed_again = true;
        } else {
            break failure;
        }
    };
    Err(match failure.kind {
        Kind::Rejected => failure,
        _ => Failure {
            message: format!("{}: {}", connection.endpoint(), failure.message),
            ..failure
        },
    })
}

/// An open connection with a valid token.
async fn channel(
    pool: &Pool,
    connection: &Connection,
    deadline: Instant,
) -> Result<Channel, Failure> {
    let started = Instant::now();
    match timeout_at(deadline, connection.channel()).await {
        Ok(Ok(channel)) => pool.auth().sign(channel, deadline).await,
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(Failure {
            kind: Kind::Unreachable,
            code: Code::Unavailable,
            message: format!("no connection within {}", seconds(started.elapsed())),
        }),
    }
}

fn unanswered(connection: &Connection, after: Duration) -> Failure {
    let message = format!(
        "{}: no response within {}",
        connection.endpoint(),
        seconds(after)
    );
    Failure {
        kind: Kind::Lost,
        code: Code::DeadlineExceeded,
        message,
    }
}

fn note(pool: &Pool, index: usize, failure: &Failure) {
    match failure.kind {
        Kind::Unreachable | Kind::NoLeader | Kind::Unavailable | Kind::Foreign | Kind::Lost => {
            pool.failed(index)
        }
        Kind::Busy | Kind::Rejected | Kind::Faulty => {}
    }
}

fn rejected(failure: Failure) -> Error {
    // Some servers send a code without a message.
    let message = if failure.message.is_empty() {
        failure.code.to_string()
    } else {
        failure.message
    };
    Error::Rejected {
        code: failure.code,
        message,
    }
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

/// The history of one call, with the last failure of each endpoint.
struct Record {
    limits: Limits,
    started: Instant,
    deadline: Instant,
    rounds: u32,
    failures: Vec<(usize, Failure)>,
    /// The longest time that an endpoint has taken to say that it has no leader.
    slowest_refusal: Option<Duration>,
}

impl Record {
    fn new(limits: Limits) -> Record {
        let started = Instant::now();
        Record {
            limits,
            started,
            deadline: started + limits.request,
            rounds: 0,
            failures: Vec::new(),
            slowest_refusal: None,
        }
    }

    fn add(&mut self, index: usize, began: Instant, failure: Failure) {
        if failure.code == Code::DeadlineExceeded {
            // This attempt began too late to be refused before the deadline, so report the reason
            // of the earlier ones.
            if self.is_any(Kind::NoLeader) && !self.has_time_at(began) {
                return;
            }
        } else if failure.kind == Kind::NoLeader {
            self.slowest_refusal = self.slowest_refusal.max(Some(began.elapsed()));
        }
        self.failures.retain(|(other, _)| *other != index);
        self.failures.push((index, failure));
    }

    /// Counts a round over all endpoints and returns the pause after it. Up to half of the pause is
    /// random, so that clients that lost the same leader do not retry in step.
    fn next_round(&mut self) -> Duration {
        let longest = BACKOFF_MAX.min(BACKOFF_MIN * 2_u32.saturating_pow(self.rounds));
        self.rounds += 1;
        longest.mul_f64(rand::random_range(0.5..1.0))
    }

    fn is_any(&self, kind: Kind) -> bool {
        self.failures
            .iter()
            .any(|(_, failure)| failure.kind == kind)
    }

    /// Whether further rounds are pointless: no endpoint accepts connections, or servers fail for
    /// unknown reasons or are not stores.
    fn is_hopeless(&self) -> bool {
        let nothing_listens = self
            .failures
            .iter()
            .all(|(_, failure)| failure.kind == Kind::Unreachable);
        let only_faults = self.failures.iter().all(|(_, failure)| {
            matches!(
                failure.kind,
                Kind::Faulty | Kind::Foreign | Kind::Unreachable
            )
        });
        (nothing_listens && self.started.elapsed() >= self.limits.dial)
            || (only_faults && (self.is_any(Kind::Faulty) || self.is_any(Kind::Foreign)))
    }

    /// Whether an attempt that begins then can get a response before the deadline, even if it is
    /// another refusal.
    fn has_time_at(&self, start: Instant) -> bool {
        let needed = self.slowest_refusal.map(|refusal| refusal + self.reserve());
        start + needed.unwrap_or_default() < self.deadline
    }

    /// The time that is kept for the last attempt.
    fn reserve(&self) -> Duration {
        LAST_ATTEMPT.min(self.limits.request / LAST_ATTEMPT_PART)
    }

    /// Whether the time left after this pause is too short for another round.
    fn is_too_late(&self, pause: Duration) -> bool {
        self.deadline <= Instant::now() + pause + self.reserve()
    }

    /// The error of a call that has stopped retrying. Writes with an unknown outcome have returned
    /// earlier.
    fn into_error(self) -> Error {
        let after = seconds(self.started.elapsed());
        let found = |kind| {
            self.failures
                .iter()
                .find(|(_, failure)| failure.kind == kind)
        };
        let all = self
            .failures
            .iter()
            .map(|(_, failure)| failure.message.as_str())
            .collect::<Vec<_>>()
            .join("; ");
        // Of a write, only the steps before the proposal can time out without an unknown outcome.
        let is_late = |(_, failure): &(usize, Failure)| failure.code == Code::DeadlineExceeded;
        if self.is_any(Kind::Lost)
            || self.is_any(Kind::Unavailable)
            || self.failures.iter().any(is_late)
        {
            return Error::Timeout {
                message: format!("no response after {after} ({all})"),
            };
        }
        if let Some((_, failure)) = found(Kind::Faulty).or_else(|| found(Kind::Busy)) {
            return rejected(failure.clone());
        }
        let what = if self.is_any(Kind::NoLeader) {
            "no quorum"
        } else if let Some((_, failure)) = found(Kind::Foreign) {
            return rejected(failure.clone());
        } else {
            "no endpoint reachable"
        };
        Error::NoQuorum {
            message: format!("{what} after {after} ({all})"),
        }
    }
}

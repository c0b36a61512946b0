//! Retries a call across endpoints, and chooses the error to return.
//!
//! A write tries one endpoint after another, and stops at the first attempt that may have been
//! executed. A read also starts a second attempt on another endpoint when the first one is slow,
//! and uses the first response.
//!
//! A node without a leader holds a request for some time before it responds with "no leader", in
//! case an election ends. If the deadline came first, the outcome of a write would be unknown.
//! After such a response, the client therefore waits for a leader with a read, which is safe to
//! cancel, before it sends the write again.

use std::future::Future;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kv_proto::etcdserverpb::MemberListRequest;
use kv_proto::internals::messages;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::{Code, Status};

use crate::Error;
use crate::call::EncodedRequest;
use crate::classify::{Failure, FailureKind};
use crate::connection::{Channel, Connection};
use crate::pool::EndpointPool;

/// Pause after the first round over all endpoints. It doubles every round.
const BACKOFF_MIN: Duration = Duration::from_millis(25);
/// Longest pause between rounds: much shorter than an election.
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// The request timeout is divided by this to get the time after which a read without a response is
/// also sent elsewhere.
const HEDGE_DELAY_DIVISOR: u32 = 4;

/// A call makes no further attempt if less than this is left, or less than a fifth of the request
/// timeout: an attempt cut off by the deadline would turn "certainly not executed" into "unknown".
const LAST_ATTEMPT_RESERVE: Duration = Duration::from_millis(500);
const LAST_ATTEMPT_RESERVE_DIVISOR: u32 = 5;

/// The time limits of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    pub(crate) dial: Duration,
    pub(crate) request: Duration,
}

/// Runs a write. Retries only after failures that exclude its execution.
pub(crate) async fn write<T, Fut>(
    pool: &EndpointPool,
    timeouts: Timeouts,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let mut retries = RetryState::new(timeouts);
    loop {
        for index in pool.attempt_order() {
            // Without time for a response, an attempt would say nothing about the endpoint, and
            // make the outcome unknown.
            let started_at = Instant::now();
            if !retries.has_time_for_attempt_at(started_at) {
                break;
            }

            let connection = pool.connection(index);
            let failure = match attempt(pool, connection, retries.deadline, &call).await {
                Ok(response) => {
                    pool.mark_succeeded(index);
                    return Ok(response);
                }
                Err(failure) => failure,
            };

            update_endpoint_health(pool, index, &failure);
            if failure.kind == FailureKind::Rejected {
                return Err(rejection_error(failure));
            }
            if !failure.kind.is_certainly_not_executed() {
                return Err(Error::OutcomeUnknown {
                    message: failure.message,
                });
            }
            retries.record_failure(index, started_at, failure);
        }

        let pause = retries.finish_round();
        if retries.is_retry_futile() || retries.is_out_of_time_after(pause) {
            return Err(retries.into_error());
        }
        tokio::time::sleep(pause).await;

        if retries.has_failure(FailureKind::NoLeader) {
            let deadline = retries.deadline - retries.last_attempt_reserve();
            if !wait_for_leader(pool, timeouts, deadline).await {
                return Err(retries.into_error());
            }
            // A leader has been found, so no time must be reserved for a slow "no leader".
            retries.slowest_no_leader_response = None;
        }
    }
}

/// Waits until an endpoint has a leader, and returns whether the write should be tried again. Also
/// returns true if the servers reject the probe, because they may still accept the write.
// Boxed, so that it does not enlarge the future of every write.
fn wait_for_leader(
    pool: &EndpointPool,
    timeouts: Timeouts,
    deadline: Instant,
) -> BoxFuture<'_, bool> {
    let needs_leader = true;
    // The probe is a member list, because it needs no permission and also works on a standby.
    let request = EncodedRequest::new(&MemberListRequest { linearizable: true }, needs_leader);
    let call = move |channel| request.clone().send(channel);
    Box::pin(async move {
        let response = timeout_at(deadline, read(pool, timeouts, call)).await;
        matches!(response, Ok(Ok(_) | Err(Error::Rejected { .. })))
    })
}

/// Runs a read. Tries other endpoints after any failure except a rejection, and also while an
/// endpoint is slow.
pub(crate) async fn read<T, Fut>(
    pool: &EndpointPool,
    timeouts: Timeouts,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let mut retries = RetryState::new(timeouts);
    let mut untried_endpoints = pool.attempt_order();
    untried_endpoints.reverse(); // taken from the end
    let mut next_attempt_at = Instant::now();
    let mut attempts = FuturesUnordered::new();
    // The endpoint index and the start time of each future in `attempts`.
    let mut in_flight: Vec<(usize, Instant)> = Vec::new();

    loop {
        tokio::select! {
            biased;
            // An attempt has finished.
            Some((index, started_at, result)) = attempts.next() => {
                in_flight.retain(|&(other, _)| other != index);
                let failure: Failure = match result {
                    Ok(response) => {
                        // Endpoints that have not responded yet would slow down the next read, too.
                        for &(slow_index, _) in &in_flight {
                            pool.mark_failed(slow_index);
                        }
                        pool.mark_succeeded(index);
                        return Ok(response);
                    }
                    Err(failure) => failure,
                };

                update_endpoint_health(pool, index, &failure);
                if failure.kind == FailureKind::Rejected {
                    return Err(rejection_error(failure));
                }
                retries.record_failure(index, started_at, failure);

                next_attempt_at = Instant::now();
                // The round is over: give up, or start the next one after a pause.
                if untried_endpoints.is_empty() {
                    let pause = retries.finish_round();
                    next_attempt_at += pause;
                    if in_flight.is_empty()
                        && (retries.is_retry_futile() || retries.is_out_of_time_after(pause))
                    {
                        return Err(retries.into_error());
                    }
                    untried_endpoints = pool.attempt_order();
                    // Skip the endpoints whose attempts are still running.
                    untried_endpoints
                        .retain(|index| in_flight.iter().all(|(other, _)| other != index));
                    untried_endpoints.reverse();
                }
            }

            // The next attempt is due.
            () = sleep_until(next_attempt_at), if !untried_endpoints.is_empty() => {
                if let Some(index) = untried_endpoints.pop() {
                    let connection = pool.connection(index);
                    let deadline = retries.deadline;
                    let call = &call;
                    let started_at = Instant::now();
                    attempts.push(async move {
                        (index, started_at, attempt(pool, connection, deadline, call).await)
                    });
                    in_flight.push((index, started_at));
                    next_attempt_at = started_at + timeouts.request / HEDGE_DELAY_DIVISOR;
                }
            }

            // The call has timed out.
            () = sleep_until(retries.deadline) => {
                for (index, started_at) in in_flight {
                    pool.mark_failed(index);
                    let failure = timeout_failure(pool.connection(index), timeouts.request);
                    retries.record_failure(index, started_at, failure);
                }
                return Err(retries.into_error());
            }
        }
    }
}

/// Runs a read once, on one connection.
pub(crate) async fn read_from_endpoint<T, Fut>(
    pool: &EndpointPool,
    connection: &Connection,
    timeouts: Timeouts,
    call: impl Fn(Channel) -> Fut,
) -> Result<T, Error>
where
    Fut: Future<Output = Result<T, Status>>,
{
    attempt(pool, connection, Instant::now() + timeouts.request, &call)
        .await
        .map_err(single_endpoint_error)
}

/// The error of a read that is sent to only one endpoint.
pub(crate) fn single_endpoint_error(failure: Failure) -> Error {
    match failure.kind {
        FailureKind::Unreachable | FailureKind::NoLeader => Error::NoQuorum {
            message: failure.message,
        },
        // `Unavailable` means that the server itself has timed out or is stopping.
        FailureKind::ResponseLost | FailureKind::Unavailable => Error::Timeout {
            message: failure.message,
        },
        FailureKind::Busy
        | FailureKind::Rejected
        | FailureKind::NotAStore
        | FailureKind::ServerError => rejection_error(failure),
    }
}

/// Makes one attempt: connects and authenticates if necessary, sends the request and waits for the
/// response. A connection that was closed while idle and a token that is no longer valid are
/// replaced once.
async fn attempt<T, Fut>(
    pool: &EndpointPool,
    connection: &Connection,
    deadline: Instant,
    call: &impl Fn(Channel) -> Fut,
) -> Result<T, Failure>
where
    Fut: Future<Output = Result<T, Status>>,
{
    let started = Instant::now();
    let mut has_redialled = false;
    let mut has_renewed_token = false;

    let failure = loop {
        let channel = match authenticated_channel(pool, connection, deadline).await {
            Ok(channel) => channel,
            Err(failure) => break failure,
        };
        let failure: Failure = match timeout_at(deadline, call(channel)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(status)) => status.into(),
            Err(_) => return Err(timeout_failure(connection, started.elapsed())),
        };

        // A server at its connection limit would refuse the new connection too.
        let is_at_connection_limit = failure.message == messages::TOO_MANY_CONNECTIONS;
        if failure.kind == FailureKind::Unreachable && !has_redialled && !is_at_connection_limit {
            has_redialled = true;
        } else if pool.auth().discard_rejected_token(&failure) && !has_renewed_token {
            // Only the first rejected token leads to a retry, but every one is discarded.
            has_renewed_token = true;
        } else {
            break failure;
        }
    };

    // A rejection concerns the request, so it keeps the server's exact message. Other failures
    // concern the endpoint, and name it.
    Err(match failure.kind {
        FailureKind::Rejected => failure,
        _ => Failure {
            message: format!("{}: {}", connection.endpoint(), failure.message),
            ..failure
        },
    })
}

/// An open connection with a valid token.
async fn authenticated_channel(
    pool: &EndpointPool,
    connection: &Connection,
    deadline: Instant,
) -> Result<Channel, Failure> {
    let started = Instant::now();
    match timeout_at(deadline, connection.channel()).await {
        Ok(Ok(channel)) => pool.auth().attach_token(channel, deadline).await,
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(Failure {
            kind: FailureKind::Unreachable,
            code: Code::Unavailable,
            message: format!("no connection within {}", format_seconds(started.elapsed())),
        }),
    }
}

fn timeout_failure(connection: &Connection, elapsed: Duration) -> Failure {
    let message = format!(
        "{}: no response within {}",
        connection.endpoint(),
        format_seconds(elapsed)
    );
    Failure {
        kind: FailureKind::ResponseLost,
        code: Code::DeadlineExceeded,
        message,
    }
}

/// Marks an endpoint as failed, if this failure means that others should be tried first.
fn update_endpoint_health(pool: &EndpointPool, index: usize, failure: &Failure) {
    match failure.kind {
        FailureKind::Unreachable
        | FailureKind::NoLeader
        | FailureKind::Unavailable
        | FailureKind::NotAStore
        | FailureKind::ResponseLost => pool.mark_failed(index),
        FailureKind::Busy | FailureKind::Rejected | FailureKind::ServerError => {}
    }
}

fn rejection_error(failure: Failure) -> Error {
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

fn format_seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}

/// The history of one call, with the last failure of each endpoint.
struct RetryState {
    timeouts: Timeouts,
    started: Instant,
    deadline: Instant,
    rounds: u32,
    /// The last failure of each endpoint, with the endpoint's index in the pool.
    failures: Vec<(usize, Failure)>,
    /// The longest time that an endpoint has taken to say that it has no leader. `None` if none has
    /// said so, or a leader has been found since.
    slowest_no_leader_response: Option<Duration>,
}

impl RetryState {
    fn new(timeouts: Timeouts) -> RetryState {
        let started = Instant::now();
        RetryState {
            timeouts,
            started,
            deadline: started + timeouts.request,
            rounds: 0,
            failures: Vec::new(),
            slowest_no_leader_response: None,
        }
    }

    /// Stores the last failure of the endpoint `index`, whose attempt began at `started_at`.
    fn record_failure(&mut self, index: usize, started_at: Instant, failure: Failure) {
        if failure.code == Code::DeadlineExceeded {
            // This attempt began too late to receive a "no leader" response before the deadline.
            // Keep the failures of the earlier attempts, which explain more than this timeout.
            if self.has_failure(FailureKind::NoLeader) && !self.has_time_for_attempt_at(started_at)
            {
                return;
            }
        } else if failure.kind == FailureKind::NoLeader {
            self.slowest_no_leader_response = self
                .slowest_no_leader_response
                .max(Some(started_at.elapsed()));
        }

        self.failures.retain(|(other, _)| *other != index);
        self.failures.push((index, failure));
    }

    /// Counts a round over all endpoints and returns the pause after it. Up to half of the pause is
    /// random, so that clients that lost the same leader do not retry in step.
    fn finish_round(&mut self) -> Duration {
        let pause_max = BACKOFF_MAX.min(BACKOFF_MIN * 2_u32.saturating_pow(self.rounds));
        self.rounds += 1;
        pause_max.mul_f64(rand::random_range(0.5..1.0))
    }

    fn has_failure(&self, kind: FailureKind) -> bool {
        self.find_failure(kind).is_some()
    }

    fn find_failure(&self, kind: FailureKind) -> Option<&Failure> {
        self.last_failures().find(|failure| failure.kind == kind)
    }

    /// The last failure of each endpoint.
    fn last_failures(&self) -> impl Iterator<Item = &Failure> {
        self.failures.iter().map(|(_, failure)| failure)
    }

    /// Whether further rounds are pointless: no endpoint has accepted a connection within the dial
    /// timeout, or those that do fail for unknown reasons or are not stores.
    fn is_retry_futile(&self) -> bool {
        use FailureKind::{NotAStore, ServerError, Unreachable};

        if self
            .last_failures()
            .all(|failure| failure.kind == Unreachable)
        {
            return self.started.elapsed() >= self.timeouts.dial;
        }
        self.last_failures()
            .all(|failure| matches!(failure.kind, ServerError | NotAStore | Unreachable))
    }

    /// Whether an attempt that begins at `start` can get a response before the deadline, even if
    /// that is another slow "no leader".
    fn has_time_for_attempt_at(&self, start: Instant) -> bool {
        let needed = self
            .slowest_no_leader_response
            .map(|response_time| response_time + self.last_attempt_reserve());
        start + needed.unwrap_or_default() < self.deadline
    }

    /// The time that is kept for the last attempt.
    fn last_attempt_reserve(&self) -> Duration {
        LAST_ATTEMPT_RESERVE.min(self.timeouts.request / LAST_ATTEMPT_RESERVE_DIVISOR)
    }

    /// Whether the time left after this pause is too short for another round.
    fn is_out_of_time_after(&self, pause: Duration) -> bool {
        self.deadline <= Instant::now() + pause + self.last_attempt_reserve()
    }

    /// The error of a call that has stopped retrying. Writes with an unknown outcome have returned
    /// earlier.
    fn into_error(self) -> Error {
        let elapsed = format_seconds(self.started.elapsed());
        let details = self
            .last_failures()
            .map(|failure| failure.message.as_str())
            .collect::<Vec<_>>()
            .join("; ");

        // A timeout promises that nothing was changed. That also holds for a write, which only gets
        // here if it timed out in a step before its proposal, such as the login.
        let has_timed_out = self.has_failure(FailureKind::ResponseLost)
            || self.has_failure(FailureKind::Unavailable)
            || self
                .last_failures()
                .any(|failure| failure.code == Code::DeadlineExceeded);
        if has_timed_out {
            return Error::Timeout {
                message: format!("no response after {elapsed} ({details})"),
            };
        }

        for kind in [FailureKind::ServerError, FailureKind::Busy] {
            if let Some(failure) = self.find_failure(kind) {
                return rejection_error(failure.clone());
            }
        }

        // A store without a leader explains the failure better than an endpoint that is no store.
        let summary = if self.has_failure(FailureKind::NoLeader) {
            "no quorum"
        } else if let Some(failure) = self.find_failure(FailureKind::NotAStore) {
            return rejection_error(failure.clone());
        } else {
            "no endpoint reachable"
        };
        Error::NoQuorum {
            message: format!("{summary} after {elapsed} ({details})"),
        }
    }
}

//! Holds the calls of etcd's clients while no node can serve them, by the policy that nodes follow.
//!
//! Behind a TCP proxy, those clients would wait for a connection. Their connection to the balancer
//! stays open during an outage, so their calls have to wait instead.
//!
//! To hold a call is to keep it waiting instead of failing it. `HoldPolicy::hold_duration` is the
//! longest wait, which depends on the call's method and headers.

use std::time::Duration;

use http::{HeaderMap, HeaderValue};
use kv_proto::internals::hold::{BALANCER_RETRY_HEADER, HoldPolicy, TIMEOUT_HEADER};
use kv_proto::internals::retry::retry_rule;
use kv_proto::internals::{ERROR_HEADER, NOT_EXECUTED, OUTCOME_HEADER};
use kv_proto::{Kind, Method};
use tokio::time::{Instant, sleep_until};

use crate::pool::Pool;

/// How often a held call looks for a usable node.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often a held call is retried while no node is usable. A node can serve again before its
/// health checks show it.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// gRPC allows eight digits in a timeout.
const TIMEOUT_DIGITS_MAX: usize = 8;

const TOO_MANY_CONNECTIONS: &str = "too_many_connections";
/// The errors with which a node says that it cannot serve now, although another one may.
const UNAVAILABLE_ERROR_CODES: [&str; 8] = [
    "no_leader",
    "no_connection",
    "no_login",
    "catching_up",
    "stopped",
    "timed_out",
    "no_backend",
    TOO_MANY_CONNECTIONS,
];

/// Whether a response says that the node cannot serve, and certainly has not executed the call.
/// Nodes up to release 0.1.4 never say so, and their errors reach the client.
pub(super) fn is_retryable_rejection(response: &HeaderMap) -> bool {
    let Some(error) = response.get(ERROR_HEADER) else {
        return false;
    };
    UNAVAILABLE_ERROR_CODES.iter().any(|code| error == code)
        && response
            .get(OUTCOME_HEADER)
            .is_some_and(|outcome| outcome == NOT_EXECUTED)
}

/// Whether a node has refused the connection without reading the request.
pub(super) fn is_at_connection_limit(response: &HeaderMap) -> bool {
    response
        .get(ERROR_HEADER)
        .is_some_and(|error| error == TOO_MANY_CONNECTIONS)
}

/// The time that a call may spend waiting for a node.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallHold {
    pub(super) policy: HoldPolicy,
    arrived_at: Instant,
    has_retried: bool,
}

impl CallHold {
    /// Returns `None` if the call is not to be held.
    pub(super) fn start(method: Method, headers: &HeaderMap) -> Option<CallHold> {
        let policy = HoldPolicy::new(Some(method), headers);
        policy.is_held().then(|| CallHold {
            policy,
            arrived_at: Instant::now(),
            has_retried: false,
        })
    }

    /// Records that an attempt has failed, which has used up some of the client's time.
    pub(super) fn record_retry(&mut self) {
        self.has_retried = true;
    }

    /// Tells the node that it need not hold the call for long, because the balancer will repeat it.
    /// That does not apply if the client requires a leader, and so prefers an error to waiting.
    /// After a failed attempt, this also shortens the timeout to the time that is left.
    pub(super) fn add_headers(&self, request: &mut HeaderMap) {
        if !self.policy.requires_leader {
            request.insert(BALANCER_RETRY_HEADER, HeaderValue::from_static("true"));
        }

        let Some(timeout) = self.policy.timeout.filter(|_| self.has_retried) else {
            return;
        };
        let remaining_ms = timeout
            .saturating_sub(self.arrived_at.elapsed())
            .as_millis()
            .max(1)
            .to_string();
        // A longer timeout cannot be written in milliseconds, so the client's own header stays.
        if remaining_ms.len() <= TIMEOUT_DIGITS_MAX {
            let value = HeaderValue::try_from(remaining_ms + "m").expect("digits and a letter");
            request.insert(TIMEOUT_HEADER, value);
        }
    }

    /// Whether an unresponsive node should get time to recover before the call is interrupted. This
    /// is the case if neither the balancer nor the client can be relied on to repeat the call.
    pub(super) fn needs_grace_period(&self) -> bool {
        // An idle watch would resume at a revision that may have been compacted.
        if self.policy.method == Some(Method::Watch) {
            return true;
        }

        let is_unary_read = self.policy.method.is_some_and(|method| {
            method.kind() == Kind::Unary && retry_rule(method).is_safe_to_repeat
        });
        // The balancer repeats an interrupted read only once.
        let is_retried_by_balancer = is_unary_read && !self.has_retried;
        let is_retried_by_client = self.policy.survives_interruption();
        !is_retried_by_balancer && !is_retried_by_client
    }

    /// Whether the call is still held after a node has refused it. A client that requires a leader
    /// prefers the error to waiting.
    pub(super) fn continues_after_rejection(&self) -> bool {
        !self.policy.requires_leader && !self.is_expired()
    }

    pub(super) fn is_expired(&self) -> bool {
        self.arrived_at.elapsed() >= self.policy.hold_duration()
    }

    /// Waits until it is worth trying the nodes again.
    pub(super) async fn wait_for_node(&self, pool: &Pool) {
        let remaining = self
            .policy
            .hold_duration()
            .saturating_sub(self.arrived_at.elapsed());
        let retry_at = Instant::now() + RETRY_INTERVAL.min(remaining);

        loop {
            sleep_until(retry_at.min(Instant::now() + POLL_INTERVAL)).await;
            if pool.usable_count() > 0 || Instant::now() >= retry_at {
                return;
            }
        }
    }
}

//! How long nodes and balancers hold a call that they cannot serve yet.
//!
//! By default, a call is held until it can be served or its time is up, because most clients of
//! etcd make only one attempt. It is refused earlier only if its sender will repeat it:
//!
//! - Quorate's client repeats calls until their deadline, so nothing is held for it.
//! - etcd's Go client tries its endpoints in turn, but gives up after 100 attempts, which are at
//!   most 25 ms apart. Holding each attempt makes them last until the deadline.
//! - The balancer repeats a call on whichever node serves first.
//!
//! docs/operating/outages.md states these rules for users.

use std::time::Duration;

use http::{
    HeaderMap, HeaderName,
    header::{CONTENT_TYPE, USER_AGENT},
};

use super::retry::{GoRetry, is_open_ended, retry_rule};
use crate::Method;

/// Identifies Quorate's client library and console. The value is only informational.
pub const CLIENT_HEADER: HeaderName = HeaderName::from_static("quorate-client");
/// Says that a balancer will repeat the call if the node refuses it.
pub const BALANCER_RETRY_HEADER: HeaderName = HeaderName::from_static("quorate-balancer-retry");
/// The time until the deadline of a gRPC call.
pub const TIMEOUT_HEADER: HeaderName = HeaderName::from_static("grpc-timeout");
/// Only etcd's Go client sends this header.
const GO_CLIENT_HEADER: HeaderName = HeaderName::from_static("client-api-version");
/// The header of etcd's `WithRequireLeader`, in gRPC and in the JSON gateway.
const REQUIRE_LEADER_HEADER: HeaderName = HeaderName::from_static("hasleader");
const GATEWAY_REQUIRE_LEADER_HEADER: HeaderName =
    HeaderName::from_static("grpc-metadata-hasleader");

/// The HTTP/2 connection window of Quorate's client and balancer in all releases, which is the
/// largest possible. A starting node uses it to recognize them before they have sent any header.
pub const CONNECTION_WINDOW_BYTES: u32 = (1 << 31) - 1;

/// How long a call without a deadline is held.
pub const DEFAULT_HOLD: Duration = Duration::from_secs(60);
/// How long a call is held if its sender will repeat it.
const BRIEF_HOLD: Duration = Duration::from_secs(1);
/// Each attempt of the Go client is held for its remaining time divided by this, within the limits
/// of `hold_duration`. Its 100 attempts then last until a deadline of up to three minutes.
const GO_HOLD_DIVISOR: u32 = 30;
/// The longest hold of one attempt of the Go client, which equals etcd's request timeout.
const GO_HOLD_MAX: Duration = Duration::from_secs(7);
/// The time that a call must have left for a retry to be useful. With less, the client would report
/// "deadline exceeded" instead of the real cause.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(250);
/// A refusal is sent this long before the deadline, so that the client learns the outcome.
const REFUSAL_MARGIN: Duration = Duration::from_millis(100);

/// The kinds of clients, by how they react to errors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// Quorate's library or console.
    Quorate,
    /// etcd's library for Go, which Kubernetes and etcdctl use.
    EtcdGo,
    /// Any other client of gRPC or the JSON gateway. It may not try again.
    Etcd,
    /// A client of the REST API, which has no counterpart in etcd.
    Rest,
}

/// What the head of a request says about holding and repeating it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HoldPolicy {
    /// Who has sent the request.
    pub client: Client,
    /// The method of etcd's API, if the request calls one.
    pub method: Option<Method>,
    /// Whether the request uses gRPC.
    pub is_grpc: bool,
    /// Whether the client prefers an error to waiting at a member without a leader.
    pub requires_leader: bool,
    /// The time that the client had left when it sent the request; `None` without a deadline.
    pub timeout: Option<Duration>,
    /// Whether a balancer will send the call again if this node refuses it.
    is_repeated_by_balancer: bool,
}

impl HoldPolicy {
    /// The policy for a request with these headers.
    #[must_use]
    pub fn new(method: Option<Method>, headers: &HeaderMap) -> HoldPolicy {
        let content_type = headers.get(CONTENT_TYPE);
        let is_grpc =
            content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));

        let client = if headers.contains_key(CLIENT_HEADER) {
            Client::Quorate
        } else if is_grpc && headers.contains_key(GO_CLIENT_HEADER) {
            Client::EtcdGo
        } else if is_grpc && !headers.contains_key(USER_AGENT) {
            // Up to release 0.1.4, our client sent neither its header nor a user agent.
            Client::Quorate
        } else if !is_grpc && method.is_none() {
            Client::Rest
        } else {
            Client::Etcd
        };
        let require_leader = headers
            .get(REQUIRE_LEADER_HEADER)
            .or_else(|| headers.get(GATEWAY_REQUIRE_LEADER_HEADER));

        HoldPolicy {
            client,
            method,
            is_grpc,
            requires_leader: require_leader.is_some_and(|value| value == "true"),
            timeout: time_left(headers),
            is_repeated_by_balancer: headers.contains_key(BALANCER_RETRY_HEADER),
        }
    }

    /// Whether the call is held at all, because it comes from a program that was written for etcd.
    #[must_use]
    pub fn is_held(self) -> bool {
        self.method.is_some() && matches!(self.client, Client::EtcdGo | Client::Etcd)
    }

    /// Whether the client or a balancer will send the call again after a refusal.
    #[must_use]
    pub fn is_retried_by_caller(self) -> bool {
        self.client == Client::Quorate
            || self.is_repeated_by_balancer
            || self.go_retry() != GoRetry::Never
    }

    /// Whether the client repeats the call even if it is interrupted with an unknown outcome.
    #[must_use]
    pub fn survives_interruption(self) -> bool {
        matches!(self.go_retry(), GoRetry::Unavailable | GoRetry::Reconnect)
    }

    /// Whether a refusal must be "there is no connection available" for the client to try again.
    #[must_use]
    pub fn needs_no_connection_error(self) -> bool {
        matches!(self.go_retry(), GoRetry::NoConnection | GoRetry::Reconnect)
    }

    /// How long to hold the call before refusing it.
    #[must_use]
    pub fn hold_duration(self) -> Duration {
        if !self.is_held() {
            return Duration::ZERO;
        }
        if self.is_repeated_by_balancer {
            return self.brief_hold_duration();
        }

        match (self.go_retry(), self.timeout) {
            // This is the only attempt, so it is held until shortly before its deadline, if any.
            (GoRetry::Never, None) => DEFAULT_HOLD,
            (GoRetry::Never, Some(remaining)) => {
                // The margin is reduced for short deadlines, so that it never uses up their time.
                let margin = REFUSAL_MARGIN.min(remaining / 4);
                remaining - margin
            }
            // The client reopens a stream any number of times, so a brief hold is enough.
            (GoRetry::Reconnect, _) => self.brief_hold_duration(),
            // The client gives up after 100 attempts, so each is held longer, to keep the client
            // from using them up before its deadline.
            (_, None) => GO_HOLD_MAX,
            (_, Some(remaining)) => {
                (remaining / GO_HOLD_DIVISOR).clamp(self.brief_hold_duration(), GO_HOLD_MAX)
            }
        }
    }

    /// How long to hold a call that will be repeated, and that another member may serve. It is at
    /// most a quarter of the remaining time, which leaves time for further attempts.
    #[must_use]
    pub fn brief_hold_duration(self) -> Duration {
        self.timeout
            .map_or(BRIEF_HOLD, |remaining| BRIEF_HOLD.min(remaining / 4))
    }

    /// Adjusts the policy for a call that a running node has accepted.
    #[must_use]
    pub fn after_admission(mut self) -> HoldPolicy {
        // A balancer cannot repeat a stream that has begun, or a lock that is already queued.
        if self.method.is_some_and(is_open_ended) {
            self.is_repeated_by_balancer = false;
        }

        // With too little time for another attempt, treat the Go client like one that does not
        // retry, so that it learns the cause of a failure.
        if self.client == Client::EtcdGo
            && self
                .timeout
                .is_some_and(|remaining| remaining < ATTEMPT_TIME_MIN)
        {
            self.client = Client::Etcd;
        }
        self
    }

    /// Which errors make the sender retry, if it is etcd's Go client. `Never` for other clients.
    fn go_retry(self) -> GoRetry {
        match (self.client, self.method) {
            (Client::EtcdGo, Some(method)) => retry_rule(method).go_retry,
            _ => GoRetry::Never,
        }
    }
}

/// The time until the deadline of a gRPC call, if it has a valid one.
#[must_use]
pub fn time_left(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(TIMEOUT_HEADER)?.to_str().ok()?;
    let (number, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;

    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(number.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::{super::retry::method_of_path, *};

    const GRPC: (&str, &str) = ("content-type", "application/grpc");
    const WITH_USER_AGENT: (&str, &str) = ("user-agent", "grpc");
    const FROM_GO: (&str, &str) = ("client-api-version", "3.7");
    const FROM_QUORATE: (&str, &str) = ("quorate-client", "1");
    const VIA_BALANCER: (&str, &str) = ("quorate-balancer-retry", "true");

    fn policy(path: &str, headers: &[(&str, &str)], timeout: Option<Duration>) -> HoldPolicy {
        let headers = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        HoldPolicy {
            timeout,
            ..HoldPolicy::new(method_of_path(path), &headers.collect())
        }
    }

    #[test]
    fn calls_are_held_until_their_time_is_up_unless_they_will_be_repeated() {
        let put = Method::Put.path();
        for (path, headers, timeout_ms, hold_ms) in [
            (put, &[GRPC, WITH_USER_AGENT][..], Some(40_000), 39_900),
            (put, &[GRPC, WITH_USER_AGENT], None, 60_000),
            ("/v3/kv/put", &[], None, 60_000),
            (
                Method::RangeStream.path(),
                &[GRPC, FROM_GO],
                Some(5_000),
                4_900,
            ),
            (put, &[GRPC, FROM_GO], Some(5_000), 1_000),
            (put, &[GRPC, FROM_GO], Some(4_321), 1_000),
            (put, &[GRPC, FROM_GO], Some(400), 100),
            (put, &[GRPC, FROM_GO], Some(60_000), 2_000),
            (put, &[GRPC, FROM_GO], None, 7_000),
            (Method::Watch.path(), &[GRPC, FROM_GO], None, 1_000),
            (put, &[GRPC, WITH_USER_AGENT, VIA_BALANCER], None, 1_000),
            (put, &[GRPC, WITH_USER_AGENT, FROM_QUORATE], None, 0),
            (put, &[GRPC], None, 0),
            ("/v3/kv/put", &[WITH_USER_AGENT, FROM_QUORATE], None, 0),
            ("/v1/kv/a", &[WITH_USER_AGENT], None, 0),
            (
                "/grpc.health.v1.Health/Check",
                &[GRPC, WITH_USER_AGENT],
                None,
                0,
            ),
        ] {
            let hold = policy(path, headers, timeout_ms.map(Duration::from_millis)).hold_duration();
            assert_eq!(
                hold.as_millis(),
                hold_ms,
                "{path} {headers:?} {timeout_ms:?}"
            );
        }
    }

    /// The client pauses for 25 ms after each quorum of its endpoints, which is three of five.
    #[test]
    fn the_attempts_of_the_go_client_last_until_its_deadline() {
        for seconds in 1..=180 {
            let mut remaining = Duration::from_secs(seconds);
            for attempt in 1..=100 {
                // Each attempt also takes 1 ms for the round trip.
                let pause = Duration::from_millis(if attempt % 3 == 0 { 26 } else { 1 });
                let hold =
                    policy(Method::Put.path(), &[GRPC, FROM_GO], Some(remaining)).hold_duration();
                remaining = remaining.saturating_sub(hold + pause);
            }
            assert_eq!(remaining, Duration::ZERO, "{seconds} s");
        }
    }
}

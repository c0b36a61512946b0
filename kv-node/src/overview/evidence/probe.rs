//! Probes a link for the diagnosis, and finds out why a probe fails.
//!
//! The probes use a new connection, because open ones survive a new firewall rule or the expiry of
//! a certificate. A ping of one packet comes first, then a small probe, and a large one if the
//! small one was slow.
//!
//! `ProbeFault::Foreign` means that something other than the member's peer port answers.

use std::{error::Error, io, sync::Arc, time::Duration};

use bytes::Bytes;
use http::Uri;
use kv_tls::{Alpn, explain};
use serde::{Deserialize, Serialize};
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    time::{Instant, timeout},
};
use tonic::{Code, Status};

use crate::{
    cluster::{
        control::{
            CLIENT_PORT_ERROR, ControlClient, MembershipHandler, innermost_cause, send_on_transport,
        },
        probe::{self, LARGE_PROBE_BYTES, SMALL_PROBE_BYTES},
    },
    consensus::{
        health::{
            limits,
            link::{ProbeFault, ProbeResult},
        },
        peer::{
            deadlines::MessageSize,
            network::{Network, Transport, url_host, was_never_accepted},
            resolver::CachingResolver,
        },
    },
    node::Node,
    runtime::resources::Resources,
};

/// The wire name of the ping. The response is the recipient's Unix time in milliseconds.
pub(super) const PING_RPC: &str = "look";
/// The round trips that TCP needs until it sends a large probe and its echo at full speed.
const SLOW_START_ROUND_TRIPS: u32 = 14;

/// The round trips of a probe without its large message, with TLS and a margin.
const EXPECTED_PROBE_ROUND_TRIPS: u32 = 8;

/// The kind of fault, and its description.
type ProbeFailure = (ProbeFault, String);

#[derive(Serialize, Deserialize)]
pub(super) struct Ping {
    pub cluster_id: u64,
    pub from: u64,
    pub to: u64,
}

/// The other end of a link.
pub(super) struct ProbeTarget {
    pub id: u64,
    /// Empty if the member has never started.
    pub name: String,
    pub url: String,
    /// Whether this is the one of the member's URLs at which it is called.
    pub is_used: bool,
    /// The shortest round trip since the link last carried a large probe; `None` if there is none.
    pub usual_round_trip: Option<Duration>,
    /// Whether to count TCP retransmissions during the probe.
    pub may_lose_packets: bool,
}

pub(super) struct LinkProber {
    pub node: Node,
    pub network: Network,
    pub client: ControlClient,
    pub name_resolver: Arc<CachingResolver>,
    /// Samples resource usage, including the numbers of sent and resent TCP segments.
    pub sample_resources: fn() -> Resources,
}

impl LinkProber {
    pub(super) async fn probe(&self, target: &ProbeTarget) -> ProbeResult {
        let mut result = ProbeResult::default();
        let resources_before = target.may_lose_packets.then(self.sample_resources);
        result.failure = self.run_probe_steps(target, &mut result).await.err();
        if let Some(resources_before) = resources_before
            && result.is_delayed
        {
            result.resent_percent = resent_percent(&resources_before, &(self.sample_resources)());
        }
        result
    }

    async fn run_probe_steps(
        &self,
        target: &ProbeTarget,
        result: &mut ProbeResult,
    ) -> Result<(), ProbeFailure> {
        let timeouts = self.network.timeouts();
        let transport = self
            .network
            .unmetered_transport(&target.url, MessageSize::Any);
        let transport =
            transport.map_err(|status| (ProbeFault::Foreign, status.message().to_owned()))?;

        let started_at = Instant::now();
        result.clock_offset_ms = self.ping(target, transport.clone()).await?;
        // The ping took two round trips: one to connect, and one for the call.
        let ping_round_trip = started_at.elapsed() / 2;
        let echo_round_trip = self
            .measure_echo(
                target,
                transport.clone(),
                SMALL_PROBE_BYTES,
                timeouts.call(),
            )
            .await;

        // The shortest measurement is the least affected by queueing and retransmissions.
        let round_trip = echo_round_trip.map_or(ping_round_trip, |echo_round_trip| {
            echo_round_trip.min(ping_round_trip)
        });
        let usual_round_trip = target
            .usual_round_trip
            .map_or(round_trip, |usual_round_trip| {
                usual_round_trip.min(round_trip)
            });
        result.round_trip = Some(round_trip);
        result.is_blocked =
            echo_round_trip.is_none() || round_trip > timeouts.effective_election_timeout();
        // A probe that takes much longer than its round trips explain may have lost packets.
        let expected_duration = usual_round_trip * EXPECTED_PROBE_ROUND_TRIPS;
        result.is_delayed = started_at.elapsed() > expected_duration + limits::RETRANSMISSION_DELAY;

        if round_trip > timeouts.tick() * limits::SLOW_ROUND_TRIP_TICKS {
            let mut reason = format!("a round trip takes {} ms", round_trip.as_millis());
            if echo_round_trip.is_none() {
                reason += &format!(
                    ", and a message of {} KiB does not pass",
                    SMALL_PROBE_BYTES >> 10
                );
            }
            return Err((ProbeFault::Slow, reason));
        }
        let Some(echo_round_trip) = echo_round_trip else {
            let reason = format!(
                "small messages pass, but not one of {} KiB",
                SMALL_PROBE_BYTES >> 10
            );
            return Err((ProbeFault::DropsLarge, reason));
        };

        // A slow echo may indicate a low bandwidth. Only then is the large probe worth its cost.
        if echo_round_trip > 2 * usual_round_trip + limits::LOW_BANDWIDTH_DELAY_MIN {
            self.probe_bandwidth(target, transport, round_trip).await?;
            result.carries_large_values = true;
        }
        Ok(())
    }

    async fn probe_bandwidth(
        &self,
        target: &ProbeTarget,
        transport: Transport,
        round_trip: Duration,
    ) -> Result<(), ProbeFailure> {
        let time_limit = self.network.timeouts().tick() * limits::PROBE_TIMEOUT_TICKS
            + round_trip * SLOW_START_ROUND_TRIPS;
        let echoed = self
            .measure_echo(target, transport, LARGE_PROBE_BYTES, time_limit)
            .await;
        if echoed.is_some() {
            return Ok(());
        }

        let kib = LARGE_PROBE_BYTES >> 10;
        let ms = time_limit.as_millis();
        Err((
            ProbeFault::LowBandwidth,
            format!("{kib} KiB do not get there and back in {ms} ms"),
        ))
    }

    /// The round trip of a message of this size, or `None` if it fails or times out.
    async fn measure_echo(
        &self,
        target: &ProbeTarget,
        transport: Transport,
        bytes: usize,
        time_limit: Duration,
    ) -> Option<Duration> {
        let receiver = probe::ProbeTarget {
            cluster_id: self.node.identity().cluster_id,
            member_id: target.id,
        };
        timeout(time_limit, receiver.probe(transport, bytes))
            .await
            .ok()?
            .ok()
    }

    /// Returns the offset of the member's clock, unless it runs an earlier release.
    async fn ping(
        &self,
        target: &ProbeTarget,
        transport: Transport,
    ) -> Result<Option<i64>, ProbeFailure> {
        let identity = self.node.identity();
        let ping = Ping {
            cluster_id: identity.cluster_id,
            from: identity.member_id,
            to: target.id,
        };
        let json = Bytes::from(serde_json::to_vec(&ping).expect("three numbers"));

        let time_limit = self.network.timeouts().call();
        let started_at = Instant::now();
        let sent_ms = self.node.unix_ms();
        let failure = match timeout(
            time_limit,
            Box::pin(send_on_transport(transport, PING_RPC, json)),
        )
        .await
        {
            Ok(Ok(json)) => {
                let remote_ms = serde_json::from_slice(&json).ok();
                return Ok(
                    remote_ms.map(|ms| min_clock_offset_ms(ms, sent_ms, self.node.unix_ms()))
                );
            }
            // A status without a source error came from the other end, not from the transport.
            Ok(Err(status)) if status.source().is_none() => {
                return self.classify_rejection(target, &status).await;
            }
            Ok(Err(status)) => {
                let failed_quickly = started_at.elapsed() < time_limit / 3;
                classify_connection_error(&status, failed_quickly)
            }
            Err(_) => no_response_failure(),
        };
        Err(self.refine_failure(target, failure).await)
    }

    /// Finds out who has refused the ping. Returns `Ok(None)`, an unknown clock offset, if it is a
    /// member whose release does not have the call.
    async fn classify_rejection(
        &self,
        target: &ProbeTarget,
        status: &Status,
    ) -> Result<Option<i64>, ProbeFailure> {
        let wrong_endpoint = |reason: String| Err((ProbeFault::Foreign, reason));
        match status.code() {
            _ if status.message() == CLIENT_PORT_ERROR => {
                return wrong_endpoint("that is a port for clients".to_owned());
            }
            Code::Unimplemented => return Ok(None),
            _ => {}
        }

        // Ask the node at that address for its name, ID and cluster.
        let Ok(hello) = self.client.hello(&target.url).await else {
            return wrong_endpoint(status.message().to_owned());
        };
        let responder = hello.seen;
        let node_id = responder.node_id;
        let name = responder.member.name;
        // A new node uses a provisional ID until it has joined.
        let is_joining =
            target.name.is_empty() && !self.node.membership().list_members().contains_key(&node_id);

        match responder.cluster_id {
            Some(other) if other != self.node.identity().cluster_id => Err((
                ProbeFault::OtherCluster,
                format!("the node {name:?} of the cluster {other:x} answers"),
            )),
            _ if node_id == target.id || is_joining => {
                Err((ProbeFault::Starting, "it is starting".to_owned()))
            }
            _ if name == target.name => Err((
                ProbeFault::Replaced,
                format!("a node with its name answers, but with the ID {node_id:x}"),
            )),
            _ => wrong_endpoint(format!("the node {name:?} answers")),
        }
    }

    /// Replaces a network failure with a more specific one, if DNS or TLS is the cause.
    async fn refine_failure(&self, target: &ProbeTarget, failure: ProbeFailure) -> ProbeFailure {
        let Ok(url) = target.url.parse::<Uri>() else {
            return failure;
        };

        if let Some(fault) = self
            .name_resolver
            .fault(url_host(&url))
            .filter(|fault| !fault.has_addresses)
        {
            return (ProbeFault::NoAddress, fault.reason);
        }

        let is_refused = matches!(failure, (ProbeFault::Refused, _));
        if is_refused || url.scheme_str() != Some("https") {
            return failure;
        }
        Box::pin(self.diagnose_tls_handshake(&url))
            .await
            .unwrap_or(failure)
    }

    /// Repeats the steps of TLS one by one. In a call, a handshake that hangs looks like a machine
    /// that is down, and a rejected certificate like a broken connection. Returns `None` if it
    /// finds no fault of TLS.
    async fn diagnose_tls_handshake(&self, url: &Uri) -> Option<ProbeFailure> {
        let tls = self.network.tls()?;
        let time_limit = self.network.timeouts().connect();

        let connect = async {
            let mut addresses = self
                .name_resolver
                .clone()
                .resolve(url_host(url).to_owned())
                .await?;
            for address in addresses.iter_mut() {
                address.set_port(url.port_u16().unwrap_or(443));
            }
            TcpStream::connect(&addresses[..]).await
        };
        let stream = timeout(time_limit, connect).await.ok()?.ok()?;

        let mut stream =
            match timeout(time_limit, tls.connect(stream, url_host(url), Alpn::Http2)).await {
                Ok(Ok(stream)) => stream,
                Ok(Err(error)) => return Some((ProbeFault::Tls, error.to_string())),
                Err(_) => {
                    let reason = "it accepts the connection, but the TLS handshake does not end";
                    return Some((ProbeFault::Unanswered, reason.to_owned()));
                }
            };

        // In TLS 1.3, the client learns that its certificate was rejected only when it reads.
        let error = timeout(time_limit / 2, stream.read_u8())
            .await
            .ok()?
            .err()?;
        Some((ProbeFault::Tls, format!("TLS: {}", explain(&error))))
    }
}

/// The percentage of TCP segments that were retransmitted between two samples. `None` if it is too
/// small to indicate a fault.
fn resent_percent(before: &Resources, after: &Resources) -> Option<u64> {
    let resent = after.resent_segments.checked_sub(before.resent_segments)?;
    let sent = after.sent_segments.checked_sub(before.sent_segments)?;
    (100 * resent)
        .checked_div(sent + resent)
        .filter(|percent| *percent >= limits::RESENT_PERCENT_MIN)
}

/// Classifies a transport error. If the request may have been sent, a quick failure points to
/// another program at that port, and a late one to a member that hangs.
fn classify_connection_error(status: &Status, failed_quickly: bool) -> ProbeFailure {
    let reason = innermost_cause(status);
    if !was_never_accepted(status) {
        let description = format!("it does not speak the protocol of members ({reason})");
        return if failed_quickly {
            (ProbeFault::Foreign, description)
        } else {
            no_response_failure()
        };
    }

    let causes = std::iter::successors(status.source(), |&error| error.source());
    let io_errors = causes.filter_map(|error| error.downcast_ref::<io::Error>());
    match io_errors.last().map(io::Error::kind) {
        Some(io::ErrorKind::ConnectionRefused) => {
            (ProbeFault::Refused, "the connection is refused".to_owned())
        }
        Some(io::ErrorKind::TimedOut) => {
            (ProbeFault::Unreachable, "connecting times out".to_owned())
        }
        _ => (ProbeFault::Unreachable, reason),
    }
}

fn no_response_failure() -> ProbeFailure {
    (
        ProbeFault::Unanswered,
        "it accepts the connection, but does not answer".to_owned(),
    )
}

/// The smallest offset of the remote clock that explains `remote_ms`. That clock was read at some
/// time between `sent_ms` and `received_ms`, so any value in that range means an offset of 0.
fn min_clock_offset_ms(remote_ms: u64, sent_ms: u64, received_ms: u64) -> i64 {
    let nearest = remote_ms.clamp(sent_ms.min(received_ms), sent_ms.max(received_ms));
    remote_ms.wrapping_sub(nearest).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_delay_does_not_count_as_clock_offset() {
        let offsets = [1_000, 5_000, 7_000, 9_000, 9_500]
            .map(|remote_ms| min_clock_offset_ms(remote_ms, 5_000, 9_000));
        assert_eq!(offsets, [-4_000, 0, 0, 0, 500]);
    }
}

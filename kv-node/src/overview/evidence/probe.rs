//! Probes a link for the diagnosis, and finds out why a probe fails.
//!
//! The probes use a new connection, because open ones survive a new firewall rule or the expiry of
//! a certificate. A ping of one packet comes first, then a small probe, and a large one if the
//! small one was slow.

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
        control::{CLIENT_PORT, ControlClient, Members, innermost_cause, send},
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

/// The call that is answered with the time of day.
pub(super) const PING: &str = "look";
/// The round trips that TCP needs until it sends a large probe and its echo at full speed.
const SLOW_START_ROUND_TRIPS: u32 = 14;

/// The round trips of a probe without its large message, with TLS and a reserve.
const ROUND_TRIPS: u32 = 8;

type Failure = (ProbeFault, String);

#[derive(Serialize, Deserialize)]
pub(super) struct Ping {
    pub cluster_id: u64,
    pub from: u64,
    pub to: u64,
}

/// The other end of a link.
pub(super) struct Target {
    pub id: u64,
    /// Empty if the member has never started.
    pub name: String,
    pub url: String,
    pub is_used: bool,
    pub usual_round_trip: Option<Duration>,
    pub may_lose_packets: bool,
}

pub(super) struct Prober {
    pub node: Node,
    pub network: Network,
    pub client: ControlClient,
    pub names: Arc<CachingResolver>,
    pub resources: fn() -> Resources,
}

impl Prober {
    pub(super) async fn probe(&self, target: &Target) -> ProbeResult {
        let mut probed = ProbeResult::default();
        let before = target.may_lose_packets.then(self.resources);
        probed.failure = self.take_steps(target, &mut probed).await.err();
        if let Some(before) = before.filter(|_| probed.is_delayed) {
            probed.resent_percent = resent_percent(&before, &(self.resources)());
        }
        probed
    }

    async fn take_steps(&self, target: &Target, probed: &mut ProbeResult) -> Result<(), Failure> {
        let deadlines = self.network.timeouts();
        let transport = self.network.transport_to(&target.url, MessageSize::Any);
        let transport =
            transport.map_err(|status| (ProbeFault::Foreign, status.message().to_owned()))?;
        let began = Instant::now();
        probed.clock_offset_ms = self.ping(target, transport.clone()).await?;
        // Connecting is a round trip, too.
        let first = began.elapsed() / 2;
        let second = self
            .echo(
                target,
                transport.clone(),
                SMALL_PROBE_BYTES,
                deadlines.call(),
            )
            .await;
        let round_trip = second.map_or(first, |second| second.min(first));
        let usual = target
            .usual_round_trip
            .map_or(round_trip, |usual| usual.min(round_trip));
        probed.round_trip = Some(round_trip);
        probed.is_blocked = second.is_none() || round_trip > deadlines.base();
        probed.is_delayed = began.elapsed() > usual * ROUND_TRIPS + limits::RETRANSMISSION_DELAY;
        if round_trip > deadlines.tick() * limits::ROUND_TRIP {
            let mut why = format!("a round trip takes {} ms", round_trip.as_millis());
            if second.is_none() {
                why += &format!(
                    ", and a message of {} KiB does not pass",
                    SMALL_PROBE_BYTES >> 10
                );
            }
            return Err((ProbeFault::Slow, why));
        }
        let Some(second) = second else {
            let why = format!(
                "small messages pass, but not one of {} KiB",
                SMALL_PROBE_BYTES >> 10
            );
            return Err((ProbeFault::DropsLarge, why));
        };
        if second > 2 * usual + limits::BANDWIDTH_DELAY {
            self.send_large(target, transport, round_trip).await?;
            probed.carries_large_values = true;
        }
        Ok(())
    }

    async fn send_large(
        &self,
        target: &Target,
        transport: Transport,
        round_trip: Duration,
    ) -> Result<(), Failure> {
        let limit =
            self.network.timeouts().tick() * limits::PROBE + round_trip * SLOW_START_ROUND_TRIPS;
        let echoed = self.echo(target, transport, LARGE_PROBE_BYTES, limit).await;
        let kib = LARGE_PROBE_BYTES >> 10;
        let ms = limit.as_millis();
        echoed.map(drop).ok_or_else(|| {
            (
                ProbeFault::LowBandwidth,
                format!("{kib} KiB do not get there and back in {ms} ms"),
            )
        })
    }

    async fn echo(
        &self,
        target: &Target,
        transport: Transport,
        bytes: usize,
        limit: Duration,
    ) -> Option<Duration> {
        let receiver = probe::Receiver {
            cluster_id: self.node.identity().cluster_id,
            member_id: target.id,
        };
        timeout(limit, receiver.probe(transport, bytes))
            .await
            .ok()?
            .ok()
    }

    /// Returns the offset of the member's clock, unless it runs an earlier release.
    async fn ping(&self, target: &Target, transport: Transport) -> Result<Option<i64>, Failure> {
        let ids = self.node.identity();
        let ping = Ping {
            cluster_id: ids.cluster_id,
            from: ids.member_id,
            to: target.id,
        };
        let json = Bytes::from(serde_json::to_vec(&ping).expect("three numbers"));
        let limit = self.network.timeouts().call();
        let began = Instant::now();
        let sent_ms = self.node.unix_ms();
        let failure = match timeout(limit, Box::pin(send(transport, PING, json))).await {
            Ok(Ok(json)) => {
                let theirs = serde_json::from_slice(&json).ok();
                return Ok(theirs.map(|ms| least_offset(ms, sent_ms, self.node.unix_ms())));
            }
            Ok(Err(status)) if status.source().is_none() => {
                return self.of_refusal(target, &status).await;
            }
            Ok(Err(status)) => of_connection(&status, began.elapsed() < limit / 3),
            Err(_) => unanswered(),
        };
        Err(self.refined(target, failure).await)
    }

    /// Finds out who has refused the call.
    async fn of_refusal(&self, target: &Target, status: &Status) -> Result<Option<i64>, Failure> {
        let foreign = |why: String| Err((ProbeFault::Foreign, why));
        match status.code() {
            _ if status.message() == CLIENT_PORT => {
                return foreign("that is a port for clients".to_owned());
            }
            Code::Unimplemented => return Ok(None),
            _ => {}
        }
        let Ok(hello) = self.client.hello(&target.url).await else {
            return foreign(status.message().to_owned());
        };
        let node = hello.seen.node_id;
        let name = hello.seen.member.name;
        // The node of a new member has an ID of its own until it has joined.
        let is_joining =
            target.name.is_empty() && !self.node.membership().listed().contains_key(&node);
        match hello.seen.cluster_id {
            Some(other) if other != self.node.identity().cluster_id => Err((
                ProbeFault::OtherCluster,
                format!("the node {name:?} of the cluster {other:x} answers"),
            )),
            _ if node == target.id || is_joining => {
                Err((ProbeFault::Starting, "it is starting".to_owned()))
            }
            _ if name == target.name => Err((
                ProbeFault::Replaced,
                format!("a node with its name answers, but with the ID {node:x}"),
            )),
            _ => foreign(format!("the node {name:?} answers")),
        }
    }

    /// Tells failures of lookups and of TLS from those of the network.
    async fn refined(&self, target: &Target, failure: Failure) -> Failure {
        let Ok(url) = target.url.parse::<Uri>() else {
            return failure;
        };
        if let Some(fault) = self
            .names
            .fault(url_host(&url))
            .filter(|it| !it.has_addresses)
        {
            return (ProbeFault::NoAddress, fault.reason);
        }
        if failure.0 == ProbeFault::Refused || url.scheme_str() != Some("https") {
            return failure;
        }
        Box::pin(self.handshake(&url)).await.unwrap_or(failure)
    }

    /// Repeats the steps of TLS one by one. In a call, a handshake that hangs looks like a machine
    /// that is down, and a rejected certificate like a broken connection.
    async fn handshake(&self, url: &Uri) -> Option<Failure> {
        let tls = self.network.tls()?;
        let limit = self.network.timeouts().connect();
        let connect = async {
            let mut addresses = self.names.clone().resolve(url_host(url).to_owned()).await?;
            addresses
                .iter_mut()
                .for_each(|address| address.set_port(url.port_u16().unwrap_or(443)));
            TcpStream::connect(&addresses[..]).await
        };
        let stream = timeout(limit, connect).await.ok()?.ok()?;
        let mut stream = match timeout(limit, tls.connect(stream, url_host(url), Alpn::Http2)).await
        {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Some((ProbeFault::Tls, error.to_string())),
            Err(_) => {
                let why = "it accepts the connection, but the TLS handshake does not end";
                return Some((ProbeFault::Unanswered, why.to_owned()));
            }
        };
        let error = timeout(limit / 2, stream.read_u8()).await.ok()?.err()?;
        Some((ProbeFault::Tls, format!("TLS: {}", explain(&error))))
    }
}

/// `None` if the share is as small as without a fault.
fn resent_percent(before: &Resources, after: &Resources) -> Option<u64> {
    let resent = after.resent_segments.checked_sub(before.resent_segments)?;
    let sent = after.sent_segments.checked_sub(before.sent_segments)?;
    (100 * resent)
        .checked_div(sent + resent)
        .filter(|percent| *percent >= limits::RESENT_PERCENT_MIN)
}

fn of_connection(status: &Status, is_prompt: bool) -> Failure {
    let why = innermost_cause(status);
    if !was_never_accepted(status) {
        let foreign = format!("it does not speak the protocol of members ({why})");
        return if is_prompt {
            (ProbeFault::Foreign, foreign)
        } else {
            unanswered()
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
        _ => (ProbeFault::Unreachable, why),
    }
}

fn unanswered() -> Failure {
    (
        ProbeFault::Unanswered,
        "it accepts the connection, but does not answer".to_owned(),
    )
}

/// The other clock was read at some time between `sent_ms` and `received_ms`. Delays must not count
/// as an offset.
fn least_offset(theirs_ms: u64, sent_ms: u64, received_ms: u64) -> i64 {
    let nearest = theirs_ms.clamp(sent_ms.min(received_ms), sent_ms.max(received_ms));
    theirs_ms.wrapping_sub(nearest).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delay_is_no_offset_of_the_clock() {
        let offsets =
            [1_000, 5_000, 7_000, 9_000, 9_500].map(|theirs| least_offset(theirs, 5_000, 9_000));
        assert_eq!(offsets, [-4_000, 0, 0, 0, 500]);
    }
}

//! Steers gRPC clients to other replicas while a server is starting, but still lets through the
//! calls that it can already answer.
//!
//! gRPC libraries use a connection once the server has sent its SETTINGS frame. Withholding that
//! frame would keep them away, but would also block the calls that only this server can answer. So
//! about twice a second, a client gets a short *call window*, which ends with GOAWAY. If the server
//! cannot answer one of those calls yet, and another replica can, a second GOAWAY reports that none
//! was processed, and the library transparently retries them on another connection. If no replica
//! can, the service gets the calls and holds them.
//!
//! Libraries retry transparently only once. Call windows are therefore aligned to the wall clock:
//! when one server rejects a client, its windows at the others have ended too. With a clock skew
//! above 100 ms, the retry can reach another server that is starting.
//!
//! Clients that send a request without waiting for SETTINGS, such as browsers and probes, are
//! served at once.

use std::{
    fmt,
    future::pending,
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures::future::BoxFuture;
use http::{HeaderMap, Request, Uri};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::Notify,
    time::{MissedTickBehavior, interval, sleep},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{frames, sniff::SniffedStream};

/// Call windows begin at multiples of this period. Together with `WINDOW_DELAY_MIN` and
/// `GRACE_PERIOD`, it must stay below Kubernetes' probe timeout of 1 s.
const WINDOW_PERIOD: Duration = Duration::from_millis(300);
/// Minimum delay before a call window. Libraries that race addresses try the next one after 250 ms
/// (RFC 8305), which must connect first.
const WINDOW_DELAY_MIN: Duration = Duration::from_millis(350);
/// How long a client may begin calls.
const WINDOW_DURATION: Duration = Duration::from_millis(50);
/// How long the server waits for calls in transit after a call window.
const GRACE_PERIOD: Duration = Duration::from_millis(100);

/// A client that sends more than this before its first request bypasses the gate.
const RECEIVED_BYTES_MAX: usize = 4 << 10;
/// The debug data of GOAWAY. Libraries show it in their error if the retry fails too.
const GOAWAY_REASON: &str = "quorate: this node is starting, see /readyz";

type Service<R> = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, R> + Send>;

/// What the gate does with a call that arrives during a call window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateAction {
    /// The service can answer the call already. It gets the call after the call window, unless the
    /// client is rejected because of another call.
    Answer,
    /// The service gets the call at once, because the client itself retries it after an error. The
    /// service must change nothing before the gate has opened.
    PassThrough,
    /// The service cannot answer the call yet. If another replica can, and the gate does not open
    /// within this time, the client is rejected with GOAWAY.
    RejectAfter(Duration),
}

/// What the gate needs to know about the server.
pub trait GatePolicy: Send + Sync + 'static {
    /// What to do with a call.
    fn action(&self, uri: &Uri, headers: &HeaderMap) -> GateAction;

    /// Whether another replica is known to serve.
    fn is_served_elsewhere(&self) -> BoxFuture<'_, bool>;
}

/// Holds back HTTP/2 clients until the server is ready.
#[derive(Clone)]
pub struct StartupGate {
    opened: CancellationToken,
    policy: Arc<dyn GatePolicy>,
}

impl fmt::Debug for StartupGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartupGate").finish_non_exhaustive()
    }
}

impl StartupGate {
    /// The gate opens permanently when `opened` is cancelled.
    pub fn new(opened: CancellationToken, policy: impl GatePolicy) -> StartupGate {
        let policy = Arc::new(policy);
        StartupGate { opened, policy }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.is_cancelled()
    }

    /// Waits until the server may send its settings. Returns the call window that then begins, or
    /// `None` if the gate has opened or the client is exempt, and the connection is served as
    /// usual.
    pub(crate) async fn hold<T: AsyncRead + Unpin>(
        &self,
        mut stream: SniffedStream<T>,
    ) -> io::Result<(SniffedStream<T>, Option<CallWindow>)> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut received = Vec::new();
        let read_until_exempt = async {
            while received.len() <= RECEIVED_BYTES_MAX && !is_exempt(&received) {
                if stream.read_buf(&mut received).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
            }
            Ok(())
        };

        let needs_window = tokio::select! {
            biased;
            () = self.opened.cancelled() => false,
            result = read_until_exempt => result.map(|()| false)?,
            () = sleep(time_until_next_window(now)) => true,
        };

        let window = needs_window.then(|| CallWindow {
            gate: self.clone(),
            calls: Arc::default(),
            admitted: CancellationToken::new(),
        });
        Ok((stream.put_back(received.into()), window))
    }
}

/// The time until the first multiple of `WINDOW_PERIOD` that is at least `WINDOW_DELAY_MIN` away.
/// `now` is the time since the Unix epoch.
fn time_until_next_window(now: Duration) -> Duration {
    let period_ms = WINDOW_PERIOD.as_millis();
    let earliest_ms = (now + WINDOW_DELAY_MIN).as_millis();
    WINDOW_DELAY_MIN
        + Duration::from_millis((earliest_ms.next_multiple_of(period_ms) - earliest_ms) as u64)
}

/// Whether the first bytes of a connection show that its client needs no holding back: it has sent
/// a request, or is Quorate's client or balancer. The latter two also wait for SETTINGS, but try
/// one server at a time, and retry calls that were refused.
fn is_exempt(bytes: &[u8]) -> bool {
    frames::has_request(bytes) || frames::is_from_quorate(bytes)
}

/// The call window of one connection. Its waiting calls are either all admitted or all rejected.
pub(crate) struct CallWindow {
    gate: StartupGate,
    calls: Arc<PendingCalls>,
    /// Cancelled to release the waiting calls, and all later ones, to the service.
    admitted: CancellationToken,
}

#[derive(Default)]
struct PendingCalls {
    /// Notified when a call begins to wait for admission.
    arrived: Notify,
    /// The shortest `RejectAfter` time of the waiting calls; `None` if the server can answer them
    /// all.
    reject_after: Mutex<Option<Duration>>,
    /// The calls that were passed to the service immediately, and are not answered yet.
    passed_through: TaskTracker,
}

impl CallWindow {
    /// Keeps calls from `service` until they are admitted.
    pub(crate) fn wrap_service<R: 'static>(&self, service: Service<R>) -> Service<R> {
        let gate = self.gate.clone();
        let calls = self.calls.clone();
        let admitted = self.admitted.clone();
        let service = Arc::new(Mutex::new(service));

        Box::new(move |request| {
            if admitted.is_cancelled() {
                return service.lock()(request);
            }

            match gate.policy.action(request.uri(), request.headers()) {
                GateAction::Answer => {}
                GateAction::PassThrough => {
                    return Box::pin(calls.passed_through.track_future(service.lock()(request)));
                }
                GateAction::RejectAfter(timeout) => {
                    let mut shortest = calls.reject_after.lock();
                    *shortest = Some(shortest.map_or(timeout, |shortest| shortest.min(timeout)));
                }
            }

            calls.arrived.notify_one();
            let service = service.clone();
            let admitted = admitted.clone();
            Box::pin(async move {
                admitted.cancelled().await;
                let response = service.lock()(request);
                response.await
            })
        })
    }

    /// Cancels `window_closed` when the client may begin no more calls. Returns only if it has to
    /// be rejected: then none of its calls has been executed, or ever will be.
    pub(crate) async fn wait_for_rejection(&self, window_closed: &CancellationToken) {
        let should_reject = self
            .gate
            .opened
            .run_until_cancelled(self.should_reject(window_closed))
            .await;

        // The gate is checked again after the decision, because a call that was passed to the
        // service can be executed as soon as it opens. `None` means that it opened before the
        // decision.
        if should_reject != Some(true) || self.gate.is_open() {
            self.admitted.cancel();
            pending().await
        }
    }

    /// Ends the call window, and decides whether the client is rejected, or its calls are admitted.
    async fn should_reject(&self, window_closed: &CancellationToken) -> bool {
        sleep(WINDOW_DURATION).await;
        window_closed.cancel();
        sleep(GRACE_PERIOD).await;

        // The wait below lasts a whole number of periods from now. A call window has just ended, so
        // the wait cannot end during a later one.
        let mut periods = interval(WINDOW_PERIOD);
        periods.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let started_at = periods.tick().await;

        // The first call of a distant or busy client can be late.
        self.calls.arrived.notified().await;
        let Some(reject_after) = *self.calls.reject_after.lock() else {
            return false;
        };
        if !self.gate.policy.is_served_elsewhere().await {
            return false;
        }

        // Give the gate as many periods to open as the timeout allows. Also wait for the calls that
        // the service already has, because GOAWAY would claim that they will not be executed.
        while started_at.elapsed() + WINDOW_PERIOD <= reject_after
            || !self.calls.passed_through.is_empty()
        {
            periods.tick().await;
        }
        true
    }
}

/// Tells a client that none of its calls was processed. hyper can only say that of calls which it
/// has not read yet.
pub(crate) async fn send_goaway(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    stream
        .write_all(&frames::encode_goaway(GOAWAY_REASON))
        .await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::sniff::PREFACE;

    const HEADERS: u8 = 0x1;
    const SETTINGS: u8 = 0x4;
    const WINDOW_UPDATE: u8 = 0x8;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 0], payload].concat()
    }

    #[test]
    fn only_a_request_or_the_largest_flow_control_window_is_exempt() {
        let window_update = |bytes: u32| frame(WINDOW_UPDATE, &bytes.to_be_bytes());
        // The payload of this frame resembles the header of a HEADERS frame.
        let settings = frame(SETTINGS, &frame(HEADERS, b"abc"));
        for (last, expected) in [
            (Vec::new(), false),
            (window_update(4 << 20), false),
            // Raises the initial window of 65,535 bytes to the maximum, as Quorate's clients do.
            (window_update(0x7fff_0000), true),
            (frame(HEADERS, b""), true),
        ] {
            let bytes = [&PREFACE[..], &settings, &last].concat();
            assert_eq!(is_exempt(&bytes), expected, "{last:?}");
            assert!((0..bytes.len()).all(|length| !is_exempt(&bytes[..length])));
        }
    }

    proptest! {
        #[test]
        fn call_windows_are_aligned_to_the_wall_clock(now_ms in 0..1_u64 << 48) {
            let now = Duration::from_millis(now_ms);
            let wait = time_until_next_window(now);
            prop_assert!((WINDOW_DELAY_MIN..WINDOW_DELAY_MIN + WINDOW_PERIOD).contains(&wait));
            prop_assert_eq!((now + wait).as_millis() % WINDOW_PERIOD.as_millis(), 0);
        }
    }
}

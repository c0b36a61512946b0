//! Steers gRPC clients to other replicas while a server is starting, but still lets through the calls that it can already answer.
//!
//! gRPC libraries use a connection once the server has sent its SETTINGS frame. Withholding that frame would keep them away, but would also
//! block the calls that only this server can answer. So about twice a second, a client gets a *visit*: a short window for calls, which ends with
//! GOAWAY. If the server cannot answer one of those calls yet, a second GOAWAY reports that none was processed, and the library transparently
//! retries them on another connection.
//!
//! Libraries retry transparently only once. Visits are therefore aligned to the wall clock: when one server rejects a client, its visits to the
//! others have ended too. With a clock skew above 100 ms, the retry can reach another server that is starting.
//!
//! Clients that send a request without waiting for SETTINGS, such as browsers and probes, are served at once.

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
    time::sleep,
};
use tokio_util::sync::CancellationToken;

use crate::sniff::{PREFACE, Sniffed};

/// Visits begin at multiples of this period. Together with `WAIT_MIN` and `GRACE`, it must stay below Kubernetes' probe timeout of 1 s.
const PERIOD: Duration = Duration::from_millis(300);
/// Minimum delay before a visit. Libraries that race addresses try the next one after 250 ms (RFC 8305), which must connect first.
const WAIT_MIN: Duration = Duration::from_millis(350);
/// How long a client may begin calls.
const VISIT: Duration = Duration::from_millis(50);
/// How long the server waits for calls in transit after a visit.
const GRACE: Duration = Duration::from_millis(100);

/// A client that sends more than this before its first request is not held back.
const HELD_BYTES_MAX: usize = 4 << 10;
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 0x1;
const GOAWAY: u8 = 0x7;
const WINDOW_UPDATE: u8 = 0x8;
/// The window of a new connection.
const FIRST_WINDOW_BYTES: u32 = 65_535;
const LARGEST_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The debug data of GOAWAY. Libraries show it in their error if the retry fails too.
const REASON: &[u8] = b"quorate: this node is starting, see /readyz";

type Service<R> = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, R> + Send>;
type HoldTimeout = dyn Fn(&Uri, &HeaderMap) -> Option<Duration> + Send + Sync;

/// Holds back HTTP/2 clients until the server is ready.
#[derive(Clone)]
pub struct StartupGate {
    opened: CancellationToken,
    hold_timeout: Arc<HoldTimeout>,
}

impl fmt::Debug for StartupGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StartupGate").finish_non_exhaustive()
    }
}

impl StartupGate {
    /// The gate opens permanently when `opened` is cancelled. `hold_timeout` returns how long a call waits for that before its client is sent away,
    /// or `None` if the service is to answer it.
    pub fn new(
        opened: CancellationToken,
        hold_timeout: impl Fn(&Uri, &HeaderMap) -> Option<Duration> + Send + Sync + 'static,
    ) -> StartupGate {
        let hold_timeout = Arc::new(hold_timeout);
        StartupGate { opened, hold_timeout }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.opened.is_cancelled()
    }

    /// Waits until the server may send its settings. Returns the visit, unless the client can stay.
    pub(crate) async fn hold<T: AsyncRead + Unpin>(
        &self,
        mut stream: Sniffed<T>,
    ) -> io::Result<(Sniffed<T>, Option<Visit>)> {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let mut held = Vec::new();
        let listen = async {
            while held.len() <= HELD_BYTES_MAX && !is_exempt(&held) {
                if stream.read_buf(&mut held).await? == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof));
                }
            }
            Ok(())
        };
        let is_visit = tokio::select! {
            biased;
            () = self.opened.cancelled() => false,
            heard = listen => heard.map(|()| false)?,
            () = sleep(until_next_visit(now)) => true,
        };
        let visit = is_visit.then(|| Visit {
            gate: self.clone(),
            calls: Arc::default(),
            admitted: CancellationToken::new(),
        });
        Ok((stream.unread(held.into()), visit))
    }
}

fn until_next_visit(now: Duration) -> Duration {
    let period_ms = PERIOD.as_millis();
    let earliest_ms = (now + WAIT_MIN).as_millis();
    WAIT_MIN + Duration::from_millis((earliest_ms.next_multiple_of(period_ms) - earliest_ms) as u64)
}

/// Whether the first bytes of a connection show that its client needs no holding back: it has sent a request, or is Quorate's client or balancer.
/// The latter two also wait for SETTINGS, but try one server at a time, and retry calls that were refused. All their releases ask for the
/// largest window.
fn is_exempt(bytes: &[u8]) -> bool {
    let largest = (LARGEST_WINDOW_BYTES - FIRST_WINDOW_BYTES).to_be_bytes();
    let mut frames = bytes.get(PREFACE.len()..).unwrap_or_default();
    while let Some((&[high, middle, low, kind, ..], rest)) = frames.split_first_chunk::<FRAME_HEAD_BYTES>() {
        if kind == HEADERS || (kind == WINDOW_UPDATE && rest.starts_with(&largest)) {
            return true;
        }
        let length = u32::from_be_bytes([0, high, middle, low]);
        frames = rest.get(length as usize..).unwrap_or_default();
    }
    false
}

/// A connection whose calls are either all passed to the service, or all repeated elsewhere.
pub(crate) struct Visit {
    gate: StartupGate,
    calls: Arc<Calls>,
    admitted: CancellationToken,
}

#[derive(Default)]
struct Calls {
    arrived: Notify,
    /// The shortest hold timeout of the calls that the server cannot answer yet.
    hold_timeout: Mutex<Option<Duration>>,
}

impl Visit {
    /// Keeps all calls from `service` until they are admitted.
    pub(crate) fn guard<R: 'static>(&self, service: Service<R>) -> Service<R> {
        let gate = self.gate.clone();
        let calls = self.calls.clone();
        let admitted = self.admitted.clone();
        let service = Arc::new(Mutex::new(service));
        Box::new(move |request| {
            if admitted.is_cancelled() {
                return service.lock()(request);
            }
            if let Some(hold_timeout) = (gate.hold_timeout)(request.uri(), request.headers()) {
                let mut least = calls.hold_timeout.lock();
                *least = Some(least.map_or(hold_timeout, |least| least.min(hold_timeout)));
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

    /// Cancels `over` when the client may begin no more calls. Returns only if it has to be sent away: then no call has reached the service, or
    /// ever will.
    pub(crate) async fn sends_away(&self, over: &CancellationToken) {
        let times_out = async {
            sleep(VISIT).await;
            over.cancel();
            sleep(GRACE).await;
            // The first call of a distant or busy client can be late.
            self.calls.arrived.notified().await;
            let Some(hold_timeout) = *self.calls.hold_timeout.lock() else {
                return false;
            };
            // Whole periods, so that the wait does not end during a visit.
            sleep(PERIOD * hold_timeout.div_duration_f32(PERIOD) as u32).await;
            true
        };
        if self.gate.opened.run_until_cancelled(times_out).await != Some(true) {
            self.admitted.cancel();
            pending().await
        }
    }
}

/// Tells a client that none of its calls was processed. hyper can only say that of calls which it has not read yet.
pub(crate) async fn send_away(stream: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
    // The last stream that was processed, and the error code, are both 0.
    let payload = [&[0; 8], REASON].concat();
    let head = [0, 0, payload.len() as u8, GOAWAY, 0, 0, 0, 0, 0];
    stream.write_all(&[&head[..], &payload].concat()).await?;
    stream.shutdown().await
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const SETTINGS: u8 = 0x4;

    fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 0], payload].concat()
    }

    #[test]
    fn only_a_request_or_the_largest_window_ends_the_wait() {
        let window = |bytes: u32| frame(WINDOW_UPDATE, &bytes.to_be_bytes());
        // The payload of this frame resembles the header of a HEADERS frame.
        let settings = frame(SETTINGS, &frame(HEADERS, b"abc"));
        for (last, expected) in [
            (Vec::new(), false),
            (window(4 << 20), false),
            (window(0x7fff_0000), true),
            (frame(HEADERS, b""), true),
        ] {
            let bytes = [&PREFACE[..], &settings, &last].concat();
            assert_eq!(is_exempt(&bytes), expected, "{last:?}");
            assert!((0..bytes.len()).all(|length| !is_exempt(&bytes[..length])));
        }
    }

    proptest! {
        #[test]
        fn all_visits_begin_at_the_same_times(now_ms in 0..1_u64 << 48) {
            let now = Duration::from_millis(now_ms);
            let wait = until_next_visit(now);
            prop_assert!((WAIT_MIN..WAIT_MIN + PERIOD).contains(&wait));
            prop_assert_eq!((now + wait).as_millis() % PERIOD.as_millis(), 0);
        }
    }
}

//! Keeps the clients of a server that is starting on its other replicas, although it answers some calls already.
//!
//! gRPC's libraries use a connection once the server has sent its settings. Holding those back would keep them away, but also from the calls
//! that only this server can answer. So they get a short *visit* about twice a second, which ends with GOAWAY. If they make a call during it that
//! the server cannot answer yet, a second GOAWAY says that no call was processed, and they repeat their calls on another connection.
//!
//! They do that only once. Visits therefore follow the time of day: when one server sends a client away, its visits to the others have ended too.
//! With clocks that differ by more than 100 ms, the second attempt can reach another server that is starting.
//!
//! Clients that send a request without waiting, such as browsers and probes, are served at once.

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

/// Visits begin at multiples of this. With the wait and the grace, it must stay below the second that Kubernetes gives a probe.
const PERIOD: Duration = Duration::from_millis(300);
/// Libraries that use the first address that works try the next one after 250 ms (RFC 8305). That one has to win.
const WAIT_MIN: Duration = Duration::from_millis(350);
/// How long a client may begin calls.
const VISIT: Duration = Duration::from_millis(50);
/// How long the server waits for them after that.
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
/// Libraries show it in their error if the second attempt fails too.
const REASON: &[u8] = b"quorate: this node is starting, see /readyz";

type Service<R> = Box<dyn Fn(Request<Incoming>) -> BoxFuture<'static, R> + Send>;
type Patience = dyn Fn(&Uri, &HeaderMap) -> Option<Duration> + Send + Sync;

/// Stands between clients and a server until that is ready.
#[derive(Clone)]
pub struct Door {
    opened: CancellationToken,
    patience: Arc<Patience>,
}

impl fmt::Debug for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Door").finish_non_exhaustive()
    }
}

impl Door {
    /// The door opens for good when `opened` is cancelled. `patience` returns how long a call waits for that before its client is sent away,
    /// or `None` if the service is to answer it.
    pub fn new(
        opened: CancellationToken,
        patience: impl Fn(&Uri, &HeaderMap) -> Option<Duration> + Send + Sync + 'static,
    ) -> Door {
        let patience = Arc::new(patience);
        Door { opened, patience }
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
            while held.len() <= HELD_BYTES_MAX && !copes(&held) {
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
            door: self.clone(),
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
/// Those also wait for the settings, but try one server at a time, and repeat calls that were refused. All their releases ask for the
/// largest window.
fn copes(bytes: &[u8]) -> bool {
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
    door: Door,
    calls: Arc<Calls>,
    admitted: CancellationToken,
}

#[derive(Default)]
struct Calls {
    arrived: Notify,
    /// The least patience of those that the server cannot answer yet.
    patience: Mutex<Option<Duration>>,
}

impl Visit {
    /// Keeps all calls from `service` until they are admitted.
    pub(crate) fn guard<R: 'static>(&self, service: Service<R>) -> Service<R> {
        let door = self.door.clone();
        let calls = self.calls.clone();
        let admitted = self.admitted.clone();
        let service = Arc::new(Mutex::new(service));
        Box::new(move |request| {
            if admitted.is_cancelled() {
                return service.lock()(request);
            }
            if let Some(patience) = (door.patience)(request.uri(), request.headers()) {
                let mut least = calls.patience.lock();
                *least = Some(least.map_or(patience, |least| least.min(patience)));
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
        let loses_patience = async {
            sleep(VISIT).await;
            over.cancel();
            sleep(GRACE).await;
            // The first call of a distant or busy client can be late.
            self.calls.arrived.notified().await;
            let Some(patience) = *self.calls.patience.lock() else {
                return false;
            };
            // Whole periods, so that it does not end during a visit.
            sleep(PERIOD * patience.div_duration_f32(PERIOD) as u32).await;
            true
        };
        if self.door.opened.run_until_cancelled(loses_patience).await != Some(true) {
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
        // Its payload looks like the head of a request.
        let settings = frame(SETTINGS, &frame(HEADERS, b"abc"));
        for (last, expected) in [
            (Vec::new(), false),
            (window(4 << 20), false),
            (window(0x7fff_0000), true),
            (frame(HEADERS, b""), true),
        ] {
            let bytes = [&PREFACE[..], &settings, &last].concat();
            assert_eq!(copes(&bytes), expected, "{last:?}");
            assert!((0..bytes.len()).all(|length| !copes(&bytes[..length])));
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

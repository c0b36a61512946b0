//! One client of a benchmark load. It sends requests one after another on one connection, and
//! records their latency.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use hdrhistogram::Histogram;
use kv_proto::etcdserverpb::kv_client::KvClient;
use kv_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op,
};
use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use kv_client::internals::Auth;
use kv_client::internals::{Channel, Connection};
use kv_client::internals::{Failure, FailureKind};

/// The largest latency that a histogram can hold, in microseconds. Larger ones count as this.
const LATENCY_US_MAX: u64 = 600_000_000;
/// With two significant digits, a histogram takes about 20 kB, so that those of a thousand clients
/// stay in the CPU cache.
const HISTOGRAM_DIGITS: u8 = 2;
/// How many kinds of errors are counted separately.
const ERROR_KINDS_MAX: usize = 32;
/// Pause of a client after an error, which avoids a busy loop while a server is down.
pub(super) const ERROR_BACKOFF: Duration = Duration::from_millis(10);
/// How often a client that waits for its next request checks whether the load was stopped.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Size of the random buffer from which all values are cut.
const PAYLOAD_BYTES: usize = 1 << 20;
/// In a comparison, the revision of a key that does not exist.
const ABSENT_REVISION: i64 = 0;

/// The requests to send. Shared by all clients.
pub(super) struct LoadPlan {
    /// The number of writes per 10,000 requests.
    pub(super) writes_per_10_000: u32,
    pub(super) serializable: bool,
    pub(super) keys: KeyGenerator,
    pub(super) values: ValueGenerator,
    pub(super) request_timeout: Duration,
    pub(super) pacer: Pacer,
    pub(super) order: KeyOrder,
    pub(super) write_mode: WriteMode,
    pub(super) auth: Auth,
}

impl LoadPlan {
    /// Whether the load writes every key once, as `--fill` does. A single error ends such a load.
    fn is_fill(&self) -> bool {
        self.write_mode == WriteMode::Put && matches!(self.order, KeyOrder::Sequential { .. })
    }
}

/// How a key is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    Put,
    /// Writes the key only if it does not exist.
    Create,
    /// Reads the key, then writes it if it is unchanged. A conflict is retried with the new
    /// revision.
    Update,
}

/// Which key a request is for.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyOrder {
    Random,
    /// Each key once, in ascending order.
    Sequential {
        first_number: u64,
    },
}

/// The keys of a load: the prefix, then a number with leading zeros.
pub(super) struct KeyGenerator {
    prefix: Bytes,
    digits: usize,
    count: u64,
}

impl KeyGenerator {
    /// Returns `None` if a key of that size is too short for the prefix and the number.
    pub(super) fn new(prefix: &str, size: usize, count: u64) -> Option<KeyGenerator> {
        let digits = size.checked_sub(prefix.len())?;
        let needed_digits = (count - 1)
            .checked_ilog10()
            .map_or(1, |log| log as usize + 1);

        (digits >= needed_digits).then(|| KeyGenerator {
            prefix: Bytes::copy_from_slice(prefix.as_bytes()),
            digits,
            count,
        })
    }

    /// The key with this number. Leading digits that do not fit are dropped.
    pub(super) fn key(&self, mut number: u64) -> Bytes {
        let mut key = Vec::with_capacity(self.prefix.len() + self.digits);
        key.extend_from_slice(&self.prefix);
        key.resize(self.prefix.len() + self.digits, b'0');

        for digit in key[self.prefix.len()..].iter_mut().rev() {
            *digit = b'0' + (number % 10) as u8;
            number /= 10;
        }
        key.into()
    }

    /// The half-open key ranges that cover `count` numbers, starting with `first`. They are as
    /// narrow as possible, because they are deleted, and real data can have the same prefix.
    pub(super) fn ranges(&self, first: u64, count: u64) -> Vec<(Bytes, Bytes)> {
        let Some(last_offset) = count.checked_sub(1) else {
            return Vec::new();
        };

        let successor = |key: Bytes| Bytes::from([&key[..], b"\0"].concat());
        let from = self.key(first);
        let to = self.key(first + last_offset);

        // Keys keep only the lowest digits of their number, so the numbers can wrap around to 0.
        // Then they cover either all keys, or one range at each end.
        let digits = u32::try_from(self.digits).ok();
        match digits.and_then(|digits| 10_u64.checked_pow(digits)) {
            Some(capacity) if count >= capacity => {
                vec![(self.key(0), successor(self.key(capacity - 1)))]
            }
            Some(capacity) if from > to => {
                vec![
                    (from, successor(self.key(capacity - 1))),
                    (self.key(0), successor(to)),
                ]
            }
            _ => vec![(from, successor(to))],
        }
    }
}

/// Incompressible values without the cost of creating them: slices of one random buffer.
pub(super) struct ValueGenerator {
    payload: Bytes,
    size: usize,
}

impl ValueGenerator {
    pub(super) fn new(size: usize) -> ValueGenerator {
        let mut payload = vec![0; PAYLOAD_BYTES + size];
        rand::rng().fill(&mut payload[..]);
        ValueGenerator {
            payload: payload.into(),
            size,
        }
    }

    fn random_value(&self) -> Bytes {
        let start = rand::random_range(0..PAYLOAD_BYTES);
        self.payload.slice(start..start + self.size)
    }
}

/// Numbers the requests, and determines when each is sent.
pub(super) struct Pacer {
    next_number: AtomicU64,
    total: u64,
    started: Instant,
    deadline: Option<Instant>,
    /// The time between requests. `None` sends them as fast as possible.
    interval: Option<Duration>,
    stopped: AtomicBool,
}

impl Pacer {
    /// Starts now. Ends after `duration`, or after `total` requests if that is `None`. `rate` is in
    /// requests per second, and `None` means no limit.
    pub(super) fn start(total: u64, duration: Option<Duration>, rate: Option<u64>) -> Pacer {
        let started = Instant::now();
        Pacer {
            next_number: AtomicU64::new(0),
            total: if duration.is_some() { u64::MAX } else { total },
            started,
            deadline: duration.map(|duration| started + duration),
            interval: rate
                .map(|rate| Duration::from_secs(1) / u32::try_from(rate).unwrap_or(u32::MAX)),
            stopped: AtomicBool::new(false),
        }
    }

    /// Starts now, without a limit on the rate or the duration.
    pub(super) fn start_unthrottled(total: u64) -> Pacer {
        Pacer::start(total, None, None)
    }

    /// Ends the load early.
    pub(super) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Relaxed)
    }

    /// An upper bound on the number of requests so far. It also counts the calls of `next` that
    /// returned `None`.
    pub(super) fn issued_count(&self) -> u64 {
        self.next_number.load(Ordering::Relaxed)
    }

    /// Waits until the next request is due. Returns its number and its scheduled time, or `None`
    /// when the load is over.
    pub(super) async fn next(&self) -> Option<(u64, Instant)> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let stopped = self.is_stopped();
        if stopped || number >= self.total || self.deadline.is_some_and(|deadline| now >= deadline)
        {
            return None;
        }

        let Some(interval) = self.interval else {
            return Some((number, now));
        };
        let due = self.started + Duration::from_nanos(interval.as_nanos() as u64 * number);
        if self.deadline.is_some_and(|deadline| due >= deadline) {
            return None;
        }

        while Instant::now() + STOP_POLL_INTERVAL < due {
            sleep(STOP_POLL_INTERVAL).await;
            if self.is_stopped() {
                return None;
            }
        }
        sleep_until(due).await;
        Some((number, due))
    }
}

/// The latencies of one kind of request.
#[derive(Clone)]
pub(super) struct Latencies {
    pub(super) histogram: Histogram<u32>,
    /// The exact maximum, because the histogram rounds.
    pub(super) max_us: u64,
}

impl Latencies {
    pub(super) fn new() -> Latencies {
        // The histogram accepts these constant bounds.
        #[allow(clippy::expect_used, reason = "constant arguments")]
        let histogram = Histogram::new_with_bounds(1, LATENCY_US_MAX, HISTOGRAM_DIGITS)
            .expect("constant bounds are valid");
        Latencies {
            histogram,
            max_us: 0,
        }
    }

    pub(super) fn record(&mut self, latency: Duration) {
        let latency_us = latency.as_micros() as u64;
        self.max_us = self.max_us.max(latency_us);
        self.histogram.saturating_record(latency_us);
    }

    pub(super) fn merge(&mut self, other: &Latencies) {
        self.max_us = self.max_us.max(other.max_us);
        // Fails only if a value is out of bounds, and all histograms have the same bounds.
        let _ = self.histogram.add(&other.histogram);
    }
}

/// The results of a load.
#[derive(Clone)]
pub(super) struct LoadResults {
    pub(super) writes: Latencies,
    pub(super) reads: Latencies,
    pub(super) errors: BTreeMap<String, u64>,
    /// Reads of keys that do not exist.
    pub(super) not_found: u64,
}

impl LoadResults {
    pub(super) fn new() -> LoadResults {
        let writes = Latencies::new();
        let reads = Latencies::new();
        LoadResults {
            writes,
            reads,
            errors: BTreeMap::new(),
            not_found: 0,
        }
    }

    pub(super) fn merge(&mut self, other: &LoadResults) {
        self.writes.merge(&other.writes);
        self.reads.merge(&other.reads);
        self.not_found += other.not_found;
        for (kind, count) in &other.errors {
            self.count_errors(kind, *count);
        }
    }

    pub(super) fn count_errors(&mut self, kind: &str, count: u64) {
        if let Some(total) = self.errors.get_mut(kind) {
            *total += count;
        } else {
            let kind = if self.errors.len() < ERROR_KINDS_MAX {
                kind
            } else {
                "other"
            };
            *self.errors.entry(kind.to_owned()).or_default() += count;
        }
    }
}

/// Sends requests until the load is over. `completed` counts both successes and failures.
pub(super) async fn run_client(
    plan: Arc<LoadPlan>,
    connection: Arc<Connection>,
    completed: Arc<AtomicU64>,
) -> LoadResults {
    let mut results = LoadResults::new();
    while let Some((number, scheduled_at)) = plan.pacer.next().await {
        let is_write = plan.writes_per_10_000 > rand::random_range(0..10_000);
        let key = plan.keys.key(match plan.order {
            KeyOrder::Sequential { first_number } => first_number + number,
            KeyOrder::Random => rand::random_range(0..plan.keys.count),
        });

        match with_timeout(
            plan.request_timeout,
            send_request(&plan, &connection, key, is_write),
        )
        .await
        {
            Ok(key_count) => {
                let latencies = if is_write {
                    &mut results.writes
                } else {
                    &mut results.reads
                };
                latencies.record(scheduled_at.elapsed());
                if key_count == 0 {
                    results.not_found += 1;
                }
            }
            Err(error) => {
                results.count_errors(error.kind(), 1);
                if plan.is_fill() {
                    plan.pacer.stop();
                }
                sleep(ERROR_BACKOFF).await;
            }
        }

        completed.fetch_add(1, Ordering::Relaxed);
    }
    results
}

/// Sends one request. Returns the number of keys read or written.
async fn send_request(
    plan: &LoadPlan,
    connection: &Connection,
    key: Bytes,
    is_write: bool,
) -> Result<i64, Failure> {
    let channel = connection.channel().await?;
    let deadline = Instant::now() + plan.request_timeout;
    let channel = plan.auth.attach_token(channel, deadline).await?;
    let origin = channel.origin.clone();
    let mut kv = KvClient::with_origin(channel, origin).max_decoding_message_size(usize::MAX);

    let read = RangeRequest {
        key: key.clone(),
        serializable: plan.serializable,
        ..Default::default()
    };
    let write = PutRequest {
        key,
        value: if is_write {
            plan.values.random_value()
        } else {
            Bytes::new()
        },
        ..Default::default()
    };

    let result = if is_write {
        let keys_written = 1;
        match plan.write_mode {
            WriteMode::Put => kv.put(write).await.map(|_| keys_written),
            WriteMode::Create => kv
                .txn(put_if_unchanged(ABSENT_REVISION, read, write))
                .await
                .map(|_| keys_written),
            WriteMode::Update => Box::pin(read_modify_write(kv, read, write))
                .await
                .map(|()| keys_written),
        }
    } else {
        kv.range(read)
            .await
            .map(|response| response.get_ref().count)
    };

    result.map_err(|status| {
        let failure = Failure::from(status);
        // Discards an invalid token, so that the next request gets a new one.
        plan.auth.discard_rejected_token(&failure);
        failure
    })
}

async fn read_modify_write(
    mut kv: KvClient<Channel>,
    read: RangeRequest,
    write: PutRequest,
) -> Result<(), Status> {
    loop {
        let kvs = kv.range(read.clone()).await?.into_inner().kvs;
        let revision = kvs
            .first()
            .map_or(ABSENT_REVISION, |current| current.mod_revision);

        let txn = TxnRequest {
            failure: Vec::new(),
            ..put_if_unchanged(revision, read.clone(), write.clone())
        };
        if kv.txn(txn).await?.get_ref().succeeded {
            return Ok(());
        }
    }
}

/// A transaction that writes a key if it was last changed at this revision, and reads it otherwise.
fn put_if_unchanged(revision: i64, read: RangeRequest, write: PutRequest) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    TxnRequest {
        compare: vec![Compare {
            key: write.key.clone(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        }],
        success: vec![operation(request_op::Request::RequestPut(write))],
        failure: vec![operation(request_op::Request::RequestRange(read))],
    }
}

/// Why a request has no response.
pub(super) enum RequestError {
    TimedOut,
    Failed(Failure),
}

impl RequestError {
    /// Discards the token if this error rejects it, so that the next request gets a new one.
    pub(super) fn discard_rejected_token(&self, auth: &Auth) {
        if let RequestError::Failed(failure) = self {
            auth.discard_rejected_token(failure);
        }
    }

    /// The label under which the error is counted: the server's message. Messages of the client
    /// library are not used, because they contain varying details such as ports and system errors.
    pub(super) fn kind(&self) -> &str {
        let failure = match self {
            RequestError::TimedOut => return "timeout",
            RequestError::Failed(failure) => failure,
        };
        match failure.kind {
            FailureKind::Unreachable => "unreachable",
            FailureKind::ResponseLost if !failure.message.starts_with("etcdserver:") => {
                "connection lost"
            }
            _ => &failure.message,
        }
    }
}

/// Waits for a response, at most for this long.
pub(super) async fn with_timeout<T, E: Into<Failure>>(
    limit: Duration,
    response: impl Future<Output = Result<T, E>>,
) -> Result<T, RequestError> {
    match timeout(limit, response).await {
        Ok(response) => response.map_err(|error| RequestError::Failed(error.into())),
        Err(_) => Err(RequestError::TimedOut),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures::FutureExt;

    use super::{KeyGenerator, Pacer, ValueGenerator};

    const NO_DURATION_LIMIT: Option<Duration> = None;

    #[test]
    fn keys_have_requested_size() {
        let keys = KeyGenerator::new("p/", 6, 10_000).unwrap();
        assert_eq!(&keys.key(0)[..], b"p/0000");
        assert_eq!(&keys.key(9_999)[..], b"p/9999");
        assert!(
            KeyGenerator::new("p/", 5, 10_000).is_none(),
            "9999 has no room"
        );
        assert!(KeyGenerator::new("p/", 5, 1_000).is_some());
        assert!(KeyGenerator::new("long-prefix/", 5, 1).is_none());
        assert!(KeyGenerator::new("", 1, 1).is_some());
    }

    #[test]
    fn key_ranges_exclude_unrelated_keys() {
        let keys = KeyGenerator::new("p/", 6, 10_000).unwrap();
        let ranges_contain = |first, count, key: &'static str| {
            let key = Bytes::from(key);
            let ranges = keys.ranges(first, count);
            ranges.iter().any(|(from, end)| *from <= key && key < *end)
        };

        assert!(ranges_contain(0, 100, "p/0000") && ranges_contain(0, 100, "p/0099"));
        assert!(!ranges_contain(0, 100, "p/0100") && !ranges_contain(0, 100, "p/42"));
        assert!(ranges_contain(9_999, 2, "p/9999") && ranges_contain(9_999, 2, "p/0000"));
        assert!(!ranges_contain(9_999, 2, "p/0001") && !ranges_contain(9_999, 2, "p/42"));
        assert!(ranges_contain(5, 10_000, "p/0004") && ranges_contain(5, 10_000, "p/9999"));
        assert!(!ranges_contain(0, 0, "p/0000"));
    }

    #[test]
    fn values_have_requested_size() {
        for size in [0, 1, 256] {
            assert_eq!(ValueGenerator::new(size).random_value().len(), size);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pacer_keeps_rate_and_stops_at_total_or_deadline() {
        let ten_per_second = Some(10);
        let pacer = Pacer::start(3, NO_DURATION_LIMIT, ten_per_second);
        let mut due = Vec::new();
        while let Some((number, at)) = pacer.next().await {
            due.push((number, at - pacer.started));
        }
        assert_eq!(
            due,
            [0, 1, 2].map(|number| (number, Duration::from_millis(100 * number)))
        );

        let pacer = Pacer::start(u64::MAX, Some(Duration::from_secs(1)), ten_per_second);
        let mut count = 0;
        while pacer.next().await.is_some() {
            count += 1;
        }
        assert_eq!(count, 10);
    }

    #[tokio::test(start_paused = true)]
    async fn stop_ends_the_wait_for_a_distant_request() {
        let one_per_second = Some(1);
        let pacer = Pacer::start(u64::MAX, NO_DURATION_LIMIT, one_per_second);
        assert!(pacer.next().await.is_some());

        let mut waiting = std::pin::pin!(pacer.next());
        assert!(waiting.as_mut().now_or_never().is_none());
        pacer.stop();
        assert_eq!(waiting.await, None);
    }
}

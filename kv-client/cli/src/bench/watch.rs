//! `bench watch`: measures how many events reach their watchers, and how soon.
//!
//! Each value contains the time at which it was sent, so that the lag of its events can be
//! computed. Writers and watchers run in the same process and share a clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::args::WatchBenchArgs;
use super::load::{KeyGenerator, Latencies, LoadResults, Pacer};
use super::progress::{PROGRESS_INTERVAL, Progress};
use super::report::{BenchReport, summarize_latencies};
use super::run::{delete_keys, exit_status, on_interrupt};
use crate::{Exit, Failure, Global, WriteOut, print};
use kv_client::{Client, Config, Error, Watch, WatchItem, prefix_end};

/// The length of the timestamp at the beginning of a value.
const TIMESTAMP_BYTES: usize = 16;
/// The number of digits in a key.
const KEY_DIGITS: usize = 12;
/// If watchers receive nothing for this long after the last put, the remaining events count as
/// missing.
pub(super) const EVENT_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause of a writer after an error.
const ERROR_BACKOFF: Duration = Duration::from_millis(10);
/// How many watches are opened concurrently.
const CONCURRENT_OPENS_MAX: usize = 64;

/// The state shared by all tasks of the load.
struct WatchBench {
    keys: KeyGenerator,
    key_count: u64,
    /// The bytes that follow the timestamp in each value.
    padding: Vec<u8>,
    started: Instant,
    pacer: Pacer,
    events_received: AtomicU64,
}

pub(super) async fn run(global: &Global, args: &WatchBenchArgs) -> Result<Exit, Failure> {
    let keys = KeyGenerator::new(&args.prefix, args.prefix.len() + KEY_DIGITS, args.key_count)
        .ok_or_else(|| Failure::usage("too many keys", "make --key-count smaller"))?;
    let clients = create_clients(global, args.conns)?;

    let watch_request = |prefix: String| WatchCreateRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        ..Default::default()
    };
    let watches =
        open_watches(&clients, args.watchers, &watch_request(args.prefix.clone())).await?;
    // No key of the load has this prefix, so these watches receive no events.
    let idle_watches = open_watches(
        &clients,
        args.idle,
        &watch_request(format!("{}idle", args.prefix)),
    )
    .await?;

    // A client that has no watch would otherwise connect and log in during the measurement.
    for client in &clients {
        client.keys().get(format!("{}idle", args.prefix)).await?;
    }

    let load = Arc::new(WatchBench {
        keys,
        key_count: args.key_count,
        padding: vec![b'.'; args.value_size as usize - TIMESTAMP_BYTES],
        started: Instant::now(),
        pacer: Pacer::start(args.total, args.duration, args.rate),
        events_received: AtomicU64::new(0),
    });

    let handler_load = load.clone();
    let _interrupt_task = on_interrupt(move || handler_load.pacer.stop())?;

    // The number of successful puts, once it is known.
    let (put_count_sender, put_count) = watch::channel(None);
    let mut watchers = JoinSet::new();
    for watch in watches {
        watchers.spawn(run_watcher(watch, load.clone(), put_count.clone()));
    }

    let mut writers = JoinSet::new();
    for client in clients.iter().cycle().take(args.writers as usize) {
        writers.spawn(run_writer(client.clone(), load.clone()));
    }

    let mut results = LoadResults::new();
    join_tasks(&mut writers, &load, args, |result: LoadResults| {
        results.merge(&result)
    })
    .await;
    let write_time = load.started.elapsed();
    put_count_sender.send_replace(Some(results.writes.histogram.len()));

    let mut lag = Latencies::new();
    join_tasks(&mut watchers, &load, args, |result: WatcherStats| {
        lag.merge(&result.lag);
        if result.missing_events > 0 {
            results.count_errors("event missing", result.missing_events);
        }
    })
    .await;
    let elapsed = load.started.elapsed();

    drop(idle_watches);
    let first_number = 0;
    delete_keys(global, &load.keys, first_number, args.key_count).await?;

    let settings = [
        ("watchers", u64::from(args.watchers)),
        ("idle_watchers", u64::from(args.idle)),
        ("writers", u64::from(args.writers)),
        ("connections", u64::from(args.conns)),
        ("value_bytes", u64::from(args.value_size)),
    ];
    let rows = vec![
        summarize_latencies("put", &results.writes, write_time),
        summarize_latencies("watch", &lag, elapsed),
    ];
    let report = BenchReport::new("watch", settings, elapsed, rows, &results.errors);
    print(report.render(global.write_out.unwrap_or(WriteOut::Table)))?;
    exit_status(report.is_total_failure())
}

/// Creates `count` clients. Each tries a different endpoint first, which spreads their connections.
pub(super) fn create_clients(global: &Global, count: u32) -> Result<Vec<Client>, Failure> {
    let config = global.config();
    let mut clients = Vec::new();
    for number in 0..count as usize {
        let mut endpoints = config.endpoints.clone();
        let first = number % endpoints.len().max(1);
        endpoints.rotate_left(first);
        clients.push(global.connect(Config {
            endpoints,
            ..config.clone()
        })?);
    }
    Ok(clients)
}

/// Opens a number of watches, spread over the clients.
pub(super) async fn open_watches(
    clients: &[Client],
    count: u32,
    request: &WatchCreateRequest,
) -> Result<Vec<Watch>, Failure> {
    let mut pending = JoinSet::new();
    let mut watches = Vec::new();
    for client in clients.iter().cycle().take(count as usize) {
        if pending.len() >= CONCURRENT_OPENS_MAX {
            watches.extend(next_opened_watch(&mut pending).await?);
        }
        let client = client.clone();
        let request = request.clone();
        pending.spawn(async move { client.watch(request).await });
    }

    while !pending.is_empty() {
        watches.extend(next_opened_watch(&mut pending).await?);
    }
    Ok(watches)
}

async fn next_opened_watch(
    pending: &mut JoinSet<Result<Watch, Error>>,
) -> Result<Option<Watch>, Failure> {
    match pending.join_next().await {
        Some(Ok(watch)) => Ok(Some(watch?)),
        Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
        None => Ok(None),
    }
}

/// Waits for all tasks, with progress on a terminal.
async fn join_tasks<T: 'static>(
    tasks: &mut JoinSet<T>,
    load: &WatchBench,
    args: &WatchBenchArgs,
    mut on_result: impl FnMut(T),
) {
    let total = args
        .duration
        .is_none()
        .then(|| args.total * u64::from(args.watchers));
    let progress = Progress::start("events", total);

    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            joined = tasks.join_next() => match joined {
                Some(Ok(result)) => on_result(result),
                // A panic is a bug in this program and must not look like a result.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => break,
            },
            _ = tick.tick() => progress.set_position(load.events_received.load(Ordering::Relaxed)),
        }
    }
    progress.finish();
}

/// Sends puts until the load is over.
async fn run_writer(client: Client, load: Arc<WatchBench>) -> LoadResults {
    let mut results = LoadResults::new();
    while let Some((_, scheduled_at)) = load.pacer.next().await {
        let mut value = format!("{:016x}", load.started.elapsed().as_nanos() as u64).into_bytes();
        value.extend_from_slice(&load.padding);
        let request = PutRequest {
            key: load.keys.key(rand::random_range(0..load.key_count)),
            value: value.into(),
            ..Default::default()
        };

        match client.put(request).await {
            Ok(_) => results.writes.record(scheduled_at.elapsed()),
            Err(error) => {
                results.count_errors(error_kind(&error), 1);
                sleep(ERROR_BACKOFF).await;
            }
        }
    }
    results
}

/// The label under which an error is counted. Only the server's messages serve as labels, because
/// those of the client library contain endpoints.
pub(super) fn error_kind(error: &Error) -> &str {
    match error {
        Error::NoQuorum { .. } => "no quorum",
        Error::OutcomeUnknown { .. } => "outcome unknown",
        Error::Rejected { message, .. } => message,
        _ => "other",
    }
}

/// The results of one watcher.
struct WatcherStats {
    lag: Latencies,
    missing_events: u64,
}

/// Receives events until there is one for each successful put, or until none arrive any more. (A
/// put with an unknown outcome may cause an additional event.)
async fn run_watcher(
    mut watch: Watch,
    load: Arc<WatchBench>,
    mut put_count: watch::Receiver<Option<u64>>,
) -> WatcherStats {
    let mut lag = Latencies::new();
    loop {
        let expected = *put_count.borrow_and_update();
        let received = lag.histogram.len();
        if expected.is_some_and(|expected| received >= expected) {
            return WatcherStats {
                lag,
                missing_events: 0,
            };
        }

        // The timeout applies only after the last put.
        let next = async {
            match expected {
                Some(_) => timeout(EVENT_TIMEOUT, watch.next()).await.ok().flatten(),
                None => watch.next().await,
            }
        };
        tokio::select! {
            item = next => match item {
                Some(Ok(WatchItem::Events { events, .. })) => {
                    let now = load.started.elapsed();
                    load.events_received.fetch_add(events.len() as u64, Ordering::Relaxed);
                    for event in &events {
                        if let Some(sent) = event.kv.as_ref().and_then(|kv| parse_send_time(&kv.value)) {
                            lag.record(now.saturating_sub(sent));
                        }
                    }
                }
                Some(Ok(_)) => {}
                Some(Err(_)) | None => {
                    // The watch has failed or timed out. That counts as at least one missing event,
                    // even if the number of puts is not known yet.
                    let missing_events = expected.unwrap_or(0).saturating_sub(received).max(1);
                    return WatcherStats { lag, missing_events };
                }
            },
            // The number of puts is known now.
            Ok(()) = put_count.changed() => {}
        }
    }
}

/// When a put was sent, as the time since the start of the load.
fn parse_send_time(value: &Bytes) -> Option<Duration> {
    let timestamp = std::str::from_utf8(value.get(..TIMESTAMP_BYTES)?).ok()?;
    u64::from_str_radix(timestamp, 16)
        .ok()
        .map(Duration::from_nanos)
}

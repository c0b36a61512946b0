//! Starts the clients of a load, shows their progress, and prints the report.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use kv_process::errln;
use kv_proto::etcdserverpb::DeleteRangeRequest;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::args::{BenchArgs, BenchCommand};
use super::load::{self, KeyOrder, Keys, Pace, Plan, Results, Values};
use super::report::Report;
use super::{lease, watch};
use crate::unoptimized::BUILD_WARNING;
use crate::{Consistency, Exit, Failure, Global, Interrupts, WriteOut, print};
use kv_client::internals::Auth;
use kv_client::internals::Endpoint;
use kv_client::internals::{Connection, Dialer};
use kv_client::{Client, Error};

/// How often the progress bar is updated.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Number of concurrent writes while the store is filled.
const FILL_CLIENTS: u32 = 128;

/// Runs one load and prints its report.
pub(crate) async fn run(global: &Global, command: &BenchCommand) -> Result<Exit, Failure> {
    warn_if_unoptimized();
    let (name, args, consistency, write_percent) = match command {
        BenchCommand::Put(args) => ("put", args, Consistency::Linearizable, 100),
        BenchCommand::Create(args) => ("create", args, Consistency::Linearizable, 100),
        BenchCommand::Range(args) => ("range", &args.common, args.read.consistency, 0),
        BenchCommand::Mixed(args) => ("mixed", &args.common, args.read.consistency, args.write_percent),
        BenchCommand::Watch(args) => return Box::pin(watch::run(global, args)).await,
        BenchCommand::Lease(args) => return Box::pin(lease::run(global, args)).await,
    };
    let serializable = consistency == Consistency::Serializable;
    let plan = |pace, writes_percent: u8, order, creates| -> Result<Arc<Plan>, Failure> {
        Ok(Arc::new(Plan {
            writes_per_10_000: u32::from(writes_percent) * 100,
            serializable,
            keys: keys(args)?,
            values: Values::new(args.value_size as usize),
            request_timeout: global.command_timeout,
            pace,
            order,
            creates,
            auth: Auth::new(global.config().credentials),
        }))
    };
    keys(args)?;
    let connections = connect(global, args.conns).await?;
    if args.fill {
        let plan = plan(
            Pace::start(args.key_count, None, None),
            100,
            KeyOrder::From(0),
            false,
        )?;
        let (_, filled) = run_clients(
            &plan,
            &connections,
            FILL_CLIENTS,
            bar("fill", Some(args.key_count)),
        )
        .await;
        if let Some(kind) = filled.errors.keys().next() {
            return Err(Failure::new(
                Exit::Other,
                format!("cannot write all {} keys: {kind}", args.key_count),
                "check the servers with the status command",
            ));
        }
    }
    let creates = matches!(command, BenchCommand::Create(_));
    let order = match creates {
        // The keys of earlier loads exist.
        true => KeyOrder::From(rand::random_range(0..u64::MAX / 2)),
        false => KeyOrder::Random,
    };
    let bar = bar(name, args.duration.is_none().then_some(args.total));
    // Creating the plan starts the clock.
    let plan = plan(
        Pace::start(args.total, args.duration, args.rate),
        write_percent,
        order,
        creates,
    )?;
    // If the load is interrupted, the results so far are reported.
    let mut interrupts = Interrupts::listen()?;
    let stopped = plan.clone();
    let stop = tokio::spawn(async move {
        interrupts.next().await;
        stopped.pace.stop();
    });
    let (elapsed, results) = run_clients(&plan, &connections, args.clients, bar).await;
    stop.abort();
    if args.clean {
        if let KeyOrder::From(first) = plan.order {
            clean(global, &plan.keys, first, plan.pace.begun()).await?;
        }
        if args.fill || !creates {
            clean(global, &plan.keys, 0, args.key_count).await?;
        }
    }
    let report = Report::new(name, serializable, args, elapsed, &results);
    match global.write_out.unwrap_or(WriteOut::Table) {
        WriteOut::Json => print(report.json())?,
        WriteOut::Table => print(report.table())?,
        WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => print(report.lines())?,
    }
    verdict(report.is_total_failure())
}

pub(super) fn warn_if_unoptimized() {
    if let Some(warning) = BUILD_WARNING {
        errln!("warning: {warning}");
    }
}

/// The exit code of a load.
pub(super) fn verdict(is_total_failure: bool) -> Result<Exit, Failure> {
    if is_total_failure {
        return Err(Failure::new(
            Exit::Other,
            "no request succeeded",
            "check the servers with the status command",
        ));
    }
    Ok(Exit::Ok)
}

/// A steady load of writes.
#[derive(Clone, Debug)]
pub(crate) struct Demand {
    pub(crate) clients: u32,
    /// Writes per second.
    pub(crate) rate: u64,
    pub(crate) prefix: String,
    pub(crate) duration: Duration,
}

/// The results of a [`Demand`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Performance {
    pub(crate) writes_per_s: f64,
    pub(crate) slowest: Duration,
    pub(crate) deviation: Duration,
    pub(crate) errors: u64,
}

/// The size and number of keys in a [`Demand`], as in etcdctl.
const DEMAND_KEY_SIZE: usize = 256;
const DEMAND_KEYS: u64 = 1_000_000;
const DEMAND_VALUE_SIZE: usize = 1_024;
/// Connections of a [`Demand`].
const DEMAND_CONNECTIONS: u32 = 50;

/// Runs a load, with progress on a terminal.
pub(crate) async fn perform(global: &Global, demand: &Demand) -> Result<Performance, Failure> {
    let keys = Keys::new(&demand.prefix, DEMAND_KEY_SIZE, DEMAND_KEYS)
        .ok_or_else(|| Failure::usage("the prefix is too long", "choose a shorter --prefix"))?;
    let connections = connect(global, demand.clients.min(DEMAND_CONNECTIONS)).await?;
    let total = demand.rate * demand.duration.as_secs().max(1);
    let plan = Arc::new(Plan {
        writes_per_10_000: 10_000,
        serializable: false,
        keys,
        values: Values::new(DEMAND_VALUE_SIZE),
        request_timeout: global.command_timeout,
        pace: Pace::start(total, Some(demand.duration), Some(demand.rate)),
        order: KeyOrder::Random,
        creates: false,
        auth: Auth::new(global.config().credentials),
    });
    let bar = bar("check", Some(total));
    let (elapsed, results) = run_clients(&plan, &connections, demand.clients, bar).await;
    let writes = &results.writes;
    Ok(Performance {
        writes_per_s: writes.histogram.len() as f64 / elapsed.max(demand.duration).as_secs_f64(),
        slowest: Duration::from_micros(writes.max_us),
        deviation: Duration::from_secs_f64(writes.histogram.stdev() / 1e6),
        errors: results.errors.values().sum(),
    })
}

fn keys(args: &BenchArgs) -> Result<Keys, Failure> {
    Keys::new(&args.prefix, args.key_size as usize, args.key_count).ok_or_else(|| {
        let what = format!(
            "a key of {} bytes is too short for the prefix and {} different numbers",
            args.key_size, args.key_count
        );
        Failure::usage(what, "make --key-size larger, or --prefix or --key-count smaller")
    })
}

/// Opens all connections before the clock starts. Fails if one cannot be opened, because the load would not
/// be the requested one.
pub(super) async fn connect(global: &Global, count: u32) -> Result<Vec<Arc<Connection>>, Failure> {
    let dialer = Dialer::new(&global.config())?;
    let mut connections = Vec::new();
    for text in global.endpoints.iter().cycle().take(count as usize) {
        let connection = Connection::new(Endpoint::parse(text)?, &dialer);
        if let Err(error) = connection.channel().await {
            return Err(Error::NoQuorum {
                message: format!("{text}: {error}"),
            }
            .into());
        }
        connections.push(Arc::new(connection));
    }
    if connections.is_empty() {
        return Err(Failure::usage(
            "no endpoint given",
            "set the servers with --endpoints HOST:PORT,...",
        ));
    }
    Ok(connections)
}

async fn run_clients(
    plan: &Arc<Plan>,
    connections: &[Arc<Connection>],
    clients: u32,
    bar: ProgressBar,
) -> (Duration, Results) {
    let started = Instant::now();
    let done = Arc::new(AtomicU64::new(0));
    let mut running = JoinSet::new();
    for connection in connections.iter().cycle().take(clients as usize) {
        running.spawn(load::client(plan.clone(), connection.clone(), done.clone()));
    }
    let mut results = Results::new();
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            joined = running.join_next() => match joined {
                Some(Ok(one)) => results.merge(&one),
                // A panic is a bug in this program and must not look like a result.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => break,
            },
            _ = tick.tick(), if !bar.is_hidden() => bar.set_position(done.load(Ordering::Relaxed)),
        }
    }
    bar.finish_and_clear();
    (started.elapsed(), results)
}

/// Shows a progress bar, but only on a terminal.
pub(super) fn bar(name: &'static str, total: Option<u64>) -> ProgressBar {
    if !std::io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let (bar, template) = match total {
        Some(total) => (
            ProgressBar::new(total),
            "{msg} [{bar:40}] {pos}/{len}  {per_sec}  {eta} left",
        ),
        None => (
            ProgressBar::new_spinner(),
            "{msg} {spinner} {pos}  {per_sec}  {elapsed}",
        ),
    };
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar.set_message(name);
    bar
}

/// Deletes `count` keys that the load has written, starting with this number. Their prefix may also be that of real data.
pub(super) async fn clean(global: &Global, keys: &Keys, first: u64, count: u64) -> Result<(), Failure> {
    let client = Client::new(global.config())?;
    for (key, range_end) in keys.ranges(first, count) {
        let request = DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        client.delete_range(request).await?;
    }
    Ok(())
}

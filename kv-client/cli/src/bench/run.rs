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
use super::load::{self, KeyOrder, Keys, Pace, Plan, Results, Values, Write};
use super::report::Report;
use super::{lease, watch};
use crate::unoptimized::BUILD_WARNING;
use crate::{Consistency, Exit, Failure, Global, Interrupts, WriteOut, print};
use kv_client::Error;
use kv_client::internals::Auth;
use kv_client::internals::Endpoint;
use kv_client::internals::{Connection, Dialer};

/// How often the progress bar is updated.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Number of concurrent writes while the store is filled.
const FILL_CLIENTS: u32 = 128;

/// A load of single keys.
struct Load<'a> {
    name: &'static str,
    args: &'a BenchArgs,
    consistency: Consistency,
    write_percent: u8,
    write: Write,
}

/// Runs one load and prints its report.
pub(crate) async fn run(global: &Global, command: &BenchCommand) -> Result<Exit, Failure> {
    warn_if_unoptimized();
    let load = match command {
        BenchCommand::Put(args) => Load::of_writes("put", args, Write::Put),
        BenchCommand::Create(args) => Load::of_writes("create", args, Write::Create),
        BenchCommand::Range(args) => Load {
            consistency: args.read.consistency,
            write_percent: 0,
            ..Load::of_writes("range", &args.common, Write::Put)
        },
        BenchCommand::Mixed(args) => Load {
            consistency: args.read.consistency,
            write_percent: args.write_percent,
            ..Load::of_writes("mixed", &args.common, Write::Put)
        },
        BenchCommand::Watch(args) => return Box::pin(watch::run(global, args)).await,
        BenchCommand::Lease(args) => return Box::pin(lease::run(global, args)).await,
    };
    load.run(global).await
}

/// Runs `bench update`.
pub(crate) async fn run_update(global: &Global, args: &BenchArgs) -> Result<Exit, Failure> {
    warn_if_unoptimized();
    Load::of_writes("update", args, Write::Update)
        .run(global)
        .await
}

impl<'a> Load<'a> {
    fn of_writes(name: &'static str, args: &'a BenchArgs, write: Write) -> Load<'a> {
        Load {
            name,
            args,
            consistency: Consistency::Linearizable,
            write_percent: 100,
            write,
        }
    }

    fn plan(&self, global: &Global, pace: Pace, order: KeyOrder) -> Result<Arc<Plan>, Failure> {
        Ok(Arc::new(Plan {
            writes_per_10_000: u32::from(self.write_percent) * 100,
            serializable: self.consistency == Consistency::Serializable,
            keys: keys(self.args)?,
            values: Values::new(self.args.value_size as usize),
            request_timeout: global.command_timeout,
            pace,
            order,
            write: self.write,
            auth: Auth::new(global.config().credentials),
        }))
    }

    async fn fill(&self, global: &Global, connections: &[Arc<Connection>]) -> Result<(), Failure> {
        let count = self.args.key_count;
        let puts = Load::of_writes("fill", self.args, Write::Put);
        let plan = puts.plan(global, Pace::start(count, None, None), KeyOrder::From(0))?;
        let (_, filled) = run_clients(
            &plan,
            connections,
            FILL_CLIENTS,
            bar(puts.name, Some(count)),
        )
        .await;
        match filled.errors.keys().next() {
            Some(kind) => Err(Failure::new(
                Exit::Other,
                format!("cannot write all {count} keys: {kind}"),
                "check the servers with the status command",
            )),
            None => Ok(()),
        }
    }

    async fn run(&self, global: &Global) -> Result<Exit, Failure> {
        let args = self.args;
        keys(args)?;
        let connections = connect(global, args.conns).await?;
        if args.fill {
            self.fill(global, &connections).await?;
        }
        let creates = self.write == Write::Create;
        let order = if creates {
            // Start at a random number, to avoid the keys that earlier runs created.
            KeyOrder::From(rand::random_range(0..u64::MAX / 2))
        } else {
            KeyOrder::Random
        };
        let bar = bar(self.name, args.duration.is_none().then_some(args.total));
        // Creating the plan starts the clock.
        let plan = self.plan(
            global,
            Pace::start(args.total, args.duration, args.rate),
            order,
        )?;
        let stopped = plan.clone();
        let listening = on_interrupt(move || stopped.pace.stop())?;
        let (elapsed, results) = run_clients(&plan, &connections, args.clients, bar).await;
        drop(listening);
        if args.clean {
            if let KeyOrder::From(first) = plan.order {
                clean(global, &plan.keys, first, plan.pace.begun()).await?;
            }
            if args.fill || !creates {
                clean(global, &plan.keys, 0, args.key_count).await?;
            }
        }
        let report = Report::new(self.name, plan.serializable, args, elapsed, &results);
        match global.write_out.unwrap_or(WriteOut::Table) {
            WriteOut::Json => print(report.json())?,
            WriteOut::Table => print(report.table())?,
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => print(report.lines())?,
        }
        verdict(report.is_total_failure())
    }
}

/// Calls `stop` after Ctrl-C, so that the results so far are reported, unless the returned task set
/// has been dropped.
pub(super) fn on_interrupt(stop: impl FnOnce() + Send + 'static) -> Result<JoinSet<()>, Failure> {
    let mut interrupts = Interrupts::listen()?;
    let mut listening = JoinSet::new();
    listening.spawn(async move {
        interrupts.next().await;
        stop();
    });
    Ok(listening)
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
        write: Write::Put,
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
        Failure::usage(
            what,
            "make --key-size larger, or --prefix or --key-count smaller",
        )
    })
}

/// Opens all connections before the clock starts. Fails if one cannot be opened, because the load
/// would not be the requested one.
pub(super) async fn connect(global: &Global, count: u32) -> Result<Vec<Arc<Connection>>, Failure> {
    let dialer = Dialer::new(&global.config())?.with_options(global.transport.options());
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
    let done = Arc::new(AtomicU64::new(0));
    let client =
        |connection: &Arc<Connection>| load::client(plan.clone(), connection.clone(), done.clone());
    let running = connections
        .iter()
        .cycle()
        .take(clients as usize)
        .map(client);
    collect(running, &done, bar).await
}

/// Runs clients, and shows how many requests they have `done`.
pub(super) async fn collect(
    clients: impl Iterator<Item: Future<Output = Results> + Send + 'static>,
    done: &AtomicU64,
    bar: ProgressBar,
) -> (Duration, Results) {
    let started = Instant::now();
    let mut running: JoinSet<Results> = clients.collect();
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

/// Deletes `count` keys that the load has written, starting with this number. Their prefix may also
/// be that of real data.
pub(super) async fn clean(
    global: &Global,
    keys: &Keys,
    first: u64,
    count: u64,
) -> Result<(), Failure> {
    let client = global.connect(global.config())?;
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

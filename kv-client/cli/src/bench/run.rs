//! Starts the clients of a load, shows their progress, and prints the report.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::etcdserverpb::DeleteRangeRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::args::BenchArgs;
use super::load::{
    self, KeyGenerator, KeyOrder, LoadPlan, LoadResults, Pacer, ValueGenerator, WriteMode,
};
use super::progress::{PROGRESS_INTERVAL, Progress};
use super::report::KvReport;
use crate::{Consistency, Exit, Failure, Global, Interrupts, WriteOut, print};
use kv_client::Error;
use kv_client::internals::Auth;
use kv_client::internals::Endpoint;
use kv_client::internals::{Connection, Dialer};

/// Number of concurrent writes while the store is filled.
const FILL_CLIENTS: u32 = 128;

/// A benchmark whose requests each read or write a single key.
pub(super) struct KvLoad<'a> {
    pub(super) name: &'static str,
    pub(super) args: &'a BenchArgs,
    pub(super) consistency: Consistency,
    pub(super) write_percent: u8,
    pub(super) write_mode: WriteMode,
}

impl<'a> KvLoad<'a> {
    pub(super) fn write_only(
        name: &'static str,
        args: &'a BenchArgs,
        write_mode: WriteMode,
    ) -> KvLoad<'a> {
        KvLoad {
            name,
            args,
            consistency: Consistency::Linearizable,
            write_percent: 100,
            write_mode,
        }
    }

    fn build_plan(
        &self,
        global: &Global,
        auth: Auth,
        pacer: Pacer,
        order: KeyOrder,
    ) -> Result<Arc<LoadPlan>, Failure> {
        Ok(Arc::new(LoadPlan {
            writes_per_10_000: u32::from(self.write_percent) * 100,
            serializable: self.consistency == Consistency::Serializable,
            keys: key_generator(self.args)?,
            values: ValueGenerator::new(self.args.value_size as usize),
            request_timeout: global.command_timeout,
            pacer,
            order,
            write_mode: self.write_mode,
            auth,
        }))
    }

    /// Writes every key once, before the measurement.
    async fn fill(&self, global: &Global, connections: &[Arc<Connection>]) -> Result<(), Failure> {
        let count = self.args.key_count;
        let puts = KvLoad::write_only("fill", self.args, WriteMode::Put);
        let plan = puts.build_plan(
            global,
            log_in(global, connections).await,
            Pacer::start_unthrottled(count),
            KeyOrder::Sequential { first_number: 0 },
        )?;
        let (_, results) = run_clients(
            &plan,
            connections,
            FILL_CLIENTS,
            Progress::start(puts.name, Some(count)),
        )
        .await;

        match results.errors.keys().next() {
            Some(kind) => Err(Failure::new(
                Exit::Other,
                format!("cannot write all {count} keys: {kind}"),
                "check the servers with the status command",
            )),
            None => Ok(()),
        }
    }

    pub(super) async fn run(&self, global: &Global) -> Result<Exit, Failure> {
        let args = self.args;
        // Reject an invalid key size before connecting.
        key_generator(args)?;

        let connections = connect(global, args.conns).await?;
        if args.fill {
            self.fill(global, &connections).await?;
        }

        let is_create = self.write_mode == WriteMode::Create;
        let order = if is_create {
            // Start at a random number, to avoid the keys that earlier runs created.
            // The lower half of the range leaves room to count up without overflow.
            KeyOrder::Sequential {
                first_number: rand::random_range(0..u64::MAX / 2),
            }
        } else {
            KeyOrder::Random
        };
        let auth = log_in(global, &connections).await;
        let progress = Progress::start(self.name, args.duration.is_none().then_some(args.total));
        // Creating the plan starts the clock.
        let plan = self.build_plan(
            global,
            auth,
            Pacer::start(args.total, args.duration, args.rate),
            order,
        )?;

        let handler_plan = plan.clone();
        let interrupt_task = on_interrupt(move || handler_plan.pacer.stop())?;
        let (elapsed, results) = run_clients(&plan, &connections, args.clients, progress).await;
        drop(interrupt_task);

        if args.clean {
            // `bench create` writes keys from a random number on. `--fill` and all other loads use
            // the numbers below `--key-count`.
            if let KeyOrder::Sequential { first_number } = plan.order {
                delete_keys(global, &plan.keys, first_number, plan.pacer.issued_count()).await?;
            }
            if args.fill || !is_create {
                delete_keys(global, &plan.keys, 0, args.key_count).await?;
            }
        }

        let report = KvReport::new(self.name, plan.serializable, args, elapsed, &results);
        match global.write_out.unwrap_or(WriteOut::Table) {
            WriteOut::Json => print(report.to_json())?,
            WriteOut::Table => print(report.to_table())?,
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => print(report.to_lines())?,
        }
        exit_status(report.is_total_failure())
    }
}

/// Calls `stop` after Ctrl-C, so that the results so far are reported. Dropping the returned task
/// set cancels this.
pub(super) fn on_interrupt(stop: impl FnOnce() + Send + 'static) -> Result<JoinSet<()>, Failure> {
    let mut interrupts = Interrupts::listen()?;
    let mut interrupt_task = JoinSet::new();
    interrupt_task.spawn(async move {
        interrupts.next().await;
        stop();
    });
    Ok(interrupt_task)
}

/// A benchmark fails only if none of its requests has succeeded.
pub(super) fn exit_status(is_total_failure: bool) -> Result<Exit, Failure> {
    if is_total_failure {
        return Err(Failure::new(
            Exit::Other,
            "no request succeeded",
            "check the servers with the status command",
        ));
    }
    Ok(Exit::Ok)
}

/// The load of `check perf`: writes at a constant rate.
#[derive(Clone, Debug)]
pub(crate) struct WriteWorkload {
    pub(crate) clients: u32,
    /// Writes per second.
    pub(crate) rate: u64,
    pub(crate) prefix: String,
    pub(crate) duration: Duration,
}

/// The results of a [`WriteWorkload`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct WorkloadResults {
    pub(crate) writes_per_s: f64,
    pub(crate) max_latency: Duration,
    pub(crate) latency_stddev: Duration,
    pub(crate) errors: u64,
}

/// The size and number of keys in a [`WriteWorkload`], as in etcdctl.
const WORKLOAD_KEY_BYTES: usize = 256;
const WORKLOAD_KEYS: u64 = 1_000_000;
const WORKLOAD_VALUE_BYTES: usize = 1_024;
/// Connections of a [`WriteWorkload`].
const WORKLOAD_CONNECTIONS: u32 = 50;

/// Runs a load, and shows its progress. After Ctrl-C, waits for the writes in flight, and returns
/// `None`.
pub(crate) async fn run_workload(
    global: &Global,
    workload: &WriteWorkload,
) -> Result<Option<WorkloadResults>, Failure> {
    let keys = KeyGenerator::new(&workload.prefix, WORKLOAD_KEY_BYTES, WORKLOAD_KEYS)
        .ok_or_else(|| Failure::usage("the prefix is too long", "choose a shorter --prefix"))?;
    let connections = connect(global, workload.clients.min(WORKLOAD_CONNECTIONS)).await?;
    let auth = log_in(global, &connections).await;

    let total = workload.rate * workload.duration.as_secs().max(1);
    let plan = Arc::new(LoadPlan {
        writes_per_10_000: 10_000,
        serializable: false,
        keys,
        values: ValueGenerator::new(WORKLOAD_VALUE_BYTES),
        request_timeout: global.command_timeout,
        pacer: Pacer::start(total, Some(workload.duration), Some(workload.rate)),
        order: KeyOrder::Random,
        write_mode: WriteMode::Put,
        auth,
    });

    let handler_plan = plan.clone();
    let _interrupt_task = on_interrupt(move || handler_plan.pacer.stop())?;
    let progress = Progress::start("check", Some(total));
    let (elapsed, results) = run_clients(&plan, &connections, workload.clients, progress).await;
    if plan.pacer.is_stopped() {
        return Ok(None);
    }

    let writes = &results.writes;
    Ok(Some(WorkloadResults {
        // The last write can end before the duration is over, which must not raise the rate.
        writes_per_s: writes.histogram.len() as f64 / elapsed.max(workload.duration).as_secs_f64(),
        max_latency: Duration::from_micros(writes.max_us),
        latency_stddev: Duration::from_secs_f64(writes.histogram.stdev() / 1e6),
        errors: results.errors.values().sum(),
    }))
}

fn key_generator(args: &BenchArgs) -> Result<KeyGenerator, Failure> {
    KeyGenerator::new(&args.prefix, args.key_size as usize, args.key_count).ok_or_else(|| {
        let message = format!(
            "a key of {} bytes is too short for the prefix and {} different numbers",
            args.key_size, args.key_count
        );
        Failure::usage(
            message,
            "make --key-size larger, or --prefix or --key-count smaller",
        )
    })
}

/// Opens all connections before the clock starts. Fails if one cannot be opened, because the load
/// would not be the requested one.
pub(super) async fn connect(global: &Global, count: u32) -> Result<Vec<Arc<Connection>>, Failure> {
    let dialer = Dialer::new(&global.transport.apply_to(global.config()))?;
    let mut connections = Vec::new();
    for endpoint in global.endpoints.iter().cycle().take(count as usize) {
        let connection = Connection::new(Endpoint::parse(endpoint)?, &dialer);
        if let Err(error) = connection.channel().await {
            return Err(Error::NoQuorum {
                message: format!("{endpoint}: {error}"),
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

/// Fetches the token before the clock starts. Otherwise each connection would log in with its first
/// request, and a short load would mostly measure the hashing of the password.
pub(super) async fn log_in(global: &Global, connections: &[Arc<Connection>]) -> Auth {
    let auth = Auth::new(global.config().credentials);
    let deadline = Instant::now() + global.command_timeout;
    if let Some(connection) = connections.first()
        && let Ok(Ok(channel)) = timeout_at(deadline, connection.channel()).await
    {
        // After a failure, the requests try to log in, and the report counts their errors.
        let _ = auth.attach_token(channel, deadline).await;
    }
    auth
}

async fn run_clients(
    plan: &Arc<LoadPlan>,
    connections: &[Arc<Connection>],
    clients: u32,
    progress: Progress,
) -> (Duration, LoadResults) {
    let completed = Arc::new(AtomicU64::new(0));
    let running = connections
        .iter()
        .cycle()
        .take(clients as usize)
        .map(|connection| load::run_client(plan.clone(), connection.clone(), completed.clone()));
    join_clients(running, &completed, progress).await
}

/// Runs clients, and shows how many requests they have `completed`.
pub(super) async fn join_clients(
    clients: impl Iterator<Item: Future<Output = LoadResults> + Send + 'static>,
    completed: &AtomicU64,
    progress: Progress,
) -> (Duration, LoadResults) {
    let started = Instant::now();
    let mut running: JoinSet<LoadResults> = clients.collect();

    let mut results = LoadResults::new();
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            joined = running.join_next() => match joined {
                Some(Ok(client_results)) => results.merge(&client_results),
                // A panic is a bug in this program and must not look like a result.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => break,
            },
            _ = tick.tick() => progress.set_position(completed.load(Ordering::Relaxed)),
        }
    }

    progress.finish();
    (started.elapsed(), results)
}

/// Deletes the `count` keys with numbers from `first` on. It does not delete the whole prefix,
/// which real data may share.
pub(super) async fn delete_keys(
    global: &Global,
    keys: &KeyGenerator,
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

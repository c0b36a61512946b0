//! `bench kube`: the load that the API servers of Kubernetes put on their store.

mod args;
mod pods;
mod reads;
mod sample;
mod watchers;
mod writes;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures::future::{OptionFuture, join};
use kv_client::{Client, internals::Auth};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub(super) use self::args::KubeArgs;
use self::{
    args::Phase, pods::PodGenerator, reads::PodReader, watchers::Watchers, writes::PodWriter,
};
use super::load::{Latencies, LoadResults, Pacer};
use super::progress::{PROGRESS_INTERVAL, Progress};
use super::report::{BenchReport, ReportRow, summarize_latencies};
use super::run::{connect, exit_status, log_in};
use crate::{Exit, Failure, Global, Interrupts, WriteOut, print};

/// Runs the phases, and prints the results of each when it ends.
pub(crate) async fn run(global: &Global, args: &KubeArgs) -> Result<Exit, Failure> {
    if args.existing > args.pods {
        return Err(Failure::new(
            Exit::Usage,
            "--existing is more than --pods",
            "--pods counts all pods, including those that exist",
        ));
    }

    let client = global.connect(global.config())?;
    let mut bench = KubeBench {
        global,
        args,
        pods: Arc::new(PodGenerator::new(&args.prefix, args.random)),
        client: &client,
        interrupt_handler: InterruptHandler {
            interrupts: Interrupts::listen()?,
            is_interrupted: false,
        },
    };

    for phase in &args.phases {
        match phase {
            Phase::Create => Box::pin(bench.create()).await?,
            Phase::Update => Box::pin(bench.update()).await?,
            Phase::List => Box::pin(bench.list()).await?,
            Phase::Compact => Box::pin(bench.compact()).await?,
        }
        if bench.interrupt_handler.is_interrupted {
            break;
        }
    }
    Ok(Exit::Ok)
}

struct KubeBench<'a> {
    global: &'a Global,
    args: &'a KubeArgs,
    pods: Arc<PodGenerator>,
    client: &'a Client,
    interrupt_handler: InterruptHandler,
}

impl<'a> KubeBench<'a> {
    async fn create(&mut self) -> Result<(), Failure> {
        let global = self.global;
        let args = self.args;
        let connections = connect(global, args.conns).await?;
        let auth = log_in(global, &connections).await;
        let watchers = Watchers::start(global, args).await?;

        let count = args.pods - args.existing;
        let started = Instant::now();
        let writer = self.new_writer(auth, Pacer::start_unthrottled(count));
        let clients = connections.iter().cycle().take(args.clients as usize);
        let clients =
            clients.map(|connection| writer.clone().create(connection.clone(), args.existing));
        let progress = Progress::start("create", Some(count));
        let mut results = self
            .interrupt_handler
            .join_clients(clients.collect(), &writer, progress)
            .await;

        let rows = vec![summarize_latencies(
            "create",
            &results.writes,
            started.elapsed(),
        )];
        self.report_write_phase(
            "kube create",
            &writer,
            watchers,
            started,
            rows,
            &mut results,
        )
        .await?;

        let missing = count - writer.completed.load(Relaxed);
        if missing > 0 && !self.interrupt_handler.is_interrupted {
            let hint = "check the servers with the status command, and their --quota-backend-bytes";
            return Err(Failure::new(
                Exit::Other,
                format!("cannot create {missing} of the pods"),
                hint,
            ));
        }
        Ok(())
    }

    async fn update(&mut self) -> Result<(), Failure> {
        let global = self.global;
        let args = self.args;
        let Some(working_set) = self.read_working_set().await? else {
            return Ok(());
        };
        let connections = connect(global, args.conns).await?;
        let auth = log_in(global, &connections).await;
        let watchers = Watchers::start(global, args).await?;

        let (total, duration) = match (args.duration, args.rate) {
            // Convert the duration to a number of updates, so that updates that are overdue when
            // the time ends are still sent. Dropping them would hide the worst latencies.
            (Some(duration), Some(rate)) => {
                ((duration.as_secs_f64() * rate as f64).round() as u64, None)
            }
            _ => (args.total, args.duration),
        };
        let started = Instant::now();
        let writer = self.new_writer(auth, Pacer::start(total, duration, args.rate));

        let client_count = working_set.len().min(args.clients as usize);
        let clients = connections
            .iter()
            .cycle()
            .take(client_count)
            .enumerate()
            .map(|(index, connection)| {
                // Assign the pods round-robin, so that no two clients write the same pod.
                let assigned_pods = working_set
                    .iter()
                    .skip(index)
                    .step_by(client_count)
                    .copied()
                    .collect();
                writer.clone().update(connection.clone(), assigned_pods)
            });
        let progress = Progress::start("update", duration.is_none().then_some(total));

        // Lists and compactions run until the updates are done.
        let mut list_results = LoadResults::new();
        let mut compaction_results = LoadResults::new();
        let reader = self.reader();
        let background = async {
            let listing = args
                .list_every
                .map(|interval| reader.list_periodically(interval, &mut list_results));
            let compacting = args
                .compact_every
                .map(|interval| reader.compact_periodically(interval, &mut compaction_results));
            join(OptionFuture::from(listing), OptionFuture::from(compacting)).await;
            std::future::pending().await
        };
        let mut results = tokio::select! {
            results = self.interrupt_handler.join_clients(clients.collect(), &writer, progress) => results,
            never = background => never,
        };

        let elapsed = started.elapsed();
        let mut rows = vec![summarize_latencies("update", &results.writes, elapsed)];
        if args.list_every.is_some() {
            rows.push(summarize_latencies("page", &list_results.reads, elapsed));
        }
        if args.compact_every.is_some() {
            rows.push(summarize_latencies(
                "compact",
                &compaction_results.writes,
                elapsed,
            ));
        }
        for (kind, error_count) in list_results.errors.iter().chain(&compaction_results.errors) {
            results.count_errors(kind, *error_count);
        }

        self.report_write_phase(
            "kube update",
            &writer,
            watchers,
            started,
            rows,
            &mut results,
        )
        .await?;
        let have_all_updates_failed =
            results.writes.histogram.is_empty() && !results.errors.is_empty();
        exit_status(have_all_updates_failed).map(drop)
    }

    /// The pods to update, or `None` if the load was interrupted.
    async fn read_working_set(&mut self) -> Result<Option<Vec<writes::CachedPod>>, Failure> {
        let started = Instant::now();
        let mut latencies = Latencies::new();
        let reader = self.reader();
        let working_set = self
            .interrupt_handler
            .run_until_interrupted(reader.read_working_set(&self.pods, &mut latencies))
            .await;
        let Some(working_set) = working_set.transpose()? else {
            return Ok(None);
        };

        self.report_sequential_phase(
            "kube get",
            "pods",
            working_set.len() as u64,
            "get",
            &latencies,
            started.elapsed(),
        )?;
        Ok(Some(working_set))
    }

    async fn list(&mut self) -> Result<(), Failure> {
        let started = Instant::now();
        let mut page_latencies = Latencies::new();
        let progress = Progress::start("list", Some(self.args.pods));
        let reader = self.reader();

        let listed = self
            .interrupt_handler
            .run_until_interrupted(
                reader.list(&mut page_latencies, |count| progress.set_position(count)),
            )
            .await;
        progress.finish();

        match listed.transpose()? {
            Some(count) => self.report_sequential_phase(
                "kube list",
                "pods",
                count,
                "page",
                &page_latencies,
                started.elapsed(),
            ),
            None => Ok(()),
        }
    }

    async fn compact(&mut self) -> Result<(), Failure> {
        let reader = self.reader();
        let revision = reader.current_revision().await?;

        let started = Instant::now();
        let mut latencies = Latencies::new();
        let physical = true;
        let compacted = self
            .interrupt_handler
            .run_until_interrupted(reader.compact(revision, physical, &mut latencies))
            .await;
        if compacted.transpose()?.is_none() {
            return Ok(());
        }

        self.report_sequential_phase(
            "kube compact",
            "revisions",
            revision.unsigned_abs(),
            "compact",
            &latencies,
            started.elapsed(),
        )
    }

    fn reader(&self) -> PodReader<'a> {
        PodReader::new(self.client, self.args)
    }

    fn new_writer(&self, auth: Auth, pacer: Pacer) -> Arc<PodWriter> {
        Arc::new(PodWriter {
            pods: self.pods.clone(),
            auth,
            request_timeout: self.global.command_timeout,
            pacer,
            completed: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            latest_revision: AtomicI64::new(0),
        })
    }

    /// Prints the results of a phase of writes, once the watchers have all its events.
    async fn report_write_phase(
        &self,
        report_name: &'static str,
        writer: &PodWriter,
        watchers: Watchers,
        started: Instant,
        rows: Vec<ReportRow>,
        results: &mut LoadResults,
    ) -> Result<(), Failure> {
        let events = watchers
            .wait_for_revision(writer.latest_revision.load(Relaxed), results)
            .await;

        let settings = [
            ("pods", self.args.pods),
            ("clients", u64::from(self.args.clients)),
            ("watchers", u64::from(self.args.watchers)),
            ("events", events),
            ("value_bytes", writer.written_bytes.load(Relaxed)),
        ];
        self.show(&BenchReport::new(
            report_name,
            settings,
            started.elapsed(),
            rows,
            &results.errors,
        ))
    }

    /// Prints the results of a get, list or compact phase, which has processed `count` of `unit`.
    /// There are no error counts, because the first error ends such a phase.
    fn report_sequential_phase(
        &self,
        report_name: &'static str,
        unit: &'static str,
        count: u64,
        row_name: &'static str,
        latencies: &Latencies,
        elapsed: Duration,
    ) -> Result<(), Failure> {
        let rows = vec![summarize_latencies(row_name, latencies, elapsed)];
        self.show(&BenchReport::new(
            report_name,
            [(unit, count)],
            elapsed,
            rows,
            &Default::default(),
        ))
    }

    fn show(&self, report: &BenchReport) -> Result<(), Failure> {
        print(report.render(self.global.write_out.unwrap_or(WriteOut::Table)))
    }
}

/// Ends the load after Ctrl-C.
struct InterruptHandler {
    interrupts: Interrupts,
    is_interrupted: bool,
}

impl InterruptHandler {
    /// The result of `work`, unless it is interrupted.
    async fn run_until_interrupted<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let result = tokio::select! {
            result = work => Some(result),
            () = self.interrupts.next() => None,
        };
        self.is_interrupted |= result.is_none();
        result
    }

    /// Waits for the clients, and shows their progress. If they are interrupted, they finish their
    /// current writes.
    async fn join_clients(
        &mut self,
        mut clients: JoinSet<LoadResults>,
        writer: &PodWriter,
        progress: Progress,
    ) -> LoadResults {
        let mut results = LoadResults::new();
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                joined = self.run_until_interrupted(clients.join_next()) => match joined {
                    Some(Some(Ok(client_results))) => results.merge(&client_results),
                    // A panic is a bug in this program and must not look like a result.
                    Some(Some(Err(error))) => std::panic::resume_unwind(error.into_panic()),
                    // All clients have ended.
                    Some(None) => break,
                    // The user has pressed Ctrl-C.
                    None => writer.pacer.stop(),
                },
                _ = tick.tick() => progress.set_position(writer.completed.load(Relaxed)),
            }
        }

        progress.finish();
        results
    }
}

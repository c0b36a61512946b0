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
use indicatif::ProgressBar;
use kv_client::{Client, internals::Auth};
use tokio::task::JoinSet;
use tokio::time::Instant;

pub use self::args::KubeArgs;
use self::{args::Phase, pods::Pods, reads::Reader, watchers::Watchers, writes::Writes};
use super::load::{Latencies, Pace, Results};
use super::report::{Row, Sheet, row};
use super::run::{PROGRESS_INTERVAL, bar, connect, verdict, warn_if_unoptimized};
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
    warn_if_unoptimized();
    let client = global.connect(global.config())?;
    let mut load = Load {
        global,
        args,
        pods: Arc::new(Pods::new(&args.prefix, args.random)),
        client: &client,
        stop: Stop {
            interrupts: Interrupts::listen()?,
            is_asked: false,
        },
    };
    for phase in &args.phases {
        match phase {
            Phase::Create => Box::pin(load.create()).await?,
            Phase::Update => Box::pin(load.update()).await?,
            Phase::List => Box::pin(load.list()).await?,
            Phase::Compact => Box::pin(load.compact()).await?,
        }
        if load.stop.is_asked {
            break;
        }
    }
    Ok(Exit::Ok)
}

struct Load<'a> {
    global: &'a Global,
    args: &'a KubeArgs,
    pods: Arc<Pods>,
    client: &'a Client,
    stop: Stop,
}

impl<'a> Load<'a> {
    async fn create(&mut self) -> Result<(), Failure> {
        let global = self.global;
        let args = self.args;
        let connections = connect(global, args.conns).await?;
        let watchers = Watchers::start(global, args).await?;
        let count = args.pods - args.existing;
        let started = Instant::now();
        let writes = self.writes(Pace::start(count, None, None));
        let clients = connections.iter().cycle().take(args.clients as usize);
        let clients =
            clients.map(|connection| writes.clone().create(connection.clone(), args.existing));
        let bar = bar("create", Some(count));
        let mut results = self.stop.collect(clients.collect(), &writes, bar).await;
        let rows = vec![row("create", &results.writes, started.elapsed())];
        self.finish_writes(
            "kube create",
            &writes,
            watchers,
            started,
            rows,
            &mut results,
        )
        .await?;
        let missing = count - writes.answered.load(Relaxed);
        if missing > 0 && !self.stop.is_asked {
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
        let Some(known) = self.get().await? else {
            return Ok(());
        };
        let connections = connect(global, args.conns).await?;
        let watchers = Watchers::start(global, args).await?;
        let (total, duration) = match (args.duration, args.rate) {
            // Updates that are late at the end are still sent. Without them, a server would look
            // better the more it lags.
            (Some(duration), Some(rate)) => {
                ((duration.as_secs_f64() * rate as f64).round() as u64, None)
            }
            _ => (args.total, args.duration),
        };
        let started = Instant::now();
        let writes = self.writes(Pace::start(total, duration, args.rate));
        let count = known.len().min(args.clients as usize);
        let clients =
            connections
                .iter()
                .cycle()
                .take(count)
                .enumerate()
                .map(|(index, connection)| {
                    let own = known.iter().skip(index).step_by(count).copied().collect();
                    writes.clone().update(connection.clone(), own)
                });
        let bar = bar("update", duration.is_none().then_some(total));
        let mut lists = Results::new();
        let mut compactions = Results::new();
        let reader = self.reader();
        let background = async {
            let listing = args
                .list_every
                .map(|every| reader.keep_listing(every, &mut lists));
            let compacting = args
                .compact_every
                .map(|every| reader.keep_compacting(every, &mut compactions));
            join(OptionFuture::from(listing), OptionFuture::from(compacting)).await;
            std::future::pending().await
        };
        let mut results = tokio::select! {
            results = self.stop.collect(clients.collect(), &writes, bar) => results,
            never = background => never,
        };
        let elapsed = started.elapsed();
        let mut rows = vec![row("update", &results.writes, elapsed)];
        rows.extend(args.list_every.map(|_| row("page", &lists.reads, elapsed)));
        rows.extend(
            args.compact_every
                .map(|_| row("compact", &compactions.writes, elapsed)),
        );
        for (kind, count) in lists.errors.iter().chain(&compactions.errors) {
            results.count_errors(kind, *count);
        }
        self.finish_writes(
            "kube update",
            &writes,
            watchers,
            started,
            rows,
            &mut results,
        )
        .await?;
        verdict(results.writes.histogram.is_empty() && !results.errors.is_empty()).map(drop)
    }

    /// The pods to update, or `None` if the load was interrupted.
    async fn get(&mut self) -> Result<Option<Vec<writes::Known>>, Failure> {
        let started = Instant::now();
        let mut latencies = Latencies::new();
        let reader = self.reader();
        let known = self
            .stop
            .or(reader.working_set(&self.pods, &mut latencies))
            .await;
        let Some(known) = known.transpose()? else {
            return Ok(None);
        };
        self.finish_reads(
            "kube get",
            ("pods", known.len() as u64),
            "get",
            &latencies,
            started.elapsed(),
        )?;
        Ok(Some(known))
    }

    async fn list(&mut self) -> Result<(), Failure> {
        let started = Instant::now();
        let mut pages = Latencies::new();
        let bar = bar("list", Some(self.args.pods));
        let reader = self.reader();
        let listed = self
            .stop
            .or(reader.list(&mut pages, |count| bar.set_position(count)))
            .await;
        bar.finish_and_clear();
        match listed.transpose()? {
            Some(count) => self.finish_reads(
                "kube list",
                ("pods", count),
                "page",
                &pages,
                started.elapsed(),
            ),
            None => Ok(()),
        }
    }

    async fn compact(&mut self) -> Result<(), Failure> {
        let reader = self.reader();
        let revision = reader.revision().await?;
        let started = Instant::now();
        let mut latencies = Latencies::new();
        let compacted = self
            .stop
            .or(reader.compact(revision, true, &mut latencies))
            .await;
        if compacted.transpose()?.is_none() {
            return Ok(());
        }
        let count = ("revisions", revision.unsigned_abs());
        self.finish_reads(
            "kube compact",
            count,
            "compact",
            &latencies,
            started.elapsed(),
        )
    }

    fn reader(&self) -> Reader<'a> {
        Reader::new(self.client, self.args)
    }

    fn writes(&self, pace: Pace) -> Arc<Writes> {
        Arc::new(Writes {
            pods: self.pods.clone(),
            auth: Auth::new(self.global.config().credentials),
            request_timeout: self.global.command_timeout,
            pace,
            answered: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            revision: AtomicI64::new(0),
        })
    }

    /// Prints the results of a phase of writes, once the watchers have all its events.
    async fn finish_writes(
        &self,
        load: &'static str,
        writes: &Writes,
        watchers: Watchers,
        started: Instant,
        rows: Vec<Row>,
        results: &mut Results,
    ) -> Result<(), Failure> {
        let events = watchers
            .finish(writes.revision.load(Relaxed), results)
            .await;
        let settings = [
            ("pods", self.args.pods),
            ("clients", u64::from(self.args.clients)),
            ("watchers", u64::from(self.args.watchers)),
            ("events", events),
            ("value_bytes", writes.bytes.load(Relaxed)),
        ];
        self.show(&Sheet::new(
            load,
            settings,
            started.elapsed(),
            rows,
            &results.errors,
        ))
    }

    /// Prints the results of a phase that any error ends.
    fn finish_reads(
        &self,
        load: &'static str,
        count: (&'static str, u64),
        name: &'static str,
        latencies: &Latencies,
        elapsed: Duration,
    ) -> Result<(), Failure> {
        let rows = vec![row(name, latencies, elapsed)];
        self.show(&Sheet::new(
            load,
            [count],
            elapsed,
            rows,
            &Default::default(),
        ))
    }

    fn show(&self, sheet: &Sheet) -> Result<(), Failure> {
        print(sheet.show(self.global.write_out.unwrap_or(WriteOut::Table)))
    }
}

/// Ends the load after Ctrl-C.
struct Stop {
    interrupts: Interrupts,
    is_asked: bool,
}

impl Stop {
    /// The result of `work`, unless it is interrupted.
    async fn or<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let result = tokio::select! {
            result = work => Some(result),
            () = self.interrupts.next() => None,
        };
        self.is_asked |= result.is_none();
        result
    }

    /// Waits for the clients, with progress on a terminal. If they are interrupted, they finish
    /// their current writes.
    async fn collect(
        &mut self,
        mut clients: JoinSet<Results>,
        writes: &Writes,
        bar: ProgressBar,
    ) -> Results {
        let mut results = Results::new();
        let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
        loop {
            tokio::select! {
                joined = self.or(clients.join_next()) => match joined {
                    Some(Some(Ok(one))) => results.merge(&one),
                    // A panic is a bug in this program and must not look like a result.
                    Some(Some(Err(error))) => std::panic::resume_unwind(error.into_panic()),
                    Some(None) => break,
                    None => writes.pace.stop(),
                },
                _ = tick.tick(), if !bar.is_hidden() => bar.set_position(writes.answered.load(Relaxed)),
            }
        }
        bar.finish_and_clear();
        results
    }
}

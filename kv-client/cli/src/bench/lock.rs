//! `bench lock`: clients take turns with one lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_client::Client;
use kv_client::internals::{self, Auth, Channel, Connection};
use kv_proto::etcdserverpb::{LeaseGrantRequest, lease_client::LeaseClient};
use kv_proto::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::lease::revoke_anywhere;
use super::load::{PAUSE_AFTER_ERROR, Pace, Results, within};
use super::report::{Sheet, row};
use super::run::{bar, collect, connect, on_interrupt, verdict, warn_if_unoptimized};
use crate::{Exit, Failure, Global, WriteOut, parse_duration, print, values::Grouped};

/// A client replaces its lease when half of this time has passed.
const TTL: Duration = Duration::from_secs(120);

const HELP: &str = "\
Each client has a lease, takes the lock through the Lock service, and releases it immediately. The latency includes the wait \
for the other clients, so raise --command-timeout for hundreds of them. The leases are revoked afterwards.
Ctrl-C ends the load and prints the results so far.";

/// Acquire and release one lock from competing clients
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "lock", after_help = HELP)]
pub(crate) struct LockBenchArgs {
    /// Clients that compete for the lock
    #[arg(long, default_value_t = 8, value_parser = Grouped(clap::value_parser!(u32).range(1..=65_536)))]
    clients: u32,
    /// Connections, spread over the endpoints
    #[arg(long, default_value_t = 10, value_parser = Grouped(clap::value_parser!(u32).range(1..=4_096)))]
    conns: u32,
    /// Stop after the lock has been acquired this many times
    #[arg(long, default_value_t = 2_000, value_parser = Grouped(clap::value_parser!(u64).range(1..)), conflicts_with = "duration")]
    total: u64,
    /// Stop after this time instead
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Name of the lock
    #[arg(long, default_value = "quorate-bench-lock", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

struct Plan {
    name: Bytes,
    pace: Pace,
    is_interrupted: watch::Sender<bool>,
    /// Revokes the leases.
    client: Client,
    auth: Auth,
    request_timeout: Duration,
}

struct Contender {
    plan: Arc<Plan>,
    connection: Arc<Connection>,
    /// The ID of the client's lease, and when the grant was requested.
    lease: Option<(i64, Instant)>,
}

pub(crate) async fn run(global: &Global, args: &LockBenchArgs) -> Result<Exit, Failure> {
    warn_if_unoptimized();
    let connections = connect(global, args.conns).await?;
    let plan = Arc::new(Plan {
        name: args.name.clone().into(),
        is_interrupted: watch::Sender::new(false),
        client: global.connect(global.config())?,
        pace: Pace::start(args.total, args.duration, None),
        auth: Auth::new(global.config().credentials),
        request_timeout: global.command_timeout,
    });
    let stopped = plan.clone();
    let _listening = on_interrupt(move || {
        stopped.pace.stop();
        stopped.is_interrupted.send_replace(true);
    })?;
    let done = Arc::new(AtomicU64::new(0));
    let contend = |connection: &Arc<Connection>| {
        let contender = Contender {
            plan: plan.clone(),
            connection: connection.clone(),
            lease: None,
        };
        contender.run(done.clone())
    };
    let clients = connections.iter().cycle().take(args.clients as usize);
    let bar = bar("lock", args.duration.is_none().then_some(args.total));
    let (elapsed, results) = collect(clients.map(contend), &done, bar).await;
    let settings = [
        ("clients", u64::from(args.clients)),
        ("connections", u64::from(args.conns)),
    ];
    let rows = vec![row("lock", &results.writes, elapsed)];
    let sheet = Sheet::new("lock", settings, elapsed, rows, &results.errors);
    print(sheet.show(global.write_out.unwrap_or(WriteOut::Table)))?;
    verdict(sheet.is_total_failure())
}

impl Contender {
    async fn run(mut self, done: Arc<AtomicU64>) -> Results {
        let plan = self.plan.clone();
        let mut results = Results::new();
        let mut is_interrupted = plan.is_interrupted.subscribe();
        while let Some((_, due)) = plan.pace.next().await {
            if self
                .lease
                .is_some_and(|(_, asked)| asked.elapsed() > TTL / 2)
            {
                self.revoke(&mut results).await;
            }
            // A grant is not interrupted, because a lease with an unknown ID could not be revoked.
            let turn = match within(plan.request_timeout, self.lease()).await {
                Ok(lease) => tokio::select! {
                    biased;
                    _ = is_interrupted.wait_for(|is| *is) => break,
                    turn = within(plan.request_timeout, self.turn(lease)) => turn,
                },
                Err(error) => Err(error),
            };
            match turn {
                Ok(()) => results.writes.record(due.elapsed()),
                Err(error) => {
                    results.count_errors(error.kind(), 1);
                    // This client may hold the lock, which would block all others.
                    self.revoke(&mut results).await;
                    sleep(PAUSE_AFTER_ERROR).await;
                }
            }
            done.fetch_add(1, Ordering::Relaxed);
        }
        self.revoke(&mut results).await;
        results
    }

    async fn turn(&self, lease: i64) -> Result<(), internals::Failure> {
        let name = self.plan.name.clone();
        let channel = self.channel().await?;
        let mut locks = LockClient::with_origin(channel.clone(), channel.origin);
        let key = locks
            .lock(LockRequest { name, lease })
            .await?
            .into_inner()
            .key;
        locks.unlock(UnlockRequest { key }).await?;
        Ok(())
    }

    async fn lease(&mut self) -> Result<i64, internals::Failure> {
        if let Some((id, _)) = self.lease {
            return Ok(id);
        }
        let asked = Instant::now();
        let ttl = TTL.as_secs().cast_signed();
        let channel = self.channel().await?;
        let mut leases = LeaseClient::with_origin(channel.clone(), channel.origin);
        let granted = leases.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
        self.lease = Some((granted.get_ref().id, asked));
        Ok(granted.get_ref().id)
    }

    async fn revoke(&mut self, results: &mut Results) {
        if let Some((id, _)) = self.lease.take() {
            revoke_anywhere(&self.plan.client, id, results).await;
        }
    }

    async fn channel(&self) -> Result<Channel, internals::Failure> {
        let channel = self.connection.channel().await?;
        let deadline = Instant::now() + self.plan.request_timeout;
        self.plan.auth.attach_token(channel, deadline).await
    }
}

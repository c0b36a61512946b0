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

use super::lease::{SERVER_CHOSEN_LEASE_ID, revoke_with_failover};
use super::load::{ERROR_BACKOFF, LoadResults, Pacer, with_timeout};
use super::progress::Progress;
use super::report::{BenchReport, summarize_latencies};
use super::run::{connect, exit_status, join_clients, log_in, on_interrupt};
use crate::{Exit, Failure, Global, WriteOut, parse_duration, print, values::GroupedDigitsParser};

/// A client replaces its lease when half of this time has passed.
const LEASE_TTL: Duration = Duration::from_secs(120);

const HELP: &str = "\
Each client has a lease, takes the lock through the Lock service, and releases it immediately. The latency includes the wait \
for the other clients, so raise --command-timeout for hundreds of them. The leases are revoked afterwards.
Ctrl-C ends the load and prints the results so far.";

/// Acquire and release one lock from competing clients
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "lock", after_help = HELP)]
pub(crate) struct LockBenchArgs {
    /// Clients that compete for the lock
    #[arg(long, default_value_t = 8, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=65_536)))]
    clients: u32,
    /// Connections, spread over the endpoints
    #[arg(long, default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u32).range(1..=4_096)))]
    conns: u32,
    /// Stop after the lock has been acquired this many times
    #[arg(long, default_value_t = 2_000, value_parser = GroupedDigitsParser(clap::value_parser!(u64).range(1..)), conflicts_with = "duration")]
    total: u64,
    /// Stop after this time instead
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    duration: Option<Duration>,
    /// Name of the lock
    #[arg(long, default_value = "quorate-bench-lock", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    name: String,
}

struct LockPlan {
    name: Bytes,
    pacer: Pacer,
    is_interrupted: watch::Sender<bool>,
    /// Revokes the leases.
    client: Client,
    auth: Auth,
    request_timeout: Duration,
}

/// One of the clients that compete for the lock.
struct Contender {
    plan: Arc<LockPlan>,
    connection: Arc<Connection>,
    lease: Option<GrantedLease>,
}

#[derive(Clone, Copy)]
struct GrantedLease {
    id: i64,
    requested_at: Instant,
}

pub(crate) async fn run(global: &Global, args: &LockBenchArgs) -> Result<Exit, Failure> {
    let connections = connect(global, args.conns).await?;
    let auth = log_in(global, &connections).await;
    let rate_limit = None;
    let plan = Arc::new(LockPlan {
        name: args.name.clone().into(),
        is_interrupted: watch::Sender::new(false),
        client: global.connect(global.config())?,
        pacer: Pacer::start(args.total, args.duration, rate_limit),
        auth,
        request_timeout: global.command_timeout,
    });

    let handler_plan = plan.clone();
    let _interrupt_task = on_interrupt(move || {
        handler_plan.pacer.stop();
        handler_plan.is_interrupted.send_replace(true);
    })?;

    let completed = Arc::new(AtomicU64::new(0));
    let clients = connections
        .iter()
        .cycle()
        .take(args.clients as usize)
        .map(|connection| {
            let contender = Contender {
                plan: plan.clone(),
                connection: connection.clone(),
                lease: None,
            };
            contender.run(completed.clone())
        });
    let progress = Progress::start("lock", args.duration.is_none().then_some(args.total));
    let (elapsed, results) = join_clients(clients, &completed, progress).await;

    let settings = [
        ("clients", u64::from(args.clients)),
        ("connections", u64::from(args.conns)),
    ];
    let rows = vec![summarize_latencies("lock", &results.writes, elapsed)];
    let report = BenchReport::new("lock", settings, elapsed, rows, &results.errors);
    print(report.render(global.write_out.unwrap_or(WriteOut::Table)))?;
    exit_status(report.is_total_failure())
}

impl Contender {
    async fn run(mut self, completed: Arc<AtomicU64>) -> LoadResults {
        let plan = self.plan.clone();
        let mut results = LoadResults::new();
        let mut is_interrupted = plan.is_interrupted.subscribe();

        while let Some((_, scheduled_at)) = plan.pacer.next().await {
            if self
                .lease
                .is_some_and(|lease| lease.requested_at.elapsed() > LEASE_TTL / 2)
            {
                self.revoke_lease(&mut results).await;
            }

            // A grant is not interrupted, because a lease with an unknown ID could not be revoked.
            let result = match with_timeout(plan.request_timeout, self.ensure_lease()).await {
                Ok(lease) => tokio::select! {
                    biased;
                    _ = is_interrupted.wait_for(|interrupted| *interrupted) => break,
                    result = with_timeout(plan.request_timeout, self.lock_and_unlock(lease)) => result,
                },
                Err(error) => Err(error),
            };

            match result {
                Ok(()) => results.writes.record(scheduled_at.elapsed()),
                Err(error) => {
                    error.discard_rejected_token(&plan.auth);
                    results.count_errors(error.kind(), 1);
                    // This client may hold the lock, which would block all others.
                    self.revoke_lease(&mut results).await;
                    sleep(ERROR_BACKOFF).await;
                }
            }
            completed.fetch_add(1, Ordering::Relaxed);
        }

        self.revoke_lease(&mut results).await;
        results
    }

    async fn lock_and_unlock(&self, lease: i64) -> Result<(), internals::Failure> {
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

    async fn ensure_lease(&mut self) -> Result<i64, internals::Failure> {
        if let Some(lease) = self.lease {
            return Ok(lease.id);
        }

        let requested_at = Instant::now();
        let ttl = LEASE_TTL.as_secs().cast_signed();
        let channel = self.channel().await?;
        let mut leases = LeaseClient::with_origin(channel.clone(), channel.origin);
        let granted = leases
            .lease_grant(LeaseGrantRequest {
                ttl,
                id: SERVER_CHOSEN_LEASE_ID,
            })
            .await?;

        let id = granted.get_ref().id;
        self.lease = Some(GrantedLease { id, requested_at });
        Ok(id)
    }

    async fn revoke_lease(&mut self, results: &mut LoadResults) {
        if let Some(lease) = self.lease.take() {
            revoke_with_failover(&self.plan.client, lease.id, results).await;
        }
    }

    async fn channel(&self) -> Result<Channel, internals::Failure> {
        let channel = self.connection.channel().await?;
        let deadline = Instant::now() + self.plan.request_timeout;
        self.plan.auth.attach_token(channel, deadline).await
    }
}

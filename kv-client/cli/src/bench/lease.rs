//! `bench lease`: measures how many leases can be granted and renewed, and how quickly.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::channel::mpsc;
use kv_proto::etcdserverpb::lease_client::LeaseClient;
use kv_proto::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest};
use kv_proto::internals::ErrorCode;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Status;

use super::args::LeaseBenchArgs;
use super::load::{Latencies, LoadResults, RequestError, with_timeout};
use super::progress::{PROGRESS_INTERVAL, Progress};
use super::report::{BenchReport, summarize_latencies};
use super::run::{connect, exit_status, log_in, on_interrupt};
use crate::{Exit, Failure, Global, WriteOut, exit::rejection_code, print};
use kv_client::Client;
use kv_client::internals::Auth;
use kv_client::internals::{Channel, Connection};

/// In a grant request, lets the server choose the ID of the lease.
pub(super) const SERVER_CHOSEN_LEASE_ID: i64 = 0;

/// One client, with its leases and results.
struct Worker {
    connection: Arc<Connection>,
    shared: Arc<SharedState>,
    lease_ids: Vec<i64>,
    latencies: Latencies,
    results: LoadResults,
}

struct SharedState {
    client: Client,
    auth: Auth,
    request_timeout: Duration,
    ttl_s: i64,
    /// The number of operations started in this phase.
    started_ops: AtomicU64,
    total_grants: u64,
    total_renewals: u64,
    is_interrupted: AtomicBool,
}

impl SharedState {
    /// Applies the request timeout, and discards the token if the server rejects it.
    async fn wait_for_response<T>(
        &self,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, RequestError> {
        with_timeout(self.request_timeout, response)
            .await
            .inspect_err(|error| error.discard_rejected_token(&self.auth))
    }

    /// Counts another operation of this phase. Returns false if all `total` have been started, or
    /// after Ctrl-C.
    fn try_start_op(&self, total: u64) -> bool {
        self.started_ops.fetch_add(1, Ordering::Relaxed) < total
            && !self.is_interrupted.load(Ordering::Relaxed)
    }
}

pub(super) async fn run(global: &Global, args: &LeaseBenchArgs) -> Result<Exit, Failure> {
    let connections = connect(global, args.conns).await?;
    let shared = Arc::new(SharedState {
        client: global.connect(global.config())?,
        auth: log_in(global, &connections).await,
        request_timeout: global.command_timeout,
        ttl_s: args.ttl,
        started_ops: AtomicU64::new(0),
        total_grants: args.total,
        total_renewals: args.keepalives,
        is_interrupted: AtomicBool::new(false),
    });

    let handler_state = shared.clone();
    let _interrupt_task =
        on_interrupt(move || handler_state.is_interrupted.store(true, Ordering::Relaxed))?;

    let workers: Vec<Worker> = connections
        .iter()
        .cycle()
        .take(args.clients as usize)
        .map(|connection| Worker {
            connection: connection.clone(),
            shared: shared.clone(),
            lease_ids: Vec::new(),
            latencies: Latencies::new(),
            results: LoadResults::new(),
        })
        .collect();

    let started = Instant::now();
    let (grant_time, mut workers) =
        run_phase("grant", &shared, args.total, workers, Worker::grant).await;
    let grant_row = summarize_latencies("grant", &take_latencies(&mut workers), grant_time);

    let (renew_time, mut workers) = run_phase(
        "keepalive",
        &shared,
        args.keepalives,
        workers,
        Worker::renew,
    )
    .await;
    let renew_row = summarize_latencies("keepalive", &take_latencies(&mut workers), renew_time);
    let elapsed = started.elapsed();

    let (_, workers) = run_phase("revoke", &shared, args.total, workers, Worker::revoke).await;

    let mut results = LoadResults::new();
    for worker in &workers {
        results.merge(&worker.results);
    }

    let settings = [
        ("clients", u64::from(args.clients)),
        ("connections", u64::from(args.conns)),
        ("ttl_s", args.ttl.unsigned_abs()),
    ];
    let report = BenchReport::new(
        "lease",
        settings,
        elapsed,
        vec![grant_row, renew_row],
        &results.errors,
    );
    print(report.render(global.write_out.unwrap_or(WriteOut::Table)))?;
    exit_status(report.is_total_failure())
}

/// Runs one phase on all workers. Returns them with the time that it took.
async fn run_phase<F>(
    name: &'static str,
    shared: &SharedState,
    total: u64,
    workers: Vec<Worker>,
    work: impl Fn(Worker) -> F,
) -> (Duration, Vec<Worker>)
where
    F: Future<Output = Worker> + Send + 'static,
{
    shared.started_ops.store(0, Ordering::Relaxed);
    let progress = Progress::start(name, Some(total));
    let started = Instant::now();
    let mut running: JoinSet<Worker> = workers.into_iter().map(work).collect();

    let mut finished = Vec::new();
    let mut tick = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        tokio::select! {
            joined = running.join_next() => match joined {
                Some(Ok(worker)) => finished.push(worker),
                // A panic is a bug in this program and must not look like a result.
                Some(Err(error)) => std::panic::resume_unwind(error.into_panic()),
                None => break,
            },
            _ = tick.tick() => progress.set_position(shared.started_ops.load(Ordering::Relaxed)),
        }
    }

    progress.finish();
    (started.elapsed(), finished)
}

/// Revokes a lease through any available endpoint. A lease that no longer exists is not an error.
pub(super) async fn revoke_with_failover(client: &Client, id: i64, results: &mut LoadResults) {
    if let Err(error) = Box::pin(client.lease_revoke(id)).await
        && rejection_code(&error) != Some(ErrorCode::LeaseNotFound)
    {
        results.count_errors("lease not revoked, it stays until it expires", 1);
    }
}

/// Merges the latencies of all workers, and resets them.
fn take_latencies(workers: &mut [Worker]) -> Latencies {
    let mut merged = Latencies::new();
    for worker in workers {
        merged.merge(&std::mem::replace(&mut worker.latencies, Latencies::new()));
    }
    merged
}

impl Worker {
    async fn grant(mut self) -> Worker {
        while self.shared.try_start_op(self.shared.total_grants) {
            let request = LeaseGrantRequest {
                ttl: self.shared.ttl_s,
                id: SERVER_CHOSEN_LEASE_ID,
            };

            let started = Instant::now();
            let response = async { self.lease_client().await?.lease_grant(request).await };
            match self.shared.wait_for_response(response).await {
                Ok(response) => {
                    self.latencies.record(started.elapsed());
                    self.lease_ids.push(response.get_ref().id);
                }
                Err(error) => self.results.count_errors(error.kind(), 1),
            }
        }
        self
    }

    /// Renews the worker's leases in turn, on one stream.
    async fn renew(mut self) -> Worker {
        if self.lease_ids.is_empty() {
            return self;
        }

        // Queue the first request in advance. Opening the stream waits for the response headers,
        // which etcd sends only with its first response.
        let (mut requests, request_stream) = mpsc::channel(1);
        let first_id = self.lease_ids[0];
        if requests
            .try_send(LeaseKeepAliveRequest { id: first_id })
            .is_err()
        {
            return self;
        }

        let mut started = Instant::now();
        let open_stream = async {
            self.lease_client()
                .await?
                .lease_keep_alive(request_stream)
                .await
        };
        let mut responses = match self.shared.wait_for_response(open_stream).await {
            Ok(responses) => responses.into_inner(),
            Err(error) => {
                self.results.count_errors(error.kind(), 1);
                return self;
            }
        };

        let mut renewals = 0;
        while self.shared.try_start_op(self.shared.total_renewals) {
            // The first request was queued before the stream was opened.
            if renewals > 0 {
                let id = self.lease_ids[renewals % self.lease_ids.len()];
                started = Instant::now();
                if requests.try_send(LeaseKeepAliveRequest { id }).is_err() {
                    self.results.count_errors("connection lost", 1);
                    break;
                }
            }

            let response = async {
                let response = responses.message().await?;
                response.ok_or_else(|| Status::unavailable("the server ended the stream"))
            };
            match self.shared.wait_for_response(response).await {
                Ok(response) if response.ttl > 0 => self.latencies.record(started.elapsed()),
                Ok(_) => self.results.count_errors("lease lost", 1),
                Err(error) => {
                    self.results.count_errors(error.kind(), 1);
                    break;
                }
            }
            renewals += 1;
        }
        self
    }

    /// Revokes all leases of the worker. It does not use `try_start_op`, so that it also cleans
    /// up after Ctrl-C.
    async fn revoke(mut self) -> Worker {
        for id in std::mem::take(&mut self.lease_ids) {
            self.shared.started_ops.fetch_add(1, Ordering::Relaxed);
            let response = async {
                self.lease_client()
                    .await?
                    .lease_revoke(LeaseRevokeRequest { id })
                    .await
            };
            if self.shared.wait_for_response(response).await.is_err() {
                revoke_with_failover(&self.shared.client, id, &mut self.results).await;
            }
        }
        self
    }

    async fn lease_client(&self) -> Result<LeaseClient<Channel>, Status> {
        let channel = self
            .connection
            .channel()
            .await
            .map_err(|error| Status::unavailable(error.to_string()))?;

        let deadline = Instant::now() + self.shared.request_timeout;
        let channel = self
            .shared
            .auth
            .attach_token(channel, deadline)
            .await
            .map_err(|failure| Status::unavailable(failure.message))?;

        let origin = channel.origin.clone();
        Ok(LeaseClient::with_origin(channel, origin))
    }
}

//! The service `payments`: charges each order once.
//!
//! The service `orders` calls any instance over [`grpc`] for each new order. If that call is lost,
//! the order's task is still in the queue: all instances run for leader, and the leader runs the
//! tasks that are left over. If it dies or is paused for too long, another one takes over.
//!
//! Nobody pays twice, because the provider knows the ID of each order and does not charge it again.
//! An outcome is stored only if the task is unchanged, and by a leader only while it leads.
//!
//! `Documents` are JSON values under a key prefix, which a `LiveCopy` follows in memory.

pub(crate) mod grpc;

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use example_service::{Http, Problem, RequestId, Service, retry};
use http::Method;
use kv_client::{
    Breaker, BreakerRules, Client, Document, DocumentError, Documents, Error, LeaderGuard,
    LiveCopy, Transaction,
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::documents::{statuses, tasks};
use crate::provider::{Charge, Verdict};
use crate::rules::money::Cents;
use crate::rules::order::{QueuedTask, Status, Task};
use crate::token::Verifier;

/// A leader that has not renewed its lease for so long is replaced.
const LEASE_TTL_S: i64 = 3;
/// Orders that are charged at the same time.
const CONCURRENT_CHARGES_MAX: usize = 32;
/// How long the provider may take.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the provider is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long the leader leaves a task to the call from `orders`, or to staff.
const LEADER_DELAY: Duration = Duration::from_secs(2);

/// Flags of the service.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// The payment provider
    #[arg(
        long,
        env = "PROVIDER",
        value_name = "URL",
        default_value = "http://127.0.0.1:3900"
    )]
    pub(crate) provider: String,
    /// Leave paid orders to staff, instead of shipping them after two seconds
    #[arg(long, env = "MANUAL_SHIPPING")]
    pub(crate) manual_shipping: bool,
}

/// Runs the service.
pub(crate) async fn run(mut service: Service, args: Args) -> anyhow::Result<()> {
    let payments = Arc::new(Payments {
        statuses: statuses(&service.store),
        tasks: tasks(&service.store),
        store: service.store.clone(),
        host: service.host.clone(),
        manual_shipping: args.manual_shipping,
        verifier: Verifier::watch(&service),
        provider: Http::new(&args.provider, CHARGE_TIMEOUT),
        breaker: Mutex::new(Breaker::new(BreakerRules::default())),
        charge_permits: Semaphore::new(CONCURRENT_CHARGES_MAX),
    });

    let campaign_forever = async {
        loop {
            retry("lead", || payments.run_as_leader()).await;
        }
    };
    // Unlike the protocol `grpc`, this keeps `/readyz` as the health check.
    service.protocol = Some("http2");
    let router = grpc::router(Arc::clone(&payments));
    tokio::select! {
        served = service.serve(&[grpc::SERVICE_PATH], router) => served,
        () = campaign_forever => Ok(()),
    }
}

struct Payments {
    store: Client,
    statuses: Documents<Status>,
    tasks: Documents<QueuedTask>,
    host: String,
    manual_shipping: bool,
    verifier: Verifier,
    provider: Http,
    /// A circuit breaker, which pauses the calls to a failing provider.
    breaker: Mutex<Breaker>,
    /// Limits how many charges run at the same time.
    charge_permits: Semaphore,
}

impl Payments {
    /// Charges the order `USER/ORDER`, or returns the verdict that it already has.
    async fn pay(&self, order: &str) -> Result<Verdict, Problem> {
        if let Some(task) = self.tasks.get(order).await? {
            return Ok(match task.value.task {
                Task::Charge { amount } => {
                    let transaction = self.store.transaction();
                    self.settle(&task, amount, &transaction).await
                }
                Task::Ship => Verdict::Approved,
                Task::Return => Verdict::Declined,
            });
        }

        match self.statuses.get(order).await?.map(|status| status.value) {
            Some(Status::Paid | Status::Shipped) => Ok(Verdict::Approved),
            Some(Status::Cancelled) => Ok(Verdict::Declined),
            // A new order without a task was placed between the two reads, after this call.
            Some(Status::New) | None => Err(Problem::not_found("such order")),
        }
    }

    /// Campaigns for leadership, and then processes tasks until it is lost.
    async fn run_as_leader(self: &Arc<Self>) -> Result<(), Error> {
        let election = self.store.election("shop/payments-leader");
        let election = election.with_ttl(LEASE_TTL_S);
        let leader = election.campaign(&self.host).await?;
        tracing::info!(leader = self.host, "leads");

        tokio::select! {
            () = self.process_tasks(&leader) => {}
            loss = leader.lost() => tracing::warn!(%loss, "no longer leads"),
        }
        Ok(())
    }

    /// Starts a worker for each queued task. Dropping the future aborts all workers.
    async fn process_tasks(self: &Arc<Self>, leader: &LeaderGuard) {
        let fenced = self.store.transaction().when(leader.is_current());
        let mut queue = self.tasks.live_copy_in_background();
        // Tasks are tracked by revision, because one order has several tasks in sequence.
        let mut started_revisions = HashSet::new();
        let mut workers = JoinSet::new();

        loop {
            let queued = queue.documents().unwrap_or_default();
            let due: Vec<_> = queued
                .values()
                .filter(|task| self.is_due(task.value.task))
                .collect();
            for task in &due {
                if !started_revisions.contains(&task.revision) {
                    let worker = Arc::clone(self).process_task(
                        (*task).clone(),
                        queue.clone(),
                        fenced.clone(),
                    );
                    // The worker logs and sends the ID of the request that placed the order.
                    workers.spawn(RequestId::scope(task.value.request_id.clone(), worker));
                }
            }
            started_revisions = due.iter().map(|task| task.revision).collect();

            tokio::select! {
                // The copy logs its own problems.
                _ = queue.changed() => {}
                Some(_) = workers.join_next() => {}
            }
        }
    }

    /// Whether the leader runs this task. The service `orders` returns goods to the stock.
    fn is_due(&self, task: Task) -> bool {
        matches!(task, Task::Charge { .. }) || (task == Task::Ship && !self.manual_shipping)
    }

    /// Runs one task as the leader, unless someone else does it first.
    async fn process_task(
        self: Arc<Self>,
        task: Document<QueuedTask>,
        queue: LiveCopy<QueuedTask>,
        fenced: Transaction,
    ) {
        tokio::time::sleep(LEADER_DELAY).await;
        if queue.documents().unwrap_or_default().get(&task.name) != Some(&task) {
            return;
        }

        if let Task::Charge { amount } = task.value.task {
            self.settle(&task, amount, &fenced).await;
        } else {
            let next_task = None;
            self.finish(&task, &fenced, Some(Status::Shipped), next_task)
                .await;
        }
    }

    /// Charges an order, and stores the outcome under the conditions of `base`.
    async fn settle(
        &self,
        task: &Document<QueuedTask>,
        amount: Cents,
        base: &Transaction,
    ) -> Verdict {
        let verdict = self.charge(&task.name, amount).await;
        let (status, next_task) = match verdict {
            Verdict::Approved => (Some(Status::Paid), Task::Ship),
            // The service `orders` restocks the goods, and then cancels the order.
            Verdict::Declined => (None, Task::Return),
        };
        self.finish(task, base, status, Some(next_task)).await;
        verdict
    }

    /// Stores the outcome of a task, unless it is already stored or a condition of `base` fails.
    /// `status` is `None` for a declined payment, which leaves the status as it is. `next` replaces
    /// the task, and is `None` if the order needs no more work.
    async fn finish(
        &self,
        task: &Document<QueuedTask>,
        base: &Transaction,
        status: Option<Status>,
        next: Option<Task>,
    ) {
        let order = &task.name;
        let store_outcome = || async move {
            let mut transaction =
                base.clone()
                    .when(self.tasks.unchanged(task))
                    .change(match next {
                        Some(next) => self.tasks.put(order, &QueuedTask::new(next))?,
                        None => self.tasks.remove(order),
                    });
            if let Some(status) = status {
                transaction = transaction.change(self.statuses.put(order, &status)?);
            }

            match (transaction.commit().await, status) {
                (Ok(_), Some(status)) => tracing::info!(order, "{status}"),
                (Ok(_), None) => tracing::info!(order, "declined"),
                (Err(Error::ConditionFailed { .. }), _) => {
                    tracing::info!(
                        order,
                        "this step is already stored, or left to the next leader"
                    );
                }
                (Err(error), _) => return Err(DocumentError::Store(error)),
            }
            Ok(())
        };
        retry(&format!("store the status of {order}"), store_outcome).await;
    }

    /// Retries the charge until the provider approves or declines it. The provider deduplicates
    /// charges by order.
    async fn charge(&self, order: &str, amount: Cents) -> Verdict {
        // The semaphore is never closed.
        let _permit = self.charge_permits.acquire().await;
        loop {
            if self.breaker.lock().admits(Instant::now()) {
                match self.try_charge(order, amount).await {
                    Ok(verdict) => {
                        self.breaker.lock().succeeded();
                        return verdict;
                    }
                    Err(error) => {
                        self.breaker.lock().failed(Instant::now());
                        tracing::warn!(order, %error, "not charged yet");
                    }
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    async fn try_charge(&self, order: &str, amount: Cents) -> anyhow::Result<Verdict> {
        let charge = Charge {
            order_id: order.to_owned(),
            amount,
        };
        let request = self.provider.request(Method::POST, "/charges");
        let response = self
            .provider
            .send(request, serde_json::to_vec(&charge)?)
            .await?;

        anyhow::ensure!(response.status().is_success(), "{}", response.status());
        Ok(serde_json::from_slice(response.body())?)
    }
}

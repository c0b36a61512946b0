//! The service `payments`: charges each order once, and has it shipped.
//!
//! All instances run for leader, and the leader runs the queued tasks. If it dies or is paused for
//! too long, another one takes over. Two things make sure that nobody pays twice: the provider
//! knows the ID of each order and does not charge it again, and a leader can only write to the
//! store while it leads.
//!
//! `Documents` are JSON values under a key prefix, which `mirror` follows in memory.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use example_service::{Http, RequestId, Service, retry};
use http::Method;
use kv_client::{Breaker, BreakerRules, Client, Document, Documents, Leadership};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::documents::{statuses, tasks};
use crate::provider::{Charge, Verdict};
use crate::rules::money::Cents;
use crate::rules::order::{QueuedTask, Status, Task};

/// A leader that has not renewed its lease for so long is replaced.
const LEASE_TTL_S: i64 = 3;
/// Orders that are charged at the same time.
const CONCURRENT_CHARGES_MAX: usize = 32;
/// How long the provider may take.
const CHARGE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the provider is asked again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long packing takes in this example.
const PACKING_TIME: Duration = Duration::from_secs(2);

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
}

/// Runs the service.
pub(crate) async fn run(service: Service, args: Args) -> anyhow::Result<()> {
    let payments = Arc::new(Payments {
        statuses: statuses(&service.store),
        tasks: tasks(&service.store),
        store: service.store.clone(),
        host: service.host.clone(),
        provider: Http::new(&args.provider, CHARGE_TIMEOUT),
        breaker: Mutex::new(Breaker::new(BreakerRules::default())),
        charge_permits: Semaphore::new(CONCURRENT_CHARGES_MAX),
    });

    let campaign_forever = async {
        loop {
            retry("lead", || payments.run_as_leader()).await;
        }
    };
    // The service has no routes, and serves only its health check.
    tokio::select! {
        served = service.serve(&[], Router::new()) => served,
        () = campaign_forever => Ok(()),
    }
}

struct Payments {
    store: Client,
    statuses: Documents<Status>,
    tasks: Documents<QueuedTask>,
    host: String,
    provider: Http,
    /// A circuit breaker, which pauses the calls to a failing provider.
    breaker: Mutex<Breaker>,
    /// Limits how many charges run at the same time.
    charge_permits: Semaphore,
}

impl Payments {
    /// Campaigns for leadership, and then processes tasks until the lease is lost.
    async fn run_as_leader(self: &Arc<Self>) -> Result<(), kv_client::Error> {
        let lease = self.store.lease(LEASE_TTL_S).await?;
        let leadership = self
            .store
            .campaign(&lease, b"shop/payments-leader", self.host.clone().into())
            .await?;
        tracing::info!(leader = self.host, "leads");

        tokio::select! {
            () = self.process_tasks(Arc::new(leadership)) => {}
            loss = lease.lost() => tracing::warn!(%loss, "no longer leads"),
        }
        Ok(())
    }

    /// Starts a worker for each queued task. Dropping the future aborts all workers.
    async fn process_tasks(self: &Arc<Self>, leadership: Arc<Leadership>) {
        let mut tasks = self.tasks.mirror();
        let mut queued = tasks.changed().await;
        // Tasks are tracked by revision, because one order has several tasks in sequence.
        let mut started_revisions = HashSet::new();
        let mut workers = JoinSet::new();

        loop {
            let queued_revisions: HashSet<i64> =
                queued.values().map(|task| task.revision).collect();
            started_revisions.retain(|revision| queued_revisions.contains(revision));

            // Returning goods to the stock is left to the service `orders`.
            for task in queued
                .values()
                .filter(|task| task.value.task != Task::Return)
            {
                if started_revisions.insert(task.revision) {
                    let payments = Arc::clone(self);
                    let leadership = Arc::clone(&leadership);
                    let id = task.value.request_id.clone();
                    let task = task.clone();
                    let processing = async move { payments.process_task(&task, &leadership).await };
                    // The worker logs and sends the ID of the request that placed the order.
                    workers.spawn(RequestId::scope(id, processing));
                }
            }

            tokio::select! {
                changed = tasks.changed() => queued = changed,
                Some(_) = workers.join_next() => {}
            }
        }
    }

    /// Runs one task and stores its outcome, retrying until both succeed.
    async fn process_task(&self, task: &Document<QueuedTask>, leadership: &Leadership) {
        let (new_status, next_task) = match task.value.task {
            Task::Charge { amount } => match self.charge(&task.name, amount).await {
                Verdict::Approved => (Some(Status::Paid), Some(Task::Ship)),
                // The service `orders` restocks the goods, and then cancels the order.
                Verdict::Declined => (None, Some(Task::Return)),
            },
            Task::Ship => {
                tokio::time::sleep(PACKING_TIME).await;
                (Some(Status::Shipped), None)
            }
            Task::Return => return,
        };

        let action = format!("store the status of {}", task.name);
        retry(&action, || {
            self.store_outcome(task, leadership, new_status, next_task)
        })
        .await;
    }

    /// Stores the outcome of a task, unless it is already stored or this instance no longer leads.
    /// `status` is `None` for a declined payment, which leaves the status as it is. `next` replaces
    /// the task, and is `None` if the order needs no more work.
    async fn store_outcome(
        &self,
        task: &Document<QueuedTask>,
        leadership: &Leadership,
        status: Option<Status>,
        next: Option<Task>,
    ) -> Result<(), kv_client::DocumentError> {
        let conditions = vec![leadership.is_current(), self.tasks.unchanged(task)];
        let mut changes = vec![match next {
            Some(next) => self.tasks.put(&task.name, &QueuedTask::new(next))?,
            None => self.tasks.remove(&task.name),
        }];
        if let Some(status) = status {
            changes.push(self.statuses.put(&task.name, &status)?);
        }

        let order = &task.name;
        let revision = self.store.change_if(conditions, changes).await?;
        match (revision, status) {
            (Some(_), Some(status)) => tracing::info!(order, "{status}"),
            (Some(_), None) => tracing::info!(order, "declined"),
            (None, _) => tracing::info!(
                order,
                "this step is already stored, or left to the next leader"
            ),
        }
        Ok(())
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

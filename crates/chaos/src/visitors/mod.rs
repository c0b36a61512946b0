//! Simulated users ("visitors") of the site, which is the example web app behind the balancer. They
//! register names through its form, and follow its live list, a page that streams new names.
//!
//! Their observations form a [`SiteHistory`], which is saved and is the only input of the checks.
//! Real users may use the site at the same time, so the run picks random names, and neither records
//! nor removes any others.

mod browser;
mod checks;
mod history;
mod live_list;
mod outages;
mod page;
mod shares;
mod stats;
mod stored;
mod visitor;

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use anyhow::Context;
use kv_process::errln;
use reqwest::Url;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::cluster::{Cluster, retry};
use crate::workload::Recorder;
pub(crate) use checks::check;
use history::{ListUpdate, RequestShares, StoredNames, Visit};
pub(crate) use history::{SiteHistory, VisitOutcome};
use live_list::LiveList;
use outages::OutageProbe;
pub(crate) use stats::{VisitorImpact, VisitorStats};
use visitor::Visitor;

const VISITORS: u32 = 4;
const LIVE_LISTS: usize = 2;
/// A registration and its two pages cost about this many operations of the store.
const OPERATIONS_PER_NAME: u32 = 10;
const NAMES_PER_S_MAX: u32 = 5;
/// Timeout for each step at the end of a run, when all faults have been undone.
const FINISH_TIMEOUT: Duration = Duration::from_secs(60);

/// The running visitors.
pub(crate) struct Visitors {
    home_url: Url,
    /// When visitors who are still waiting give up; `None` until the run ends.
    deadline: watch::Sender<Option<Instant>>,
    visitor_tasks: JoinSet<Vec<Visit>>,
    /// The tasks that write to `lists` and `outages`.
    observers: JoinSet<()>,
    lists: Vec<watch::Receiver<Vec<ListUpdate>>>,
    outages: watch::Receiver<Vec<Range<u64>>>,
}

impl Visitors {
    /// Starts visitors of the form at this URL, whose load on the store stays within about
    /// `ops_per_s`. The recorder serves only as the clock of the run.
    pub(crate) fn start(
        form_url: &str,
        ops_per_s: u32,
        clock: &Recorder,
    ) -> anyhow::Result<Visitors> {
        let home_url = Url::parse(form_url)?;
        let http = browser::http_client_builder().build()?;

        let mut observers = JoinSet::new();
        let (sender, outages) = watch::channel(Vec::new());
        observers.spawn(OutageProbe::new(&home_url)?.record(clock.clone(), sender));
        let mut lists = Vec::new();
        for _ in 0..LIVE_LISTS {
            let list = LiveList {
                http: http.clone(),
                home_url: home_url.clone(),
                updates: watch::Sender::default(),
            };
            lists.push(list.updates.subscribe());
            observers.spawn(list.follow());
        }

        let second = Duration::from_secs(1);
        // The time between two registrations of all visitors together, who take turns.
        let registration_interval =
            (second * OPERATIONS_PER_NAME / ops_per_s.max(1)).max(second / NAMES_PER_S_MAX);
        let deadline = watch::Sender::new(None);
        let mut visitor_tasks = JoinSet::new();
        for number in 0..VISITORS {
            let visitor = Visitor {
                number,
                http: http.clone(),
                home_url: home_url.clone(),
                clock: clock.clone(),
                deadline: deadline.subscribe(),
            };
            let first_visit_at = Instant::now() + registration_interval * number;
            visitor_tasks.spawn(visitor.run(first_visit_at, registration_interval * VISITORS));
        }

        Ok(Visitors {
            home_url,
            deadline,
            visitor_tasks,
            observers,
            lists,
            outages,
        })
    }

    /// Lets each visitor register a last name. Call this once all faults are undone. Otherwise the
    /// run counts as abandoned, and `finish` does not wait for the site to recover.
    pub(crate) fn begin_shutdown(&self) {
        self.deadline
            .send_replace(Some(Instant::now() + FINISH_TIMEOUT));
    }

    /// Stops the visitors, completes their history with the final state, and removes their names.
    pub(crate) async fn finish(mut self, cluster: &Cluster) -> anyhow::Result<SiteHistory> {
        // Without `begin_shutdown`, the site may not have recovered, so nothing waits for it.
        let is_abandoned = self.deadline.borrow().is_none();
        if is_abandoned {
            self.deadline.send_replace(Some(Instant::now()));
        }

        let mut visits = std::mem::take(&mut self.visitor_tasks)
            .join_all()
            .await
            .concat();
        visits.sort_by_key(|visit| visit.start_ns);
        let names: BTreeSet<String> = visits.iter().map(|visit| visit.name.clone()).collect();

        let client = cluster.client()?;
        let stored = ok_or_warn(
            "read the registered names",
            stored::read(&client, &names).await,
        );
        if let Some(stored) = &stored
            && !is_abandoned
        {
            self.wait_for_lists(stored).await;
        }
        self.observers.shutdown().await;

        ok_or_warn(
            "remove the names of this run, chaos-…",
            stored::remove(&client, &names).await,
        );

        let shares = if is_abandoned {
            None
        } else {
            ok_or_warn(
                "measure the shares of the web apps",
                self.measure_shares(cluster).await,
            )
        };

        Ok(SiteHistory {
            visits,
            lists: self.list_updates_for(&names),
            outages: self.outages.borrow().clone(),
            stored,
            shares,
            is_abandoned,
        })
    }

    /// Waits until each live list has reached the revision of the newest stored name.
    async fn wait_for_lists(&mut self, stored: &StoredNames) {
        let newest_revision = stored
            .names
            .values()
            .map(|name| name.revision)
            .max()
            .unwrap_or(0);

        let deadline = Instant::now() + FINISH_TIMEOUT;
        for list in &mut self.lists {
            // A timeout is ignored here, because the checks report a list that is incomplete.
            let _ = timeout_at(
                deadline,
                list.wait_for(|updates| live_list::latest_revision(updates) >= newest_revision),
            )
            .await;
        }
    }

    /// The updates of all lists, restricted to the rows for `names`.
    fn list_updates_for(&self, names: &BTreeSet<String>) -> Vec<Vec<ListUpdate>> {
        let mut lists: Vec<_> = self
            .lists
            .iter()
            .map(|list| list.borrow().clone())
            .collect();
        for update in lists.iter_mut().flatten() {
            update.rows.retain(|row| names.contains(&row.name));
        }
        lists
    }

    /// Measures which share of the requests the balancer sends to each web app.
    async fn measure_shares(&self, cluster: &Cluster) -> anyhow::Result<Vec<RequestShares>> {
        let http = browser::http_client_builder().build()?;
        let stats_url = cluster
            .stats_url()
            .context("the balancer has no statistics")?;
        let hosts = cluster.web_app_names();

        timeout(
            FINISH_TIMEOUT,
            retry(|| shares::measure(&http, &self.home_url, stats_url, &hosts)),
        )
        .await?
    }
}

/// Prints why a step failed. The checks that need its result are then undecided.
fn ok_or_warn<T>(step: &str, result: anyhow::Result<T>) -> Option<T> {
    result
        .inspect_err(|error| errln!("Could not {step}: {error:#}"))
        .ok()
}

//! A simulated user of the web app, who registers one name after another.

use std::time::Duration;

use futures::future::{join, join_all};
use reqwest::{Client, Url};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

use super::browser::Browser;
use super::history::{Visit, VisitOutcome};
use super::stored::NAME_PREFIX;
use crate::workload::Recorder;

/// One in this many names is requested by two browsers at once.
const ROUNDS_PER_CONTESTED_NAME: u32 = 4;
/// The longest pause of a visitor on an overloaded machine.
const BACKOFF_MAX: Duration = Duration::from_secs(4);
/// A visitor pauses for at least this multiple of the duration of its fastest recent visit.
const BACKOFF_FACTOR: u32 = 3;
/// The number of visits that count as recent.
const RECENT_VISITS: usize = 3;

pub(super) struct Visitor {
    pub(super) number: u32,
    pub(super) http: Client,
    pub(super) home_url: Url,
    /// Serves only as the clock of the run.
    pub(super) clock: Recorder,
    /// Set when the run ends: the time at which a visitor who is still waiting gives up.
    pub(super) deadline: watch::Receiver<Option<Instant>>,
}

impl Visitor {
    /// Registers a name in every interval. The last one begins after the deadline is set, to show
    /// that the form works in the end.
    pub(super) async fn run(self, first_visit_at: Instant, interval: Duration) -> Vec<Visit> {
        let mut ticks = tokio::time::interval_at(first_visit_at, interval);
        // Keeps the visitors spread over the interval after they have all waited for the same
        // fault.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut visits = Vec::new();
        // Each visitor counts from its own number, so that they contest names in different rounds.
        for round in self.number.. {
            // Wait for the next tick and for the backoff, unless the run ends first.
            let deadline = tokio::select! {
                biased;
                deadline = self.wait_for_deadline() => Some(deadline),
                _ = join(ticks.tick(), tokio::time::sleep(backoff(&visits))) => None,
            };

            // There is no last visit if the deadline has already passed.
            if deadline.is_none_or(|deadline| Instant::now() < deadline) {
                let name = format!("{NAME_PREFIX}{:016x}", rand::random::<u64>());
                let browser_count = if round % ROUNDS_PER_CONTESTED_NAME == 0 {
                    2
                } else {
                    1
                };
                visits.extend(join_all((0..browser_count).map(|_| self.visit(&name))).await);
            }
            if deadline.is_some() {
                break;
            }
        }
        visits
    }

    async fn visit(&self, name: &str) -> Visit {
        let start_ns = self.clock.now_ns();
        let mut browser = Browser::new(&self.http, &self.home_url);
        let outcome = tokio::select! {
            outcome = browser.register(name) => Some(outcome),
            () = async { tokio::time::sleep_until(self.wait_for_deadline().await).await } => None,
        };

        Visit {
            name: name.to_owned(),
            start_ns,
            end_ns: self.clock.now_ns(),
            connection_failures: browser.connection_failures,
            outage_pages: browser.outage_pages,
            outcome: outcome.unwrap_or(VisitOutcome::Unanswered(browser.waiting_reason)),
        }
    }

    /// Waits until the deadline is set, and returns it. If its sender is gone, the deadline is now.
    async fn wait_for_deadline(&self) -> Instant {
        let mut receiver = self.deadline.clone();
        let deadline = receiver
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|deadline| *deadline);
        deadline.unwrap_or_else(Instant::now)
    }
}

/// The minimum pause before the next visit. It keeps visitors from crowding out the store's clients
/// on a slow machine. It is based on the fastest recent visit, so that one visit that a fault has
/// delayed does not cause a pause in which the visitor misses the next fault.
fn backoff(visits: &[Visit]) -> Duration {
    let recent = visits.iter().rev().take(RECENT_VISITS);
    let fastest_ns = recent
        .map(|visit| visit.end_ns - visit.start_ns)
        .min()
        .unwrap_or(0);
    (BACKOFF_FACTOR * Duration::from_nanos(fastest_ns)).min(BACKOFF_MAX)
}

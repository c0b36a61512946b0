//! Measures when the site is closed: a new connection fails, or the balancer has no web app for it.
//! Visitors come too rarely to measure that. A response that is only slow counts towards their
//! waits instead.

use std::ops::Range;
use std::time::Duration;

use reqwest::{Client, Url};
use tokio::sync::watch;

use super::browser;
use crate::workload::Recorder;

/// Pause between two requests, and thus the precision of the result.
const INTERVAL: Duration = Duration::from_millis(50);
/// Keeps a frozen web app from holding up the measurement.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Requests a page that does not need the store.
pub(super) struct Probe {
    http: Client,
    url: Url,
}

impl Probe {
    pub(super) fn new(home: &Url) -> anyhow::Result<Probe> {
        Ok(Probe {
            http: browser::http()
                .pool_max_idle_per_host(0)
                .timeout(ANSWER_WITHIN)
                .build()?,
            url: home.join("/livez")?,
        })
    }

    /// Records each period from a failed request to the next successful response, until the future
    /// is dropped.
    pub(super) async fn record(self, clock: Recorder, closures: watch::Sender<Vec<Range<u64>>>) {
        let mut was_closed = false;
        loop {
            let start_ns = clock.now_ns();
            let is_closed = match self.http.get(self.url.clone()).send().await {
                Ok(response) => !response.status().is_success(),
                Err(error) if error.is_timeout() && !error.is_connect() => was_closed,
                Err(_) => true,
            };

            closures.send_modify(|closures| match closures.last_mut() {
                Some(current) if was_closed => current.end = clock.now_ns(),
                _ if is_closed => closures.push(start_ns..clock.now_ns()),
                _ => {}
            });
            was_closed = is_closed;
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

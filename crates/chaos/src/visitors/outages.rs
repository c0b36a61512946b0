//! Measures the outages of the web app: the periods in which a new connection to the balancer
//! fails, or the balancer has no instance for it.
//!
//! This needs its own probe, because the simulated users send requests too rarely. A response that
//! is only slow is not an outage: it shows in those users' waiting times.

use std::ops::Range;
use std::time::Duration;

use reqwest::{Client, Url};
use tokio::sync::watch;

use super::browser;
use crate::workload::Recorder;

/// Pause between two requests, and thus the precision of the result.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Keeps a frozen web app from holding up the measurement.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Requests a page that does not need the store.
pub(super) struct OutageProbe {
    http: Client,
    url: Url,
}

impl OutageProbe {
    pub(super) fn new(home_url: &Url) -> anyhow::Result<OutageProbe> {
        Ok(OutageProbe {
            http: browser::http_client_builder()
                // Every request opens a new connection.
                .pool_max_idle_per_host(0)
                .timeout(REQUEST_TIMEOUT)
                .build()?,
            url: home_url.join("/livez")?,
        })
    }

    /// Records each period from a failed request to the next successful response, until the future
    /// is dropped. The recorder serves only as the clock of the run.
    pub(super) async fn record(self, clock: Recorder, outages: watch::Sender<Vec<Range<u64>>>) {
        let mut was_down = false;
        loop {
            let start_ns = clock.now_ns();
            let is_down = match self.http.get(self.url.clone()).send().await {
                Ok(response) => !response.status().is_success(),
                // A slow response on an open connection neither begins nor ends an outage.
                Err(error) if error.is_timeout() && !error.is_connect() => was_down,
                Err(_) => true,
            };

            // Extend the current outage, also by the request that ends it, or begin a new one.
            outages.send_modify(|outages| match outages.last_mut() {
                Some(current) if was_down => current.end = clock.now_ns(),
                _ if is_down => outages.push(start_ns..clock.now_ns()),
                _ => {}
            });
            was_down = is_down;
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }
}

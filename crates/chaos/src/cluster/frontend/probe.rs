//! Asks the balancer and the web apps for their state.

use std::time::Duration;

use serde::Deserialize;

/// Timeout for a request. On an overloaded machine, a server may be slow without having failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The part of the balancer's `/stats.json` that a run needs.
#[derive(Deserialize)]
struct Stats {
    pools: Vec<Pool>,
}

#[derive(Deserialize)]
struct Pool {
    backends: Vec<Backend>,
}

#[derive(Deserialize)]
struct Backend {
    address: String,
    state: String,
}

/// An HTTP client that opens a new connection for each request, so that a response shows that the
/// server accepts connections.
pub(super) struct HttpProbe(reqwest::Client);

impl HttpProbe {
    pub(super) fn new() -> anyhow::Result<HttpProbe> {
        let builder = reqwest::Client::builder()
            .no_proxy()
            .pool_max_idle_per_host(0);
        Ok(HttpProbe(builder.timeout(REQUEST_TIMEOUT).build()?))
    }

    /// The body of a successful response.
    pub(super) async fn get(&self, url: &str) -> anyhow::Result<String> {
        Ok(self
            .0
            .get(url)
            .send()
            .await?
            .error_for_status()?
            .text()
            .await?)
    }

    /// The addresses to which the balancer sends requests.
    pub(super) async fn usable_backends(&self, stats_url: &str) -> anyhow::Result<Vec<String>> {
        let stats: Stats =
            serde_json::from_str(&self.get(&format!("{stats_url}/stats.json")).await?)?;
        let backends = stats.pools.into_iter().flat_map(|pool| pool.backends);

        // A backend's circuit breaker stays half open until it gets a request, and there are no
        // requests before the load starts.
        let usable =
            backends.filter(|backend| matches!(backend.state.as_str(), "up" | "half open"));
        Ok(usable.map(|backend| backend.address).collect())
    }
}

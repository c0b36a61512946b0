//! Measures how the balancer distributes pages and forms.
//!
//! Counts over a whole run prove little: faults and failed health checks skew them, and other
//! visitors take turns too. So a short series of requests is sent one at a time, and counted by the
//! host name on each response. The series is valid if the balancer's statistics show that every web
//! app stayed up and no request was retried. Its result plays no part in that.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, ensure};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;

use super::history::RequestShares;
use super::page::Page;

/// Requests of each kind per web app.
const ROUNDS: usize = 10;
/// The balancer keeps a round-robin rotation for each path, and restarts all of them when it has
/// too many. That happens at most once in this many requests for other paths, and can shift a
/// rotation by one turn.
const REQUESTS_PER_RESTART: u64 = 100;

#[derive(Deserialize)]
struct Statistics {
    pools: Vec<Pool>,
}

#[derive(Deserialize)]
struct Pool {
    kind: String,
    /// `None` for the default pool, which has the web apps.
    route: Option<String>,
    requests: u64,
    retries: u64,
    backends: Vec<Backend>,
}

#[derive(Deserialize)]
struct Backend {
    state: String,
    /// How long the backend has been in this state.
    since_ms: u64,
}

impl Pool {
    /// The number of backends that have been up for at least this long.
    fn count_up_for(&self, uptime_ms: u128) -> usize {
        let up = self.backends.iter().filter(|backend| backend.state == "up");
        up.filter(|backend| u128::from(backend.since_ms) >= uptime_ms)
            .count()
    }
}

/// Sends one series of requests. `hosts` are the web apps that must take part.
///
/// # Errors
/// If the series is not valid.
pub(super) async fn measure(
    http: &Client,
    home_url: &Url,
    stats_url: &str,
    hosts: &[String],
) -> anyhow::Result<Vec<RequestShares>> {
    let before = fetch_web_pool(http, stats_url).await?;
    let healthy = before.count_up_for(0);
    // The series is sent even if too few are up, because a web app with a half-open circuit needs a
    // request to recover.
    let expected = healthy.max(hosts.len());

    // The balancer has a round-robin rotation for each path, and no other client requests this one.
    // The response, "Page not found", does not depend on the store.
    let unused_path = home_url.join(&format!("/chaos-{:016x}", rand::random::<u64>()))?;
    let action = home_url.join(&format!("/names?ticket={:032x}", rand::random::<u128>()))?;
    let mut pages: BTreeMap<String, u64> = hosts.iter().map(|host| (host.clone(), 0)).collect();
    let mut forms = pages.clone();

    let started = Instant::now();
    for _ in 0..ROUNDS * expected {
        send_and_count(http.get(unused_path.clone()), &mut pages).await?;
        // An empty name stores nothing, and gets a page instead of a redirect.
        send_and_count(http.post(action.clone()).form(&[("name", "")]), &mut forms).await?;
    }
    let elapsed_ms = started.elapsed().as_millis();

    ensure!(
        healthy == expected,
        "only {healthy} of {expected} web apps are up"
    );
    let after = fetch_web_pool(http, stats_url).await?;
    // The same number are up as before, and none of them came up during the series.
    let stayed_up = after.count_up_for(elapsed_ms) == healthy && after.count_up_for(0) == healthy;
    ensure!(
        stayed_up && after.retries == before.retries,
        "the health of a web app changed"
    );

    // The series itself sent a page request and a form per round and web app. Other clients also
    // use the path of the forms, so each of their requests may have advanced its rotation. The
    // rotation of the pages shifts only when the balancer restarts all rotations.
    let other_requests = after
        .requests
        .saturating_sub(before.requests + (2 * ROUNDS * healthy) as u64);
    Ok(vec![
        RequestShares {
            requests: "pages".to_owned(),
            served: pages,
            other_turns: other_requests.div_ceil(REQUESTS_PER_RESTART),
        },
        RequestShares {
            requests: "forms".to_owned(),
            served: forms,
            other_turns: other_requests,
        },
    ])
}

async fn send_and_count(
    request: RequestBuilder,
    served: &mut BTreeMap<String, u64>,
) -> anyhow::Result<()> {
    let page = Page::navigate(request).await?;
    let host = page
        .host()
        .with_context(|| format!("no web app answered: {}", page.describe()))?;
    *served.entry(host.to_owned()).or_default() += 1;
    Ok(())
}

async fn fetch_web_pool(http: &Client, stats_url: &str) -> anyhow::Result<Pool> {
    let response = http.get(format!("{stats_url}/stats.json")).send().await?;
    let statistics: Statistics = response.error_for_status()?.json().await?;
    let mut pools = statistics.pools.into_iter();
    pools
        .find(|pool| pool.kind == "web" && pool.route.is_none())
        .context("the balancer has no web apps")
}

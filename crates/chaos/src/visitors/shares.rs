//! Measures which share of page requests and form submissions the balancer sends to each web app.
//!
//! Counts over a whole run prove little: faults and failed health checks skew them, and other
//! clients advance the round robin too. A short series of requests is therefore sent one at a time,
//! and counted by the host name on each response. The series is valid if the balancer's statistics
//! show that every web app stayed up and no request was retried, however uneven the counts are.

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, ensure};
use reqwest::{Client, RequestBuilder, Url};
use serde::Deserialize;

use super::history::RequestShares;
use super::page::Page;

/// Requests of each kind per web app.
const ROUNDS: usize = 10;
/// The balancer keeps a round-robin rotation for each path, and resets all of them when it has
/// too many. That happens at most once in this many requests for other paths, and can shift a
/// rotation by one turn.
const REQUESTS_PER_ROTATION_RESET: u64 = 100;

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
    fn count_up(&self) -> usize {
        self.count_up_for(0)
    }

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
    let healthy_count = before.count_up();
    // The series is sent even if too few are up, because a web app whose circuit breaker is half
    // open needs a request to recover.
    let expected_count = healthy_count.max(hosts.len());

    // The balancer has a round-robin rotation for each path, and no other client requests this one.
    // The response, "Page not found", does not depend on the store.
    let unused_path = home_url.join(&format!("/chaos-{:016x}", rand::random::<u64>()))?;
    // `ticket` is the idempotency key of a form submission.
    let form_url = home_url.join(&format!("/names?ticket={:032x}", rand::random::<u128>()))?;
    let mut pages_by_host: BTreeMap<String, u64> =
        hosts.iter().map(|host| (host.clone(), 0)).collect();
    let mut forms_by_host = pages_by_host.clone();

    let started = Instant::now();
    for _ in 0..ROUNDS * expected_count {
        send_and_count(http.get(unused_path.clone()), &mut pages_by_host).await?;
        // An empty name stores nothing, and gets a page instead of a redirect.
        send_and_count(
            http.post(form_url.clone()).form(&[("name", "")]),
            &mut forms_by_host,
        )
        .await?;
    }
    let elapsed_ms = started.elapsed().as_millis();

    ensure!(
        healthy_count == expected_count,
        "only {healthy_count} of {expected_count} web apps are up"
    );
    let after = fetch_web_pool(http, stats_url).await?;
    // The same number are up as before, and none of them came up during the series.
    let stayed_up =
        after.count_up_for(elapsed_ms) == healthy_count && after.count_up() == healthy_count;
    ensure!(
        stayed_up && after.retries == before.retries,
        "the health of a web app changed"
    );

    // The series itself sent a page request and a form per round and web app.
    let own_requests = (2 * ROUNDS * healthy_count) as u64;
    let other_requests = after
        .requests
        .saturating_sub(before.requests + own_requests);
    // `other_turns` bounds how often other clients can have advanced a rotation. They also use the
    // path of the forms, so each of their requests counts there. The rotation of the pages shifts
    // only when the balancer resets all rotations.
    Ok(vec![
        RequestShares {
            requests: "pages".to_owned(),
            served: pages_by_host,
            other_turns: other_requests.div_ceil(REQUESTS_PER_ROTATION_RESET),
        },
        RequestShares {
            requests: "forms".to_owned(),
            served: forms_by_host,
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

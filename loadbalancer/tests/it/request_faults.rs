//! A request that is slow, fails or crashes its server does not take a service down.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use http::Response;
use loadbalancer::{Kind, State};

use crate::retry::hangs_up;
use crate::support::*;

/// A server whose pages below `/slow`, `/error` and `/crash` fail in these ways.
async fn site() -> TestBackend {
    TestBackend::start(|request| async move {
        let status = match request.uri().path().split('/').nth(1) {
            Some("slow") => std::future::pending().await,
            Some("crash") => panic!("this drops the connection"),
            Some("error") => 500,
            _ => 200,
        };
        Response::builder().status(status).body(full("")).unwrap()
    })
    .await
}

async fn start(kind: Kind, sites: &[TestBackend], ejection: Duration) -> Rig {
    let mut config = config();
    config.limits.response_timeout = RESPONSE_TIMEOUT;
    // A single health check, because another one could time out when the clock skips ahead.
    config.check.interval = Duration::from_secs(3600);
    config.thresholds.eject_base = ejection;
    config.thresholds.eject_max = ejection;

    let rig = Rig::start(config).await;
    let name = if kind == Kind::Web { "apps" } else { "nodes" };
    rig.names.set(name, sites.iter().map(|site| site.addr));
    rig.until_usable(kind, sites.len()).await;
    rig
}

const LONG: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_slow_page_runs_once_and_ejects_no_instance() {
    let mut sites = [site().await, site().await];
    sites.sort_by_key(|site| site.addr);
    let rig = start(Kind::Web, &sites, LONG).await;

    for site in sites.iter().cycle().take(12) {
        assert_eq!(rig.time_out(site, get("/slow")).await.0.status(), 504);
    }
    assert_eq!(sites.each_ref().map(TestBackend::count), [6, 6]);
    assert_eq!(rig.pool(Kind::Web).usable, 2);
}

#[tokio::test]
async fn a_page_that_fails_everywhere_ejects_no_instance() {
    let sites = [site().await, site().await];
    let rig = start(Kind::Web, &sites, LONG).await;

    for (page, status) in [("error", 500), ("crash", 502)] {
        for id in 0..12 {
            assert_eq!(
                rig.http1(Kind::Web, get(&format!("/{page}/{id}")))
                    .await
                    .0
                    .status(),
                status
            );
        }
    }
    assert_eq!(rig.pool(Kind::Web).usable, 2);
}

#[tokio::test]
async fn a_read_that_crashes_its_server_reaches_two_of_four() {
    let servers = futures::future::join_all((0..4).map(|_| hangs_up())).await;
    let rig = Rig::start(config()).await;
    rig.names.set("apps", servers.iter().map(|(addr, _)| *addr));
    rig.until_usable(Kind::Web, 4).await;

    assert_eq!(rig.http1(Kind::Web, get("/")).await.0.status(), 502);
    assert_eq!(
        servers
            .iter()
            .map(|(_, count)| count.load(SeqCst))
            .sum::<usize>(),
        2
    );
}

#[tokio::test]
async fn error_responses_do_not_eject_a_node() {
    let nodes = [site().await];
    let rig = start(Kind::Node, &nodes, LONG).await;

    for page in 'a'..='f' {
        assert_eq!(
            rig.http1(Kind::Node, get(&format!("/error/{page}")))
                .await
                .0
                .status(),
            500
        );
    }
    assert_eq!(rig.pool(Kind::Node).backends[0].state, State::Up);
}

async fn serves_after_five_slow_pages(ejection: Duration, state: State) {
    let sites = [site().await];
    let rig = start(Kind::Web, &sites, ejection).await;
    for page in 'a'..='e' {
        rig.time_out(&sites[0], get(&format!("/slow/{page}"))).await;
    }
    rig.until(Kind::Web, "ejected", |pool| pool.backends[0].state == state)
        .await;

    assert_eq!(rig.http1(Kind::Web, get("/")).await.0.status(), 200);
    assert_eq!(rig.pool(Kind::Web).backends[0].state, State::Up);
}

#[tokio::test]
async fn an_ejected_instance_serves_if_it_is_the_last() {
    serves_after_five_slow_pages(LONG, State::Ejected).await;
}

#[tokio::test]
async fn an_instance_that_has_recovered_is_used_again_after_a_trial() {
    serves_after_five_slow_pages(Duration::from_millis(50), State::HalfOpen).await;
}

#[tokio::test]
async fn the_circuit_opens_if_no_instance_accepts_connections() {
    for (ejection, state, metric) in [
        (LONG, State::Ejected, "open"),
        (Duration::from_millis(50), State::HalfOpen, "half_open"),
    ] {
        let sites = [site().await];
        let rig = start(Kind::Web, &sites, ejection).await;
        sites[0].kill();

        let (response, _) = rig.http1(Kind::Web, get("/")).await;
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["retry-after"], "1");

        rig.until(Kind::Web, "ejected", |pool| pool.backends[0].state == state)
            .await;
        let (_, metrics) = http1(rig.balancer.stats_addr(), get("/metrics")).await;
        assert!(
            metrics.contains(&format!("quorate_lb_circuit_{metric}{{pool=\"web\"}} 1")),
            "{metrics}"
        );
    }
}

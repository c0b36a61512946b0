//! A request that is slow, fails or crashes its server does not take a service down.
//!
//! The balancer *ejects* a failing backend: it avoids it for a while, and then tries it again
//! (`HalfOpen`). It finds web apps and nodes by resolving the names `apps` and `nodes`.

use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use http::Response;
use loadbalancer::{Kind, State};

use crate::retry::start_closing_server;
use crate::support::*;

/// Starts a backend that never responds below `/slow`, returns 500 below `/error`, and drops the
/// connection below `/crash`.
async fn start_faulty_backend() -> TestBackend {
    TestBackend::start(|request| async move {
        let status = match request.uri().path().split('/').nth(1) {
            Some("slow") => std::future::pending().await,
            Some("crash") => panic!("this drops the connection"),
            Some("error") => 500,
            _ => 200,
        };
        Response::builder()
            .status(status)
            .body(full_body(""))
            .unwrap()
    })
    .await
}

async fn start_balancer(kind: Kind, backends: &[TestBackend], ejection_time: Duration) -> Fixture {
    let mut settings = test_settings();
    settings.limits.response_timeout = RESPONSE_TIMEOUT;
    // A single health check, because another one could time out when the clock skips ahead.
    settings.check.interval = Duration::from_secs(3600);
    settings.thresholds.eject_base = ejection_time;
    settings.thresholds.eject_max = ejection_time;

    let fixture = Fixture::start(settings).await;
    let name = if kind == Kind::Web { "apps" } else { "nodes" };
    fixture
        .resolver
        .set(name, backends.iter().map(|backend| backend.addr));
    fixture.wait_until_usable(kind, backends.len()).await;
    fixture
}

const LONG_EJECTION: Duration = Duration::from_secs(600);

#[tokio::test]
async fn a_slow_page_runs_once_and_ejects_no_instance() {
    let mut backends = [start_faulty_backend().await, start_faulty_backend().await];
    // Round-robin follows the order of the addresses.
    backends.sort_by_key(|backend| backend.addr);
    let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;

    // Each backend times out six times. Five failures would eject it, if they all counted.
    for backend in backends.iter().cycle().take(12) {
        let (response, _) = fixture
            .send_and_time_out(backend, get_request("/slow"))
            .await;
        assert_eq!(response.status(), 504);
    }
    assert_eq!(backends.each_ref().map(TestBackend::request_count), [6, 6]);
    assert_eq!(fixture.pool(Kind::Web).usable, 2);
}

#[tokio::test]
async fn a_page_that_fails_everywhere_ejects_no_instance() {
    let backends = [start_faulty_backend().await, start_faulty_backend().await];
    let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;

    for (page, status) in [("error", 500), ("crash", 502)] {
        for id in 0..12 {
            assert_eq!(
                fixture
                    .http1_status(Kind::Web, get_request(&format!("/{page}/{id}")))
                    .await,
                status
            );
        }
    }
    assert_eq!(fixture.pool(Kind::Web).usable, 2);
}

#[tokio::test]
async fn different_pages_that_fail_everywhere_eject_no_instance() {
    let backends = [start_faulty_backend().await, start_faulty_backend().await];
    let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;

    for page in 'a'..='z' {
        let request = get_request(&format!("/error/{page}"));
        assert_eq!(fixture.http1_status(Kind::Web, request).await, 500);
    }
    assert_eq!(fixture.pool(Kind::Web).usable, 2);
}

async fn start_two_broken_and_one_healthy() -> [TestBackend; 3] {
    let respond_with_error =
        |_| async { Response::builder().status(500).body(full_body("")).unwrap() };
    [
        TestBackend::start(respond_with_error).await,
        TestBackend::start(respond_with_error).await,
        TestBackend::echo("healthy").await,
    ]
}

#[tokio::test]
async fn broken_instances_are_ejected_if_a_client_cycles_through_pages() {
    for page_count in [2, 3, 4] {
        let backends = start_two_broken_and_one_healthy().await;
        let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;

        // This is enough in every order of the instances.
        for page in ('a'..='z').take(page_count).cycle().take(36) {
            let request = get_request(&format!("/{page}"));
            fixture.send_http1(Kind::Web, request).await;
        }

        let states = backends
            .each_ref()
            .map(|backend| fixture.backend(Kind::Web, backend.addr).unwrap().state);
        let expected = [State::Ejected, State::Ejected, State::Up];
        assert_eq!(states, expected, "{page_count} pages");
    }
}

#[tokio::test]
async fn all_broken_instances_are_ejected_even_if_their_turns_are_consecutive() {
    let backends = start_two_broken_and_one_healthy().await;
    let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;

    // Five rounds over three instances eject the first, and at most six over two the second.
    for page in ('a'..='z').chain(['A']) {
        fixture
            .send_http1(Kind::Web, get_request(&format!("/{page}")))
            .await;
    }
    let states = backends
        .each_ref()
        .map(|backend| fixture.backend(Kind::Web, backend.addr).unwrap().state);
    assert_eq!(states, [State::Ejected, State::Ejected, State::Up]);
}

#[tokio::test]
async fn read_that_crashes_its_server_is_retried_only_once() {
    let servers = futures::future::join_all((0..4).map(|_| start_closing_server())).await;
    let fixture = Fixture::start(test_settings()).await;
    fixture
        .resolver
        .set("apps", servers.iter().map(|(addr, _)| *addr));
    fixture.wait_until_usable(Kind::Web, 4).await;

    assert_eq!(fixture.http1_status(Kind::Web, get_request("/")).await, 502);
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
    let nodes = [start_faulty_backend().await];
    let fixture = start_balancer(Kind::Node, &nodes, LONG_EJECTION).await;

    // More than the five failures that eject a web app, each on another page.
    for page in 'a'..='f' {
        assert_eq!(
            fixture
                .http1_status(Kind::Node, get_request(&format!("/error/{page}")))
                .await,
            500
        );
    }
    assert_eq!(fixture.pool(Kind::Node).backends[0].state, State::Up);
}

/// Makes the only backend time out five times, waits until it is in `state_before_recovery`, and
/// checks that one successful request marks it as up again.
async fn assert_recovery_after_five_timeouts(
    ejection_time: Duration,
    state_before_recovery: State,
) {
    let backends = [start_faulty_backend().await];
    let fixture = start_balancer(Kind::Web, &backends, ejection_time).await;

    // Each request is for another page, because repeated failures of one page count only once.
    for page in 'a'..='e' {
        fixture
            .send_and_time_out(&backends[0], get_request(&format!("/slow/{page}")))
            .await;
    }
    fixture
        .wait_until(Kind::Web, "ejected", |pool| {
            pool.backends[0].state == state_before_recovery
        })
        .await;

    assert_eq!(fixture.http1_status(Kind::Web, get_request("/")).await, 200);
    assert_eq!(fixture.pool(Kind::Web).backends[0].state, State::Up);
}

#[tokio::test]
async fn an_ejected_instance_serves_if_it_is_the_last() {
    assert_recovery_after_five_timeouts(LONG_EJECTION, State::Ejected).await;
}

#[tokio::test]
async fn an_instance_that_has_recovered_is_used_again_after_a_trial() {
    assert_recovery_after_five_timeouts(Duration::from_millis(50), State::HalfOpen).await;
}

#[tokio::test]
async fn the_circuit_opens_if_no_instance_accepts_connections() {
    // The metrics report a pool whose backends are all ejected as an open circuit breaker.
    for (ejection_time, state, circuit_state) in [
        (LONG_EJECTION, State::Ejected, "open"),
        (Duration::from_millis(50), State::HalfOpen, "half_open"),
    ] {
        let backends = [start_faulty_backend().await];
        let fixture = start_balancer(Kind::Web, &backends, ejection_time).await;
        backends[0].kill();

        let (response, _) = fixture.send_http1(Kind::Web, get_request("/")).await;
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers()["retry-after"], "1");

        fixture
            .wait_until(Kind::Web, "ejected", |pool| pool.backends[0].state == state)
            .await;
        let (_, metrics) = send_http1(fixture.balancer.stats_addr(), get_request("/metrics")).await;
        assert!(
            metrics.contains(&format!(
                "quorate_lb_circuit_{circuit_state}{{pool=\"web\"}} 1"
            )),
            "{metrics}"
        );
    }
}

#[tokio::test]
async fn a_request_that_crashes_its_workers_runs_twice_even_on_reused_connections() {
    let backends = futures::future::join_all([(); 3].map(|()| start_faulty_backend())).await;
    let fixture = start_balancer(Kind::Web, &backends, LONG_EJECTION).await;
    for _ in 0..6 {
        fixture.http1_status(Kind::Web, get_request("/")).await;
    }

    let status = fixture.http1_status(Kind::Web, get_request("/crash")).await;

    assert_eq!(status, 502);
    let request_count: usize = backends.iter().map(TestBackend::request_count).sum();
    assert_eq!(request_count, 6 + 2);
}

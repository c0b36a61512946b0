//! Forms that are safe to send twice, and the error pages that browsers get.
//!
//! An instance is *frozen* if it stops answering health checks. It is *concurrent* if it declares
//! that slow requests never delay those checks.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::retry::start_closing_server;
use crate::support::*;

/// A target that declares its form safe to resend. A resent form is marked with `again=1`.
const RESENDABLE_TARGET: &str = "/names?quorate-resend=again";

fn form_request(target: &str, body: &'static str) -> Request<Body> {
    Request::post(target)
        .header("host", "balancer.test")
        .header("accept", "text/html")
        .header("content-type", "application/x-www-form-urlencoded")
        .body(full_body(body))
        .unwrap()
}

/// Responds with the target and the body of each request.
async fn start_echo_backend() -> TestBackend {
    TestBackend::start(|request| async move {
        let uri = request.uri().clone();
        let body = request.collect().await.unwrap().to_bytes();
        Response::new(full_body(format!("{uri} {}", body.escape_ascii())))
    })
    .await
}

#[tokio::test]
async fn resendable_form_is_retried_on_another_instance_with_its_marker() {
    let (closing_addr, _) = start_closing_server().await;
    let healthy = start_echo_backend().await;
    let fixture = Fixture::start(test_settings()).await;
    fixture.resolver.set("apps", [closing_addr, healthy.addr]);
    fixture.resolver.set("nodes", [closing_addr, healthy.addr]);
    fixture.wait_until_usable(Kind::Web, 2).await;
    fixture.wait_until_usable(Kind::Node, 2).await;

    // Round-robin sends one form to each backend first.
    let mut received = Vec::new();
    for _ in 0..2 {
        received.push(
            fixture
                .http1_body(Kind::Web, form_request(RESENDABLE_TARGET, "a=b"))
                .await,
        );
        fixture
            .send_http1(Kind::Node, form_request(RESENDABLE_TARGET, "a=b"))
            .await;
    }

    received.sort();
    assert_eq!(
        received,
        [
            format!("{RESENDABLE_TARGET} a=b"),
            format!("{RESENDABLE_TARGET}&again=1 a=b")
        ]
    );
    let unknown_outcomes = fixture.pool(Kind::Node).broken;
    assert_eq!(
        unknown_outcomes, 1,
        "a write to the store is never repeated"
    );
}

/// Sends a form to an instance that then freezes, and returns the body that the client gets. That
/// is "late" if the balancer has waited for the frozen instance, and the echo of the form if it has
/// resent it to the healthy one.
async fn response_after_freeze(target: &str, is_concurrent: bool) -> String {
    let resume = Arc::new(Notify::new());
    let resumed = Arc::clone(&resume);
    let frozen = TestBackend::start(move |_| {
        let resumed = Arc::clone(&resumed);
        async move {
            resumed.notified().await;
            Response::new(full_body("late"))
        }
    })
    .await;
    frozen.is_concurrent.store(is_concurrent, SeqCst);
    let healthy = start_echo_backend().await;

    let mut settings = test_settings();
    settings.check.timeout = Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    // Keep the healthy instance down until the form has reached the other one.
    healthy.readyz_status.store(503, SeqCst);
    fixture.resolver.set("apps", [frozen.addr, healthy.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    let response = tokio::spawn(http1_body(
        fixture.addr(Kind::Web),
        form_request(target, "a=b"),
    ));
    fixture
        .wait_until(Kind::Web, "the form arrives", |_| {
            frozen.request_count() == 1
        })
        .await;
    healthy.readyz_status.store(200, SeqCst);
    fixture.wait_until_usable(Kind::Web, 2).await;

    frozen.readyz_status.store(NO_RESPONSE, SeqCst);
    let failed_checks = || {
        fixture
            .backend(Kind::Web, frozen.addr)
            .unwrap()
            .checks_failed
    };
    // Two missed checks mark it down. Two more leave the balancer time to resend the form.
    let before = failed_checks();
    fixture
        .wait_until(Kind::Web, "four missed checks", |_| {
            failed_checks() >= before + 4
        })
        .await;

    resume.notify_one();
    response.await.unwrap()
}

#[tokio::test]
async fn only_resendable_forms_are_retried_and_only_if_the_frozen_instance_is_concurrent() {
    let (concurrent, sequential) = (true, false);
    let (resent, not_resendable, not_concurrent) = tokio::join!(
        response_after_freeze(RESENDABLE_TARGET, concurrent),
        response_after_freeze("/names", concurrent),
        response_after_freeze(RESENDABLE_TARGET, sequential),
    );
    assert_eq!(resent, format!("{RESENDABLE_TARGET}&again=1 a=b"));
    assert_eq!([not_resendable, not_concurrent], ["late", "late"]);
}

#[tokio::test]
async fn a_form_stays_with_a_frozen_instance_if_the_other_one_is_frozen_too() {
    let resume = CancellationToken::new();
    let mut instances = Vec::new();
    for _ in 0..2 {
        let resumed = resume.clone();
        let instance = TestBackend::start(move |_| {
            let resumed = resumed.clone();
            async move {
                resumed.cancelled().await;
                Response::new(full_body("late"))
            }
        })
        .await;
        instance.is_concurrent.store(true, SeqCst);
        instances.push(instance);
    }

    let mut settings = test_settings();
    settings.check.timeout = Duration::from_millis(500);
    let fixture = Fixture::start(settings).await;
    fixture
        .resolver
        .set("apps", instances.iter().map(|instance| instance.addr));
    fixture.wait_until_usable(Kind::Web, 2).await;

    let form = form_request(RESENDABLE_TARGET, "a=b");
    let response = tokio::spawn(http1_body(fixture.addr(Kind::Web), form));
    let request_count = || {
        instances
            .iter()
            .map(TestBackend::request_count)
            .sum::<usize>()
    };
    fixture
        .wait_until(Kind::Web, "the form arrives", |_| request_count() == 1)
        .await;

    // The idle instance freezes first. Two missed checks mark an instance down, and two more leave
    // the balancer time to resend the form.
    let mut freeze_order = Vec::from_iter(&instances);
    freeze_order.sort_by_key(|instance| instance.request_count());
    for (instance, missed_checks) in freeze_order.into_iter().zip([2, 4]) {
        let failed_checks = || {
            fixture
                .backend(Kind::Web, instance.addr)
                .unwrap()
                .checks_failed
        };
        let before = failed_checks();
        instance.readyz_status.store(NO_RESPONSE, SeqCst);
        fixture
            .wait_until(Kind::Web, "missed checks", |_| {
                failed_checks() >= before + missed_checks
            })
            .await;
    }

    resume.cancel();
    assert_eq!(response.await.unwrap(), "late");
    assert_eq!(request_count(), 1);
}

#[tokio::test]
async fn error_page_resends_only_resendable_same_site_forms() {
    let fixture = Fixture::start(test_settings()).await;
    let (addr, _) = start_closing_server().await;
    fixture.resolver.set("apps", [addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    // The field's value is `"><b> ö+&`, which the page must decode and then escape for HTML.
    let (_, page) = fixture
        .send_http1(
            Kind::Web,
            form_request(RESENDABLE_TARGET, "name=%22%3E%3Cb%3E+%C3%B6%2B%26"),
        )
        .await;
    assert!(
        page.contains(r#"action="?quorate-resend=again&amp;again=1""#),
        "{page}"
    );
    assert!(
        page.contains(r#"name="name" value="&quot;>&lt;b> ö+&amp;""#),
        "{page}"
    );

    let mut cross_site = form_request(RESENDABLE_TARGET, "a=b");
    cross_site
        .headers_mut()
        .insert("sec-fetch-site", "cross-site".parse().unwrap());
    // A form is not resent if it comes from another site, if its target does not declare it safe to
    // resend, or if it is not valid UTF-8.
    for request in [
        cross_site,
        form_request("/names", "a=b"),
        form_request(RESENDABLE_TARGET, "a=%FF"),
    ] {
        let (_, page) = fixture.send_http1(Kind::Web, request).await;
        assert!(
            !page.contains("<form") && page.contains("reload this page"),
            "{page}"
        );
    }
}

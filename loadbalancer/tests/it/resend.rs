//! Forms that are safe to send twice, and the error pages that browsers get.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt;
use loadbalancer::Kind;
use tokio::sync::Notify;

use crate::retry::hangs_up;
use crate::support::*;

const RESENDABLE: &str = "/names?quorate-resend=again";

fn form(target: &str, body: &'static str) -> Request<Body> {
    Request::post(target)
        .header("host", "balancer.test")
        .header("accept", "text/html")
        .header("content-type", "application/x-www-form-urlencoded")
        .body(full(body))
        .unwrap()
}

/// Responds with the target and the body of each request.
async fn mirror() -> TestBackend {
    TestBackend::start(|request| async move {
        let uri = request.uri().clone();
        let body = request.collect().await.unwrap().to_bytes();
        Response::new(full(format!("{uri} {}", body.escape_ascii())))
    })
    .await
}

#[tokio::test]
async fn a_declared_form_goes_to_another_instance_with_its_marker() {
    let (broken, _) = hangs_up().await;
    let healthy = mirror().await;
    let rig = Rig::start(config()).await;
    rig.names.set("apps", [broken, healthy.addr]);
    rig.names.set("nodes", [broken, healthy.addr]);
    rig.until_usable(Kind::Web, 2).await;
    rig.until_usable(Kind::Node, 2).await;

    let mut received = Vec::new();
    for _ in 0..2 {
        received.push(rig.http1(Kind::Web, form(RESENDABLE, "a=b")).await.1);
        rig.http1(Kind::Node, form(RESENDABLE, "a=b")).await;
    }
    received.sort();
    assert_eq!(
        received,
        [
            format!("{RESENDABLE} a=b"),
            format!("{RESENDABLE}&again=1 a=b")
        ]
    );
    assert_eq!(
        rig.pool(Kind::Node).broken,
        1,
        "a write to the store is never repeated"
    );
}

/// The response to a form whose instance misses its health checks, and responds only long after it
/// was marked down.
async fn response_after_freeze(target: &str, is_concurrent: bool) -> String {
    let resume = Arc::new(Notify::new());
    let resumed = Arc::clone(&resume);
    let frozen = TestBackend::start(move |_| {
        let resumed = Arc::clone(&resumed);
        async move {
            resumed.notified().await;
            Response::new(full("late"))
        }
    })
    .await;
    frozen.is_concurrent.store(is_concurrent, SeqCst);
    let healthy = mirror().await;

    let mut config = config();
    config.check.timeout = Duration::from_millis(500);
    let rig = Rig::start(config).await;
    healthy.ready.store(503, SeqCst);
    rig.names.set("apps", [frozen.addr, healthy.addr]);
    rig.until_usable(Kind::Web, 1).await;

    let response = tokio::spawn(http1(rig.addr(Kind::Web), form(target, "a=b")));
    rig.until(Kind::Web, "the form arrives", |_| frozen.count() == 1)
        .await;
    healthy.ready.store(200, SeqCst);
    rig.until_usable(Kind::Web, 2).await;

    frozen.ready.store(SILENT, SeqCst);
    let failed_checks = || rig.backend(Kind::Web, frozen.addr).unwrap().checks_failed;
    let before = failed_checks();
    rig.until(Kind::Web, "four missed checks", |_| {
        failed_checks() >= before + 4
    })
    .await;
    resume.notify_one();
    response.await.unwrap().1
}

#[tokio::test]
async fn only_a_declared_form_leaves_a_frozen_instance_and_only_a_concurrent_one() {
    let (moved, arbitrary, single_worker) = tokio::join!(
        response_after_freeze(RESENDABLE, true),
        response_after_freeze("/names", true),
        response_after_freeze(RESENDABLE, false),
    );
    assert_eq!(moved, format!("{RESENDABLE}&again=1 a=b"));
    assert_eq!([arbitrary, single_worker], ["late", "late"]);
}

#[tokio::test]
async fn the_error_page_resends_only_declared_forms_of_this_site() {
    let rig = Rig::start(config()).await;
    rig.names.set("apps", [hangs_up().await.0]);
    rig.until_usable(Kind::Web, 1).await;

    let (_, page) = rig
        .http1(
            Kind::Web,
            form(RESENDABLE, "name=%22%3E%3Cb%3E+%C3%B6%2B%26"),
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

    let mut cross_site = form(RESENDABLE, "a=b");
    cross_site
        .headers_mut()
        .insert("sec-fetch-site", "cross-site".parse().unwrap());
    for request in [cross_site, form("/names", "a=b"), form(RESENDABLE, "a=%FF")] {
        let (_, page) = rig.http1(Kind::Web, request).await;
        assert!(
            !page.contains("<form") && page.contains("reload this page"),
            "{page}"
        );
    }
}

//! Statistics, health endpoints and the access log.

use std::path::Path;
use std::sync::Arc;

use loadbalancer::{AccessLog, Format, Kind};

use crate::retry::start_closing_server;
use crate::support::*;

#[tokio::test]
async fn status_classes_include_the_balancers_own_responses() {
    let node = TestBackend::echo("a").await;
    let fixture = Fixture::with_nodes(&[&node]).await;
    let address = |kind| fixture.balancer.listen_addr(kind).unwrap();
    send_http1(address(Kind::Node), get_request("/")).await;
    // There is no web app, so the balancer answers with an error.
    send_http1(address(Kind::Web), get_request("/")).await;

    let stats_addr = fixture.balancer.stats_addr();
    let (_, json) = send_http1(stats_addr, get_request("/stats.json")).await;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    let [nodes, web] = [&json["pools"][0], &json["pools"][1]];
    assert_eq!(
        [&nodes["responses"]["2xx"], &nodes["responses"]["5xx"]],
        [1, 0]
    );
    assert_eq!([&web["responses"]["2xx"], &web["responses"]["5xx"]], [0, 1]);
    assert!(nodes["response_times"].is_object(), "{nodes}");

    let (_, page) = send_http1(stats_addr, get_request("/")).await;
    assert!(
        page.contains("<dt>5xx</dt><dd class=\"bad\">1</dd>"),
        "{page}"
    );
    assert!(!page.contains("<dt>median</dt><dd>–"), "{page}");
    let (_, metrics) = send_http1(stats_addr, get_request("/metrics")).await;
    let line = "quorate_lb_responses_total{pool=\"web\",class=\"5xx\"} 1";
    assert!(metrics.contains(line), "{metrics}");
}

#[tokio::test]
async fn page_json_and_metrics_agree() {
    let a = TestBackend::echo("a").await;
    let b = TestBackend::echo("b").await;
    let fixture = Fixture::with_nodes(&[&a, &b]).await;
    // The balancer finds its backends by resolving the host names `nodes` and `apps`.
    fixture.resolver.set("apps", [unused_addresses()[0]]);
    fixture
        .wait_until(Kind::Web, "checked", |pool| {
            pool.backends.iter().any(|b| b.checks > 2)
        })
        .await;

    let client = fixture.connect_http2().await;
    for _ in 0..6 {
        client.call("/etcdserverpb.KV/Put", "x").await;
    }
    let stats_addr = fixture.balancer.stats_addr();

    let (response, page) = send_http1(stats_addr, get_request("/")).await;
    assert_eq!(
        response.headers()["content-security-policy"],
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'"
    );
    assert!(page.contains("<noscript><meta http-equiv=\"refresh\"") && !page.contains("style=\""));
    for part in [
        &a.addr.to_string(),
        "Storage nodes",
        "/console/\">Console",
        "Web apps",
        "state up",
        "state down",
        "0 of 1",
        "connection refused",
    ] {
        assert!(page.contains(part), "{part}: {page}");
    }

    let (response, _) = send_http1(stats_addr, get_request("/style.css")).await;
    assert_eq!(response.headers()["content-type"], "text/css");

    let (_, json) = send_http1(stats_addr, get_request("/stats.json")).await;
    let json: serde_json::Value = serde_json::from_str(&json).unwrap();
    // The pool of nodes comes first, and then that of web apps.
    assert_eq!(json["pools"][0]["requests"], 6);
    assert_eq!(json["pools"][0]["backends"][0]["requests"], 3);
    assert_eq!(json["pools"][1]["backends"][0]["state"], "down");

    let (_, metrics) = send_http1(stats_addr, get_request("/metrics")).await;
    for line in [
        "quorate_lb_requests_total{pool=\"node\"} 6".to_owned(),
        format!(
            "quorate_lb_backend_requests_total{{pool=\"node\",backend=\"{}\"}} 3",
            a.addr
        ),
        format!(
            "quorate_lb_backend_up{{pool=\"node\",backend=\"{}\"}} 1",
            b.addr
        ),
        "quorate_lb_request_duration_seconds_count{pool=\"node\"} 6".to_owned(),
        "quorate_lb_usable_backends{pool=\"web\"} 0".to_owned(),
        "# TYPE quorate_lb_request_duration_seconds histogram".to_owned(),
    ] {
        assert!(
            metrics.lines().any(|actual| actual == line),
            "{line}\n{metrics}"
        );
    }
}

#[tokio::test]
async fn readyz_names_the_pools_without_backends() {
    let fixture = Fixture::start(test_settings()).await;
    let stats_addr = fixture.balancer.stats_addr();
    let (response, text) = send_http1(stats_addr, get_request("/readyz")).await;
    assert_eq!(
        (response.status().as_u16(), text.as_str()),
        (503, "no usable node backend\nno usable web backend\n")
    );

    let backend = TestBackend::echo("a").await;
    fixture.resolver.set("nodes", [backend.addr]);
    fixture.resolver.set("apps", [backend.addr]);
    fixture.wait_until_usable(Kind::Node, 1).await;
    fixture.wait_until_usable(Kind::Web, 1).await;
    assert_eq!(http1_status(stats_addr, get_request("/readyz")).await, 200);
    assert_eq!(http1_status(stats_addr, get_request("/healthz")).await, 200);

    assert_eq!(http1_status(stats_addr, get_request("/nothing")).await, 404);
    let post = http::Request::post("/").body(full_body("x")).unwrap();
    assert_eq!(http1_status(stats_addr, post).await, 405);
}

/// Waits until a JSON log has this many lines, and returns them.
async fn wait_for_log_lines(file: &Path, count: usize) -> Vec<serde_json::Value> {
    let written = async {
        loop {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            if text.lines().count() >= count {
                return text
                    .lines()
                    .map(|line| serde_json::from_str(line).unwrap())
                    .collect();
            }
            tokio::time::sleep(std::time::Duration::from_millis(2)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, written).await.unwrap()
}

#[tokio::test]
async fn requests_are_logged_with_their_trace_and_the_file_may_be_moved() {
    let trace_id = "4bf92f3577b34da6a3ce929d0e0e4736";
    // Answers with the request ID that it received.
    let app = TestBackend::start(|request: http::Request<hyper::body::Incoming>| async move {
        http::Response::new(full_body(
            request.headers()["x-request-id"].as_bytes().to_vec(),
        ))
    })
    .await;

    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    let moved = dir.path().join("access.log.1");
    let mut settings = test_settings();
    settings.access_log = Some(Arc::new(AccessLog::open(&file, Format::Json).unwrap()));
    let fixture = Fixture::start(settings).await;
    fixture.resolver.set("apps", [app.addr]);
    fixture.wait_until_usable(Kind::Web, 1).await;

    // The trace ID of a request becomes its request ID.
    let mut request = get_request("/cart?item=1");
    let traceparent = format!("00-{trace_id}-00f067aa0ba902b7-01");
    request
        .headers_mut()
        .insert("traceparent", traceparent.parse().unwrap());
    let (response, body) = fixture.send_http1(Kind::Web, request).await;
    assert_eq!(
        (&*body, &response.headers()["x-request-id"]),
        (trace_id, &trace_id.parse().unwrap())
    );

    // A request without a trace gets a generated ID.
    let (response, body) = fixture.send_http1(Kind::Web, get_request("/")).await;
    let generated_id = response.headers()["x-request-id"].to_str().unwrap();
    assert_eq!(body, generated_id);

    let logged = wait_for_log_lines(&file, 2).await;
    let first = &logged[0];
    for (field, value) in [
        ("path", serde_json::json!("/cart?item=1")),
        ("status", 200.into()),
        ("bytes", trace_id.len().into()),
        ("backend", app.addr.to_string().into()),
        ("request_id", trace_id.into()),
        ("client", "127.0.0.1".into()),
        ("complete", true.into()),
    ] {
        assert_eq!(first[field], value, "{field}: {first}");
    }
    assert_eq!(logged[1]["request_id"], generated_id);

    // As after a log rotation, the balancer must create the file again.
    std::fs::rename(&file, &moved).unwrap();
    while !file.exists() {
        fixture.send_http1(Kind::Web, get_request("/")).await;
    }
    assert!(!wait_for_log_lines(&file, 1).await.is_empty());
}

/// Both backends close the connection. A read is safe to repeat, so it is retried once.
#[tokio::test]
async fn a_request_that_fails_is_logged_with_its_last_backend() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("access.log");
    let mut settings = test_settings();
    settings.access_log = Some(Arc::new(AccessLog::open(&file, Format::Json).unwrap()));
    let fixture = Fixture::start(settings).await;
    let (first_addr, _) = start_closing_server().await;
    let (second_addr, _) = start_closing_server().await;
    let apps = [first_addr, second_addr];
    fixture.resolver.set("apps", apps);
    fixture.wait_until_usable(Kind::Web, 2).await;

    let (response, _) = fixture.send_http1(Kind::Web, get_request("/")).await;
    assert_eq!(response.status(), 502);

    let logged = wait_for_log_lines(&file, 1).await;
    let entry = &logged[0];
    assert_eq!(
        (&entry["status"], &entry["retries"]),
        (&502.into(), &1.into()),
        "{entry}"
    );
    assert!(
        apps.iter().any(|app| entry["backend"] == app.to_string()),
        "{entry}"
    );
}

//! What backends and the access log learn about clients, with and without a trusted proxy in front.

use std::sync::Arc;

use http::{Request, Response};
use kv_tls::{
    FlagNames, ServerFiles, ServerTls,
    testing::{CertAndKey, CertificateOptions, TestCa},
};
use loadbalancer::{AccessLog, Format, Kind, Settings};

use crate::support::*;

const FORWARDING_HEADERS: [(&str, &str); 8] = [
    ("x-forwarded-for", "192.0.2.1, 192.0.2.2"),
    ("x-forwarded-for", "10.0.0.2"),
    ("x-forwarded-host", "shop.test"),
    ("x-forwarded-proto", "https"),
    ("x-forwarded-prefix", "/shop"),
    ("forwarded", "for=192.0.2.2;proto=https"),
    ("x-real-ip", "192.0.2.1"),
    // Some servers treat an underscore in a header name as a hyphen.
    ("x_forwarded-for", "192.0.2.3"),
];

/// Starts a balancer whose backend responds with the headers that describe the client, in a
/// cacheable response.
async fn start_balancer(
    mut settings: Settings,
    trusted_proxies: &[&str],
) -> (Fixture, TestBackend) {
    let backend = TestBackend::start(async |request| {
        let headers = request.headers().iter();
        let lines = headers.map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        let mut lines: Vec<_> = lines
            .filter(|line| line.contains("forwarded") || line.contains("real"))
            .collect();
        lines.sort();
        let response = Response::builder().header("cache-control", "s-maxage=60");
        response.body(full_body(lines.join("\n"))).unwrap()
    })
    .await;

    settings.trusted_proxies = trusted_proxies
        .iter()
        .map(|range| range.parse().unwrap())
        .collect();
    let fixture = Fixture::start(settings).await;

    for (name, kind) in [("apps", Kind::Web), ("nodes", Kind::Node)] {
        fixture.resolver.set(name, [backend.addr]);
        fixture.wait_until_usable(kind, 1).await;
    }
    (fixture, backend)
}

fn request_with_headers(headers: &[(&'static str, &str)]) -> Request<Body> {
    let mut request = get_request("/");
    for (name, value) in headers {
        request.headers_mut().append(*name, value.parse().unwrap());
    }
    request
}

#[tokio::test]
async fn forwarding_headers_of_untrusted_clients_are_replaced() {
    let (fixture, _backend) = start_balancer(test_settings(), &["10.0.0.0/8"]).await;

    let (_, backend_headers) = fixture
        .send_http1(Kind::Web, request_with_headers(&FORWARDING_HEADERS))
        .await;
    assert_eq!(
        backend_headers.lines().collect::<Vec<_>>(),
        [
            "x-forwarded-for: 127.0.0.1",
            "x-forwarded-host: balancer.test",
            "x-forwarded-proto: http",
            "x-real-ip: 127.0.0.1",
        ]
    );
}

#[tokio::test]
async fn a_trusted_proxy_names_the_client() {
    let dir = tempfile::tempdir().unwrap();
    let log = dir.path().join("access.log");
    let mut settings = test_settings();
    settings.access_log = Some(Arc::new(AccessLog::open(&log, Format::Combined).unwrap()));
    let (fixture, _backend) = start_balancer(settings, &["10.0.0.0/8", "127.0.0.1"]).await;

    let (_, backend_headers) = fixture
        .send_http1(Kind::Web, request_with_headers(&FORWARDING_HEADERS))
        .await;
    assert_eq!(
        backend_headers.lines().collect::<Vec<_>>(),
        [
            "forwarded: for=192.0.2.2;proto=https, for=127.0.0.1",
            "x-forwarded-for: 192.0.2.1, 192.0.2.2, 10.0.0.2, 127.0.0.1",
            "x-forwarded-host: shop.test",
            "x-forwarded-prefix: /shop",
            "x-forwarded-proto: https",
            "x-real-ip: 192.0.2.2",
        ]
    );

    let read_log = || std::fs::read_to_string(&log).unwrap();
    fixture
        .wait_until(Kind::Web, "a line in the log", |_| {
            read_log().ends_with('\n')
        })
        .await;
    assert!(read_log().starts_with("192.0.2.2 "), "{}", read_log());

    // Nodes limit logins by the last address in the header, so they get only the client's.
    let (_, backend_headers) = fixture
        .send_http1(Kind::Node, request_with_headers(&FORWARDING_HEADERS))
        .await;
    assert!(
        backend_headers.starts_with("x-forwarded-for: 192.0.2.2\n"),
        "{backend_headers}"
    );
}

#[tokio::test]
async fn cache_key_includes_forwarded_host_scheme_and_prefix() {
    let (fixture, _backend) = start_balancer(test_settings(), &["127.0.0.1"]).await;

    // The requests are sent in order, and each is a hit if an earlier one had the same cache key.
    // Only responses from the cache have an `Age` header.
    for (name, value, is_hit) in [
        ("x-forwarded-for", "192.0.2.1", false),
        ("x-forwarded-for", "192.0.2.2", true),
        ("forwarded", "for=192.0.2.2", true),
        ("x-forwarded-proto", "https", false),
        ("x-forwarded-proto", "https", true),
        ("x-forwarded-host", "shop.test", false),
        ("x-forwarded-prefix", "/shop", false),
        ("forwarded", "for=192.0.2.2;host=other.test", false),
    ] {
        let (response, _) = fixture
            .send_http1(Kind::Web, request_with_headers(&[(name, value)]))
            .await;
        assert_eq!(
            response.headers().contains_key("age"),
            is_hit,
            "{name}: {value}"
        );
    }
}

#[tokio::test]
async fn a_client_is_redirected_unless_it_has_used_https_with_the_proxy() {
    let dir = tempfile::tempdir().unwrap();
    let CertAndKey { cert, key } =
        TestCa::new(dir.path(), "ca").issue("balancer", CertificateOptions::default());
    let files = ServerFiles {
        cert,
        key,
        trusted_ca: None,
        allowed: Default::default(),
        protocols: Default::default(),
        // The names that error messages use for these files.
        flags: FlagNames {
            cert: "--cert",
            key: "--key",
            ca: "--ca",
            client_auth: "",
        },
    };

    let mut settings = test_settings();
    settings.web.as_mut().unwrap().tls = Some(ServerTls::load(files).unwrap());
    let (fixture, _backend) = start_balancer(settings, &["127.0.0.1"]).await;

    assert_eq!(
        fixture
            .http1_status(Kind::Web, request_with_headers(&FORWARDING_HEADERS))
            .await,
        200
    );

    let plain_http_request = request_with_headers(&[
        ("x-forwarded-proto", "http"),
        ("x-forwarded-host", "shop.test"),
    ]);
    let (response, _) = fixture.send_http1(Kind::Web, plain_http_request).await;
    assert_eq!(response.headers()["location"], "https://shop.test/");
}

#[tokio::test]
async fn a_loop_is_detected_after_a_proxy_has_joined_the_lines_of_its_header() {
    let app = TestBackend::start(|request| async move {
        let id = request.headers()["cdn-loop"].as_bytes().to_vec();
        http::Response::new(full_body(id))
    })
    .await;
    let fixture = Fixture::with_apps(&[&app]).await;
    let id = fixture.http1_body(Kind::Web, get_request("/")).await;

    let mut request = get_request("/");
    let joined = format!("first, {id}, last; note=\"köln\"").into_bytes();
    request
        .headers_mut()
        .insert("cdn-loop", joined.try_into().unwrap());

    assert_eq!(fixture.http1_status(Kind::Web, request).await, 508);
}

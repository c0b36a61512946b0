//! What backends and the access log learn about clients, with and without a trusted proxy in front.

use std::sync::Arc;

use http::{Request, Response};
use kv_tls::testing::{Authority, Pair, Wanted};
use kv_tls::{Flags, ServerFiles, ServerTls};
use loadbalancer::cli::Options;
use loadbalancer::{AccessLog, Balancer, Config, Format, Kind};

use crate::support::*;

const CLAIMS: [(&str, &str); 8] = [
    ("x-forwarded-for", "192.0.2.1, 192.0.2.2"),
    ("x-forwarded-for", "10.0.0.2"),
    ("x-forwarded-host", "shop.test"),
    ("x-forwarded-proto", "https"),
    ("x-forwarded-prefix", "/shop"),
    ("forwarded", "for=192.0.2.2;proto=https"),
    ("x-real-ip", "192.0.2.1"),
    ("x_forwarded-for", "192.0.2.3"),
];

/// A balancer whose backend answers with the headers that describe the client, and lets them be
/// cached.
async fn start(config: Config, proxies: &[&str]) -> (Rig, TestBackend) {
    let backend = TestBackend::start(async |request| {
        let headers = request.headers().iter();
        let lines = headers.map(|(name, value)| format!("{name}: {}", value.to_str().unwrap()));
        let mut lines: Vec<_> = lines
            .filter(|it| it.contains("forwarded") || it.contains("real"))
            .collect();
        lines.sort();
        let response = Response::builder().header("cache-control", "s-maxage=60");
        response.body(full(lines.join("\n"))).unwrap()
    })
    .await;
    let mut options = Options::default();
    options.trusted_proxies = proxies.iter().map(|range| range.parse().unwrap()).collect();
    let names = Names::default();
    let balancer = Balancer::start_with(config, &options, Arc::new(names.clone()));
    let balancer = balancer.await.unwrap();
    let rig = Rig { balancer, names };
    for (name, kind) in [("apps", Kind::Web), ("nodes", Kind::Node)] {
        rig.names.set(name, [backend.addr]);
        rig.until_usable(kind, 1).await;
    }
    (rig, backend)
}

fn claiming(claims: &[(&'static str, &str)]) -> Request<Body> {
    let mut request = get("/");
    for (name, value) in claims {
        request.headers_mut().append(*name, value.parse().unwrap());
    }
    request
}

#[tokio::test]
async fn claims_of_other_clients_are_replaced() {
    let (rig, _backend) = start(config(), &["10.0.0.0/8"]).await;
    let (_, seen) = rig.http1(Kind::Web, claiming(&CLAIMS)).await;
    assert_eq!(
        seen.lines().collect::<Vec<_>>(),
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
    let folder = tempfile::tempdir().unwrap();
    let log = folder.path().join("access.log");
    let mut config = config();
    config.access_log = Some(Arc::new(AccessLog::open(&log, Format::Combined).unwrap()));
    let (rig, _backend) = start(config, &["10.0.0.0/8", "127.0.0.1"]).await;
    let (_, seen) = rig.http1(Kind::Web, claiming(&CLAIMS)).await;
    assert_eq!(
        seen.lines().collect::<Vec<_>>(),
        [
            "forwarded: for=192.0.2.2;proto=https, for=127.0.0.1",
            "x-forwarded-for: 192.0.2.1, 192.0.2.2, 10.0.0.2, 127.0.0.1",
            "x-forwarded-host: shop.test",
            "x-forwarded-prefix: /shop",
            "x-forwarded-proto: https",
            "x-real-ip: 192.0.2.2",
        ]
    );
    let logged = || std::fs::read_to_string(&log).unwrap();
    rig.until(Kind::Web, "a line in the log", |_| logged().ends_with('\n'))
        .await;
    assert!(logged().starts_with("192.0.2.2 "), "{}", logged());
    // Nodes limit logins by the last address.
    let (_, seen) = rig.http1(Kind::Node, claiming(&CLAIMS)).await;
    assert!(seen.starts_with("x-forwarded-for: 192.0.2.2\n"), "{seen}");
}

#[tokio::test]
async fn a_page_is_shared_only_within_its_site() {
    let (rig, _backend) = start(config(), &["127.0.0.1"]).await;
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
        let (response, _) = rig.http1(Kind::Web, claiming(&[(name, value)])).await;
        assert_eq!(
            response.headers().contains_key("age"),
            is_hit,
            "{name}: {value}"
        );
    }
}

#[tokio::test]
async fn a_client_is_redirected_unless_it_has_used_https_with_the_proxy() {
    let folder = tempfile::tempdir().unwrap();
    let Pair { cert, key } =
        Authority::new(folder.path(), "ca").issue("balancer", Wanted::default());
    let files = ServerFiles {
        cert,
        key,
        trusted_ca: None,
        allowed: Default::default(),
        protocols: Default::default(),
        flags: Flags {
            cert: "--cert",
            key: "--key",
            ca: "--ca",
            client_auth: "",
        },
    };
    let mut config = config();
    config.web.as_mut().unwrap().tls = Some(ServerTls::load(files).unwrap());
    let (rig, _backend) = start(config, &["127.0.0.1"]).await;
    assert_eq!(
        rig.http1(Kind::Web, claiming(&CLAIMS)).await.0.status(),
        200
    );
    let plain = claiming(&[
        ("x-forwarded-proto", "http"),
        ("x-forwarded-host", "shop.test"),
    ]);
    let (response, _) = rig.http1(Kind::Web, plain).await;
    assert_eq!(response.headers()["location"], "https://shop.test/");
}

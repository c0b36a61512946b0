//! Several services behind one port of the balancer, each at the path that it announces.
//!
//! An instance announces itself with a key `services/SERVICE/INSTANCE` in the store, whose JSON
//! value contains its address and path.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use kv_client::Client;
use kv_proto::etcdserverpb::DeleteRangeRequest;
use kv_serve::{Clients, Port, Security, Timing};
use quorate_harness::{
    BalancerPorts, Browser, Cluster, Launcher, Process, eventually, http_client_builder,
    put_eventually, reserve_ports, start_balancer,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The limit of requests in flight for each path. One client may use half of it.
const IN_FLIGHT_MAX: usize = 8;

/// Starts a service that responds to each request with its name, until the test ends. Returns its
/// URL.
pub(super) async fn start_named_service(name: &'static str) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let connections_max = 100;
    let requests_max = 100;
    // A `Port` is the HTTP server that the project's own programs use.
    let port = Port {
        security: Security::Plain,
        clients: Clients::new(connections_max, requests_max),
        timing: Timing::default(),
        window_bytes: 64 << 10,
        stop: CancellationToken::new(),
        drain_timeout: Duration::ZERO,
    };

    tokio::spawn(
        port.serve(listener, move |_| {
            move |_: Request<_>| async move {
                Response::new(Full::new(Bytes::from_static(name.as_bytes())))
            }
        }),
    );
    url
}

/// One node, and a balancer that routes HTTP requests to announced services.
pub(super) struct BalancerFixture {
    client: Client,
    /// The URL of the balancer's HTTP port.
    pub(super) address: String,
    browser: Browser,
    /// An HTTP client for the balancer's statistics and metrics.
    pub(super) stats: Browser,
    pub(super) stats_address: String,
    _cluster: Cluster,
    pub(super) balancer: Process,
}

impl BalancerFixture {
    pub(super) fn start(dir: &Path) -> BalancerFixture {
        let mut cluster = Launcher::new(1).in_dir(dir).prepare();
        cluster.start_all();
        let node = cluster.addresses();
        let first_port = reserve_ports(3);
        let [http, stats] = [1, 2].map(|offset| format!("127.0.0.1:{}", first_port + offset));

        let ports = BalancerPorts::starting_at(first_port);
        // With `--web-routes`, the balancer routes requests by the paths that services announce.
        let flags = format!("--seed {node} --web-routes --max-in-flight-per-route {IN_FLIGHT_MAX}");
        BalancerFixture {
            balancer: start_balancer("balancer", dir, ports, flags.split(' ')),
            client: cluster.client(),
            _cluster: cluster,
            browser: Browser::new(format!("http://{http}")),
            address: format!("http://{http}"),
            stats_address: format!("http://{stats}"),
            stats: Browser::new(format!("http://{stats}")),
        }
    }

    /// Announces an instance. Retries until the store is ready.
    pub(super) async fn announce(&self, key: &str, value: String) {
        put_eventually(&self.client, key, &value).await;
    }

    /// Waits until a path has this status, and `expected_text` in its response.
    pub(super) async fn wait_for_response(&self, path: &str, status: u16, expected_text: &str) {
        eventually(path, || async {
            match self.browser.page(path).await? {
                (actual, text) if actual == status && text.contains(expected_text) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_get_the_requests_for_their_paths() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());
    let storefront = start_named_service("storefront").await;
    let admin = start_named_service("admin").await;
    let intruder = start_named_service("intruder").await;
    let announcement = |url: &str, path: &str| format!(r#"{{"address":"{url}","path":"{path}"}}"#);

    // An instance that announces no path gets no requests.
    fixture
        .announce("services/inner/1", format!(r#"{{"address":"{intruder}"}}"#))
        .await;
    fixture
        .wait_for_response("/", 404, "no service has announced this path")
        .await;

    fixture
        .announce("services/storefront/1", announcement(&storefront, "/"))
        .await;
    fixture.wait_for_response("/cart", 200, "storefront").await;

    // The service's own key, which has no address, reserves paths for it.
    fixture
        .announce("services/admin", r#"{"path":["/admin"]}"#.to_owned())
        .await;
    fixture
        .announce("services/admin/1", announcement(&admin, "/admin"))
        .await;
    fixture
        .wait_for_response("/admin/items?page=2", 200, "admin")
        .await;
    fixture
        .wait_for_response("/administrator", 200, "storefront")
        .await;

    // No other service can claim a reserved path or one below it, even if the owner has no
    // instances.
    fixture
        .announce("services/intruder/1", announcement(&intruder, "/admin"))
        .await;
    fixture
        .announce(
            "services/intruder/2",
            announcement(&intruder, "/admin/login"),
        )
        .await;
    fixture
        .announce("services/intruder/3", announcement(&intruder, "/open"))
        .await;
    fixture.wait_for_response("/open", 200, "intruder").await;
    fixture.wait_for_response("/admin", 200, "admin").await;
    fixture
        .wait_for_response("/admin/login", 200, "admin")
        .await;

    let delete_request = DeleteRangeRequest {
        key: "services/admin/1".into(),
        ..DeleteRangeRequest::default()
    };
    fixture.client.delete_range(delete_request).await.unwrap();
    fixture.wait_for_response("/admin", 503, "").await;

    // The balancer never sends a request to itself. It never uses plain HTTP for an `https`
    // address.
    fixture
        .announce("services/loop/1", announcement(&fixture.address, "/loop"))
        .await;
    fixture.wait_for_response("/loop", 503, "").await;
    let https_url = storefront.replace("http:", "https:");
    fixture
        .announce("services/secure/1", announcement(&https_url, "/secure"))
        .await;
    fixture.wait_for_response("/secure", 503, "").await;
    fixture
        .announce("services/secure/1", announcement(&storefront, "/secure"))
        .await;
    fixture
        .wait_for_response("/secure", 200, "storefront")
        .await;

    // This service never responds. The browser would give up before the balancer's default timeout,
    // so a 504 proves that the announced timeout applies.
    let silent_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = silent_listener.local_addr().unwrap();
    let slow_announcement =
        format!(r#"{{"address":"http://{address}","path":"/slow","timeout":"100ms"}}"#);
    fixture.announce("services/slow/1", slow_announcement).await;
    fixture.wait_for_response("/slow", 504, "").await;

    let (_, metrics) = fixture.stats.page("/metrics").await.unwrap();
    let expected_metric =
        r#"quorate_lb_usable_backends{pool="web",service="storefront",route="/"} 1"#;
    assert!(metrics.contains(expected_metric), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_cannot_use_up_the_limit_of_a_path() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());

    // The event stream never ends, so each request stays in flight.
    let events =
        || async { Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>()) };
    let service = axum::Router::new().route("/events", axum::routing::get(events));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, service.fallback(|| async { "home" })).into_future());

    let announcement = format!(r#"{{"address":"http://{address}","path":"/"}}"#);
    fixture
        .announce("services/storefront/1", announcement)
        .await;
    fixture.wait_for_response("/", 200, "home").await;

    let greedy_client = http_client_builder()
        .local_address(IpAddr::from([127, 0, 0, 2]))
        .build()
        .unwrap();
    let mut responses = Vec::new();
    for _ in 0..IN_FLIGHT_MAX {
        responses.push(
            greedy_client
                .get(format!("{}/events", fixture.address))
                .send()
                .await
                .unwrap(),
        );
    }

    let statuses: Vec<u16> = responses
        .iter()
        .map(|response| response.status().as_u16())
        .collect();
    assert_eq!(statuses, [200, 200, 200, 200, 503, 503, 503, 503]);
    assert_eq!(
        fixture.browser.page("/").await.unwrap(),
        (200, "home".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_in_announcements_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());
    let url = start_named_service("admin").await;
    for (instance, fields) in [
        ("a", r#""paths": "/admin""#),
        ("b", r#""paths": "/admin""#),
        ("c", r#""timeout": 5"#),
        ("d", r#""path": "/admin", "host": "d""#),
    ] {
        // The byte order mark and the line ending are those of a file that was saved on Windows.
        let value = format!("\u{feff}{{\"address\": \"{url}\", {fields}}}\r\n");
        fixture
            .announce(&format!("services/admin/{instance}"), value)
            .await;
    }
    fixture.wait_for_response("/admin", 200, "admin").await;

    let log = fixture.balancer.log();
    // The misspelled `paths` is logged once, although two instances have it.
    assert_eq!(
        log.matches("of an announcement has no effect").count(),
        1,
        "{log}"
    );
    assert!(
        log.contains(r#""paths" of an announcement has no effect: did you mean "path"?"#),
        "{log}"
    );
    assert!(
        log.contains("the field timeout must be a string with a unit"),
        "{log}"
    );
}

//! Several services behind one port of the balancer, each at the path that it announces.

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
    Browser, Cluster, Launcher, Process, eventually, free_ports, put_eventually,
};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

/// The limit of each path.
const IN_FLIGHT_MAX: usize = 8;

/// Starts a service that responds to each request with its name, until the test ends. Returns its
/// URL.
pub(super) async fn serve(name: &'static str) -> String {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let port = Port {
        security: Security::Plain,
        clients: Clients::new(100, 100),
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

pub(super) struct Shop {
    client: Client,
    /// The URL for browsers.
    pub(super) address: String,
    public: Browser,
    pub(super) stats: Browser,
    pub(super) stats_address: String,
    _cluster: Cluster,
    pub(super) balancer: Process,
}

impl Shop {
    pub(super) fn start(dir: &Path) -> Shop {
        let mut cluster = Launcher::new(1).in_dir(dir).prepare();
        cluster.start_all();
        let node = cluster.addresses();
        let first = free_ports(3);
        let [kv, http, stats] = [0, 1, 2].map(|place| format!("127.0.0.1:{}", first + place));
        let start = |name: &str, command: String| Process::start(name, dir, command.split(' '));
        let listen = format!("--listen-client {kv} --listen-http {http} --listen-stats {stats}");
        Shop {
            balancer: start(
                "balancer",
                format!(
                    "balancer --seed {node} --web-routes --max-in-flight-per-route {IN_FLIGHT_MAX} {listen}"
                ),
            ),
            client: cluster.client(),
            _cluster: cluster,
            public: Browser::new(format!("http://{http}")),
            address: format!("http://{http}"),
            stats_address: format!("http://{stats}"),
            stats: Browser::new(format!("http://{stats}")),
        }
    }

    /// Announces an instance. Retries until the store is ready.
    pub(super) async fn announce(&self, key: &str, value: String) {
        put_eventually(&self.client, key, &value).await;
    }

    /// Waits until a path has this status, and `part` in its response.
    pub(super) async fn answers(&self, path: &str, status: u16, part: &str) {
        eventually(path, || async {
            match self.public.page(path).await? {
                (found, text) if found == status && text.contains(part) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn services_get_the_requests_for_their_paths() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop::start(dir.path());
    let storefront = serve("storefront").await;
    let admin = serve("admin").await;
    let intruder = serve("intruder").await;
    let at = |url: &str, path: &str| format!(r#"{{"address":"{url}","path":"{path}"}}"#);
    shop.announce("services/inner/1", format!(r#"{{"address":"{intruder}"}}"#))
        .await;
    shop.answers("/", 404, "no service has announced this path")
        .await;
    shop.announce("services/storefront/1", at(&storefront, "/"))
        .await;
    shop.answers("/cart", 200, "storefront").await;
    shop.announce("services/admin", r#"{"path":["/admin"]}"#.to_owned())
        .await;
    shop.announce("services/admin/1", at(&admin, "/admin"))
        .await;
    shop.answers("/admin/items?page=2", 200, "admin").await;
    shop.answers("/administrator", 200, "storefront").await;

    // No other service can claim a reserved path or one below it, even if the owner has no
    // instances.
    shop.announce("services/intruder/1", at(&intruder, "/admin"))
        .await;
    shop.announce("services/intruder/2", at(&intruder, "/admin/login"))
        .await;
    shop.announce("services/intruder/3", at(&intruder, "/open"))
        .await;
    shop.answers("/open", 200, "intruder").await;
    shop.answers("/admin", 200, "admin").await;
    shop.answers("/admin/login", 200, "admin").await;
    let gone = DeleteRangeRequest {
        key: "services/admin/1".into(),
        ..DeleteRangeRequest::default()
    };
    shop.client.delete_range(gone).await.unwrap();
    shop.answers("/admin", 503, "").await;

    // The balancer never sends a request to itself. It never uses plain HTTP for an `https`
    // address.
    shop.announce("services/loop/1", at(&shop.address, "/loop"))
        .await;
    shop.answers("/loop", 503, "").await;
    let secure = storefront.replace("http:", "https:");
    shop.announce("services/secure/1", at(&secure, "/secure"))
        .await;
    shop.answers("/secure", 503, "").await;
    shop.announce("services/secure/1", at(&storefront, "/secure"))
        .await;
    shop.answers("/secure", 200, "storefront").await;

    // A service can announce a shorter timeout than the balancer's, which is longer than the
    // browser waits. This one accepts connections and never responds.
    let hanging = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = hanging.local_addr().unwrap();
    let slow = format!(r#"{{"address":"http://{address}","path":"/slow","timeout":"100ms"}}"#);
    shop.announce("services/slow/1", slow).await;
    shop.answers("/slow", 504, "").await;

    let (_, metrics) = shop.stats.page("/metrics").await.unwrap();
    let usable = r#"quorate_lb_usable_backends{pool="web",service="storefront",route="/"} 1"#;
    assert!(metrics.contains(usable), "{metrics}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_cannot_use_up_the_limit_of_a_path() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop::start(dir.path());
    // The event stream never ends, so each request stays in flight.
    let events =
        || async { Body::from_stream(futures::stream::pending::<std::io::Result<Bytes>>()) };
    let service = axum::Router::new().route("/events", axum::routing::get(events));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, service.fallback(|| async { "home" })).into_future());
    let announced = format!(r#"{{"address":"http://{address}","path":"/"}}"#);
    shop.announce("services/storefront/1", announced).await;
    shop.answers("/", 200, "home").await;

    let greedy = reqwest::Client::builder().no_proxy();
    let greedy = greedy
        .local_address(IpAddr::from([127, 0, 0, 2]))
        .build()
        .unwrap();
    let mut responses = Vec::new();
    for _ in 0..IN_FLIGHT_MAX {
        responses.push(
            greedy
                .get(format!("{}/events", shop.address))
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
        shop.public.page("/").await.unwrap(),
        (200, "home".to_owned())
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mistakes_in_announcements_are_explained() {
    let dir = tempfile::tempdir().unwrap();
    let shop = Shop::start(dir.path());
    let url = serve("admin").await;
    for (instance, fields) in [
        ("a", r#""paths": "/admin""#),
        ("b", r#""paths": "/admin""#),
        ("c", r#""timeout": 5"#),
        ("d", r#""path": "/admin", "host": "d""#),
    ] {
        let value = format!("\u{feff}{{\"address\": \"{url}\", {fields}}}\r\n");
        shop.announce(&format!("services/admin/{instance}"), value)
            .await;
    }
    shop.answers("/admin", 200, "admin").await;
    let log = shop.balancer.log();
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

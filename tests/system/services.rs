//! Service announcements, and how the balancer reports them.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use quorate_browser::Browser;
use quorate_harness::{Process, eventually, python_venv_bin, reserve_ports};
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::routes::{BalancerFixture, start_named_service};

const SCRIPTS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/system/services");

impl BalancerFixture {
    async fn announce_json(&self, key: &str, value: Value) {
        self.announce(&format!("services/{key}"), value.to_string())
            .await;
    }

    /// The balancer's statistics for each pool, which is the set of backends for one route.
    async fn pools(&self) -> Result<Vec<Value>, String> {
        let (_, json) = self.stats.page("/stats.json").await?;
        let mut stats: Value = serde_json::from_str(&json).unwrap();
        Ok(serde_json::from_value(stats["pools"].take()).unwrap())
    }

    /// Waits until the only instance of a service has this state, and its last check begins with
    /// this text.
    async fn wait_for_health_check(&self, service: &str, state: &str, text: &str) {
        eventually(service, || async {
            let pools = self.pools().await?;
            let pool = pools
                .iter()
                .find(|pool| pool["service"] == service)
                .ok_or("no route")?;
            let backend = &pool["backends"][0];
            match backend["last_check"]["text"].as_str() {
                Some(actual) if actual.starts_with(text) && backend["state"] == state => Ok(()),
                _ => Err(backend.to_string()),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_checks_use_the_announced_protocol_and_path() {
    // A Python virtual environment with third-party servers. Without it, the test is skipped.
    let Some(venv_bin) = python_venv_bin() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());
    let first_port = reserve_ports(6);
    let [
        uvicorn,
        hypercorn,
        serving,
        not_serving,
        no_health_service,
        unreachable,
    ] = [0, 1, 2, 3, 4, 5].map(|offset| format!("127.0.0.1:{}", first_port + offset));

    // With -B, Python writes nothing beside the scripts.
    let start_python = |name: &str, args: &[&str]| {
        let args = ["-B"].iter().chain(args).map(ToString::to_string).collect();
        Process::start_program(&venv_bin.join("python"), name, dir.path(), args)
    };
    let site = format!("{SCRIPTS_DIR}/django_site.py:asgi");
    let _servers = [
        start_python(
            "uvicorn",
            &[
                "-m",
                "uvicorn",
                "--port",
                &first_port.to_string(),
                "--app-dir",
                SCRIPTS_DIR,
                "django_site:asgi",
            ],
        ),
        start_python(
            "hypercorn",
            &[
                "-m",
                "hypercorn",
                "--workers",
                "0",
                "--bind",
                &hypercorn,
                &site,
            ],
        ),
        start_python(
            "grpc",
            &[
                &format!("{SCRIPTS_DIR}/grpc_servers.py"),
                &serving,
                &not_serving,
                &no_health_service,
            ],
        ),
    ];

    // Each case replaces the same announcement. An empty health path selects the default check.
    for (address, protocol, health_path, state, check_text) in [
        (&uvicorn, "http", "", "up", "responds: /readyz 400"),
        (
            &uvicorn,
            "http",
            "/healthz",
            "down",
            "/healthz 400 Bad Request",
        ),
        (&uvicorn, "http", "/up", "up", "/up 200"),
        (&uvicorn, "http2", "/up", "down", "no HTTP/2 response"),
        (&hypercorn, "http2", "/up", "up", "/up 200"),
        (&serving, "grpc", "", "up", "gRPC SERVING"),
        (&not_serving, "grpc", "", "down", "gRPC NOT_SERVING"),
        (
            &no_health_service,
            "grpc",
            "",
            "up",
            "responds, but has no health service",
        ),
        (
            &unreachable,
            "grpc",
            "",
            "down",
            "no gRPC response: Connection refused",
        ),
    ] {
        let value =
            json!({"address": address, "path": "/", "protocol": protocol, "health": health_path});
        fixture.announce_json("site/1", value).await;
        fixture
            .wait_for_health_check("site", state, check_text)
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_paths_of_a_service_share_the_checks_of_an_instance() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());

    let request_count = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&request_count);
    let service =
        axum::Router::new().fallback(async move || counter.fetch_add(1, SeqCst).to_string());
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, service).into_future());

    let paths: Vec<String> = (0..100).map(|index| format!("/p{index}")).collect();
    fixture
        .announce_json("many/1", json!({"address": address, "path": paths}))
        .await;
    eventually("three checks on every path", || async {
        let pools = fixture.pools().await?;
        let checked = pools
            .iter()
            .filter(|pool| {
                pool["service"] == "many" && pool["backends"][0]["checks"].as_u64() >= Some(3)
            })
            .count();
        if checked == paths.len() {
            Ok(())
        } else {
            Err(format!("{checked} paths"))
        }
    })
    .await;

    // Separate checks for each path would have taken at least three requests per path.
    assert!(
        request_count.load(SeqCst) < 3 * paths.len() as u64,
        "{request_count:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_rejection_is_listed_and_logged_once() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());
    let url = start_named_service("shop").await;
    fixture
        .announce_json(
            "shop/1",
            json!({"address": url, "path": "/", "name": "shop-1"}),
        )
        .await;
    fixture.wait_for_response("/", 200, "shop").await;

    // A DNS label of more than 63 bytes fails to resolve without a query to a name server.
    let unresolvable_host = "a".repeat(64);
    // Each case has the service's name, its announcement, and the reason for the rejection.
    let invalid_announcements = [
        (
            "late",
            json!({"address": url, "path": "/"}),
            "the path belongs to the service shop",
        ),
        (
            "loop",
            json!({"address": fixture.address, "path": ["/a", "/b"]}),
            "the address belongs to this balancer",
        ),
        (
            "secure",
            json!({"address": "https://127.0.0.1:1", "path": "/c"}),
            "requires --backend-cacert",
        ),
        (
            "unknown",
            json!({"address": unresolvable_host, "path": ["/d", "/e"]}),
            "cannot resolve the name",
        ),
        (
            "slow",
            json!({"address": url, "timeout": "soon"}),
            "is not a valid timeout",
        ),
        (
            "typo",
            json!({"address": url, "helth": "/up"}),
            "did you mean",
        ),
    ];
    for instance in 1..=2 {
        for (service, value, _) in &invalid_announcements {
            fixture
                .announce_json(&format!("{service}/{instance}"), value.clone())
                .await;
        }
    }

    let wait_for_rejections = async |count: u64| {
        eventually("the rejections", || async {
            // Pool 0 has the storage nodes. Pool 1 belongs to the HTTP port, and lists rejections.
            let rejected = fixture.pools().await?[1]["rejected_announcements"].clone();
            if rejected["count"] == count {
                Ok(rejected)
            } else {
                Err(rejected.to_string())
            }
        })
        .await
    };

    // The balancer sees announcements in order, so once it has this one, it has all earlier ones.
    fixture
        .announce_json("last/1", json!({"address": url, "path": "/last"}))
        .await;
    fixture.wait_for_health_check("last", "up", "").await;

    // Both keys count for `loop`, `secure`, `unknown` and `slow`, and one path for `late`. The
    // misspelled field of `typo` is listed, but not counted.
    let rejected = wait_for_rejections(9).await;
    let log = fixture.balancer.log();
    for (service, _, reason) in &invalid_announcements {
        let mut causes = rejected["causes"].as_array().unwrap().iter();
        let cause = causes.find(|cause| cause["service"] == *service).unwrap();
        assert!(
            cause["reason"].as_str().unwrap().contains(reason),
            "{cause}"
        );
        assert_eq!(log.matches(reason).count(), 1, "{reason}: {log}");
    }

    let (_, metrics) = fixture.stats.page("/metrics").await.unwrap();
    for part in [
        r#"quorate_lb_rejected_announcements{pool="web"} 9"#,
        r#"name="shop-1"} 1"#,
    ] {
        assert!(metrics.contains(part), "{part}: {metrics}");
    }

    fixture
        .announce_json("secure/1", json!({"address": url, "path": "/c"}))
        .await;
    wait_for_rejections(8).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_has_a_live_row_for_each_service() {
    if !quorate_browser::is_installed() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let fixture = BalancerFixture::start(dir.path());
    let first = start_named_service("1").await;
    let second = start_named_service("2").await;
    let instance =
        |url: &str, name: &str| json!({"address": url, "path": ["/", "/cart"], "name": name});
    fixture
        .announce_json("shop/a", instance(&first, "storefront-1"))
        .await;
    fixture.wait_for_response("/", 200, "1").await;

    let (window_width, has_scripts) = (1280, true);
    let browser = Browser::open(window_width, has_scripts).await;
    browser.go(&fixture.stats_address).await;
    browser
        .wait_for_element("//section[h2[contains(., 'Storage nodes')]]//th[bdi = 'n1']")
        .await;
    browser.wait_for_text("storefront-1").await;
    browser.tab_to("shop").await;

    // The open page shows changes without a reload, escapes HTML, and keeps the keyboard focus.
    fixture
        .announce_json("shop/a", instance(&first, "renamed"))
        .await;
    fixture
        .announce_json("shop/b", instance(&second, "<i>second</i>"))
        .await;
    fixture
        .announce_json("late/a", json!({"address": first, "path": "<i>"}))
        .await;
    fixture
        .announce_json("internal/a", json!({"address": first}))
        .await;
    browser
        .wait_for_text("Announced without a path: internal")
        .await;
    let row = "//table[@class='services']/tbody[count(tr) = 1]/tr";
    browser
        .wait_for_element(&format!(
            "{row}[contains(., '2 of 2 up')][.//bdi = 'renamed'][.//bdi = '<i>second</i>']"
        ))
        .await;
    browser.wait_for_text(r#""<i>" is not a valid path"#).await;
    assert_eq!(
        browser
            .run("return document.activeElement.textContent")
            .await,
        "shop"
    );

    fixture
        .announce_json("internal/a", json!({"address": first, "path": "/open"}))
        .await;
    browser
        .wait_for_element("//body[not(contains(., 'without a path'))]")
        .await;
    // The focus stays on `shop`, although the new service has taken the first row.
    assert_eq!(
        browser
            .run("return document.activeElement.textContent")
            .await,
        "shop"
    );

    // The page fits a phone without horizontal scrolling.
    let (phone_width, phone_height) = (360, 700);
    browser.resize(phone_width, phone_height).await;
    assert_eq!(
        browser
            .run("return document.documentElement.scrollWidth <= 360")
            .await,
        true
    );

    // The page of a single service is updated too.
    browser.press("shop").await;
    browser
        .wait_for_element("//table[@class='paths']//th[code = '/cart']")
        .await;
    fixture
        .announce_json("shop/a", instance(&first, "once more"))
        .await;
    browser
        .wait_for_element("//table[@class='backends']//th[bdi = 'once more']")
        .await;
    assert_stale_page_is_flagged(&browser).await;
}

/// Checks that the page says when it is not being updated: while text is selected, and while its
/// requests fail.
async fn assert_stale_page_is_flagged(browser: &Browser) {
    browser
        .run("getSelection().selectAllChildren(document.querySelector('h1'))")
        .await;
    browser.wait_for_text("Updates are paused").await;

    browser
        .run("getSelection().empty(); window.fetch = () => Promise.reject(new TypeError())")
        .await;
    browser
        .wait_for_element("//*[@role='status'][contains(., 'is not responding')]")
        .await;
}

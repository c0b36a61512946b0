//! A balancer and web apps with `--public`. Loopback addresses stand for different visitors.

use std::net::IpAddr;

use quorate_harness::{Execute, System, eventually, http_client_builder, quorate, run_client};
use reqwest::{RequestBuilder, Response, redirect::Policy};
use serde_json::json;

/// Words that would show a visitor where the operator's tools are.
const PRIVATE_WORDS: [&str; 4] = ["console", "quorate quota", "kv-client", "names/by"];

/// An HTTP client of the site with its own address.
struct Visitor {
    http: reqwest::Client,
    site: String,
}

impl Visitor {
    fn at(system: &System, address: &str) -> Visitor {
        let http = http_client_builder()
            .redirect(Policy::none())
            .local_address(address.parse::<IpAddr>().unwrap());
        Visitor {
            http: http.build().unwrap(),
            site: system.site(),
        }
    }

    /// The form as a browser sends it. All submissions have the same ticket, as a flood could.
    fn form(&self, name: &str, extra_query: &str) -> RequestBuilder {
        let url = format!(
            "{}/names?ticket=1&quorate-resend=unsure{extra_query}",
            self.site
        );
        let request = self.http.post(url).header("accept", "text/html");
        request.form(&[("name", name)])
    }

    async fn submit(&self, name: &str) -> (u16, String) {
        read(self.form(name, "").send().await.unwrap()).await
    }

    async fn post_json(&self, name: &str) -> Response {
        let request = self.http.post(format!("{}/api/names", self.site));
        request.json(&json!({"name": name})).send().await.unwrap()
    }

    async fn get(&self, path: &str) -> (u16, String) {
        let request = self.http.get(format!("{}{path}", self.site));
        read(request.send().await.unwrap()).await
    }
}

/// The status and the body, which must not mention anything private.
async fn read(response: Response) -> (u16, String) {
    let (status, body) = (response.status().as_u16(), response.text().await.unwrap());
    for word in PRIVATE_WORDS {
        assert!(!body.to_lowercase().contains(word), "{word:?} in {body}");
    }
    (status, body)
}

async fn start(node_flags: &[&str], balancer_flags: &[&str], web_flags: &[&str]) -> System {
    let balancer_flags = [&["--public", "--check-timeout=60s"], balancer_flags].concat();
    let web_flags = [&["--public"], web_flags].concat();
    let system = System::start_with_flags(1, node_flags, &balancer_flags, &web_flags).await;

    eventually("both web apps", || async {
        let (_, usable) = system.web_app_counts().await?;
        (usable == 2)
            .then_some(())
            .ok_or(format!("{usable} usable"))
    })
    .await;
    system
}

/// Sends new names until one is limited, and returns that name with its response. On a slow
/// machine, the limit refills meanwhile, so the number of names is not fixed.
async fn flood(request: impl Fn(&str) -> RequestBuilder) -> (String, Response) {
    for number in 0..100 {
        let name = format!("\"<flood> {number}");
        let response = request(&name).send().await.unwrap();
        if response.status() == 429 {
            return (name, response);
        }
    }
    panic!("the flood was not limited");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_limits_only_its_own_address_and_resending_is_free() {
    let flags = ["--max-writes-per-minute=1", "--trusted-proxies=127.0.0.9"];
    let system = start(&[], &flags, &[]).await;
    let flooder = Visitor::at(&system, "127.0.0.2");
    assert_eq!(flooder.submit("Ada").await.0, 303);

    // Only a trusted proxy can name another client.
    let (name, limited) = flood(|name| {
        let claimed_address = format!("192.0.2.{}", name.len());
        flooder
            .form(name, "")
            .header("x-forwarded-for", claimed_address)
    })
    .await;
    let seconds: u64 = limited.headers()["retry-after"]
        .to_str()
        .unwrap()
        .parse()
        .unwrap();
    assert!((1..=60).contains(&seconds), "{seconds}");
    let (_, page) = read(limited).await;
    let escaped = name.replace('"', "&quot;").replace('<', "&lt;");
    assert!(page.contains(&format!("value=\"{escaped}\"")), "{page}");

    for _ in 0..10 {
        let resent = flooder.form("Ada", "&unsure=1").send().await.unwrap();
        assert_eq!(resent.status(), 303);
    }
    assert_eq!(flooder.get("/").await.0, 200);
    assert_eq!(
        Visitor::at(&system, "127.0.0.3").submit("Grace").await.0,
        303
    );
    for number in 0..3 {
        run_client(&system.kv_address(), &format!("put setting {number}"));
    }

    let proxy = Visitor::at(&system, "127.0.0.9");
    let forwarded = |name: &str, address| proxy.form(name, "").header("x-forwarded-for", address);
    flood(|name| forwarded(name, "2001:db8::1")).await;
    let other_network = forwarded("Alan", "2001:db8:0:1::1").send().await.unwrap();
    assert_eq!(other_network.status(), 303);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registration_closes_at_the_limit_and_opens_after_a_removal() {
    let system = start(&[], &[], &["--max-names=2"]).await;
    let visitor = Visitor::at(&system, "127.0.0.2");
    for name in ["Ada", "Grace"] {
        assert_eq!(visitor.submit(name).await.0, 303);
    }

    let (status, page) = visitor.submit("Alan").await;
    assert_eq!(status, 403);
    assert!(page.contains("Registration is closed") && page.contains("value=\"Alan\""));
    for path in ["/", "/names/Alan"] {
        assert!(visitor.get(path).await.1.contains("Registration is closed"));
    }
    let (_, problem) = read(visitor.post_json("Alan").await).await;
    assert!(problem.contains(r#""error":"closed""#), "{problem}");
    // The form that got the last place is still confirmed, and other people learn that it is taken.
    assert_eq!(visitor.submit("Grace").await.0, 303);
    assert_eq!(visitor.post_json("Grace").await.status(), 409);

    run_client(&system.kv_address(), "names remove ada");
    assert!(!visitor.get("/").await.1.contains("Registration is closed"));
    assert_eq!(visitor.submit("Alan").await.0, 303);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_names_take_at_most_a_quarter_of_a_small_quota() {
    const QUOTA_BYTES: i64 = 1 << 20;
    let quota_flag = format!("--quota-backend-bytes={QUOTA_BYTES}");
    let system = start(&[&quota_flag], &["--max-writes-per-minute=0"], &[]).await;
    for web_app in &system.web {
        web_app.wait_until_logged("names_max=64").await;
    }

    // The comparison key of this ligature has 33 bytes, and the emoji has 4.
    let visitor = Visitor::at(&system, "127.0.0.2");
    let name = |number| format!("{number:02}{}{}", "ﷺ".repeat(26), "😀".repeat(36));
    for number in 0..64 {
        assert_eq!(visitor.submit(&name(number)).await.0, 303);
    }
    assert_eq!(visitor.submit("Ada").await.0, 403);

    let status = system.client().status(&system.kv_address()).await.unwrap();
    assert!(status.db_size_in_use <= QUOTA_BYTES / 4, "{status:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn visitors_see_nothing_that_is_meant_for_the_operator() {
    let system = start(&[], &[], &[]).await;
    let visitor = Visitor::at(&system, "127.0.0.2");
    for (path, status) in [
        ("/", 200),
        ("/console", 404),
        ("/metrics", 404),
        ("/v1/cluster", 404),
    ] {
        assert_eq!(visitor.get(path).await.0, status, "{path}");
    }

    let (status, page) = visitor.submit("\u{410}da").await;
    assert_eq!(status, 422);
    assert!(page.contains("mixes scripts"), "{page}");
    assert_eq!(visitor.submit("Bruce 李小龍").await.0, 303);

    // The store's error for a quota contains the command that raises it.
    run_client(&system.kv_address(), "quota set names/ --keys 3");
    let (status, page) = visitor.submit("Ada").await;
    assert_eq!(status, 403);
    assert!(page.contains("Registration is closed"), "{page}");

    // A web app shows the notice once it has had a rejection. The balancer alternates between the
    // two, so two forms reach both.
    for path in ["/", "/names/Ada"] {
        eventually("the notice", || async {
            for _ in 0..2 {
                visitor.submit("Ada").await;
            }
            let (_, page) = visitor.get(path).await;
            let has_notice = page.contains("Registration is closed");
            has_notice.then_some(()).ok_or(page)
        })
        .await;
    }

    run_client(&system.kv_address(), "quota set names/ --keys 9");
    assert_eq!(visitor.submit("Ada").await.0, 303);
    assert!(!visitor.get("/").await.1.contains("Registration is closed"));

    // The web apps have no user, so the store now rejects them.
    run_client(&system.kv_address(), "user add root:secret");
    run_client(&system.kv_address(), "role add root");
    run_client(&system.kv_address(), "user grant-role root root");
    run_client(&system.kv_address(), "auth enable");
    for path in ["/", "/api/names", "/readyz"] {
        let (_, body) = visitor.get(path).await;
        assert!(!body.contains("etcdserver"), "{path}: {body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_certificate_of_the_site_leaves_the_port_of_the_store_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let certs = dir.path().join("certs");
    quorate().arg("certs").arg(&certs).run().assert_success();
    let flags = [
        format!("--site-cert-file={}", certs.join("server.pem").display()),
        format!("--site-key-file={}", certs.join("server-key.pem").display()),
    ];
    let system = start(&[], &[&flags[0], &flags[1]], &[]).await;

    let mut curl = std::process::Command::new("curl");
    curl.args(["-fsSL", "--noproxy", "*", "-d", "name=Ada", "--cacert"])
        .arg(certs.join("client-ca.pem"))
        .args([
            "-w",
            "%{url_effective}",
            &format!("{}/names", system.site()),
        ]);
    let page = curl.run().assert_success();
    assert!(
        page.contains("is registered") && page.contains("https://127.0.0.1"),
        "{page}"
    );
    assert!(run_client(&system.kv_address(), "names list").ends_with("  Ada\n"));
}

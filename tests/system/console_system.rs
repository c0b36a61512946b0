//! What the console and `status` say about balancers and their sites.

use kv_proto::etcdserverpb::{MemberListRequest, cluster_client::ClusterClient};
use kv_proto::internals::balancers::REPORT_HEADER;
use quorate_browser::Browser;
use quorate_harness::{
    BalancerPorts, Cluster, DEADLINE, Execute, Launcher, Process, System, client_command,
    eventually, reserve_ports, start_balancer,
};
use serde_json::{Value, json};
use tonic::metadata::MetadataValue;

const WINDOW_WIDTH: u32 = 1280;
const WITH_SCRIPTS: bool = true;

/// Runs a client command that must succeed, and returns its output.
async fn run(cluster: &Cluster, line: &str) -> String {
    let mut command = client_command(&cluster.endpoints(), line);
    command.run_async().await.assert_success()
}

/// Waits until a client command succeeds and prints `text`, and returns its output.
async fn wait_for_output(cluster: &Cluster, line: &str, text: &str) -> String {
    eventually(text, || async {
        let mut command = client_command(&cluster.endpoints(), line);
        match command.run_async().await.into_result()? {
            output if output.contains(text) => Ok(output),
            output => Err(output),
        }
    })
    .await
}

async fn check_exit_code(cluster: &Cluster) -> Option<i32> {
    let mut command = client_command(&cluster.endpoints(), "status --check");
    command.run_async().await.status.code()
}

/// Starts a balancer for the nodes and for a site with one web app, which never responds.
fn start_site_balancer(cluster: &Cluster, name: &str, flags: &[&str]) -> Process {
    let port = reserve_ports(4);
    let mut all_flags = vec![
        format!("--seed={}", cluster.addresses()),
        format!("--web-seed=127.0.0.1:{}", port + 3),
        "--check-timeout=10s".to_owned(),
    ];
    all_flags.extend(flags.iter().map(ToString::to_string));
    start_balancer(
        name,
        cluster.dir(),
        BalancerPorts::starting_at(port),
        all_flags,
    )
}

/// Opens the console of the first node, without a balancer.
async fn open_console(cluster: &Cluster) -> Browser {
    let browser = Browser::open(WINDOW_WIDTH, WITH_SCRIPTS).await;
    browser.go(&format!("{}/console/", cluster.urls()[0])).await;
    browser
}

async fn wait_for_box(browser: &Browser, tier: &str, tone: &str, text: &str) {
    let path = format!("//ul[@aria-label='{tier}']/li[@data-tone='{tone}'][contains(., '{text}')]");
    browser.wait_for_element(&path).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_reports_a_site_without_web_apps_and_its_check_fails() {
    let mut system = System::start(1).await;
    let all_up = "uses 1 of 1 node and 2 of 2 web apps";
    wait_for_output(&system.cluster, "status --check", all_up).await;

    // A web app that is terminated withdraws its announcement, as if that had expired.
    for web_app in &mut system.web {
        web_app.terminate(DEADLINE).await;
    }
    let revision = system.cluster.hashes().await[0].revision;
    let status = wait_for_output(&system.cluster, "status", "finds no web app").await;
    assert!(
        status.contains("error: The site is down [site-down]"),
        "{status}"
    );
    assert_eq!(check_exit_code(&system.cluster).await, Some(2));

    // `problems` has only those of the cluster itself.
    let report = run(&system.cluster, "status -w json").await;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["problems"], json!([]));
    assert_eq!(report["balancer_problems"][0]["code"], "site-down");

    system.balancer.terminate(DEADLINE).await;
    wait_for_output(&system.cluster, "status", "was stopped").await;
    assert_eq!(check_exit_code(&system.cluster).await, Some(2));
    assert_eq!(system.cluster.hashes().await[0].revision, revision);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_draws_the_system_and_shows_what_is_down() {
    if !quorate_browser::is_installed() {
        return;
    }

    let mut system = System::start(1).await;
    let browser = open_console(&system.cluster).await;
    wait_for_box(&browser, "Balancers", "good", "2 of 2 web apps").await;
    wait_for_box(&browser, "Web apps", "good", "web2").await;
    wait_for_box(&browser, "Nodes", "good", "leader").await;
    let links = "return [...document.querySelectorAll('.system .links a')].map((a) => a.href)";
    let site = format!("{}/", system.site());
    let stats = format!("http://{}/", system.stats_address());
    assert_eq!(browser.run(links).await, json!([site, stats]));

    system.web.iter_mut().for_each(Process::kill);
    browser
        .wait_for_element("//h1[@class='bad'][starts-with(., 'The site is down. Reads and')]")
        .await;
    wait_for_box(&browser, "Balancers", "bad", "site down").await;

    system.balancer.kill();
    wait_for_box(&browser, "Balancers", "bad", "no report for").await;
    browser.wait_for_text("The site is probably down").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_names_events_and_untrusted_reports_stay_readable() {
    if !quorate_browser::is_installed() {
        return;
    }

    let mut cluster = Launcher::new(2)
        .named("quorate-kv-node-")
        .joining(1)
        .prepare();
    cluster.nodes[0].start_or_restart();
    let ready_url = format!("{}/readyz", cluster.urls()[0]);
    cluster.nodes[0].wait_until_url_succeeds(&ready_url).await;
    let browser = open_console(&cluster).await;
    browser
        .wait_for_element("//*[@class='picture']//*[name()='text'][.='node-1']")
        .await;

    // The cards of members must not lend their layout to the events about members.
    let event_layouts = "const rows = [...document.querySelectorAll('.timeline li')];
        return [...new Set(rows.map((row) => getComputedStyle(row).marginBottom))]";
    cluster.nodes[1].start_or_restart();
    browser.wait_for_element("//li[@data-kind='member']").await;
    assert_eq!(browser.run(event_layouts).await, json!(["0px"]));

    let markup = "<img src=x>";
    let report = json!({"id": "a", "host": markup, "stats": {"ip": "::1", "port": 1}});
    let mut request = tonic::Request::new(MemberListRequest::default());
    let value = MetadataValue::from_bytes(report.to_string().as_bytes());
    request.metadata_mut().insert_bin(REPORT_HEADER, value);
    let mut client = ClusterClient::connect(cluster.urls().remove(0))
        .await
        .unwrap();
    client.member_list(request).await.unwrap();

    browser.wait_for_text(markup).await;
    browser
        .wait_for_element("//a[.='Statistics'][@href='http://[::1]:1/']")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_balancers_may_report_and_only_root_sees_instances() {
    let cluster = Launcher::new(1).flags(["--bcrypt-cost=4"]).start().await;
    for line in [
        "user add root:secret",
        "user grant-role root root",
        "user add balancer:secret",
        "user add edge:secret",
        "role add balancer",
        "auth enable",
    ] {
        run(&cluster, line).await;
    }
    let balancers = async |user: &str| {
        let report = run(&cluster, &format!("status -w json --user {user}:secret")).await;
        serde_json::from_str::<Value>(&report).unwrap()["balancers"].take()
    };
    let wait_for_count = async |count: usize| {
        eventually("the balancers", || async {
            let listed = balancers("root").await;
            let is_complete = listed.as_array().is_some_and(|all| all.len() == count);
            is_complete.then_some(()).ok_or(listed.to_string())
        })
        .await;
    };

    let edge = start_site_balancer(&cluster, "edge", &["--user=edge:secret"]);
    edge.wait_until_logged("a role named balancer").await;
    assert_eq!(balancers("root").await, Value::Null);

    let _named = start_site_balancer(&cluster, "named", &["--user=balancer:secret"]);
    wait_for_count(1).await;
    run(&cluster, "user grant-role edge balancer --user root:secret").await;
    wait_for_count(2).await;

    let site = balancers("edge").await[0]["site"].take();
    assert_eq!(
        [&site["backends"], &site["instances"]],
        [&json!(1), &json!([])]
    );
    assert!(balancers("root").await[0]["site"]["instances"][0]["name"].is_string());
}

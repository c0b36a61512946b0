//! The `status` command during outages: without a leader, and with endpoints of two clusters.

use std::process::Command;

use quorate_harness::{
    BalancerPorts, Cluster, DEADLINE, Execute, Finished, Launcher, Process, System, client_command,
    eventually, http_client_with_timeout, quorate, reserve_ports, start_balancer,
};
use serde_json::{Value, json};

const DIAL_TIMEOUT: &str = "--dial-timeout=60s";

pub(super) async fn run_client(endpoints: &str, line: &str) -> Finished {
    let mut command = client_command(endpoints, line);
    command.arg(DIAL_TIMEOUT);
    command.run_async().await
}

async fn wait_for_output(endpoints: &str, line: &str, text: &str) {
    eventually(text, || async {
        let output = run_client(endpoints, line).await;
        if output.text().contains(text) {
            Ok(())
        } else {
            Err(format!("{output:?}"))
        }
    })
    .await;
}

pub(super) async fn enable_auth(cluster: &Cluster) {
    quorate_harness::enable_auth(&cluster.urls()[0], &[DIAL_TIMEOUT]).await;
}

/// Logs in as the web console does. The scope `diagnosis` needs no leader, and its token can only
/// read the cluster's status.
async fn diagnosis_token(url: &str) -> String {
    let request = http_client_with_timeout(DEADLINE)
        .post(format!("{url}/v3/auth/authenticate"))
        .header("grpc-metadata-quorate-scope", "diagnosis")
        .body(json!({"name": "root", "password": "secret"}).to_string());
    let response = request.send().await.unwrap().text().await.unwrap();
    let fields: Value = serde_json::from_str(&response).unwrap();
    fields["token"].as_str().expect(&response).to_owned()
}

/// Checks that a token can read the status, except for the busiest key prefixes, and nothing else.
async fn assert_only_shows_status(url: &str, token: &str) {
    let get = |path: &str| http_client_with_timeout(DEADLINE).get(format!("{url}{path}"));
    let post = |path: &str, body: &'static str| {
        http_client_with_timeout(DEADLINE)
            .post(format!("{url}{path}"))
            .body(body)
    };

    let report = get("/v1/cluster")
        .header("authorization", token)
        .send()
        .await
        .unwrap();
    // `hides_busiest` means that the busiest key prefixes are omitted from the status.
    assert!(
        report
            .text()
            .await
            .unwrap()
            .contains(r#""hides_busiest":true"#)
    );

    for request in [
        get("/v1/kv/a"),
        get("/v1/cluster/usage"),
        post("/v1/cluster/trace", ""),
        post("/v3/kv/range", r#"{"key": "YQ==", "serializable": true}"#),
        post("/v3/kv/put", r#"{"key": "YQ=="}"#),
        post("/v3/lease/grant", r#"{"TTL": 60}"#),
        post("/v3/maintenance/snapshot", "{}"),
        post("/v3/auth/user/list", "{}"),
    ] {
        let response = request.header("authorization", token).send().await.unwrap();
        assert_eq!(response.status(), 401, "{response:?}");
    }
}

#[tokio::test]
async fn a_login_without_a_leader_shows_the_status_and_nothing_else() {
    let mut cluster = Launcher::new(2).flags(["--bcrypt-cost=4"]).start().await;
    enable_auth(&cluster).await;
    let url = &cluster.urls()[0];

    cluster.nodes[1].kill();
    wait_for_output(url, "status --user root:secret", "[no-leader]").await;

    // The login also works on a node that has not had a leader since it started.
    cluster.nodes[0].terminate(DEADLINE).await;
    cluster.nodes[0].start_or_restart();
    wait_for_output(url, "status --user root:secret", "[no-leader]").await;
    for line in ["top --once", "member list --consistency s"] {
        run_client(url, &format!("{line} --user root:secret"))
            .await
            .assert_success();
    }

    run_client(url, "status --user root:wrong")
        .await
        .assert_failure(1, "authentication failed");
    run_client(url, "status")
        .await
        .assert_failure(1, "user name is empty");

    // A token that was issued without a leader gains no permissions when the leader returns.
    let token = diagnosis_token(url).await;
    cluster.nodes[1].start_or_restart();
    cluster.ready().await;
    assert_only_shows_status(url, &token).await;
}

#[tokio::test]
async fn a_user_sees_what_a_forming_cluster_waits_for() {
    let initial_size = 3;
    // The nodes find each other with `--join`, and bootstrap once `initial_size` have started.
    let mut cluster = Launcher::new(initial_size).joining(initial_size).prepare();
    // Start only one of the nodes that the cluster needs to form.
    cluster.nodes[0].start_or_restart();
    let url = &cluster.urls()[0];

    eventually("the progress", || async {
        let mut status = quorate();
        status.args([
            "status",
            "--user=root:secret",
            "--command-timeout=1s",
            "--endpoints",
            url,
        ]);
        let error = status.run_async().await.stderr_text();
        if error.contains("1 of 3") {
            Ok(())
        } else {
            Err(error)
        }
    })
    .await;
}

/// Checks that `status --check` reports two clusters as an error (exit code 2), for both orders of
/// the endpoints.
async fn assert_reports_two_clusters(
    first: &str,
    second: &str,
    extra_flags: &str,
    expected_text: &str,
) {
    for endpoints in [format!("{first},{second}"), format!("{second},{first}")] {
        let output = run_client(&endpoints, format!("status --check {extra_flags}").trim()).await;
        let text = output.text();
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(
            text.starts_with("The endpoints belong to 2 different clusters"),
            "{text}"
        );
        for expected in [
            &format!("- {first}: cluster"),
            &format!("- {second}: cluster"),
            expected_text,
        ] {
            assert!(text.contains(expected), "{text}");
        }
    }
}

#[tokio::test]
async fn endpoints_of_two_clusters_are_never_healthy() {
    let start = || Launcher::new(1).flags(["--bcrypt-cost=4"]).start();
    let (first, second) = tokio::join!(start(), start());
    enable_auth(&second).await;

    assert_reports_two_clusters(
        &first.endpoints(),
        &second.endpoints(),
        "--user root:secret",
        "[clusters-differ]",
    )
    .await;

    // Without a login, the second cluster cannot be checked. That is a warning (exit code 1).
    let unverified = run_client(
        &format!("{},{}", first.endpoints(), second.endpoints()),
        "status --check",
    )
    .await;
    assert_eq!(unverified.status.code(), Some(1), "{unverified:?}");
}

#[tokio::test]
async fn a_balancer_excludes_another_cluster_that_refuses_to_list_its_members() {
    let start = || Launcher::new(1).flags(["--bcrypt-cost=4"]).start();
    let (first, second) = tokio::join!(start(), start());
    tokio::join!(enable_auth(&first), enable_auth(&second));

    let ports = BalancerPorts::starting_at(reserve_ports(3));
    let seeds = format!("--seed={},{}", first.addresses(), second.addresses());
    let balancer = start_balancer("balancer", first.dir(), ports, [seeds]);
    balancer
        .wait_until_logged("belongs to another cluster: sending it no requests")
        .await;
}

#[tokio::test]
async fn copied_or_wiped_node_with_the_same_ids_is_reported_as_another_cluster() {
    let mut cluster = Launcher::new(1).start().await;
    let copy = cluster.dir().join("copy");
    cluster.nodes[0].terminate(DEADLINE).await;
    Command::new("cp")
        .arg("-a")
        .arg(&cluster.members[0].data_dir)
        .arg(&copy)
        .run()
        .assert_success();

    let port = reserve_ports(2);
    let url = format!("http://127.0.0.1:{port}");
    let arguments = [
        "node".to_owned(),
        format!("--data-dir={}", copy.display()),
        format!("--listen-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", port + 1),
    ];
    let mut duplicate = Process::start("twin", cluster.dir(), arguments);
    duplicate
        .wait_until_url_succeeds(&format!("{url}/readyz"))
        .await;

    cluster.nodes[0].start_or_restart();
    cluster.ready().await;
    let extra_flags = "";
    assert_reports_two_clusters(&cluster.endpoints(), &url, extra_flags, "same ID").await;

    // With an empty data directory, the node derives the same IDs again.
    cluster.kill_all();
    cluster.wipe(0);
    cluster.nodes[0].start_or_restart();
    cluster.ready().await;
    assert_reports_two_clusters(&cluster.endpoints(), &url, extra_flags, "same ID").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_and_status_work_through_a_balancer_without_a_leader() {
    if !quorate_browser::is_installed() {
        return;
    }

    let mut system = System::start(2).await;
    enable_auth(&system.cluster).await;
    system.cluster.nodes[1].kill();
    let balancer = system.kv_address();
    wait_for_output(&balancer, "status --user root:secret", "[no-leader]").await;

    let (window_width, has_scripts) = (1280, true);
    let browser = quorate_browser::Browser::open(window_width, has_scripts).await;
    browser.go(&format!("http://{balancer}/console/")).await;
    for (field, text) in [("name", "root"), ("password", "secret")] {
        let input = format!("//dialog//input[@name='{field}']");
        browser.act(&input, "value", json!({ "text": text })).await;
    }
    let button = "//dialog//button[.='Log in']";
    browser.act(button, "click", json!({})).await;

    browser.wait_for_text("No leader, as seen from").await;
    browser
        .wait_for_element("//*[@data-empty='Unknown without a leader.']")
        .await;

    system.cluster.nodes[1].start_or_restart();
    browser.wait_for_text("Reads and writes work").await;
    browser.press("Users").await;
    browser.wait_for_text("Authentication is enabled").await;
}

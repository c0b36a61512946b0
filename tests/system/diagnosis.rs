//! What `quorate status`, the log, the metrics and the console say about faults of real processes.
//! The simulation and `quorate chaos --diagnosis` cover those of the network.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use quorate_browser::Browser;
use quorate_harness::{
    Cluster, Execute, Launcher, Load, Process, System, eventually, get, http_client, quorate,
    quorate_path, reserve_ports, start_single_node,
};
use serde_json::{Value, json};

const WINDOW_WIDTH: u32 = 1280;
const JAVASCRIPT_ENABLED: bool = true;
const EXIT_HEALTHY: i32 = 0;
const EXIT_WARNING: i32 = 1;
const EXIT_ERROR: i32 = 2;

/// Runs `quorate ARGS`, and returns its standard output and error, whatever its exit code.
async fn run_client(dir: &Path, endpoint: &str, args: &str) -> String {
    let mut command = quorate();
    command
        .args(["--endpoints", endpoint])
        .args(args.split(' '));
    command.current_dir(dir).run_async().await.text()
}

/// Waits until `quorate status --check` exits with `code`.
async fn wait_for_check_exit_code(code: i32, endpoint: &str) {
    eventually(&format!("exit code {code}"), || async {
        let mut command = quorate();
        command.args(["--endpoints", endpoint, "status", "--check"]);
        let output = command.run_async().await;
        (output.status.code() == Some(code))
            .then_some(())
            .ok_or(format!("{output:?}"))
    })
    .await;
}

/// Calls `read_text` until the result contains all of `parts`, and returns that result.
async fn wait_for_text(parts: &[&str], read_text: impl AsyncFn() -> String) -> String {
    eventually(&format!("{parts:?}"), || async {
        let text = read_text().await;
        if parts.iter().all(|part| text.contains(part)) {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await
}

async fn wait_for_status(cluster: &Cluster, node_index: usize, parts: &[&str]) -> String {
    let url = &cluster.members[node_index].client_url;
    wait_for_text(parts, async || {
        run_client(cluster.dir(), url, "status").await
    })
    .await
}

/// The body of a response, or the error.
async fn body_or_error(url: &str) -> String {
    let text = async { get(url).await?.text().await };
    text.await.unwrap_or_else(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_majority_is_reported_as_lost_data() {
    // The nodes use `--join` and `--bootstrap-expect=3` instead of a static member list.
    let mut cluster = Launcher::new(3).joining(3).start().await;
    wait_for_status(
        &cluster,
        0,
        &["Reads and writes work. 3 voters: can lose 1 node"],
    )
    .await;

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    for index in [1, 2] {
        cluster.wipe(index);
        cluster.nodes[index].start_or_restart();
    }

    let printed = wait_for_status(
        &cluster,
        0,
        &["1 of 3 voters responds", "[member-lost-data]", "recover"],
    )
    .await;
    assert!(!printed.contains("member remove"), "{printed}");
    wait_for_status(&cluster, 1, &["[not-a-member]"]).await;
    wait_for_check_exit_code(EXIT_ERROR, &cluster.members[0].client_url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn findings_appear_and_clear_and_reports_contain_no_user_data() {
    let mut cluster = Launcher::new(3).prepare();
    cluster.nodes[2].add_flags(["--max-txn-ops=500"]);
    cluster.start_all();
    cluster.ready().await;
    let url = cluster.members[0].client_url.clone();
    let metrics = async || body_or_error(&format!("{url}/metrics")).await;

    wait_for_status(
        &cluster,
        0,
        &["--max-txn-ops differs", "500 on n3 [settings-differ]"],
    )
    .await;

    // Nothing listens on the second endpoint.
    let endpoints_with_typo = format!("{url},127.0.0.1:{}", reserve_ports(1));
    wait_for_text(&["connection refused [endpoint-fails]"], async || {
        run_client(cluster.dir(), &endpoints_with_typo, "status").await
    })
    .await;
    // Neither this key nor its value may appear in the report below.
    wait_for_text(&["OK"], async || {
        run_client(cluster.dir(), &url, "put hidden/key hidden-value").await
    })
    .await;

    cluster.nodes[2].kill();
    wait_for_status(&cluster, 0, &["[member-down]", "cannot lose another node"]).await;
    wait_for_text(
        &[r#"quorate_findings{code="member-down",culprit="n3"} 1"#],
        metrics,
    )
    .await;
    wait_for_text(&["finding: ", "member-down"], async || {
        cluster.nodes[0].log()
    })
    .await;

    wait_for_text(
        &["saved diagnostics from 2 members in report.json; none from n3"],
        async || run_client(cluster.dir(), &url, "status --report report.json").await,
    )
    .await;
    let report = std::fs::read_to_string(cluster.dir().join("report.json")).unwrap();
    assert!(
        report.contains("member-down") && !report.contains("hidden"),
        "{report}"
    );
    let printed = run_client(cluster.dir(), &url, "status --report /dev/stdout").await;
    assert!(serde_json::from_str::<Value>(&printed).is_ok(), "{printed}");

    wait_for_check_exit_code(EXIT_WARNING, &url).await;
    let rejected = run_client(cluster.dir(), &url, "status --check -w fields").await;
    assert!(
        rejected.contains("does not support this output format"),
        "{rejected}"
    );

    // A report that reaches no member must not overwrite the earlier one.
    let dead_url = &cluster.members[2].client_url;
    let failed = run_client(
        cluster.dir(),
        dead_url,
        "status --report report.json --command-timeout=1s",
    )
    .await;
    let report_after_failure = std::fs::read_to_string(cluster.dir().join("report.json")).unwrap();
    assert_eq!(report_after_failure, report, "{failed}");

    // Remove `--max-txn-ops`, so that the settings no longer differ.
    cluster.nodes[2].program().arguments.pop();
    cluster.nodes[2].start_or_restart();
    wait_for_text(
        &[r#"quorate_findings{code="member-down",culprit="n3"} 0"#],
        metrics,
    )
    .await;
    wait_for_text(&[r#""problems":[]"#], async || {
        body_or_error(&format!("{url}/v1/cluster")).await
    })
    .await;
    wait_for_check_exit_code(EXIT_HEALTHY, &url).await;
}

/// Writes `day.pem` and `day-key.pem`: a certificate of the client CA with 1 of its 30 days left.
fn write_certificate_on_its_last_day(dir: &Path) {
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(&read("client-ca-key.pem")).unwrap();
    let ca = rcgen::Issuer::from_ca_cert_pem(&read("client-ca.pem"), ca_key).unwrap();

    let day = Duration::from_secs(24 * 3600);
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.not_before = (SystemTime::now() - 29 * day).into();
    params.not_after = (SystemTime::now() + day).into();

    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.signed_by(&key, &ca).unwrap();
    std::fs::write(dir.join("day.pem"), certificate.pem()).unwrap();
    std::fs::write(dir.join("day-key.pem"), key.serialize_pem()).unwrap();
}

/// A node with TLS on both ports, whose certificate for clients expires within a day. Returns its
/// ports for clients, peers and metrics.
async fn start_tls_node(dir: &Path) -> (Process, [u16; 3]) {
    let mut command = Command::new(quorate_path());
    command.args(["certs", "."]);
    command.current_dir(dir).run_async().await.assert_success();
    write_certificate_on_its_last_day(dir);

    let first_port = reserve_ports(3);
    let client_port = first_port;
    let peer_port = first_port + 1;
    let metrics_port = first_port + 2;
    let flags = format!(
        "node --name=n1 --data-dir=DIR/data --listen-client-urls=https://127.0.0.1:{client_port} --listen-peer-urls=https://127.0.0.1:{peer_port} \
         --listen-metrics-urls=http://127.0.0.1:{metrics_port} --cert-file=DIR/day.pem --key-file=DIR/day-key.pem \
         --peer-cert-file=DIR/peer.pem --peer-key-file=DIR/peer-key.pem --peer-trusted-ca-file=DIR/peer-ca.pem"
    );
    let flags = flags
        .split(' ')
        .map(|flag| flag.replace("DIR", dir.to_str().unwrap()));

    let mut node = Process::start("n1", dir, flags);
    node.wait_until_url_succeeds(&format!("http://127.0.0.1:{metrics_port}/readyz"))
        .await;
    (node, [client_port, peer_port, metrics_port])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expiring_certificate_and_client_on_peer_port_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (node, [client_port, peer_port, metrics_port]) = start_tls_node(dir.path()).await;
    let run_on_port = async |port: u16, args: &str| {
        let args = format!("--cacert client-ca.pem {args}");
        run_client(dir.path(), &format!("https://127.0.0.1:{port}"), &args).await
    };

    // Only the first digit of the remaining hours is matched.
    let expected = ["[certificate-expires]", "n1, --cert-file: expires in 2"];
    wait_for_text(&expected, async || run_on_port(client_port, "status").await).await;
    wait_for_text(&["certificate-expires"], async || node.log()).await;
    // Only the first digit of the Unix time is matched.
    let expiry = r#"quorate_certificate_expiry_timestamp_seconds{flag="--cert-file"} 1"#;
    let metrics_url = format!("http://127.0.0.1:{metrics_port}/metrics");
    wait_for_text(&[expiry], async || body_or_error(&metrics_url).await).await;

    wait_for_text(&["this is the peer port; use"], async || {
        run_on_port(peer_port, "get a").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_addresses_of_a_member_that_has_not_started_are_checked() {
    let cluster = Launcher::new(1).start().await;
    let url = &cluster.members[0].client_url;
    let unused_port = reserve_ports(1);
    // Nothing listens on the first peer URL, and the second one is the client URL of n1.
    let add = format!("member add n2 --learner --peer-urls http://127.0.0.1:{unused_port},{url}");
    let added = run_client(cluster.dir(), url, &add).await;
    assert!(added.contains("added"), "{added}");

    wait_for_status(
        &cluster,
        0,
        &["unstarted", "[wrong-address]", "a port for clients"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_via_a_client_port_is_reported() {
    let cluster = Launcher::new(1).start().await;
    let first_port = reserve_ports(2);
    let url = format!("http://127.0.0.1:{first_port}");
    let flags = vec![
        "node".to_owned(),
        "--name=n2".to_owned(),
        format!("--data-dir={}", cluster.dir().join("n2").display()),
        format!("--listen-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", first_port + 1),
        format!("--join={}", cluster.members[0].client_url),
    ];
    let node = Process::start("n2", cluster.dir(), flags);

    let cause = ["this is a port for clients"];
    wait_for_text(&cause, async || node.log()).await;
    wait_for_text(&cause, async || {
        run_client(cluster.dir(), &url, "status").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn permission_error_names_the_permission_and_the_grant_command() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = start_single_node(dir.path()).await;
    let url = eventually("the node's URL", || async {
        let linearizable = true;
        let mut members = client.member_list(linearizable).await.unwrap().members;
        members[0]
            .client_ur_ls
            .pop()
            .ok_or("not published".to_owned())
    })
    .await;

    let run = async |args: &str| {
        run_client(dir.path(), &url, &format!("--command-timeout 60s {args}")).await
    };
    for args in [
        "user add root:secret",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop read shop/ --prefix",
        "user add ann:secret",
        "user grant-role ann shop",
        "auth enable",
    ] {
        run(args).await;
    }

    for (args, permission) in [
        ("put shop/a 1", r#"write permission for the key "shop/a""#),
        (
            "get other/ --prefix",
            r#"read permission for the prefix "other/""#,
        ),
    ] {
        let as_ann = format!("--user ann:secret {args}");
        let printed = run(&as_ann).await;
        assert!(
            printed.contains(&format!("this needs {permission};")),
            "{printed}"
        );

        // Run the command that the error suggests. The request must then succeed.
        let grant_command = printed
            .split_once("as root: ")
            .unwrap()
            .1
            .trim()
            .replace("ROLE", "shop");
        run(&format!("--user root:secret {grant_command}")).await;
        let printed = run(&as_ann).await;
        assert!(!printed.contains("error"), "{printed}");
    }
}

/// Replaces the simulated faults of a node that runs with `--demo`. An empty object clears them.
async fn set_faults(cluster: &Cluster, index: usize, faults: Value) {
    let url = format!("{}/quorate/faults", cluster.members[index].peer_url);
    let response = http_client().put(url).json(&faults).send().await.unwrap();
    assert!(response.status().is_success(), "{response:?}");
}

/// Waits until the console's picture of the cluster shows exactly these labels of faults.
async fn wait_for_fault_labels(browser: &Browser, labels: Value) {
    let script = "return [...document.querySelectorAll('svg .fault text')].map((label) => label.textContent)";
    eventually("the picture", || async {
        match browser.run(script).await {
            drawn if drawn == labels => Ok(()),
            drawn => Err(format!("it has {drawn}, not {labels}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_draws_a_broken_link_and_a_slow_disk() {
    if !quorate_browser::is_installed() {
        return;
    }

    let cluster = Launcher::new(3).flags(["--demo"]).start().await;
    let leader = cluster.agreed_leader().await;
    let first_follower = (leader + 1) % 3;
    let second_follower = (leader + 2) % 3;
    let browser = Browser::open(WINDOW_WIDTH, JAVASCRIPT_ENABLED).await;
    browser
        .go(&format!("{}/console/", cluster.members[leader].client_url))
        .await;
    browser.wait_for_text("can lose 1 node").await;

    // Cut the link between the followers. The leader reaches both, but if it failed, they could
    // not elect another one.
    for (from, to) in [
        (first_follower, second_follower),
        (second_follower, first_follower),
    ] {
        let address = cluster.members[to].peer_url.replace("http://", "");
        set_faults(&cluster, from, json!({ "unreachable": [address] })).await;
    }
    wait_for_fault_labels(&browser, json!(["cut"])).await;
    browser.wait_for_text("cannot lose a node").await;

    let client_count = 1;
    let load = Load::start(cluster.members[leader].address(), client_count);
    set_faults(&cluster, first_follower, json!({ "sync_delay_ms": 400 })).await;
    set_faults(&cluster, second_follower, json!({})).await;
    wait_for_fault_labels(&browser, json!(["disk slow"])).await;
    set_faults(&cluster, first_follower, json!({})).await;
    wait_for_fault_labels(&browser, json!([])).await;
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_of_a_balancer_shows_the_health_of_services() {
    if !quorate_browser::is_installed() {
        return;
    }

    let node_count = 1;
    let system = System::start(node_count).await;
    // Announce a third web app, at a port on which nothing listens.
    let announcement = format!(
        r#"put services/webapp/gone {{"address":"127.0.0.1:{}"}}"#,
        reserve_ports(1)
    );
    let endpoint = system.kv_address();
    wait_for_text(&["OK"], async || {
        run_client(system.cluster.dir(), &endpoint, &announcement).await
    })
    .await;

    let browser = Browser::open(WINDOW_WIDTH, JAVASCRIPT_ENABLED).await;
    browser
        .go(&format!("http://{endpoint}/console/#/services"))
        .await;
    let script = "return [...document.querySelectorAll('[data-tag]')].map((cell) => cell.textContent).sort().join()";
    wait_for_text(&["down,up,up"], async || {
        browser.run(script).await.to_string()
    })
    .await;
}

//! What `quorate status`, the log, the metrics and the console say about faults of real processes.
//! The simulation and `quorate chaos --diagnosis` cover those of the network.

use std::path::Path;
use std::process::Command;

use quorate_browser::Browser;
use quorate_harness::{
    Cluster, Execute, Launcher, Load, Process, System, eventually, free_ports, quorate,
    quorate_path, single_node,
};
use serde_json::{Value, json};

/// Both outputs of `quorate WORDS`, whatever its exit code.
async fn output_of(dir: &Path, endpoint: &str, words: &str) -> String {
    let mut command = quorate();
    command
        .args(["--endpoints", endpoint])
        .args(words.split(' '));
    command.current_dir(dir).run_async().await.text()
}

/// Waits until `quorate status --check` exits with a code.
async fn check_exits_with(code: i32, endpoint: &str) {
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

/// Waits for a text that has all of these parts, and returns it.
async fn says(parts: &[&str], text: impl AsyncFn() -> String) -> String {
    eventually(&format!("{parts:?}"), || async {
        let text = text().await;
        if parts.iter().all(|part| text.contains(part)) {
            Ok(text)
        } else {
            Err(text)
        }
    })
    .await
}

async fn status_says(cluster: &Cluster, at: usize, parts: &[&str]) -> String {
    let url = &cluster.members[at].client_url;
    says(parts, async || {
        output_of(cluster.dir(), url, "status").await
    })
    .await
}

fn http() -> reqwest::Client {
    reqwest::Client::builder().no_proxy().build().unwrap()
}

/// The body of a response, or the error.
async fn get(url: &str) -> String {
    let text = async { http().get(url).send().await?.text().await };
    text.await.unwrap_or_else(|error| error.to_string())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_without_its_disks_is_no_election() {
    let mut cluster = Launcher::new(3).joining(3).start().await;
    status_says(
        &cluster,
        0,
        &["Reads and writes work. 3 voters: can lose 1 node"],
    )
    .await;
    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    for at in [1, 2] {
        cluster.wipe(at);
        cluster.nodes[at].start_again();
    }
    let said = status_says(
        &cluster,
        0,
        &["1 of 3 voters responds", "[member-lost-data]", "recover"],
    )
    .await;
    assert!(!said.contains("member remove"), "{said}");
    status_says(&cluster, 1, &["[not-a-member]"]).await;
    check_exits_with(2, &cluster.members[0].client_url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn findings_come_and_go_in_status_log_and_metrics_and_a_report_has_no_data() {
    let mut cluster = Launcher::new(3).prepare();
    cluster.nodes[2].add_flags(["--max-txn-ops=500"]);
    cluster.start_all();
    cluster.ready().await;
    let url = cluster.members[0].client_url.clone();
    let metrics = async || get(&format!("{url}/metrics")).await;
    status_says(
        &cluster,
        0,
        &["--max-txn-ops differs", "500 on n3 [settings-differ]"],
    )
    .await;
    let with_typo = format!("{url},127.0.0.1:{}", free_ports(1));
    says(&["connection refused [endpoint-fails]"], async || {
        output_of(cluster.dir(), &with_typo, "status").await
    })
    .await;
    let put = async || output_of(cluster.dir(), &url, "put hidden/key hidden-value").await;
    says(&["OK"], put).await;

    cluster.nodes[2].kill();
    status_says(&cluster, 0, &["[member-down]", "cannot lose another node"]).await;
    says(
        &[r#"quorate_findings{code="member-down",culprit="n3"} 1"#],
        metrics,
    )
    .await;
    says(&["finding: ", "member-down"], async || {
        cluster.nodes[0].log()
    })
    .await;
    let save = async || output_of(cluster.dir(), &url, "status --report report.json").await;
    says(
        &["saved diagnostics from 2 members in report.json; none from n3"],
        save,
    )
    .await;
    let report = std::fs::read_to_string(cluster.dir().join("report.json")).unwrap();
    assert!(
        report.contains("member-down") && !report.contains("hidden"),
        "{report}"
    );
    let printed = output_of(cluster.dir(), &url, "status --report /dev/stdout").await;
    assert!(serde_json::from_str::<Value>(&printed).is_ok(), "{printed}");
    check_exits_with(1, &url).await;
    let refused = output_of(cluster.dir(), &url, "status --check -w fields").await;
    assert!(
        refused.contains("does not support this output format"),
        "{refused}"
    );
    let dead = &cluster.members[2].client_url;
    let failed = output_of(
        cluster.dir(),
        dead,
        "status --report report.json --command-timeout=1s",
    )
    .await;
    let kept = std::fs::read_to_string(cluster.dir().join("report.json")).unwrap();
    assert_eq!(kept, report, "{failed}");

    cluster.nodes[2].program().arguments.pop();
    cluster.nodes[2].start_again();
    says(
        &[r#"quorate_findings{code="member-down",culprit="n3"} 0"#],
        metrics,
    )
    .await;
    says(&[r#""problems":[]"#], async || {
        get(&format!("{url}/v1/cluster")).await
    })
    .await;
    check_exits_with(0, &url).await;
}

/// A node with TLS on both ports, whose certificate for clients expires within a day. Returns its
/// ports for clients, peers and metrics.
async fn node_with_tls(dir: &Path) -> (Process, [u16; 3]) {
    let script = r#""$0" certs . && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=node \
        -addext subjectAltName=IP:127.0.0.1 -CA client-ca.pem -CAkey client-ca-key.pem -addext basicConstraints=CA:false -keyout day-key.pem -out day.pem"#;
    let mut command = Command::new("sh");
    command.args(["-c", script, quorate_path()]);
    command.current_dir(dir).run_async().await.assert_success();
    let first = free_ports(3);
    let client = first;
    let peer = first + 1;
    let metrics = first + 2;
    let flags = format!(
        "node --name=n1 --data-dir=DIR/data --listen-client-urls=https://127.0.0.1:{client} --listen-peer-urls=https://127.0.0.1:{peer} \
         --listen-metrics-urls=http://127.0.0.1:{metrics} --cert-file=DIR/day.pem --key-file=DIR/day-key.pem \
         --peer-cert-file=DIR/peer.pem --peer-key-file=DIR/peer-key.pem --peer-trusted-ca-file=DIR/peer-ca.pem"
    );
    let flags = flags
        .split(' ')
        .map(|flag| flag.replace("DIR", dir.to_str().unwrap()));
    let mut node = Process::start("n1", dir, flags);
    node.until_ok(&format!("http://127.0.0.1:{metrics}/readyz"))
        .await;
    (node, [client, peer, metrics])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expiry_is_announced_and_the_peer_port_is_called_that() {
    let dir = tempfile::tempdir().unwrap();
    let (node, [client, peer, metrics]) = node_with_tls(dir.path()).await;
    let at = async |port: u16, words: &str| {
        let words = format!("--cacert client-ca.pem {words}");
        output_of(dir.path(), &format!("https://127.0.0.1:{port}"), &words).await
    };
    let said = ["[certificate-expires]", "n1, --cert-file: expires in 2"];
    says(&said, async || at(client, "status").await).await;
    says(&["certificate-expires"], async || node.log()).await;
    let expiry = r#"quorate_certificate_expiry_timestamp_seconds{flag="--cert-file"} 1"#;
    let metrics = format!("http://127.0.0.1:{metrics}/metrics");
    says(&[expiry], async || get(&metrics).await).await;
    says(&["this is the peer port; use"], async || {
        at(peer, "get a").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_addresses_of_a_member_that_has_not_started_are_checked() {
    let cluster = Launcher::new(1).start().await;
    let url = &cluster.members[0].client_url;
    let unused = free_ports(1);
    let add = format!("member add n2 --learner --peer-urls http://127.0.0.1:{unused},{url}");
    let added = output_of(cluster.dir(), url, &add).await;
    assert!(added.contains("added"), "{added}");
    status_says(
        &cluster,
        0,
        &["unstarted", "[wrong-address]", "a port for clients"],
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_at_the_client_port_says_so() {
    let cluster = Launcher::new(1).start().await;
    let first = free_ports(2);
    let url = format!("http://127.0.0.1:{first}");
    let flags = vec![
        "node".to_owned(),
        "--name=n2".to_owned(),
        format!("--data-dir={}", cluster.dir().join("n2").display()),
        format!("--listen-client-urls={url}"),
        format!("--listen-peer-urls=http://127.0.0.1:{}", first + 1),
        format!("--join={}", cluster.members[0].client_url),
    ];
    let node = Process::start("n2", cluster.dir(), flags);
    let cause = ["this is a port for clients"];
    says(&cause, async || node.log()).await;
    says(&cause, async || {
        output_of(cluster.dir(), &url, "status").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permission_error_names_the_right_and_the_command_that_grants_it() {
    let dir = tempfile::tempdir().unwrap();
    let (_node, client) = single_node(dir.path()).await;
    let url = eventually("the node's URL", || async {
        let mut members = client.member_list(true).await.unwrap().members;
        members[0]
            .client_ur_ls
            .pop()
            .ok_or("not published".to_owned())
    })
    .await;
    let run = async |words: &str| {
        output_of(dir.path(), &url, &format!("--command-timeout 60s {words}")).await
    };
    for words in [
        "user add root:secret",
        "user grant-role root root",
        "role add shop",
        "role grant-permission shop read shop/ --prefix",
        "user add ann:secret",
        "user grant-role ann shop",
        "auth enable",
    ] {
        run(words).await;
    }
    for (words, right) in [
        ("put shop/a 1", r#"write permission for the key "shop/a""#),
        (
            "get other/ --prefix",
            r#"read permission for the prefix "other/""#,
        ),
    ] {
        let as_ann = format!("--user ann:secret {words}");
        let said = run(&as_ann).await;
        assert!(said.contains(&format!("this needs {right};")), "{said}");
        let advice = said
            .split_once("as root: ")
            .unwrap()
            .1
            .trim()
            .replace("ROLE", "shop");
        run(&format!("--user root:secret {advice}")).await;
        let said = run(&as_ann).await;
        assert!(!said.contains("error"), "{said}");
    }
}

/// Replaces the faults of a node that runs with `--demo`.
async fn inject(cluster: &Cluster, at: usize, faults: Value) {
    let url = format!("{}/quorate/faults", cluster.members[at].peer_url);
    let response = http().put(url).json(&faults).send().await.unwrap();
    assert!(response.status().is_success(), "{response:?}");
}

/// Waits until the labels of faults in the picture are these.
async fn draws(browser: &Browser, labels: Value) {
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
    if !quorate_browser::exists() {
        return;
    }
    let cluster = Launcher::new(3).flags(["--demo"]).start().await;
    let leader = cluster.agreed_leader().await;
    let one = (leader + 1) % 3;
    let other = (leader + 2) % 3;
    let browser = Browser::open(1280, true).await;
    browser
        .go(&format!("{}/console/", cluster.members[leader].client_url))
        .await;
    browser.sees("can lose 1 node").await;

    // The leader reaches both, but neither could follow it.
    for (from, to) in [(one, other), (other, one)] {
        let address = cluster.members[to].peer_url.replace("http://", "");
        inject(&cluster, from, json!({ "unreachable": [address] })).await;
    }
    draws(&browser, json!(["cut"])).await;
    browser.sees("cannot lose a node").await;

    let load = Load::start(cluster.members[leader].address(), 1);
    inject(&cluster, one, json!({ "sync_delay_ms": 400 })).await;
    inject(&cluster, other, json!({})).await;
    draws(&browser, json!(["disk slow"])).await;
    inject(&cluster, one, json!({})).await;
    draws(&browser, json!([])).await;
    load.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_console_of_a_balancer_shows_the_health_of_services() {
    if !quorate_browser::exists() {
        return;
    }
    let system = System::start(1).await;
    let announcement = format!(
        r#"put services/webapp/gone {{"address":"127.0.0.1:{}"}}"#,
        free_ports(1)
    );
    let endpoint = system.kv_address();
    says(&["OK"], async || {
        output_of(system.cluster.dir(), &endpoint, &announcement).await
    })
    .await;
    let browser = Browser::open(1280, true).await;
    browser
        .go(&format!("http://{endpoint}/console/#/services"))
        .await;
    let script = "return [...document.querySelectorAll('[data-tag]')].map((cell) => cell.textContent).sort().join()";
    says(&["down,up,up"], async || {
        browser.run(script).await.to_string()
    })
    .await;
}

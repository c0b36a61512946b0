//! Tests the response fields, metrics and etcdctl flags that etcd has added since 3.5. The expected
//! values are those of etcd 3.7.1.

use quorate_harness::{Cluster, Execute, Launcher, client_command, get, http_client};
use serde_json::{Value, json};

struct TestNode {
    url: String,
    _cluster: Cluster,
}

impl TestNode {
    async fn start(flags: &[&str]) -> TestNode {
        let cluster = Launcher::new(1).flags(flags.iter().copied()).start().await;
        let url = cluster.urls().remove(0);
        TestNode {
            url,
            _cluster: cluster,
        }
    }

    /// Runs the client with the arguments in `line`, and returns its output or its error message.
    fn run_with_input(&self, line: &str, input: &str) -> Result<String, String> {
        client_command(&self.url, line)
            .run_with_input(input.as_bytes())
            .into_result()
    }

    fn run(&self, line: &str) -> String {
        self.run_with_input(line, "").expect(line)
    }

    fn assert_fails(&self, line: &str, expected_error: &str) {
        let error = self.run_with_input(line, "").expect_err(line);
        assert!(error.contains(expected_error), "{line}: {error}");
    }

    async fn post(&self, path: &str, body: Value) -> Value {
        let response = http_client()
            .post(format!("{}/v3/{path}", self.url))
            .json(&body)
            .send();
        response.await.unwrap().json().await.unwrap()
    }

    async fn assert_metrics(&self, lines: &[&str]) {
        let page = get_text(&self.url, "metrics").await;
        for line in lines {
            assert!(page.contains(&format!("\n{line}\n")), "{line}");
        }
    }
}

async fn get_text(url: &str, path: &str) -> String {
    let response = get(format!("{url}/{path}")).await.unwrap();
    response.error_for_status().unwrap().text().await.unwrap()
}

#[tokio::test]
async fn the_version_is_the_same_everywhere() {
    for (flags, full_version, minor_version) in [
        (&[][..], "3.7.1", "3.7"),
        (&["--etcd-version=3.5"], "3.5.33", "3.5"),
    ] {
        let node = TestNode::start(flags).await;
        let members = node.post("cluster/member/list", json!({})).await;
        let peer_url = members["members"][0]["peerURLs"][0].as_str().unwrap();
        for url in [&node.url, peer_url] {
            let version: Value = serde_json::from_str(&get_text(url, "version").await).unwrap();
            assert_eq!(version["etcdserver"], full_version);
            assert_eq!(version["etcdcluster"], format!("{minor_version}.0"));
        }

        let status = node.post("maintenance/status", json!({})).await;
        assert_eq!(status["version"], full_version);
        assert_eq!(status["storageVersion"], format!("{minor_version}.0"));
        node.assert_metrics(&[
            &format!(r#"etcd_server_version{{server_version="{full_version}"}} 1"#),
            &format!(r#"etcd_cluster_version{{cluster_version="{minor_version}"}} 1"#),
        ])
        .await;
    }
}

#[tokio::test]
async fn requests_and_alarms_have_metrics() {
    let node = TestNode::start(&[]).await;
    node.run("put a 1");
    node.assert_fails("put a 1 --lease 77", "lease");
    node.post(
        "kv/txn",
        json!({"success": [{"request_range": {"key": "YQ=="}}]}),
    )
    .await;
    node.assert_fails("get a --rev 77", "future");
    node.run("defrag");

    // Metrics show the member ID in hexadecimal, so 31 appears as `1f`.
    let alarm = |action| json!({"action": action, "memberID": "31", "alarm": "CORRUPT"});
    node.post("maintenance/alarm", alarm("ACTIVATE")).await;
    node.assert_metrics(&[
        r#"etcd_server_request_duration_seconds_count{type="Put",success="true"} 1"#,
        r#"etcd_server_request_duration_seconds_count{type="Put",success="false"} 1"#,
        r#"etcd_server_request_duration_seconds_count{type="ReadonlyTxn",success="true"} 1"#,
        r#"etcd_server_range_duration_seconds_count{success="false"} 1"#,
        r#"etcd_debugging_server_alarms{server_id="1f",alarm_type="CORRUPT"} 1"#,
        r#"etcd_server_feature_enabled{name="InitialCorruptCheck",stage="ALPHA"} 1"#,
        "etcd_disk_defrag_inflight 0",
    ])
    .await;

    node.post("maintenance/alarm", alarm("DEACTIVATE")).await;
    node.assert_metrics(&[
        r#"etcd_debugging_server_alarms{server_id="1f",alarm_type="CORRUPT"} 0"#,
    ])
    .await;
}

#[tokio::test]
async fn watches_have_metrics() {
    let node = TestNode::start(&[]).await;
    node.run("put a 1");
    node.run("put a 2");

    let watch = json!({"create_request": {"key": "YQ==", "start_revision": 1}});
    let stream = http_client()
        .post(format!("{}/v3/watch", node.url))
        .json(&watch)
        .send();
    let mut stream = stream.await.unwrap();
    let mut received = String::new();
    while !received.contains("events") {
        received += &String::from_utf8_lossy(&stream.chunk().await.unwrap().unwrap());
    }

    node.assert_metrics(&[
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_seconds_count 1",
        "etcd_debugging_server_watch_send_loop_watch_stream_duration_per_event_seconds_count 1",
        "etcd_debugging_server_watch_send_loop_progress_duration_seconds_count 0",
    ])
    .await;
}

#[tokio::test]
async fn get_filters_streams_and_prints_hex() {
    let node = TestNode::start(&[]).await;
    // These are the revisions 2 to 5, so `a` is created first and modified last.
    for line in ["put a 1", "put b 2", "put c 3", "put a 4"] {
        node.run(line);
    }

    for (flags, expected) in [
        ("--stream", "4\n2\n3\n"),
        ("--stream --limit 2", "4\n2\n"),
        ("--min-mod-rev 4", "4\n3\n"),
        ("--max-mod-rev 3", "2\n"),
        ("--min-create-rev 3 --max-create-rev 3", "2\n"),
        ("--max-create-rev 2 --hex", "\\x34\n"),
    ] {
        assert_eq!(
            node.run(&format!("get a z --print-value-only {flags}")),
            expected,
            "{flags}"
        );
    }

    let txn = node.run_with_input("txn --hex", "\nget a z --min-mod-rev 5\n");
    assert_eq!(txn.unwrap(), "SUCCESS\n\n\\x61\n\\x34\n");
    node.assert_fails("get a --min-mod-rev 3 --max-mod-rev 2", "greater than");
    node.assert_fails("get a z --stream --sort-by VALUE", "sort");
    assert_eq!(node.run("del b z --range"), "2\n");

    let members: Value = serde_json::from_str(&node.run("member list -w json")).unwrap();
    let id = format!("{:x}", members["members"][0]["ID"].as_u64().unwrap());
    let json = node.run("member list --consistency s --hex -w json");
    assert!(
        json.contains(&format!(r#""member_id":"{id}""#))
            && json.contains(&format!(r#""ID":"{id}""#)),
        "{json}"
    );

    let fields = node.run("member list --hex -w fields");
    assert!(fields.contains(&format!("\n\"ID\" : {id}\n")), "{fields}");
}

#[tokio::test]
async fn the_status_of_an_endpoint_has_all_fields() {
    let node = TestNode::start(&["--quota-backend-bytes=123456789"]).await;
    let fields = node.run("endpoint status -w fields");
    let names: Vec<&str> = fields
        .lines()
        .filter_map(|line| line.split('"').nth(1))
        .collect();
    assert_eq!(
        names.join(" "),
        "ClusterID MemberID Revision RaftTerm Version StorageVersion DBSize DBSizeInUse DBSizeQuota Leader IsLearner \
         RaftIndex RaftTerm RaftAppliedIndex Errors Endpoint DowngradeTargetVersion DowngradeEnabled"
    );

    assert!(
        fields.contains("\n\"DBSizeQuota\" : 123456789\n"),
        "{fields}"
    );
    assert!(
        fields.ends_with("\"DowngradeTargetVersion\" : \"\"\n\"DowngradeEnabled\" : false\n\n"),
        "{fields}"
    );
}

#[tokio::test]
async fn a_stream_of_several_pieces_is_merged() {
    let node = TestNode::start(&[]).await;
    // The values are large, so that the stream has more than one message.
    for key in ["a", "b", "c"] {
        node.run_with_input(&format!("put {key}"), &key.repeat(600_000))
            .unwrap();
    }
    assert!(node.run("get a z --stream -w json") == node.run("get a z -w json"));
}

#[tokio::test]
async fn client_size_limits_never_fail_an_executed_write() {
    let node = TestNode::start(&[]).await;
    let value = "v".repeat(200);
    node.assert_fails(
        &format!("put a {value} --max-request-bytes 100"),
        "--max-request-bytes is 100",
    );
    node.assert_fails("get a", "not found");

    node.run(&format!("put a {value} --max-request-bytes 0"));
    node.assert_fails("get a --max-recv-bytes 100", "raise --max-recv-bytes");
    let deleted = node.run("del a --prev-kv --max-recv-bytes 100");
    assert_eq!(deleted, format!("1\na\n{value}\n"));
}

#[tokio::test]
async fn a_token_replaces_the_login() {
    let node = TestNode::start(&["--bcrypt-cost=4"]).await;
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "auth enable",
    ] {
        node.run(line);
    }
    assert!(node.run("auth status").contains("true"));

    let login = node
        .post(
            "auth/authenticate",
            json!({"name": "root", "password": "pw"}),
        )
        .await;
    let flag = format!("--auth-jwt-token {}", login["token"].as_str().unwrap());

    for line in [
        "put a 1",
        "get a --user nobody",
        "get a --stream",
        "history a",
        "endpoint health",
        "status",
    ] {
        node.run(&format!("{line} {flag}"));
    }
    node.assert_fails("get a --auth-jwt-token wrong", "invalid auth token");
}

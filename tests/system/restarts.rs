//! Settings stored in a data directory take precedence over the flags of later starts, and over
//! their defaults.

mod scaling;

use quorate_harness::{
    DEADLINE, Execute, Process, eventually, get, quorate, quorate_path, reserve_ports,
};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Simulated machines, numbered from 0. Each has a client and a peer port, and all share one
/// working directory.
struct TestHosts {
    dir: TempDir,
    first_port: u16,
}

impl TestHosts {
    fn new(count: u16) -> TestHosts {
        TestHosts {
            dir: tempfile::tempdir().unwrap(),
            first_port: reserve_ports(2 * count),
        }
    }

    fn client_url(&self, host: u16) -> String {
        format!("http://127.0.0.1:{}", self.first_port + 2 * host)
    }

    fn peer_url(&self, host: u16) -> String {
        format!("http://127.0.0.1:{}", self.first_port + 2 * host + 1)
    }

    /// Starts a node that listens on the ports of `host`.
    fn start(&self, host: u16, flags: &str) -> Process {
        let script = format!(
            "exec {quorate} node --listen-client-urls {} --listen-peer-urls {} {flags}",
            self.client_url(host),
            self.peer_url(host),
            quorate = quorate_path()
        );
        Process::shell(&format!("n{host}"), self.dir.path(), &script)
    }

    /// Runs a command of the client. Returns what it prints, or its error.
    fn run(&self, line: &str) -> Result<String, String> {
        quorate()
            .args(line.split_whitespace())
            .current_dir(&self.dir)
            .run()
            .into_result()
    }

    /// Waits until the node on `host` is ready, and runs a client command against it.
    async fn run_when_ready(&self, host: u16, line: &str) -> String {
        let ready_url = format!("{}/readyz", self.client_url(host));
        eventually(&ready_url, || async {
            let response = get(&ready_url)
                .await
                .and_then(reqwest::Response::error_for_status);
            response.map_err(|error| error.to_string())
        })
        .await;

        self.run(&format!("{line} --endpoints {}", self.client_url(host)))
            .unwrap()
    }

    /// Waits until a node lists these members, each as its name, peer URLs and client URLs.
    async fn wait_for_members(&self, host: u16, expected: &[Value]) {
        eventually("the members are listed", || async {
            let list: Value =
                serde_json::from_str(&self.run_when_ready(host, "member list -w json").await)
                    .unwrap();
            let members = list["members"].as_array().unwrap().iter();
            let mut listed: Vec<Value> = members
                .map(|member| json!([member["name"], member["peerURLs"], member["clientURLs"]]))
                .collect();
            listed.sort_by_key(Value::to_string);
            if listed == expected {
                Ok(())
            } else {
                Err(format!("{listed:?}"))
            }
        })
        .await;
    }
}

fn with_localhost(url: &str) -> String {
    url.replace("127.0.0.1", "localhost")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_keeps_stored_settings_when_flags_are_omitted() {
    let hosts = TestHosts::new(1);
    let host = 0;
    let peer = with_localhost(&hosts.peer_url(host));
    let client = with_localhost(&hosts.client_url(host));
    let flags = format!(
        "--data-dir data --name first --zone east --initial-advertise-peer-urls {peer} --advertise-client-urls {client}"
    );
    let mut node = hosts.start(host, &flags);
    hosts
        .wait_for_members(host, &[json!(["first", [peer], [client]])])
        .await;
    assert!(node.terminate(DEADLINE).await.success());

    // Each restart changes one setting. Once the member list shows it, the node has published its
    // settings again, so the unchanged ones are not merely left over from the previous start.
    let client = hosts.client_url(host);
    let mut node = hosts.start(
        host,
        &format!("--data-dir data --advertise-client-urls {client}"),
    );
    hosts
        .wait_for_members(host, &[json!(["first", [peer], [client]])])
        .await;
    assert!(node.terminate(DEADLINE).await.success());

    let _node = hosts.start(host, "--data-dir data --name second");
    hosts
        .wait_for_members(host, &[json!(["second", [peer], [client]])])
        .await;
    let report = hosts
        .run_when_ready(host, "cluster autopilot -w json")
        .await;
    assert!(report.contains("\"east\""), "{report}");
}

/// The default name, and with it the default data directory, depends on `--initial-cluster` and on
/// the host name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_name_finds_its_data() {
    let hosts = TestHosts::new(1);
    let host = 0;
    let mut node = hosts.start(
        host,
        &format!("--initial-cluster default={}", hosts.peer_url(host)),
    );
    hosts.run_when_ready(host, "put greeting hello").await;
    assert!(node.terminate(DEADLINE).await.success());

    let _node = hosts.start(host, "");
    assert_eq!(
        hosts
            .run_when_ready(host, "get greeting --print-value-only")
            .await,
        "hello\n"
    );
    let member = json!(["default", [hosts.peer_url(host)], [hosts.client_url(host)]]);
    hosts.wait_for_members(host, &[member]).await;
}

impl TestHosts {
    /// Saves `backup.db` from a cluster that consists of one host, which keeps running.
    async fn start_old_cluster_and_back_up(&self, host: u16) -> Process {
        let node = self.start(host, "--name old --data-dir old");
        self.run_when_ready(host, "put greeting hello").await;
        self.run_when_ready(host, "snapshot save backup.db").await;
        node
    }

    fn initial_cluster(&self, count: u16) -> String {
        let pairs: Vec<String> = (0..count)
            .map(|host| format!("m{host}={}", self.peer_url(host)))
            .collect();
        pairs.join(",")
    }

    /// Restores the member on `host` into its default data directory, as etcd's guide does.
    fn restore(&self, host: u16, member_count: u16) -> String {
        let list = self.initial_cluster(member_count);
        let peer = self.peer_url(host);
        let line = format!(
            "snapshot restore backup.db --name m{host} --initial-cluster {list} --initial-cluster-token new \
             --initial-advertise-peer-urls {peer}"
        );
        self.run(&line).unwrap()
    }

    /// The first `count` restored members, in the form that `wait_for_members` takes.
    fn expected_members(&self, count: u16) -> Vec<Value> {
        (0..count)
            .map(|host| {
                json!([
                    format!("m{host}"),
                    [self.peer_url(host)],
                    [self.client_url(host)]
                ])
            })
            .collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_members_form_one_cluster_despite_missing_or_stale_flags() {
    let member_count = 3;
    let hosts = TestHosts::new(member_count);
    let last_host = 2;
    let mut old_node = hosts.start_old_cluster_and_back_up(last_host).await;
    for host in 0..member_count {
        hosts.restore(host, member_count);
    }

    let error = hosts
        .run("node --name m1 --data-dir m0.quorate")
        .unwrap_err();
    assert!(error.contains("restored for member \"m0\""), "{error}");

    // A member of the old cluster still runs at the third address.
    let stale_peer_url = with_localhost(&hosts.peer_url(1));
    let stale_flags = format!(
        "--name m1 --initial-cluster m1={stale_peer_url} --initial-advertise-peer-urls {stale_peer_url} --initial-cluster-token old"
    );
    let _without_flags = hosts.start(0, "--data-dir m0.quorate");
    let mut with_stale_flags = hosts.start(1, &stale_flags);
    hosts.run_when_ready(0, "put from m0").await;

    assert!(old_node.terminate(DEADLINE).await.success());
    let existing_state_flags = format!(
        "--name m2 --initial-cluster {} --initial-cluster-state existing",
        hosts.initial_cluster(member_count)
    );
    let _with_existing_state = hosts.start(last_host, &existing_state_flags);

    for host in 0..member_count {
        hosts
            .wait_for_members(host, &hosts.expected_members(member_count))
            .await;
        assert_eq!(
            hosts
                .run_when_ready(host, "get greeting --print-value-only")
                .await,
            "hello\n"
        );
        assert_eq!(
            hosts
                .run_when_ready(host, "get from --print-value-only")
                .await,
            "m0\n"
        );
    }

    // The stale flags must not take effect at the next start either. The new client URL shows that
    // the node has published its settings again.
    assert!(with_stale_flags.terminate(DEADLINE).await.success());
    let client = with_localhost(&hosts.client_url(1));
    let _restarted = hosts.start(
        1,
        &format!("{stale_flags} --advertise-client-urls {client}"),
    );
    let mut members = hosts.expected_members(member_count);
    let (m1_index, client_urls_index) = (1, 2);
    members[m1_index][client_urls_index] = json!([client]);
    hosts.wait_for_members(1, &members).await;
}

/// OpenShift, RKE2 and kubespray restore one member, and add the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_be_added_to_a_single_restored_member() {
    let hosts = TestHosts::new(2);
    assert!(
        hosts
            .start_old_cluster_and_back_up(0)
            .await
            .terminate(DEADLINE)
            .await
            .success()
    );

    let (first_host, member_count) = (0, 1);
    hosts.restore(first_host, member_count);
    let flags = |host| {
        format!(
            "--name m{host} --initial-cluster {} --initial-cluster-state existing",
            hosts.initial_cluster(2)
        )
    };
    let _first = hosts.start(0, &flags(0));
    hosts.wait_for_members(0, &hosts.expected_members(1)).await;

    hosts
        .run_when_ready(
            0,
            &format!("member add m1 --peer-urls {}", hosts.peer_url(1)),
        )
        .await;
    let _second = hosts.start(1, &flags(1));
    hosts.wait_for_members(1, &hosts.expected_members(2)).await;
    assert_eq!(
        hosts
            .run_when_ready(1, "get greeting --print-value-only")
            .await,
        "hello\n"
    );
}

impl TestHosts {
    /// The JSON output of `status`, or null if there is none. The exit code is ignored, because it
    /// depends on the problems that the command finds.
    fn status(&self, host: u16) -> Value {
        let mut command = quorate();
        command.args([
            "status",
            "-w",
            "json",
            "--endpoints",
            &self.client_url(host),
        ]);
        serde_json::from_slice(&command.run().stdout).unwrap_or_default()
    }
}

/// One text field of each item in a list, sorted.
fn sorted_field_values<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let items = list.as_array().into_iter().flatten();
    let mut texts: Vec<&str> = items.filter_map(|item| item[field].as_str()).collect();
    texts.sort_unstable();
    texts
}

/// As after `docker compose up --scale kv-node=5`, `docker compose kill` and `docker compose up`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_replicas_on_a_shared_volume_keep_their_members() {
    let hosts = TestHosts::new(5);
    let join = [0, 1, 2, 3, 4].map(|host| hosts.peer_url(host)).join(",");
    let mut replicas = Vec::new();
    // A new replica takes the next subdirectory of the volume. In this order, the replicas that are
    // restarted below must find their own: taking the first free one would change their members.
    for host in [3, 4, 2, 0, 1] {
        // With `--leave-on-terminate`, a replica leaves the cluster on SIGTERM, but not if it is
        // killed.
        let flags = format!(
            "--name replica{} --data-dir volume --shared-data-dir --join {join} --bootstrap-expect 3 \
             --leave-on-terminate --min-voters 3",
            host + 1
        );
        let mut replica = hosts.start(host, &flags);
        replica
            .wait_until_url_succeeds(&format!("{}/livez", hosts.client_url(host)))
            .await;
        replicas.push(replica);
    }

    eventually("five voters", || async {
        let report = hosts.status(0);
        if report["voters"] == 5 {
            Ok(())
        } else {
            Err(report.to_string())
        }
    })
    .await;

    // The status also counts voters whose promotion is in progress. This update changes nothing,
    // but like any membership change it waits until the promotion is complete.
    let report = hosts.status(0);
    let mut members = report["members"].as_array().unwrap().iter();
    let id = members.find(|member| member["name"] == "replica1").unwrap()["id"]
        .as_str()
        .unwrap();
    hosts
        .run_when_ready(
            0,
            &format!("member update {id} --peer-urls {}", hosts.peer_url(0)),
        )
        .await;

    for replica in &mut replicas {
        replica.kill();
    }
    // Only hosts 0 to 2 return. `index` is the position of each in the order of the first start.
    for (host, index) in [(0, 3), (1, 4), (2, 2)] {
        replicas[index].start_or_restart();
        replicas[index]
            .wait_until_url_succeeds(&format!("{}/livez", hosts.client_url(host)))
            .await;
    }

    // A node serves clients only after it has announced its name.
    for host in 0..3 {
        hosts.run_when_ready(host, "put greeting hello").await;
    }

    let report = eventually("a finding about the other two", || async {
        let report = hosts.status(0);
        let codes = sorted_field_values(&report["problems"], "code");
        let is_found = codes.contains(&"member-down") || codes.contains(&"member-lost-data");
        if is_found {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    })
    .await;
    assert!(
        !sorted_field_values(&report["problems"], "code").contains(&"member-lost-data"),
        "{report}"
    );
    assert_eq!(
        sorted_field_values(&report["members"], "name"),
        ["replica1", "replica2", "replica3", "replica4", "replica5"]
    );
}

//! Settings stored in a data directory take precedence over the flags of later starts, and over
//! their defaults.

mod scaling;

use quorate_harness::{DEADLINE, Execute, Process, eventually, free_ports, quorate, quorate_path};
use serde_json::{Value, json};
use tempfile::TempDir;

/// Machines with a common working directory.
struct Hosts {
    dir: TempDir,
    port: u16,
}

impl Hosts {
    fn new(count: u16) -> Hosts {
        Hosts {
            dir: tempfile::tempdir().unwrap(),
            port: free_ports(2 * count),
        }
    }

    fn client(&self, i: u16) -> String {
        format!("http://127.0.0.1:{}", self.port + 2 * i)
    }

    fn peer(&self, i: u16) -> String {
        format!("http://127.0.0.1:{}", self.port + 2 * i + 1)
    }

    /// Starts a node with the URLs to listen on, and these flags.
    fn start(&self, i: u16, flags: &str) -> Process {
        let script = format!(
            "exec {quorate} node --listen-client-urls {} --listen-peer-urls {} {flags}",
            self.client(i),
            self.peer(i),
            quorate = quorate_path()
        );
        Process::shell(&format!("n{i}"), self.dir.path(), &script)
    }

    /// Runs a command of the client. Returns what it prints, or its error.
    fn run(&self, line: &str) -> Result<String, String> {
        quorate()
            .args(line.split_whitespace())
            .current_dir(&self.dir)
            .run()
            .into_result()
    }

    /// Runs a command against a node, once that serves.
    async fn ask(&self, i: u16, line: &str) -> String {
        let ready = format!("{}/readyz", self.client(i));
        eventually(&ready, || async {
            let response = reqwest::get(&ready)
                .await
                .and_then(reqwest::Response::error_for_status);
            response.map_err(|error| error.to_string())
        })
        .await;
        self.run(&format!("{line} --endpoints {}", self.client(i)))
            .unwrap()
    }

    /// Waits until a node lists these members, each as its name, peer URLs and client URLs.
    async fn until_listed(&self, i: u16, expected: &[Value]) {
        eventually("the members are listed", || async {
            let list: Value =
                serde_json::from_str(&self.ask(i, "member list -w json").await).unwrap();
            let members = list["members"].as_array().unwrap().iter();
            let mut listed: Vec<Value> = members
                .map(|member| json!([member["name"], member["peerURLs"], member["clientURLs"]]))
                .collect();
            listed.sort_by_key(Value::to_string);
            (listed == expected)
                .then_some(())
                .ok_or(format!("{listed:?}"))
        })
        .await;
    }
}

fn by_name(url: &str) -> String {
    url.replace("127.0.0.1", "localhost")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_keeps_what_its_flags_no_longer_say() {
    let hosts = Hosts::new(1);
    let peer = by_name(&hosts.peer(0));
    let client = by_name(&hosts.client(0));
    let flags = format!(
        "--data-dir data --name first --zone east --initial-advertise-peer-urls {peer} --advertise-client-urls {client}"
    );
    let mut node = hosts.start(0, &flags);
    hosts
        .until_listed(0, &[json!(["first", [peer], [client]])])
        .await;
    assert!(node.terminate(DEADLINE).await.success());

    // One flag at a time, which shows that the node has announced itself.
    let client = hosts.client(0);
    let mut node = hosts.start(
        0,
        &format!("--data-dir data --advertise-client-urls {client}"),
    );
    hosts
        .until_listed(0, &[json!(["first", [peer], [client]])])
        .await;
    assert!(node.terminate(DEADLINE).await.success());

    let _node = hosts.start(0, "--data-dir data --name second");
    hosts
        .until_listed(0, &[json!(["second", [peer], [client]])])
        .await;
    let report = hosts.ask(0, "cluster autopilot -w json").await;
    assert!(report.contains("\"east\""), "{report}");
}

/// The default name, and with it the default data directory, depends on `--initial-cluster` and on
/// the host name.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_a_name_finds_its_data() {
    let hosts = Hosts::new(1);
    let mut node = hosts.start(0, &format!("--initial-cluster default={}", hosts.peer(0)));
    hosts.ask(0, "put greeting hello").await;
    assert!(node.terminate(DEADLINE).await.success());
    let _node = hosts.start(0, "");
    assert_eq!(
        hosts.ask(0, "get greeting --print-value-only").await,
        "hello\n"
    );
    let member = json!(["default", [hosts.peer(0)], [hosts.client(0)]]);
    hosts.until_listed(0, &[member]).await;
}

impl Hosts {
    /// Saves `backup.db` from a cluster that consists of one host, which keeps running.
    async fn old_cluster(&self, i: u16) -> Process {
        let node = self.start(i, "--name old --data-dir old");
        self.ask(i, "put greeting hello").await;
        self.ask(i, "snapshot save backup.db").await;
        node
    }

    fn list(&self, count: u16) -> String {
        let pairs: Vec<String> = (0..count)
            .map(|i| format!("m{i}={}", self.peer(i)))
            .collect();
        pairs.join(",")
    }

    /// Restores one of `count` members into its default data directory, as etcd's guide does.
    fn restore(&self, i: u16, count: u16) -> String {
        let list = self.list(count);
        let peer = self.peer(i);
        let line = format!(
            "snapshot restore backup.db --name m{i} --initial-cluster {list} --initial-cluster-token new \
             --initial-advertise-peer-urls {peer}"
        );
        self.run(&line).unwrap()
    }

    fn members(&self, count: u16) -> Vec<Value> {
        let member = |i| json!([format!("m{i}"), [self.peer(i)], [self.client(i)]]);
        (0..count).map(member).collect()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_members_form_one_cluster_whatever_their_flags_say() {
    let hosts = Hosts::new(3);
    let mut old = hosts.old_cluster(2).await;
    for i in 0..3 {
        hosts.restore(i, 3);
    }
    let mixed_up = hosts
        .run("node --name m1 --data-dir m0.quorate")
        .unwrap_err();
    assert!(
        mixed_up.contains("restored for member \"m0\""),
        "{mixed_up}"
    );

    // A member of the old cluster still runs at the third address.
    let gone = by_name(&hosts.peer(1));
    let stale = format!(
        "--name m1 --initial-cluster m1={gone} --initial-advertise-peer-urls {gone} --initial-cluster-token old"
    );
    let _without_flags = hosts.start(0, "--data-dir m0.quorate");
    let mut with_stale_flags = hosts.start(1, &stale);
    hosts.ask(0, "put from m0").await;
    assert!(old.terminate(DEADLINE).await.success());
    let existing = format!(
        "--name m2 --initial-cluster {} --initial-cluster-state existing",
        hosts.list(3)
    );
    let _existing = hosts.start(2, &existing);
    for i in 0..3 {
        hosts.until_listed(i, &hosts.members(3)).await;
        assert_eq!(
            hosts.ask(i, "get greeting --print-value-only").await,
            "hello\n"
        );
        assert_eq!(hosts.ask(i, "get from --print-value-only").await, "m0\n");
    }

    // The flags are as stale at the next start. The new client URL shows that the node has
    // announced itself.
    assert!(with_stale_flags.terminate(DEADLINE).await.success());
    let client = by_name(&hosts.client(1));
    let _again = hosts.start(1, &format!("{stale} --advertise-client-urls {client}"));
    let mut members = hosts.members(3);
    members[1][2] = json!([client]);
    hosts.until_listed(1, &members).await;
}

/// OpenShift, RKE2 and kubespray restore one member, and add the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_restored_member_grows() {
    let hosts = Hosts::new(2);
    assert!(
        hosts
            .old_cluster(0)
            .await
            .terminate(DEADLINE)
            .await
            .success()
    );
    hosts.restore(0, 1);
    let flags = |i| {
        format!(
            "--name m{i} --initial-cluster {} --initial-cluster-state existing",
            hosts.list(2)
        )
    };
    let _first = hosts.start(0, &flags(0));
    hosts.until_listed(0, &hosts.members(1)).await;
    hosts
        .ask(0, &format!("member add m1 --peer-urls {}", hosts.peer(1)))
        .await;
    let _second = hosts.start(1, &flags(1));
    hosts.until_listed(1, &hosts.members(2)).await;
    assert_eq!(
        hosts.ask(1, "get greeting --print-value-only").await,
        "hello\n"
    );
}

impl Hosts {
    /// What `status` reports through a node, or null. Its exit code depends on the findings.
    fn status(&self, i: u16) -> Value {
        let mut command = quorate();
        command.args(["status", "-w", "json", "--endpoints", &self.client(i)]);
        serde_json::from_slice(&command.run().stdout).unwrap_or_default()
    }
}

/// One text field of each item in a list, sorted.
fn sorted<'a>(list: &'a Value, field: &str) -> Vec<&'a str> {
    let items = list.as_array().into_iter().flatten();
    let mut texts: Vec<&str> = items.filter_map(|item| item[field].as_str()).collect();
    texts.sort_unstable();
    texts
}

/// As after `docker compose up --scale kv-node=5`, `docker compose kill` and `docker compose up`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_replicas_on_a_shared_volume_keep_their_members() {
    let hosts = Hosts::new(5);
    let join = [0, 1, 2, 3, 4].map(|i| hosts.peer(i)).join(",");
    let mut replicas = Vec::new();
    for i in [3, 4, 2, 0, 1] {
        let flags = format!(
            "--name replica{} --data-dir volume --shared-data-dir --join {join} --bootstrap-expect 3 \
             --leave-on-terminate --min-voters 3",
            i + 1
        );
        let mut replica = hosts.start(i, &flags);
        replica
            .until_ok(&format!("{}/livez", hosts.client(i)))
            .await;
        replicas.push(replica);
    }
    eventually("five voters", || async {
        let report = hosts.status(0);
        (report["voters"] == 5)
            .then_some(())
            .ok_or(report.to_string())
    })
    .await;

    // The status also counts voters whose promotion is in progress. Any further change waits until
    // that is complete.
    let report = hosts.status(0);
    let mut members = report["members"].as_array().unwrap().iter();
    let id = members.find(|member| member["name"] == "replica1").unwrap()["id"]
        .as_str()
        .unwrap();
    hosts
        .ask(
            0,
            &format!("member update {id} --peer-urls {}", hosts.peer(0)),
        )
        .await;

    for replica in &mut replicas {
        replica.kill();
    }
    for (i, index) in [(0, 3), (1, 4), (2, 2)] {
        replicas[index].start_again();
        replicas[index]
            .until_ok(&format!("{}/livez", hosts.client(i)))
            .await;
    }
    // A node serves clients only after it has announced its name.
    for i in 0..3 {
        hosts.ask(i, "put greeting hello").await;
    }
    let report = eventually("a finding about the other two", || async {
        let report = hosts.status(0);
        let codes = sorted(&report["problems"], "code");
        let is_found = codes.contains(&"member-down") || codes.contains(&"member-lost-data");
        if is_found {
            Ok(report)
        } else {
            Err(report.to_string())
        }
    })
    .await;
    assert!(
        !sorted(&report["problems"], "code").contains(&"member-lost-data"),
        "{report}"
    );
    assert_eq!(
        sorted(&report["members"], "name"),
        ["replica1", "replica2", "replica3", "replica4", "replica5"]
    );
}

//! `quorate chaos --demo` removes only what it has added, and leaves the demo whole however the run
//! ends.

use std::process::Stdio;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::{MemberAddRequest, RangeRequest};
use quorate_harness::{DEADLINE, eventually, free_ports, put, quorate_path};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{Demo, PORT_COUNT, send_signal};

struct DemoFixture {
    demo: Demo,
    client: Client,
    dir: TempDir,
}

impl DemoFixture {
    async fn start(args: &[&str]) -> DemoFixture {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Demo::start(dir.path(), free_ports(PORT_COUNT), args);
        demo.wait_until_ready().await;

        let first_node_port = demo.base_port + 10;
        let mut config = Config::new([format!("127.0.0.1:{first_node_port}")]);
        config.request_timeout = DEADLINE;
        let client = Client::new(config).unwrap();
        DemoFixture { demo, client, dir }
    }

    fn spawn_chaos(&self, fault: &str, rounds: &str) -> Child {
        Command::new(quorate_path())
            .args([
                "chaos",
                fault,
                "--demo",
                "--seed=7",
                "--rate=100",
                "--clients=3",
                "--rounds",
                rounds,
            ])
            .current_dir(self.dir.path())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap()
    }

    /// The ID of each member, and whether it is a learner.
    async fn members(&self) -> Vec<(u64, bool)> {
        let linearizable = true;
        let members = self.client.member_list(linearizable).await.unwrap().members;
        members
            .iter()
            .map(|member| (member.id, member.is_learner))
            .collect()
    }

    async fn wait_for_voters(&self, count: usize) {
        eventually("the voters", || async {
            let members = self.members().await;
            let are_all_voters =
                members.len() == count && members.iter().all(|(_, is_learner)| !is_learner);
            are_all_voters.then_some(()).ok_or(format!("{members:?}"))
        })
        .await;
    }

    /// Waits until the web app with this name runs, and returns its process ID.
    async fn wait_for_web_app(&self, name: &str) -> u32 {
        eventually("the web app", || async {
            let mut processes = self.processes().into_iter();
            let found = processes.find(|pid| {
                let arguments =
                    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                arguments.split('\0').any(|argument| argument == name)
            });
            found.ok_or(format!("{name} is not running"))
        })
        .await
    }

    fn processes(&self) -> Vec<u32> {
        super::demo_pids(self.dir.path(), self.demo.base_port)
    }

    async fn stop(&mut self) {
        self.demo.signal(Signal::INT);
        assert!(self.demo.wait_for_exit().await.success());
    }
}

/// Waits for a chaos run to end. Its exit code is 0 if it has passed, and 2 if it could not finish.
async fn assert_exits_with(run: Child, code: i32, expected: &str) {
    let output = run.wait_with_output().await.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.code() == Some(code) && printed.contains(expected),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_members_and_keys_of_a_demo() {
    let mut fixture = DemoFixture::start(&["--no-web-apps"]).await;
    let before = fixture.members().await;
    // The runs delete their own keys below `chaos/`, but must keep this one.
    put(&fixture.client, "chaos/theory", "").await.unwrap();

    assert_exits_with(
        fixture.spawn_chaos("add-node", "1"),
        0,
        "3 voters, then 5, then 3",
    )
    .await;
    assert_exits_with(
        fixture.spawn_chaos("kill-webapp", "1"),
        2,
        "the cluster has no web apps",
    )
    .await;
    assert_exits_with(
        fixture.spawn_chaos("remove-node", "2"),
        0,
        "made the leader",
    )
    .await;

    assert_eq!(fixture.members().await, before);
    let request = RangeRequest {
        key: "chaos/".into(),
        range_end: "chaos0".into(),
        ..RangeRequest::default()
    };
    let remaining = fixture.client.range(request).await.unwrap().kvs;
    assert_eq!(
        Vec::from_iter(remaining.iter().map(|kv| &kv.key)),
        ["chaos/theory"]
    );

    let add_unstarted = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_ports(1))],
        is_learner: true,
    };
    fixture.client.member_add(add_unstarted).await.unwrap();
    assert_exits_with(
        fixture.spawn_chaos("kill-leader", "1"),
        2,
        "is not among the running nodes",
    )
    .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_chaos_run_leaves_no_added_members() {
    let mut fixture = DemoFixture::start(&["--no-web-apps"]).await;
    let before = fixture.members().await;

    // With 100 rounds, a run lasts until it is interrupted. `remove-node` first adds the node that
    // it removes.
    let run = fixture.spawn_chaos("remove-node", "100");
    fixture.wait_for_voters(4).await;
    send_signal(run.id().unwrap(), Signal::INT);
    assert_exits_with(run, 0, "PASSED").await;
    assert_eq!(fixture.members().await, before);

    let mut run = fixture.spawn_chaos("add-node", "100");
    fixture.wait_for_voters(5).await;
    run.kill().await.unwrap();
    fixture.wait_for_voters(3).await;
    assert_eq!(fixture.members().await, before);

    // Frozen, the run cannot remove the nodes that it added before the demo has stopped.
    let run = fixture.spawn_chaos("add-node", "100");
    fixture.wait_for_voters(5).await;
    send_signal(run.id().unwrap(), Signal::STOP);
    fixture.stop().await;
    send_signal(run.id().unwrap(), Signal::CONT);
    assert_exits_with(run, 2, "the demo was stopped").await;
    super::wait_for_all_to_exit(fixture.dir.path(), fixture.demo.base_port).await;

    fixture.demo = Demo::start(
        fixture.dir.path(),
        fixture.demo.base_port,
        &["--no-web-apps"],
    );
    fixture.demo.wait_until_ready().await;
    assert_eq!(fixture.members().await, before);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_includes_the_balancer_and_the_web_apps_of_a_demo() {
    let mut fixture = DemoFixture::start(&[]).await;
    assert_exits_with(
        fixture.spawn_chaos("restart-balancer", "1"),
        0,
        "site closed for ",
    )
    .await;
    fixture
        .demo
        .wait_for_line(&["balancer", "was stopped; restarting it."])
        .await;

    let run = fixture.spawn_chaos("add-webapp", "100");
    let added = fixture.wait_for_web_app("web-added").await;
    send_signal(run.id().unwrap(), Signal::INT);
    assert_exits_with(run, 0, "PASSED").await;
    assert!(!fixture.processes().contains(&added));

    // Frozen, the demo cannot restart its web app.
    fixture.demo.signal(Signal::STOP);
    let killed = fixture.wait_for_web_app("web2").await;
    send_signal(killed, Signal::KILL);
    eventually("the end of web2", || async {
        let is_gone = !fixture.processes().contains(&killed);
        is_gone.then_some(()).ok_or("it still runs".to_owned())
    })
    .await;
    assert_exits_with(
        fixture.spawn_chaos("kill-leader", "1"),
        2,
        "web2 is not running",
    )
    .await;
    fixture.demo.signal(Signal::CONT);
    fixture.stop().await;
}

//! `quorate chaos --demo` removes only what it has added, and leaves the demo intact however the
//! run ends.

use std::process::Stdio;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::{MemberAddRequest, RangeRequest};
use quorate_harness::{DEADLINE, eventually, put, quorate_path, reserve_ports};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{Demo, PORT_COUNT, send_signal};

const EXIT_PASSED: i32 = 0;
const EXIT_UNFINISHED: i32 = 2;
/// Enough rounds that a run lasts until it is interrupted.
const MANY_ROUNDS: &str = "100";
const ONE_ROUND: &str = "1";
const TWO_ROUNDS: &str = "2";

struct DemoFixture {
    demo: Demo,
    client: Client,
    dir: TempDir,
}

impl DemoFixture {
    async fn start(args: &[&str]) -> DemoFixture {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), args);
        demo.wait_until_ready().await;

        let first_node_port = demo.base_port + 10;
        let mut config = Config::new([format!("127.0.0.1:{first_node_port}")]);
        config.request_timeout = DEADLINE;
        let client = Client::new(config).unwrap();
        DemoFixture { demo, client, dir }
    }

    fn spawn_chaos(&self, fault: &str, rounds: &str) -> Child {
        // `--demo` injects the faults into the running demo, instead of starting a cluster.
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

    /// Waits until `run` has added voters. If it ends first, its output says why.
    async fn wait_for_added_voters(&self, count: usize, mut run: Child) -> Child {
        tokio::select! {
            () = self.wait_for_voters(count) => return run,
            _ = run.wait() => {}
        }
        panic!("the run has ended early: {}", wait_for_output(run).await.1);
    }

    /// Waits until the web app with this name runs, and returns its process ID.
    async fn wait_for_web_app(&self, name: &str) -> u32 {
        eventually("the web app", || async {
            let mut pids = self.pids().into_iter();
            let found = pids.find(|pid| {
                let arguments =
                    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
                arguments.split('\0').any(|argument| argument == name)
            });
            found.ok_or(format!("{name} is not running"))
        })
        .await
    }

    fn pids(&self) -> Vec<u32> {
        super::demo_pids(self.dir.path(), self.demo.base_port)
    }

    async fn stop(&mut self) {
        self.demo.signal(Signal::INT);
        assert!(self.demo.wait_for_exit().await.success());
    }
}

/// Waits for a chaos run to end, and returns its exit code and output.
async fn wait_for_output(run: Child) -> (Option<i32>, String) {
    let output = run.wait_with_output().await.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.code(), printed)
}

/// Waits for a chaos run to end, and checks its exit code and output.
async fn assert_exits_with(run: Child, code: i32, expected: &str) {
    let (exit_code, printed) = wait_for_output(run).await;
    assert!(
        exit_code == Some(code) && printed.contains(expected),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_members_and_keys_of_a_demo() {
    let mut fixture = DemoFixture::start(&["--no-web-apps"]).await;
    let original_members = fixture.members().await;
    // The runs delete their own keys below `chaos/`, but must keep this one.
    put(&fixture.client, "chaos/theory", "").await.unwrap();

    assert_exits_with(
        fixture.spawn_chaos("add-node", ONE_ROUND),
        EXIT_PASSED,
        "3 voters, then 5, then 3",
    )
    .await;
    assert_exits_with(
        fixture.spawn_chaos("kill-webapp", ONE_ROUND),
        EXIT_UNFINISHED,
        "the cluster has no web apps",
    )
    .await;
    assert_exits_with(
        fixture.spawn_chaos("remove-node", TWO_ROUNDS),
        EXIT_PASSED,
        "made the leader",
    )
    .await;

    assert_eq!(fixture.members().await, original_members);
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

    // A run refuses to start while a member has no running node.
    let add_unstarted = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", reserve_ports(1))],
        is_learner: true,
    };
    fixture.client.member_add(add_unstarted).await.unwrap();
    assert_exits_with(
        fixture.spawn_chaos("kill-leader", ONE_ROUND),
        EXIT_UNFINISHED,
        "is not among the running nodes",
    )
    .await;
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_chaos_run_leaves_no_added_members() {
    let mut fixture = DemoFixture::start(&["--no-web-apps"]).await;
    let original_members = fixture.members().await;

    // `remove-node` first adds the node that it removes.
    let run = fixture.spawn_chaos("remove-node", MANY_ROUNDS);
    let run = fixture.wait_for_added_voters(4, run).await;
    send_signal(run.id().unwrap(), Signal::INT);
    assert_exits_with(run, EXIT_PASSED, "PASSED").await;
    assert_eq!(fixture.members().await, original_members);

    // The added nodes are removed even if the run is killed.
    let run = fixture.spawn_chaos("add-node", MANY_ROUNDS);
    let mut run = fixture.wait_for_added_voters(5, run).await;
    run.kill().await.unwrap();
    fixture.wait_for_voters(3).await;
    assert_eq!(fixture.members().await, original_members);

    // Pause the run, so that it cannot remove its added nodes before the demo stops.
    let run = fixture.spawn_chaos("add-node", MANY_ROUNDS);
    let run = fixture.wait_for_added_voters(5, run).await;
    send_signal(run.id().unwrap(), Signal::STOP);
    fixture.stop().await;
    send_signal(run.id().unwrap(), Signal::CONT);
    assert_exits_with(run, EXIT_UNFINISHED, "the demo was stopped").await;
    super::wait_for_all_to_exit(fixture.dir.path(), fixture.demo.base_port).await;

    fixture.demo = Demo::start(
        fixture.dir.path(),
        fixture.demo.base_port,
        &["--no-web-apps"],
    );
    fixture.demo.wait_until_ready().await;
    assert_eq!(fixture.members().await, original_members);
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_includes_the_balancer_and_the_web_apps_of_a_demo() {
    let mut fixture = DemoFixture::start(&[]).await;
    assert_exits_with(
        fixture.spawn_chaos("restart-balancer", ONE_ROUND),
        EXIT_PASSED,
        "site closed for ",
    )
    .await;
    fixture
        .demo
        .wait_for_line(&["balancer", "was stopped; restarting it."])
        .await;

    let run = fixture.spawn_chaos("add-webapp", MANY_ROUNDS);
    let added_pid = fixture.wait_for_web_app("web-added").await;
    send_signal(run.id().unwrap(), Signal::INT);
    assert_exits_with(run, EXIT_PASSED, "PASSED").await;
    assert!(!fixture.pids().contains(&added_pid));

    // Pause the demo, so that it cannot restart the killed web app.
    fixture.demo.signal(Signal::STOP);
    let killed_pid = fixture.wait_for_web_app("web2").await;
    send_signal(killed_pid, Signal::KILL);
    eventually("the end of web2", || async {
        let is_gone = !fixture.pids().contains(&killed_pid);
        is_gone.then_some(()).ok_or("it still runs".to_owned())
    })
    .await;
    assert_exits_with(
        fixture.spawn_chaos("kill-leader", ONE_ROUND),
        EXIT_UNFINISHED,
        "web2 is not running",
    )
    .await;
    fixture.demo.signal(Signal::CONT);
    fixture.stop().await;
}

//! `quorate chaos --demo` removes only what it has added, and leaves the demo whole however the run
//! ends.

use std::process::Stdio;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::{MemberAddRequest, RangeRequest};
use quorate_harness::{DEADLINE, eventually, free_ports, put, quorate_path};
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use super::{Demo, PORTS, kill};

struct Host {
    demo: Demo,
    client: Client,
    dir: TempDir,
}

impl Host {
    async fn start(args: &[&str]) -> Host {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Demo::start(dir.path(), free_ports(PORTS), args);
        demo.ready().await;
        let mut config = Config::new([format!("127.0.0.1:{}", demo.base_port + 10)]);
        config.request_timeout = DEADLINE;
        let client = Client::new(config).unwrap();
        Host { demo, client, dir }
    }

    fn chaos(&self, fault: &str, rounds: &str) -> Child {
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
        let members = self.client.member_list(true).await.unwrap().members;
        members
            .iter()
            .map(|member| (member.id, member.is_learner))
            .collect()
    }

    async fn has_voters(&self, count: usize) {
        eventually("the voters", || async {
            let members = self.members().await;
            let is_so = members.len() == count && members.iter().all(|(_, is_learner)| !is_learner);
            is_so.then_some(()).ok_or(format!("{members:?}"))
        })
        .await;
    }

    /// Waits until the web app with this name runs, and returns its process ID.
    async fn web_app(&self, name: &str) -> u32 {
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
        super::children_of(self.dir.path(), self.demo.base_port)
    }

    async fn stop(&mut self) {
        self.demo.signal(Signal::INT);
        assert!(self.demo.ended().await.success());
    }
}

async fn ends(run: Child, code: i32, words: &str) {
    let output = run.wait_with_output().await.unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(
        output.status.code() == Some(code) && said.contains(words),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_keeps_the_members_and_keys_of_a_demo() {
    let mut host = Host::start(&["--no-web-apps"]).await;
    let before = host.members().await;
    put(&host.client, "chaos/theory", "").await.unwrap();
    ends(host.chaos("add-node", "1"), 0, "3 voters, then 5, then 3").await;
    ends(
        host.chaos("kill-webapp", "1"),
        2,
        "the cluster has no web apps",
    )
    .await;
    ends(host.chaos("remove-node", "2"), 0, "made the leader").await;
    assert_eq!(host.members().await, before);
    let all = RangeRequest {
        key: "chaos/".into(),
        range_end: "chaos0".into(),
        ..RangeRequest::default()
    };
    let left = host.client.range(all).await.unwrap().kvs;
    assert_eq!(
        Vec::from_iter(left.iter().map(|kv| &kv.key)),
        ["chaos/theory"]
    );

    let absent = MemberAddRequest {
        peer_ur_ls: vec![format!("http://127.0.0.1:{}", free_ports(1))],
        is_learner: true,
    };
    host.client.member_add(absent).await.unwrap();
    ends(
        host.chaos("kill-leader", "1"),
        2,
        "is not among the running nodes",
    )
    .await;
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_guest_stays_after_an_interruption() {
    let mut host = Host::start(&["--no-web-apps"]).await;
    let before = host.members().await;

    let run = host.chaos("remove-node", "100");
    host.has_voters(4).await;
    kill(run.id().unwrap(), Signal::INT);
    ends(run, 0, "PASSED").await;
    assert_eq!(host.members().await, before);

    let mut run = host.chaos("add-node", "100");
    host.has_voters(5).await;
    run.kill().await.unwrap();
    host.has_voters(3).await;
    assert_eq!(host.members().await, before);

    // Frozen, the run cannot remove its guests before the demo has stopped.
    let run = host.chaos("add-node", "100");
    host.has_voters(5).await;
    kill(run.id().unwrap(), Signal::STOP);
    host.stop().await;
    kill(run.id().unwrap(), Signal::CONT);
    ends(run, 2, "the demo was stopped").await;
    super::all_gone(host.dir.path(), host.demo.base_port).await;
    host.demo = Demo::start(host.dir.path(), host.demo.base_port, &["--no-web-apps"]);
    host.demo.ready().await;
    assert_eq!(host.members().await, before);
    host.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_includes_the_balancer_and_the_web_apps_of_a_demo() {
    let mut host = Host::start(&[]).await;
    ends(host.chaos("restart-balancer", "1"), 0, "site closed for ").await;
    host.demo
        .line(&["balancer", "was stopped; restarting it."])
        .await;

    let run = host.chaos("add-webapp", "100");
    let added = host.web_app("web-added").await;
    kill(run.id().unwrap(), Signal::INT);
    ends(run, 0, "PASSED").await;
    assert!(!host.processes().contains(&added));

    // Frozen, the demo cannot restart its web app.
    host.demo.signal(Signal::STOP);
    let killed = host.web_app("web2").await;
    kill(killed, Signal::KILL);
    eventually("the end of web2", || async {
        let is_gone = !host.processes().contains(&killed);
        is_gone.then_some(()).ok_or("it still runs".to_owned())
    })
    .await;
    ends(host.chaos("kill-leader", "1"), 2, "web2 is not running").await;
    host.demo.signal(Signal::CONT);
    host.stop().await;
}

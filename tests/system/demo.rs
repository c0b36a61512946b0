//! `quorate demo`: it becomes ready, reports and restarts processes that die, and leaves no
//! processes behind.

mod checker;
mod guests;

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use quorate_harness::{
    Browser, DEADLINE, Execute, Load, Outcome, eventually, free_ports, make_files_open,
    open_to_all, open_to_others, quorate, quorate_dir, quorate_path,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// Number of ports from the base port on that a demo with up to five nodes uses.
pub(crate) const PORTS: u16 = 52;
/// Clients that write while nodes are restarted, and the minimum number of writes for a meaningful
/// result.
const CLIENTS: usize = 4;
const WRITES_MIN: usize = 200;

pub(crate) struct Demo {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    seen: Vec<String>,
    pub(crate) base_port: u16,
}

impl Demo {
    /// Starts a demo that keeps all its files in `dir`, including temporary ones.
    pub(crate) fn start(dir: &Path, base_port: u16, args: &[&str]) -> Demo {
        let mut child = Command::new(quorate_path())
            .args(["demo", "--base-port", &base_port.to_string()])
            .args(args)
            .current_dir(dir)
            .env("TMPDIR", dir)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        Demo {
            child,
            output,
            seen: Vec::new(),
            base_port,
        }
    }

    /// Waits for a line that contains all `parts`.
    pub(crate) async fn line(&mut self, parts: &[&str]) -> String {
        loop {
            let line = match tokio::time::timeout(DEADLINE, self.output.next_line()).await {
                Ok(Ok(Some(line))) => line,
                end => panic!(
                    "no line with {parts:?} ({end:?}) after:\n{}",
                    self.seen.join("\n")
                ),
            };
            self.seen.push(line.clone());
            if parts.iter().all(|part| line.contains(part)) {
                return line;
            }
        }
    }

    /// Waits until the demo has reported that it is ready, and has printed its last hint.
    async fn ready(&mut self) {
        self.line(&["Ready after"]).await;
        self.line(&["Ctrl-C"]).await;
    }

    /// Name and process ID of the leader, according to the demo's output.
    fn leader(&self) -> (String, u32) {
        let line = self.seen.iter().find(|line| line.contains(", leader)"));
        let line = line.unwrap_or_else(|| panic!("no leader in:\n{}", self.seen.join("\n")));
        let name = line.split_whitespace().next().unwrap().to_owned();
        (name, process_in(line))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        kill(self.child.id().expect("the demo runs"), signal);
    }

    pub(crate) async fn ended(&mut self) -> ExitStatus {
        tokio::time::timeout(DEADLINE, self.child.wait())
            .await
            .expect("the demo ends")
            .unwrap()
    }

    fn browser(&self) -> Browser {
        Browser::new(format!("http://127.0.0.1:{}", self.base_port + 1))
    }
}

fn kill(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

/// The number after "process" in a line.
fn process_in(line: &str) -> u32 {
    let rest = line
        .split("process ")
        .nth(1)
        .unwrap_or_else(|| panic!("no process in {line:?}"));
    rest.split(|c: char| !c.is_ascii_digit())
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// The demo's processes, which are those with this directory or base port in their arguments.
fn children_of(dir: &Path, base_port: u16) -> Vec<u32> {
    let marks = [dir.display().to_string(), format!("127.0.0.1:{base_port}")];
    let processes = std::fs::read_dir("/proc").unwrap();
    let pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| {
        let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        arguments.contains("quorate") && marks.iter().any(|mark| arguments.contains(mark.as_str()))
    })
    .collect()
}

async fn all_gone(dir: &Path, base_port: u16) {
    eventually("all processes have ended", || async {
        match children_of(dir, base_port).as_slice() {
            [] => Ok(()),
            left => Err(format!("processes {left:?} are still running")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_child_that_dies_is_named_and_restarted_and_nothing_is_left_at_the_end() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), free_ports(PORTS), &["--ephemeral"]);
    demo.ready().await;
    assert_eq!(
        children_of(dir.path(), demo.base_port).len(),
        6,
        "three nodes, a balancer, two web apps"
    );
    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);

    let (name, pid) = demo.leader();
    kill(pid, Signal::KILL);
    demo.line(&[&name, &format!("process {pid}"), "died", "signal: 9"])
        .await;
    let again = demo.line(&[&name, "started as"]).await;
    assert_ne!(process_in(&again), pid);
    demo.line(&[&name, "is ready after"]).await;
    let browser = demo.browser();
    let names = eventually("the names", || browser.names()).await;
    assert_eq!(names, ["Ada"]);

    demo.signal(Signal::TERM);
    demo.line(&["data is removed"]).await;
    assert!(demo.ended().await.success());
    all_gone(dir.path(), demo.base_port).await;
    let left: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kept_data_is_there_at_the_second_start_even_after_the_demo_was_killed() {
    make_files_open();
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_ports(PORTS);
    let mut demo = Demo::start(dir.path(), base_port, &[]);
    demo.ready().await;
    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);
    demo.signal(Signal::KILL);
    demo.ended().await;
    all_gone(dir.path(), base_port).await;

    let refused = quorate()
        .args([
            "demo",
            "--nodes",
            "5",
            "--base-port",
            &base_port.to_string(),
        ])
        .current_dir(dir.path())
        .run_async()
        .await;
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(
        !refused.status.success() && reason.contains("use --nodes 3"),
        "{reason}"
    );

    let data = dir.path().join("quorate-data");
    assert_eq!(open_to_others(&data), [] as [&Path; 0]);
    // Earlier releases did not restrict access.
    open_to_all(&data);
    let mut demo = Demo::start(dir.path(), base_port, &[]);
    demo.ready().await;
    assert_eq!(demo.browser().names().await.unwrap(), ["Ada"]);
    demo.signal(Signal::INT);
    demo.line(&["data is kept"]).await;
    assert!(demo.ended().await.success());
    assert_eq!(open_to_others(&data), [] as [&Path; 0]);
    all_gone(dir.path(), base_port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_were_added_in_the_console_are_there_at_the_second_start() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_ports(PORTS);
    let origin = format!("http://127.0.0.1:{base_port}");
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let five_voters = || {
        eventually("five voters", || async {
            let report = async {
                http.get(format!("{origin}/v1/cluster"))
                    .send()
                    .await?
                    .text()
                    .await
            };
            match report.await.map_err(|error| error.to_string())? {
                report if report.contains("5 voters: can lose 2 nodes") => Ok(()),
                report => Err(report),
            }
        })
    };

    let mut demo = Demo::start(dir.path(), base_port, &["--no-web-apps"]);
    let address = demo.line(&["#demo="]).await;
    let (_, control) = address.split_once("#demo=").unwrap();
    let (port, token) = control.split_once('.').unwrap();
    for name in ["n4", "n5"] {
        let add = http.post(format!("http://127.0.0.1:{port}/nodes"));
        add.bearer_auth(token)
            .header("origin", &origin)
            .send()
            .await
            .unwrap();
        demo.line(&[name, "is ready"]).await;
    }
    five_voters().await;
    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());

    let mut demo = Demo::start(dir.path(), base_port, &["--no-web-apps"]);
    demo.line(&["n5", "(process "]).await;
    five_voters().await;
    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());
}

/// All connections use TLS, and others are rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_whole_demo_with_tls() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_ports(PORTS);
    let mut demo = Demo::start(dir.path(), base_port, &["--tls"]);
    demo.ready().await;
    demo.leader();
    let export = demo
        .seen
        .iter()
        .find(|line| line.contains("export ETCDCTL_CACERT="))
        .unwrap();
    let store = format!("--endpoints 127.0.0.1:{base_port}");
    let run = |script: String| {
        let script = format!("PATH={}:$PATH\n{script}", quorate_dir().display());
        std::process::Command::new("bash")
            .args(["-ec", &script])
            .current_dir(dir.path())
            .run()
    };
    let page = format!(
        "curl -sSf --cacert $ETCDCTL_CACERT https://localhost:{}",
        base_port + 1
    );
    let done = run(format!(
        "{export}; quorate put {store} greeting hello; {page} >page; quorate get {store} greeting"
    ));
    assert!(done.status.success(), "{done:?}");
    assert!(
        std::fs::read_to_string(dir.path().join("page"))
            .unwrap()
            .contains("<form")
    );
    for port in [base_port, base_port + 10] {
        let refused = run(format!(
            "ETCDCTL_CACERT=quorate-data/certs/client-ca.pem quorate get --endpoints 127.0.0.1:{port} greeting"
        ));
        let reason = String::from_utf8_lossy(&refused.stderr);
        assert!(
            !refused.status.success() && reason.contains("requires a client certificate"),
            "{reason}"
        );
    }
    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());
}

/// The demo restarts the processes that `quorate chaos` kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_demo_can_be_broken() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), free_ports(PORTS), &[]);
    demo.ready().await;
    let chaos = |arguments: &str| {
        let mut command = quorate();
        command.arg("chaos").args(arguments.split(' '));
        command
            .args(["--demo", "--seed", "7"])
            .current_dir(dir.path());
        command
    };
    for faults in ["kill-leader --rounds 2", "pause --rounds 1"] {
        let output = chaos(faults).run_async().await;
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && said.contains("\nPASSED: "),
            "{output:?}"
        );
        // The demo chooses when a node restarts, so the run can only tell when it saw the node
        // again.
        let kills = if faults.starts_with("kill") { 2 } else { 0 };
        assert_eq!(said.matches(" s after the kill\n").count(), kills, "{said}");
        assert!(!said.contains("restarted after"), "{said}");
    }
    let refused = chaos("corrupt").run_async().await;
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(
        reason.starts_with("error: corrupt is not supported with --demo\n"),
        "{reason}"
    );
    assert_eq!(refused.status.code(), Some(2));
    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);
    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());
}

#[tokio::test]
async fn taken_ports_are_reported_before_anything_starts() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = free_ports(PORTS);
    let taken: Vec<TcpListener> = [base_port + 1, base_port + 21]
        .map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap())
        .into();
    let output = quorate()
        .args(["demo", "--base-port", &base_port.to_string()])
        .current_dir(dir.path())
        .run_async()
        .await;
    drop(taken);
    let expected = format!(
        "error: port {} is in use (needed by n2 for its peers)\n\
         port {} is in use (needed by balancer for browsers)\n\
         nothing was started; use other ports with --base-port PORT\n",
        base_port + 21,
        base_port + 1,
    );
    let said = String::from_utf8_lossy(&output.stderr);
    let is_about_ports = |line: &&str| !line.starts_with("note: this build is not optimized");
    let lines = said.split_inclusive('\n').filter(is_about_ports);
    assert_eq!(lines.collect::<String>(), expected);
    assert!(!output.status.success());
    assert!(
        !dir.path().join("quorate-data").exists(),
        "no data were written"
    );
}

/// The logs of the nodes of an ephemeral demo, which only exist while it is running.
fn node_logs(dir: &Path) -> String {
    let demos = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let logs =
        demos.flat_map(|demo| ["n1", "n2", "n3"].map(|node| demo.join(format!("logs/{node}.log"))));
    let texts = logs.filter_map(|log| {
        Some(format!(
            "{}:\n{}",
            log.display(),
            std::fs::read_to_string(&log).ok()?
        ))
    });
    texts.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_fails_no_write_through_the_balancer() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), free_ports(PORTS), &["--ephemeral"]);
    demo.ready().await;
    let load = Load::start(&format!("127.0.0.1:{}", demo.base_port), CLIENTS);
    let restarted = std::process::Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/rolling-restart"
    ))
    .args(["--demo", "--base-port", &demo.base_port.to_string()])
    .run_async()
    .await;
    let written = load.stop().await;
    assert!(restarted.status.success(), "{restarted:?}");
    let said = String::from_utf8_lossy(&restarted.stdout);
    assert!(said.ends_with("restarted 3 nodes\n"), "{said}");
    assert!(
        written.failures.is_empty(),
        "{:?}\n{}",
        written.failures,
        node_logs(dir.path())
    );
    assert!(
        written.acknowledged.len() >= WRITES_MIN,
        "only {} writes",
        written.acknowledged.len()
    );
    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());
}

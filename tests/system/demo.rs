//! `quorate demo`: it becomes ready, reports and restarts processes that die, and leaves no
//! processes behind.

mod checker;
mod guests;

use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::process::{ExitStatus, Stdio};

use quorate_harness::{
    Browser, DEADLINE, Execute, Load, Outcome, clear_umask, eventually, http_client,
    list_accessible_to_others, open_to_all, quorate, quorate_dir, quorate_path, reserve_ports,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// The number of ports that a demo with up to five nodes needs. The balancer serves key-value
/// clients on the base port, and browsers on the next one. Node N serves clients on the base port
/// plus 10 * N, and peers on the next one.
pub(crate) const PORT_COUNT: u16 = 52;
/// The number of clients that write while nodes are restarted.
const CLIENTS: usize = 4;
/// The minimum number of writes for a meaningful result.
const WRITES_MIN: usize = 200;

pub(crate) struct Demo {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
    seen_lines: Vec<String>,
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
            seen_lines: Vec::new(),
            base_port,
        }
    }

    /// Waits for a line that contains all `parts`.
    pub(crate) async fn wait_for_line(&mut self, parts: &[&str]) -> String {
        loop {
            let line = match tokio::time::timeout(DEADLINE, self.output.next_line()).await {
                Ok(Ok(Some(line))) => line,
                end => panic!(
                    "no line with {parts:?} ({end:?}) after:\n{}",
                    self.seen_lines.join("\n")
                ),
            };
            self.seen_lines.push(line.clone());
            if parts.iter().all(|part| line.contains(part)) {
                return line;
            }
        }
    }

    /// Waits until the demo has reported that it is ready, and has printed its last hint.
    async fn wait_until_ready(&mut self) {
        self.wait_for_line(&["Ready after"]).await;
        self.wait_for_line(&["Ctrl-C"]).await;
    }

    /// Name and process ID of the leader, according to the demo's output.
    fn leader(&self) -> (String, u32) {
        let line = self
            .seen_lines
            .iter()
            .find(|line| line.contains(", leader)"));
        let line = line.unwrap_or_else(|| panic!("no leader in:\n{}", self.seen_lines.join("\n")));
        let name = line.split_whitespace().next().unwrap().to_owned();
        (name, parse_pid(line))
    }

    pub(crate) fn signal(&self, signal: Signal) {
        send_signal(self.child.id().expect("the demo runs"), signal);
    }

    pub(crate) async fn wait_for_exit(&mut self) -> ExitStatus {
        tokio::time::timeout(DEADLINE, self.child.wait())
            .await
            .expect("the demo ends")
            .unwrap()
    }

    fn browser(&self) -> Browser {
        Browser::new(format!("http://127.0.0.1:{}", self.base_port + 1))
    }
}

fn send_signal(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.cast_signed()).unwrap(), signal).unwrap();
}

/// The number after "process" in a line.
fn parse_pid(line: &str) -> u32 {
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
fn demo_pids(dir: &Path, base_port: u16) -> Vec<u32> {
    let markers = [dir.display().to_string(), format!("127.0.0.1:{base_port}")];
    let processes = std::fs::read_dir("/proc").unwrap();
    let pids = processes.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<u32>().ok());
    pids.filter(|pid| {
        let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let arguments = String::from_utf8_lossy(&arguments).replace('\0', " ");
        arguments.contains("quorate")
            && markers
                .iter()
                .any(|marker| arguments.contains(marker.as_str()))
    })
    .collect()
}

async fn wait_for_all_to_exit(dir: &Path, base_port: u16) {
    eventually("all processes have ended", || async {
        match demo_pids(dir, base_port).as_slice() {
            [] => Ok(()),
            remaining => Err(format!("processes {remaining:?} are still running")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dead_child_is_reported_and_restarted_and_shutdown_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), &["--ephemeral"]);
    demo.wait_until_ready().await;
    assert_eq!(
        demo_pids(dir.path(), demo.base_port).len(),
        6,
        "three nodes, a balancer, two web apps"
    );
    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);

    let (name, pid) = demo.leader();
    send_signal(pid, Signal::KILL);
    demo.wait_for_line(&[&name, &format!("process {pid}"), "died", "signal: 9"])
        .await;
    let restart_line = demo.wait_for_line(&[&name, "started as"]).await;
    assert_ne!(parse_pid(&restart_line), pid);
    demo.wait_for_line(&[&name, "is ready after"]).await;
    let browser = demo.browser();
    let names = eventually("the names", || browser.names()).await;
    assert_eq!(names, ["Ada"]);

    demo.signal(Signal::TERM);
    demo.wait_for_line(&["data is removed"]).await;
    assert!(demo.wait_for_exit().await.success());
    wait_for_all_to_exit(dir.path(), demo.base_port).await;
    let remaining: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    assert!(remaining.is_empty(), "{remaining:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_persists_after_the_demo_is_killed() {
    // Sets the umask to 0, so that only the demo itself can restrict access to its files.
    clear_umask();
    let dir = tempfile::tempdir().unwrap();
    let base_port = reserve_ports(PORT_COUNT);
    let mut demo = Demo::start(dir.path(), base_port, &[]);
    demo.wait_until_ready().await;
    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);

    demo.signal(Signal::KILL);
    demo.wait_for_exit().await;
    wait_for_all_to_exit(dir.path(), base_port).await;

    // The data is that of three nodes, so a different `--nodes` is rejected.
    let rejected = quorate()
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
    let reason = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        !rejected.status.success() && reason.contains("use --nodes 3"),
        "{reason}"
    );

    let data = dir.path().join("quorate-data");
    // No file is accessible to other users.
    assert_eq!(list_accessible_to_others(&data), [] as [&Path; 0]);
    // Earlier releases did not restrict access, so the demo must correct the permissions.
    open_to_all(&data);
    let mut demo = Demo::start(dir.path(), base_port, &[]);
    demo.wait_until_ready().await;
    assert_eq!(demo.browser().names().await.unwrap(), ["Ada"]);

    demo.signal(Signal::INT);
    demo.wait_for_line(&["data is kept"]).await;
    assert!(demo.wait_for_exit().await.success());
    assert_eq!(list_accessible_to_others(&data), [] as [&Path; 0]);
    wait_for_all_to_exit(dir.path(), base_port).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_added_in_the_console_persist_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = reserve_ports(PORT_COUNT);
    let origin = format!("http://127.0.0.1:{base_port}");
    let http = http_client();
    let wait_for_five_voters = || {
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
    let address = demo.wait_for_line(&["#demo="]).await;
    // The console's address ends with `#demo=PORT.TOKEN`, for the API that controls the demo.
    let (_, control) = address.split_once("#demo=").unwrap();
    let (port, token) = control.split_once('.').unwrap();

    for name in ["n4", "n5"] {
        let add = http.post(format!("http://127.0.0.1:{port}/nodes"));
        add.bearer_auth(token)
            .header("origin", &origin)
            .send()
            .await
            .unwrap();
        demo.wait_for_line(&[name, "is ready"]).await;
    }

    wait_for_five_voters().await;
    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());

    let mut demo = Demo::start(dir.path(), base_port, &["--no-web-apps"]);
    demo.wait_for_line(&["n5", "(process "]).await;
    wait_for_five_voters().await;
    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());
}

/// All connections use TLS, and others are rejected.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_demo_serves_clients_and_requires_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = reserve_ports(PORT_COUNT);
    let mut demo = Demo::start(dir.path(), base_port, &["--tls"]);
    demo.wait_until_ready().await;
    // This panics unless the demo has found out which node is the leader.
    demo.leader();

    let export_line = demo
        .seen_lines
        .iter()
        .find(|line| line.contains("export ETCDCTL_CACERT="))
        .unwrap();
    let endpoint_flag = format!("--endpoints 127.0.0.1:{base_port}");
    let run = |script: String| {
        let script = format!("PATH={}:$PATH\n{script}", quorate_dir().display());
        std::process::Command::new("bash")
            .args(["-ec", &script])
            .current_dir(dir.path())
            .run()
    };

    let fetch_page = format!(
        "curl -sSf --cacert $ETCDCTL_CACERT https://localhost:{}",
        base_port + 1
    );
    let output = run(format!(
        "{export_line}; quorate put {endpoint_flag} greeting hello; {fetch_page} >page; quorate get {endpoint_flag} greeting"
    ));
    assert!(output.status.success(), "{output:?}");
    assert!(
        std::fs::read_to_string(dir.path().join("page"))
            .unwrap()
            .contains("<form")
    );

    let n1_client_port = base_port + 10;
    for port in [base_port, n1_client_port] {
        let rejected = run(format!(
            "ETCDCTL_CACERT=quorate-data/certs/client-ca.pem quorate get --endpoints 127.0.0.1:{port} greeting"
        ));
        let reason = String::from_utf8_lossy(&rejected.stderr);
        assert!(
            !rejected.status.success() && reason.contains("requires a client certificate"),
            "{reason}"
        );
    }

    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());
}

/// The demo restarts the processes that `quorate chaos` kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_demo_can_be_broken() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), &[]);
    demo.wait_until_ready().await;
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
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && printed.contains("\nPASSED: "),
            "{output:?}"
        );
        // The demo chooses when a node restarts, so the run can only tell when it saw the node
        // again.
        let kills = if faults.starts_with("kill") { 2 } else { 0 };
        assert_eq!(
            printed.matches(" s after the kill\n").count(),
            kills,
            "{printed}"
        );
        assert!(!printed.contains("restarted after"), "{printed}");
    }

    let rejected = chaos("corrupt").run_async().await;
    let reason = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        reason.starts_with("error: corrupt is not supported with --demo\n"),
        "{reason}"
    );
    assert_eq!(rejected.status.code(), Some(2));

    assert_eq!(demo.browser().register("Ada").await, Outcome::Registered);
    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());
}

#[tokio::test]
async fn taken_ports_are_reported_before_anything_starts() {
    let dir = tempfile::tempdir().unwrap();
    let base_port = reserve_ports(PORT_COUNT);
    let browser_port = base_port + 1;
    let n2_peer_port = base_port + 21;
    let listeners: Vec<TcpListener> = [browser_port, n2_peer_port]
        .map(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, port)).unwrap())
        .into();

    let output = quorate()
        .args(["demo", "--base-port", &base_port.to_string()])
        .current_dir(dir.path())
        .run_async()
        .await;
    drop(listeners);

    let expected = format!(
        "error: port {} is in use (needed by n2 for its peers)\n\
         port {} is in use (needed by balancer for browsers)\n\
         nothing was started; use other ports with --base-port PORT\n",
        n2_peer_port, browser_port,
    );
    let printed = String::from_utf8_lossy(&output.stderr);
    let lines = printed
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("note: this build is not optimized"));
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
    let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), &["--ephemeral"]);
    demo.wait_until_ready().await;

    let load = Load::start(&format!("127.0.0.1:{}", demo.base_port), CLIENTS);
    let restart_output = std::process::Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/rolling-restart"
    ))
    .args(["--demo", "--base-port", &demo.base_port.to_string()])
    .run_async()
    .await;
    let writes = load.stop().await;

    assert!(restart_output.status.success(), "{restart_output:?}");
    let printed = String::from_utf8_lossy(&restart_output.stdout);
    assert!(printed.ends_with("restarted 3 nodes\n"), "{printed}");
    assert!(
        writes.failures.is_empty(),
        "{:?}\n{}",
        writes.failures,
        node_logs(dir.path())
    );
    assert!(
        writes.acknowledged.len() >= WRITES_MIN,
        "only {} writes",
        writes.acknowledged.len()
    );

    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());
}

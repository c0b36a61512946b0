//! `TOKIO_WORKER_THREADS` sets the number of worker threads, and an invalid value is reported.
//!
//! tokio's threads for blocking work have the same name as its workers, and a server starts a few
//! of them. So the tests ask for far more workers than that.

use quorate_harness::{
    Cluster, DEADLINE, Execute, Finished, Launcher, Process, count_runtime_threads, eventually,
    quorate, reserve_ports,
};

use crate::demo::PORT_COUNT as DEMO_PORT_COUNT;

const THREADS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
const INVALID_VALUE_MESSAGE: &str = "TOKIO_WORKER_THREADS must be a whole number from 1 to 1024";
const MANY_WORKERS: usize = 50;

fn environment_with_threads(value: &str) -> Vec<(String, String)> {
    vec![(THREADS_VARIABLE.to_owned(), value.to_owned())]
}

/// Starts a node and a balancer with this value of the variable, and waits until both are ready.
async fn start_servers(value: &str) -> (Cluster, Process) {
    let cluster = Launcher::new(1)
        .environment(environment_with_threads(value))
        .start()
        .await;

    let first_port = reserve_ports(3);
    let [client, http, stats] =
        [0, 1, 2].map(|offset| format!("127.0.0.1:{}", first_port + offset));
    let mut balancer = Process::prepared("balancer", cluster.dir(), vec!["balancer".to_owned()]);
    balancer.add_flags([
        format!("--seed={}", cluster.addresses()),
        format!("--listen-client={client}"),
        format!("--listen-http={http}"),
        format!("--listen-stats={stats}"),
    ]);
    balancer.program().environment = environment_with_threads(value);

    balancer.start_or_restart();
    balancer
        .wait_until_url_succeeds(&format!("http://{stats}/readyz"))
        .await;
    (cluster, balancer)
}

/// Waits until the process has [`MANY_WORKERS`] workers, plus some threads for blocking work. It
/// has to poll, because a thread sets its name only after it has started.
async fn wait_for_many_workers(pid: u32) {
    eventually("the worker threads", || async {
        let count = count_runtime_threads(pid);
        let is_expected = (MANY_WORKERS..2 * MANY_WORKERS).contains(&count);
        if is_expected {
            Ok(())
        } else {
            Err(format!("{pid} has {count}"))
        }
    })
    .await;
}

/// Runs a command of the client that needs no server.
fn run_client(value: &str) -> Finished {
    quorate().arg("version").env(THREADS_VARIABLE, value).run()
}

#[tokio::test]
async fn nodes_and_balancers_have_the_requested_number_of_workers() {
    for (value, expects_many_workers) in [
        // Surrounding white space, such as a Windows line ending, must be ignored.
        (format!(" {MANY_WORKERS}\r"), true),
        ("1".to_owned(), false),
    ] {
        let (cluster, balancer) = start_servers(&value).await;
        for server in [&cluster.nodes[0], &balancer] {
            if expects_many_workers {
                wait_for_many_workers(server.pid()).await;
            } else {
                assert!(
                    count_runtime_threads(server.pid()) < MANY_WORKERS,
                    "{}",
                    server.name
                );
            }
            assert!(!server.log().contains(THREADS_VARIABLE), "{}", server.log());
        }
    }
}

#[tokio::test]
async fn nodes_and_balancers_warn_of_an_invalid_value_and_start() {
    for value in ["0", "many", "1000000"] {
        let (cluster, balancer) = start_servers(value).await;
        let warning = format!("{INVALID_VALUE_MESSAGE}, but is \"{value}\": using the default");
        for server in [&cluster.nodes[0], &balancer] {
            server.wait_until_logged(&warning).await;
        }
    }
}

#[test]
fn other_commands_refuse_an_invalid_value_but_only_warn_of_a_large_one() {
    for (value, exit_code, is_reported) in [
        ("0", 1, true),
        ("many", 1, true),
        ("1000000", 0, true),
        ("", 0, false),
        (" 2\r", 0, false),
    ] {
        let output = run_client(value);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(exit_code), "{value:?}: {stderr}");
        assert_eq!(
            stderr.contains(INVALID_VALUE_MESSAGE),
            is_reported,
            "{value:?}: {stderr}"
        );
    }
}

/// `quorate chaos` and the tests start their servers with the same code as the demo.
#[tokio::test]
async fn the_demo_passes_the_variable_to_its_servers() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Process::prepared("demo", dir.path(), vec!["demo".to_owned()]);
    demo.add_flags(["--nodes=1", "--no-web-apps", "--ephemeral"]);
    demo.add_flags([format!("--base-port={}", reserve_ports(DEMO_PORT_COUNT))]);
    let tmpdir_variable = ("TMPDIR".to_owned(), dir.path().display().to_string());
    demo.program().environment = [
        environment_with_threads(&MANY_WORKERS.to_string()),
        vec![tmpdir_variable],
    ]
    .concat();
    demo.start_or_restart();

    let pid = eventually("the node's process ID", || async {
        // The demo prints `(process PID)` after each server that it starts.
        let log = demo.log();
        let (_, from_pid) = log.split_once("(process ").ok_or_else(|| log.clone())?;
        let (digits, _) = from_pid.split_once([',', ')']).ok_or_else(|| log.clone())?;
        Ok(digits.parse::<u32>().unwrap())
    })
    .await;

    wait_for_many_workers(pid).await;
    assert!(demo.terminate(DEADLINE).await.success());
}

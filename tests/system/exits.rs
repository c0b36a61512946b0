//! When programs end: commands whose output is closed, and nodes that are stopped or cannot
//! continue. Servers keep running if they cannot write their log.

use std::fs::File;
use std::process::Stdio;
use std::time::Duration;

use quorate_harness::{
    DEADLINE, Execute, Launcher, Load, Process, System, client_command, eventually, http_client,
    quorate, quorate_path, reserve_ports,
};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

const ONE_NODE: usize = 1;
const THREE_NODES: usize = 3;

/// `quorate ARGS`, with its output in a pipe.
fn piped_command(args: &[&str]) -> Command {
    let mut command = Command::new(quorate_path());
    command.args(args).stdout(Stdio::piped()).kill_on_drop(true);
    command
}

async fn assert_exits_successfully(description: &str, mut child: Child) {
    let result = tokio::time::timeout(DEADLINE, child.wait()).await;
    let status = result
        .unwrap_or_else(|_| panic!("{description} keeps running"))
        .unwrap();
    assert!(status.success(), "{description}: {status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_end_when_their_output_is_closed() {
    let system = System::start(ONE_NODE).await;
    let kv = system.kv_address();
    let piped_client = |args: &str| {
        let args: Vec<&str> = args.split(' ').chain(["--endpoints", &kv]).collect();
        piped_command(&args)
    };
    let granted = client_command(&kv, "lease grant 600")
        .run_async()
        .await
        .assert_success();
    let lease = granted.split(' ').nth(1).unwrap();

    // As with `| head -1`. The locks are released as well, so the second command gets the lock long
    // before the TTL ends.
    for args in [
        &format!("lease keep-alive {lease}"),
        "lock door --ttl 3600",
        "lock door --ttl 3600",
        "elect chair ada --ttl 3600",
        "elect chair eve --ttl 3600",
    ] {
        let mut child = piped_client(args).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let first_line = tokio::time::timeout(DEADLINE, lines.next_line()).await;
        assert!(
            first_line.expect(args).unwrap().is_some(),
            "{args} prints nothing"
        );
        drop(lines);
        assert_exits_successfully(args, child).await;
    }

    // As with `| true`. The watches must notice the closed output without printing anything.
    for args in ["watch key", "watch -i", "elect --listen nobody", "repl"] {
        let mut child = piped_client(args).stdin(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        // Keep the input open until the command exits, so that its end is not the cause. `repl`
        // gets a command, so that it has something to print.
        let input = child.stdin.take();
        if args == "repl" {
            let mut input = input.unwrap();
            tokio::io::AsyncWriteExt::write_all(&mut input, b"put key value\n")
                .await
                .unwrap();
            assert_exits_successfully(args, child).await;
        } else {
            assert_exits_successfully(args, child).await;
            drop(input);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_holder_survives_a_revert_and_ends_when_its_key_is_deleted() {
    let cluster = Launcher::new(ONE_NODE).start().await;
    let kv = cluster.endpoints();
    let run = async |line: &str| client_command(&kv, line).run_async().await;

    for args in [
        &["lock", "app/job"][..],
        &[
            "lock",
            "app/job",
            "sh",
            "-c",
            "echo running; exec sleep 600",
        ],
        &["elect", "app/job", "ada"],
    ] {
        let mut command = piped_command(&[&["--endpoints", &kv], args].concat());
        let mut holder = command.spawn().unwrap();
        let mut lines = BufReader::new(holder.stdout.take().unwrap()).lines();
        let first_line = tokio::time::timeout(DEADLINE, lines.next_line()).await;
        assert!(first_line.unwrap().unwrap().is_some(), "{args:?}");

        let revert = run("revert app/ --prefix --to 1 --yes").await;
        let expected = "nothing to change; 1 key with a lease kept\n";
        assert_eq!(revert.assert_success(), expected);
        assert_eq!(run("del app/ --prefix").await.assert_success(), "1\n");

        let status = tokio::time::timeout(DEADLINE, holder.wait()).await;
        assert_eq!(status.unwrap().unwrap().code(), Some(1), "{args:?}");
        // The output ends only when the command under the lock has ended too.
        let rest = async { while lines.next_line().await.unwrap().is_some() {} };
        tokio::time::timeout(DEADLINE, rest).await.unwrap();
    }
    assert_eq!(run("lease list").await.assert_success(), "found 0 leases\n");

    let too_early = run("revert app/ --prefix --to yesterday --yes").await;
    too_early.assert_failure(1, "before the first write");
    let without_prefix = run("revert app/ --to 2 --yes").await;
    assert!(
        without_prefix.text().contains("--prefix"),
        "{without_prefix:?}"
    );
    assert_eq!(without_prefix.status.code(), Some(1));
}

#[tokio::test]
async fn help_and_completion_succeed_with_closed_stdout() {
    for args in ["completion bash", "--help", "get --help", "node --help"] {
        let args: Vec<&str> = args.split(' ').collect();
        let mut child = piped_command(&args).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let output = child.wait_with_output().await.unwrap();
        assert!(
            output.status.success() && output.stderr.is_empty(),
            "{args:?}: {output:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn servers_keep_running_when_their_log_cannot_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let first_port = reserve_ports(6);
    let [client, peer, kv, http, stats, web] =
        [0, 1, 2, 3, 4, 5].map(|offset| format!("127.0.0.1:{}", first_port + offset));
    let data = dir.path().join("data").display().to_string();
    // For each server: the address of its `/readyz`, and its command line.
    let servers = [
        (
            &client,
            format!(
                "node --data-dir {data} --listen-client-urls http://{client} --listen-peer-urls http://{peer}"
            ),
        ),
        (
            &stats,
            format!(
                "balancer --seed {client} --listen-client {kv} --listen-http {http} --listen-stats {stats}"
            ),
        ),
        (&web, format!("web --endpoints http://{kv} --listen {web}")),
    ];

    let mut running = Vec::new();
    for (address, command) in servers {
        let args: Vec<&str> = command.split(' ').chain(["--log-level", "debug"]).collect();
        let full_disk = File::options().write(true).open("/dev/full").unwrap();
        let server = piped_command(&args).stderr(full_disk).spawn().unwrap();
        let url = format!("http://{address}/readyz");
        eventually(&command, || async {
            quorate()
                .args(["health", &url])
                .run_async()
                .await
                .into_result()
        })
        .await;
        running.push((command, server));
    }

    for (command, mut server) in running {
        kill_process(
            Pid::from_raw(server.id().expect(&command).cast_signed()).unwrap(),
            Signal::TERM,
        )
        .unwrap();
        let status = tokio::time::timeout(DEADLINE, server.wait())
            .await
            .expect(&command)
            .unwrap();
        assert!(status.success(), "{command}: {status}");
    }
}

/// Without file descriptors the store cannot write. The node must exit, so that it is restarted.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_exits_with_an_error_when_its_store_cannot_write() {
    use rustix::process::{Resource, Rlimit, prlimit};

    let mut system = System::start(ONE_NODE).await;
    // This connection is made while the node can still accept one.
    let http = http_client();
    let url = system.cluster.urls().remove(0);
    let put = async |value: Vec<u8>| {
        http.put(format!("{url}/v1/kv/a"))
            .body(value)
            .send()
            .await?
            .bytes()
            .await
    };
    put(Vec::new()).await.unwrap();

    let node = &mut system.cluster.nodes[0];
    let pid = Pid::from_raw(node.pid().cast_signed());
    let no_files = Rlimit {
        current: Some(0),
        maximum: Some(0),
    };
    prlimit(pid, Resource::Nofile, no_files).unwrap();

    // The large values fill a file of the store, but no segment of the log. The next value needs
    // another file.
    let writes = async {
        let large_sizes = [1 << 20; 5];
        let small_sizes = std::iter::repeat(8);
        for size in large_sizes.into_iter().chain(small_sizes) {
            let mut value = vec![0; size];
            rand::fill(&mut value[..]);
            if put(value).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(DEADLINE, writes).await.unwrap();

    let status = node.wait_for_exit(DEADLINE).await;
    assert_eq!(status.code(), Some(1), "{}", node.log_tail());
    assert!(
        node.log().contains("the store no longer accepts writes"),
        "{}",
        node.log_tail()
    );
}

/// Reads through a node until the task is aborted. Reads fail while the node is down.
async fn keep_reading(url: String) {
    let http = http_client();
    loop {
        let _ = http.get(format!("{url}/v1/kv/a")).send().await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_stop_under_load_log_no_error() {
    let mut system = System::start(THREE_NODES).await;
    let mut readers = JoinSet::new();
    for url in system.cluster.urls() {
        readers.spawn(keep_reading(url));
    }
    let writers = 2;
    let load = Load::start(&system.kv_address(), writers);

    let stop_and_check_log = async |node: &mut Process| {
        let logged_before = node.log().len();
        assert!(
            node.terminate(DEADLINE).await.success(),
            "{}",
            node.log_tail()
        );
        let logged = &node.log()[logged_before..];
        assert!(
            logged.contains("stopped") && !logged.contains("ERROR"),
            "{logged}"
        );
    };

    // Restart the leader and a follower in turn.
    for offset_from_leader in [0, 1, 0, 2] {
        let index = (system.cluster.leader().await + offset_from_leader) % 3;
        stop_and_check_log(&mut system.cluster.nodes[index]).await;
        system.cluster.nodes[index].start_or_restart();
        system.ready().await;
    }
    load.stop().await;

    // Stop the leader last, when it cannot transfer leadership and its reads wait for a quorum.
    let leader = system.cluster.leader().await;
    for offset_from_leader in [1, 2, 0] {
        stop_and_check_log(&mut system.cluster.nodes[(leader + offset_from_leader) % 3]).await;
    }
}

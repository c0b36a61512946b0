//! The lifecycle of `quorate announce` and its child. Signals go to the process group, as those
//! from a terminal do.
//!
//! `fixture.announce` runs `quorate announce` with extra arguments, and returns the process and the
//! port that `$port` stands for. If a signal ends the child, `announce` exits with 128 plus its
//! number: 130 for SIGINT, 137 for SIGKILL, and 143 for SIGTERM.

use std::time::Duration;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, eventually};

use super::fixture::{
    AnnounceFixture, get, is_listening, wait_for_all_instances, wait_for_exit_code,
};

const NODE_COUNT: usize = 1;

/// A script that does not pass signals on to its server. It writes its process ID to the file
/// `wrapper`.
const WRAPPED_SERVER: &str = r#"-- sh -c "echo \$\$ >wrapper; python -m server $port; exit 1""#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_finish_before_the_command_gets_the_signal() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let (_balancer, web_port) = fixture.start_balancer();
    let (mut app, port) = fixture.announce("--path / --drain-timeout 1h -- python -m server $port");
    wait_for_all_instances(web_port, "/", &[port]).await;

    // Signals that do not stop `announce` are forwarded to the server.
    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
    ] {
        app.signal(signal);
        app.wait_until_logged(&format!("got SIG{name}")).await;
    }

    let slow_request = tokio::spawn(get(web_port, "/slow"));
    app.wait_until_logged("a slow request has begun").await;
    app.signal(Signal::INT);
    fixture.wait_for_announcements(0).await;

    // `announce` always waits 1 s for the balancers to learn of the withdrawal. The request takes
    // longer, which shows that it is waited for too.
    tokio::time::sleep(Duration::from_secs(2)).await;
    // The server responds to `/slow` once this file exists.
    std::fs::write(fixture.dir().join("finish"), "").unwrap();
    assert_eq!(slow_request.await.unwrap(), Ok(port.to_string()));
    assert_eq!(wait_for_exit_code(&mut app).await, Some(130));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drain_ends_on_timeout_or_second_signal() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    for (drain_timeout, second_signal) in [("1h", Some(Signal::TERM)), ("100ms", None)] {
        let (mut app, port) = fixture.announce(&format!(
            "--drain-timeout {drain_timeout} -- python -m server $port"
        ));
        fixture.wait_for_announcements(1).await;
        let slow_request = tokio::spawn(get(port, "/slow"));
        app.wait_until_logged("a slow request has begun").await;

        app.signal(Signal::TERM);
        fixture.wait_for_announcements(0).await;
        if let Some(signal) = second_signal {
            app.signal(signal);
        }

        assert_eq!(wait_for_exit_code(&mut app).await, Some(143));
        slow_request.await.unwrap().unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn port_is_released_after_stop_crash_and_kill() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    // `announce` is stopped gracefully.
    let (mut stopped, port) = fixture.announce(WRAPPED_SERVER);
    fixture.wait_for_announcements(1).await;
    assert_eq!(stopped.terminate(DEADLINE).await.code(), Some(143));
    assert!(!is_listening(port).await);
    fixture.wait_for_announcements(0).await;

    // The wrapper script is killed, which would orphan its server.
    let (mut crashed, port) = fixture.announce(WRAPPED_SERVER);
    fixture.wait_for_announcements(1).await;
    fixture.run_script("kill -KILL $(cat wrapper)").await;
    assert_eq!(wait_for_exit_code(&mut crashed).await, Some(137));
    assert!(crashed.log().contains("withdrew") && !is_listening(port).await);
    fixture.wait_for_announcements(0).await;

    // `announce` itself is killed.
    let (mut killed, port) = fixture.announce(WRAPPED_SERVER);
    fixture.wait_for_announcements(1).await;
    killed.kill();
    eventually("a free port", || async {
        (!is_listening(port).await)
            .then_some(())
            .ok_or(String::new())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_is_announced_only_once_it_is_healthy() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let (app, _) = fixture.announce("--health /ready -- python -m server $port");
    app.wait_until_logged("not announced yet").await;
    fixture.wait_for_announcements(0).await;

    // The server passes the health check `/ready` once this file exists.
    std::fs::write(fixture.dir().join("ready"), "").unwrap();
    fixture.wait_for_announcements(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn child_command_inherits_stdio_arguments_and_ignored_signals() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    let announce = format!(
        "quorate announce app --address 127.0.0.1:{}",
        quorate_harness::reserve_ports(1)
    );
    // The harness sets `QUORATE_EXIT_WITH_PARENT`, which would stop `announce` at the end of stdin.
    // The child gets stdin and its exact arguments, and ignores SIGHUP under `nohup`. The last two
    // commands print the exit codes of failed starts.
    let script = format!(
        r#"unset QUORATE_EXIT_WITH_PARENT
        echo input | {announce} -- sh -c 'cat; echo "$@"' sh '"a' --path ' b' 2>/dev/null
        nohup {announce} -- sh -c 'kill -HUP $$ $PPID; echo survived' 2>/dev/null
        {announce} --path relative -- echo started 2>/dev/null; echo $?
        {announce} -- / 2>/dev/null; echo $?"#
    );

    // Exit code 2 is for the invalid path, and 126 for a command that cannot be executed.
    assert_eq!(
        fixture.run_script(&script).await,
        "input\n\"a --path  b\nsurvived\n2\n126\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_of_another_service_causes_a_warning() {
    let Some(fixture) = AnnounceFixture::start(NODE_COUNT).await else {
        return;
    };

    fixture
        .run_script(r#"quorate put services/other '{"path": "/b"}'"#)
        .await;
    let (app, _) = fixture.announce("--path /a,/b -- python -m server $port");
    app.wait_until_logged("the path /b is reserved for the service other")
        .await;
}

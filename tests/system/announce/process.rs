//! The lifecycle of `quorate announce` and its child. Signals go to the process group, as those
//! from a terminal do.

use std::time::Duration;

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, eventually};

use super::rig::{Rig, all_answer, exit_code, get, is_listening};

/// A script that does not pass signals on to its server.
const WRAPPED: &str = r#"-- sh -c "echo \$\$ >wrapper; python -m server $port; exit 1""#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_finish_before_the_command_gets_the_signal() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let (_balancer, web) = rig.balancer();
    let (mut app, port) = rig.announce("--path / --drain-timeout 1h -- python -m server $port");
    all_answer(web, "/", &[port]).await;
    for (signal, name) in [
        (Signal::HUP, "HUP"),
        (Signal::QUIT, "QUIT"),
        (Signal::USR1, "USR1"),
        (Signal::USR2, "USR2"),
    ] {
        app.signal(signal);
        app.until_logged(&format!("got SIG{name}")).await;
    }

    let slow = tokio::spawn(get(web, "/slow"));
    app.until_logged("a slow request has begun").await;
    app.signal(Signal::INT);
    rig.announced(0).await;
    // The request outlasts the time that is waited in any case.
    tokio::time::sleep(Duration::from_secs(2)).await;
    std::fs::write(rig.dir().join("finish"), "").unwrap();
    assert_eq!(slow.await.unwrap(), Ok(port.to_string()));
    assert_eq!(exit_code(&mut app).await, Some(130));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_that_never_ends_does_not_keep_the_command() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    for (limit, second_signal) in [("1h", Some(Signal::TERM)), ("100ms", None)] {
        let (mut app, port) = rig.announce(&format!(
            "--drain-timeout {limit} -- python -m server $port"
        ));
        rig.announced(1).await;
        let slow = tokio::spawn(get(port, "/slow"));
        app.until_logged("a slow request has begun").await;
        app.signal(Signal::TERM);
        rig.announced(0).await;
        second_signal.inspect(|signal| app.signal(*signal));
        assert_eq!(exit_code(&mut app).await, Some(143));
        slow.await.unwrap().unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_process_keeps_the_port() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let (mut stopped, port) = rig.announce(WRAPPED);
    rig.announced(1).await;
    assert_eq!(stopped.terminate(DEADLINE).await.code(), Some(143));
    assert!(!is_listening(port).await);
    rig.announced(0).await;

    let (mut crashed, port) = rig.announce(WRAPPED);
    rig.announced(1).await;
    rig.output("kill -KILL $(cat wrapper)").await;
    assert_eq!(exit_code(&mut crashed).await, Some(137));
    assert!(crashed.log().contains("withdrew") && !is_listening(port).await);
    rig.announced(0).await;

    let (mut killed, port) = rig.announce(WRAPPED);
    rig.announced(1).await;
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
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let (app, _) = rig.announce("--health /ready -- python -m server $port");
    app.until_logged("not announced yet").await;
    rig.announced(0).await;
    std::fs::write(rig.dir().join("ready"), "").unwrap();
    rig.announced(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_runs_as_it_would_alone() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    let announce = format!(
        "quorate announce app --address 127.0.0.1:{}",
        quorate_harness::free_ports(1)
    );
    let script = format!(
        r#"unset QUORATE_EXIT_WITH_PARENT
        echo input | {announce} -- sh -c 'cat; echo "$@"' sh '"a' --path ' b' 2>/dev/null
        nohup {announce} -- sh -c 'kill -HUP $$ $PPID; echo survived' 2>/dev/null
        {announce} --path relative -- echo started 2>/dev/null; echo $?
        {announce} -- / 2>/dev/null; echo $?"#
    );
    assert_eq!(
        rig.output(&script).await,
        "input\n\"a --path  b\nsurvived\n2\n126\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_of_another_service_causes_a_warning() {
    let Some(rig) = Rig::start(1).await else {
        return;
    };
    rig.output(r#"quorate put services/other '{"path": "/b"}'"#)
        .await;
    let (app, _) = rig.announce("--path /a,/b -- python -m server $port");
    app.until_logged("the path /b is reserved for the service other")
        .await;
}

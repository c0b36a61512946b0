//! The visitors of a chaos run find planted bugs, and leave the names of other visitors alone.
//!
//! Visitors are simulated users who register names in the web app, the site, while `quorate chaos`
//! injects faults. `--again` repeats the checks on the saved results of a run.

mod faulty_site;

use std::path::Path;
use std::process::Stdio;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Browser, DEADLINE, Execute, quorate, quorate_path, reserve_ports};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use super::{ChaosRun, output_dir, run_chaos};
use crate::demo::{Demo, PORT_COUNT};
use faulty_site::SiteBug;

/// Runs `quorate chaos` on a site with these bugs. It must report exactly one violation for each
/// of the expected texts, and so must `--again`.
fn assert_chaos_detects(bugs: &'static [SiteBug], expected_violations: &[&str]) -> ChaosRun {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let dir = tempfile::tempdir().unwrap();
    let binary = format!(
        "--binary={}",
        faulty_site::plant_bugs(dir.path(), bugs).display()
    );

    let args = [
        "kill-random",
        "--rounds=1",
        "--rate=100",
        "--pause=0",
        &binary,
    ];
    let run = run_chaos(dir.path(), &args);
    let recheck = quorate()
        .args(["chaos", "--again"])
        .arg(output_dir(dir.path(), &args))
        .run();

    for (code, output) in [
        (run.exit_code, &run.output),
        (recheck.status.code(), &recheck.text()),
    ] {
        assert_eq!(code, Some(1), "{output}");
        assert_eq!(
            output.matches("VIOLATION ").count(),
            expected_violations.len(),
            "{output}"
        );
        for violation in expected_violations {
            assert!(output.contains(violation), "{violation}: {output}");
        }
    }
    assert!(run.report.contains("<h1>FAILED"));
    run
}

#[test]
fn lost_names_and_uneven_balancing_are_detected() {
    let run = assert_chaos_detects(
        &[SiteBug::ConfirmsBeforeStoring, SiteBug::PrefersOneInstance],
        &[
            "was confirmed, but is not stored",
            "was confirmed to 2 visitors",
            "served 0",
        ],
    );

    let stats = &run.verdict["summary"]["visitors"];
    assert!(
        stats["lost"].as_u64() > Some(0) && stats["lost"] == stats["confirmed"],
        "{stats}"
    );
}

#[test]
fn wrong_confirmations_and_incomplete_lists_are_found() {
    assert_chaos_detects(
        &[
            SiteBug::ConfirmsTakenName,
            SiteBug::ConfirmsWrongTime,
            SiteBug::SendsEmptyEvents,
        ],
        &[
            "was confirmed to 2 visitors",
            // The bug changes the year of the confirmation from 20xx to 19xx.
            "was confirmed with 19",
            " lacks chaos-",
        ],
    );
}

#[test]
fn broken_form_fails_the_run() {
    let run = assert_chaos_detects(
        &[SiteBug::FormReturnsError],
        &["opening the form returned 500"],
    );
    assert!(
        run.output.contains("\n0 names confirmed, "),
        "{}",
        run.output
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_run_removes_only_its_own_names() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), reserve_ports(PORT_COUNT), &[]);
    demo.wait_for_line(&["Ctrl-C"]).await;
    // The port after the base port is the web port of the balancer.
    let browser = Browser::new(format!("http://127.0.0.1:{}", demo.base_port + 1));
    // This looks like the names that the run registers, but belongs to another visitor.
    let similar_name = "chaos-0123456789abcdef";

    let output = run_and_interrupt(dir.path(), browser.register(similar_name)).await;
    for expected in [
        " names confirmed, 0 lost, 0 duplicated, 0 error pages; longest wait ",
        " answered through the balancer",
        "\nPASSED: ",
    ] {
        assert!(output.contains(expected), "{expected}: {output}");
    }

    assert_eq!(browser.names().await.unwrap(), [similar_name]);
    let mut config = Config::new([format!("127.0.0.1:{}", demo.base_port)]);
    config.request_timeout = DEADLINE;
    let request = RangeRequest {
        key: "names/".into(),
        range_end: "names0".into(),
        ..RangeRequest::default()
    };
    let remaining = Client::new(config)
        .unwrap()
        .range(request)
        .await
        .unwrap()
        .kvs;
    assert_eq!(
        remaining.len(),
        3,
        "one entry and its rows in two indexes: {remaining:?}"
    );

    demo.signal(Signal::INT);
    assert!(demo.wait_for_exit().await.success());
}

/// Starts a run on the demo, awaits `during_fault` during its first fault, and then sends SIGINT.
/// Returns the output.
async fn run_and_interrupt(dir: &Path, during_fault: impl Future) -> String {
    let mut run = tokio::process::Command::new(quorate_path())
        .args([
            "chaos",
            "add-webapp",
            "--demo",
            "--rounds=100",
            "--rate=200",
        ])
        .current_dir(dir)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();

    let mut stdout = BufReader::new(run.stdout.take().unwrap());
    let mut output = String::new();
    while !output.contains(" added") {
        assert_ne!(stdout.read_line(&mut output).await.unwrap(), 0, "{output}");
    }

    during_fault.await;
    kill_process(
        Pid::from_raw(run.id().unwrap().cast_signed()).unwrap(),
        Signal::INT,
    )
    .unwrap();
    stdout.read_to_string(&mut output).await.unwrap();
    assert!(run.wait().await.unwrap().success(), "{output}");
    output
}

//! The visitors of a chaos run find planted mistakes, and leave the names of other visitors alone.

mod faulty_site;

use std::path::Path;
use std::process::Stdio;

use kv_client::{Client, Config};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::{Browser, DEADLINE, Execute, free_ports, quorate, quorate_path};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};

use super::{Run, chaos, folder};
use crate::demo::{Demo, PORTS};
use faulty_site::Mistake;

/// Runs on a site with these mistakes. Exactly one check must fail for each of the explanations,
/// also with `--again`.
fn finds(mistakes: &'static [Mistake], explanations: &[&str]) -> Run {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _context = runtime.enter();
    let dir = tempfile::tempdir().unwrap();
    let binary = format!(
        "--binary={}",
        faulty_site::plant(dir.path(), mistakes).display()
    );

    let args = [
        "kill-random",
        "--rounds=1",
        "--rate=100",
        "--pause=0",
        &binary,
    ];
    let run = chaos(dir.path(), &args);
    let again = quorate()
        .args(["chaos", "--again"])
        .arg(folder(dir.path(), &args))
        .run();

    for (code, output) in [(run.code, &run.said), (again.status.code(), &again.text())] {
        assert_eq!(code, Some(1), "{output}");
        assert_eq!(
            output.matches("VIOLATION ").count(),
            explanations.len(),
            "{output}"
        );
        for explanation in explanations {
            assert!(output.contains(explanation), "{explanation}: {output}");
        }
    }
    assert!(run.report.contains("<h1>FAILED"));
    run
}

#[test]
fn lost_names_and_unequal_shares_are_found() {
    let run = finds(
        &[Mistake::ConfirmsBeforeStoring, Mistake::PrefersOneInstance],
        &[
            "was confirmed, but is not stored",
            "was confirmed to 2 visitors",
            "served 0",
        ],
    );
    let figures = &run.verdict["summary"]["visitors"];
    assert!(
        figures["lost"].as_u64() > Some(0) && figures["lost"] == figures["confirmed"],
        "{figures}"
    );
}

#[test]
fn wrong_confirmations_and_incomplete_lists_are_found() {
    finds(
        &[
            Mistake::ConfirmsTakenName,
            Mistake::ConfirmsWrongTime,
            Mistake::SendsEmptyEvents,
        ],
        &[
            "was confirmed to 2 visitors",
            "was confirmed with 19",
            " lacks chaos-",
        ],
    );
}

#[test]
fn a_dead_form_does_not_pass() {
    let run = finds(&[Mistake::DeadForm], &["opening the form returned 500"]);
    assert!(run.said.contains("\n0 names confirmed, "), "{}", run.said);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_run_removes_only_its_own_names() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = Demo::start(dir.path(), free_ports(PORTS), &[]);
    demo.line(&["Ctrl-C"]).await;
    let browser = Browser::new(format!("http://127.0.0.1:{}", demo.base_port + 1));
    let similar_name = "chaos-0123456789abcdef";

    let output = interrupted_run(dir.path(), browser.register(similar_name)).await;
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
    let all = RangeRequest {
        key: "names/".into(),
        range_end: "names0".into(),
        ..RangeRequest::default()
    };
    let left = Client::new(config).unwrap().range(all).await.unwrap().kvs;
    assert_eq!(
        left.len(),
        3,
        "one entry and its rows in two indexes: {left:?}"
    );

    demo.signal(Signal::INT);
    assert!(demo.ended().await.success());
}

/// Starts a run on the demo, does something during its first fault, and presses Ctrl-C. Returns the
/// output.
async fn interrupted_run(dir: &Path, meanwhile: impl Future) -> String {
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

    meanwhile.await;
    kill_process(
        Pid::from_raw(run.id().unwrap().cast_signed()).unwrap(),
        Signal::INT,
    )
    .unwrap();
    stdout.read_to_string(&mut output).await.unwrap();
    assert!(run.wait().await.unwrap().success(), "{output}");
    output
}

//! The faults of the balancer and the web apps on a temporary cluster.

use quorate_harness::{Execute, quorate};

use super::{folder, passes};

/// Injects a fault once. Returns the output of the run, and how often the web apps have started and
/// have stopped gracefully.
fn inject(fault: &str) -> (String, [usize; 2]) {
    let dir = tempfile::tempdir().unwrap();
    let args = [fault, "--rounds=1", "--rate=200"];
    let run = passes(dir.path(), &args, 1);
    assert_eq!(run.faults[0]["fault"]["kind"], fault);

    let mut logs = String::new();
    for entry in std::fs::read_dir(folder(dir.path(), &args)).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with("web") {
            logs += &std::fs::read_to_string(entry.path()).unwrap();
        }
    }
    (
        run.said,
        [" serving ", " stopped\n"].map(|event| logs.matches(event).count()),
    )
}

#[test]
fn a_web_app_is_killed() {
    assert_eq!(inject("kill-webapp").1, [3, 0]);
}

#[test]
fn a_web_app_is_frozen() {
    assert_eq!(inject("pause-webapp").1, [2, 0]);
}

#[test]
fn a_web_app_is_removed() {
    assert_eq!(inject("remove-webapp").1, [3, 1]);
}

#[test]
fn the_balancer_is_killed() {
    let (said, web_app_events) = inject("kill-balancer");
    let (_, closed) = said.split_once("site closed for ").unwrap();
    assert!(!closed.starts_with("0.0 s"), "{said}");
    assert_eq!(web_app_events, [2, 0]);
}

#[test]
fn a_fault_without_its_server_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["chaos", "kill-balancer", "--nodes-only", "--allow-ram"];
    let output = quorate().args(args).current_dir(dir.path()).run();
    assert_eq!(output.status.code(), Some(2));
    assert!(
        output
            .text()
            .contains("kill-balancer is not possible: --nodes-only is set"),
        "{output:?}"
    );
}

//! The faults of the balancer and the web apps on a temporary cluster.

use quorate_harness::{Execute, quorate};

use super::{assert_chaos_passes, output_dir};

struct FaultRun {
    output: String,
    web_apps: WebAppEvents,
}

/// How often the web apps have started and stopped. A run begins with two web apps, so a third
/// start is a restart.
#[derive(Debug, PartialEq)]
struct WebAppEvents {
    starts: usize,
    graceful_stops: usize,
}

/// Injects a fault once, in a run that must pass.
fn inject_fault(fault: &str) -> FaultRun {
    let dir = tempfile::tempdir().unwrap();
    let args = [fault, "--rounds=1", "--rate=200"];
    let fault_count = 1;
    let run = assert_chaos_passes(dir.path(), &args, fault_count);
    assert_eq!(run.faults[0]["fault"]["kind"], fault);

    let mut logs = String::new();
    for entry in std::fs::read_dir(output_dir(dir.path(), &args)).unwrap() {
        let entry = entry.unwrap();
        if entry.file_name().to_string_lossy().starts_with("web") {
            logs += &std::fs::read_to_string(entry.path()).unwrap();
        }
    }

    FaultRun {
        output: run.output,
        web_apps: WebAppEvents {
            starts: logs.matches(" serving ").count(),
            graceful_stops: logs.matches(" stopped\n").count(),
        },
    }
}

#[test]
fn killed_web_app_is_restarted() {
    assert_eq!(
        inject_fault("kill-webapp").web_apps,
        WebAppEvents {
            starts: 3,
            graceful_stops: 0
        }
    );
}

#[test]
fn paused_web_app_resumes_without_a_restart() {
    assert_eq!(
        inject_fault("pause-webapp").web_apps,
        WebAppEvents {
            starts: 2,
            graceful_stops: 0
        }
    );
}

#[test]
fn removed_web_app_stops_gracefully() {
    assert_eq!(
        inject_fault("remove-webapp").web_apps,
        WebAppEvents {
            starts: 3,
            graceful_stops: 1
        }
    );
}

#[test]
fn killed_balancer_causes_downtime_but_no_web_app_restart() {
    let run = inject_fault("kill-balancer");
    let (_, downtime) = run.output.split_once("site closed for ").unwrap();
    assert!(!downtime.starts_with("0.0 s"), "{}", run.output);
    assert_eq!(
        run.web_apps,
        WebAppEvents {
            starts: 2,
            graceful_stops: 0
        }
    );
}

#[test]
fn balancer_fault_is_rejected_with_nodes_only() {
    let dir = tempfile::tempdir().unwrap();
    // `--allow-ram` accepts a temporary directory that is on a file system in memory.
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

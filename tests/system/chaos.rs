//! Short runs of `quorate chaos` on real processes. The same command with more rounds gives a
//! longer test.

mod frontend;
mod outages;
mod power_cut;
mod restore_disks;
mod runbooks;
mod scripts;
mod visitors;

use std::path::{Path, PathBuf};
use std::process::Command;

use quorate_harness::{Execute, quorate};
use quorate_needs::Need;
use serde_json::Value;

/// The output and the files of a run.
struct ChaosRun {
    exit_code: Option<i32>,
    output: String,
    verdict: Value,
    faults: Vec<Value>,
    history: Vec<Value>,
    report: String,
}

/// The directory for the files of a run, which is named after its arguments.
fn output_dir(dir: &Path, args: &[&str]) -> PathBuf {
    dir.join(args.join("-").replace('/', "-"))
}

/// Runs `quorate chaos ARGS`, which must write all of its files.
fn run_chaos(dir: &Path, args: &[&str]) -> ChaosRun {
    let out_dir = output_dir(dir, args);
    // `--allow-ram` lets the run use a temporary directory on a file system in memory.
    let output = quorate()
        .arg("chaos")
        .args(args)
        .args(["--seed", "7", "--allow-ram", "--out"])
        .arg(&out_dir)
        .run();
    let status = output.status;
    let printed = output.text();
    println!("{printed}");

    let read = |name: &str| {
        std::fs::read_to_string(out_dir.join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
    };
    let read_json_lines = |name: &str| -> Vec<Value> {
        read(name)
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    };

    assert!(
        !out_dir.join("data").exists(),
        "the nodes' data are removed after the run"
    );
    ChaosRun {
        exit_code: status.code(),
        verdict: serde_json::from_str(&read("verdict.json")).unwrap(),
        faults: read_json_lines("faults.jsonl"),
        history: read_json_lines("history.jsonl"),
        report: read("report.html"),
        output: printed,
    }
}

/// Runs `quorate chaos ARGS`, which must pass after injecting exactly `fault_count` faults.
fn assert_chaos_passes(dir: &Path, args: &[&str], fault_count: usize) -> ChaosRun {
    let run = run_chaos(dir, args);

    assert_eq!(run.exit_code, Some(0), "{}", run.output);
    assert_eq!(run.verdict["conclusion"], "passed");
    assert_eq!(run.faults.len(), fault_count);
    assert!(run.output.contains("\nPASSED: "), "{}", run.output);
    assert!(run.report.contains("<svg ") && run.report.ends_with("</html>\n"));
    assert!(
        last_end_ns(&run.history, is_watch)
            >= last_end_ns(&run.history, |record| !is_watch(record)),
        "all watches ended before the last operation"
    );
    run
}

/// Whether a record of the history is the final read of a restored cluster, which is the only read
/// that specifies a revision.
fn is_restored_cluster_read(record: &Value) -> bool {
    record["request"]["read"]["revision"].is_u64()
}

fn is_watch(record: &Value) -> bool {
    record["request"].get("watch").is_some()
}

/// When the last of the selected operations ended, apart from the read of a restored cluster.
fn last_end_ns(history: &[Value], is_selected: fn(&Value) -> bool) -> Option<u64> {
    history
        .iter()
        .filter(|record| is_selected(record) && !is_restored_cluster_read(record))
        .filter_map(|record| record["end_ns"].as_u64())
        .max()
}

#[test]
fn killed_or_paused_leader_loses_no_writes() {
    let dir = tempfile::tempdir().unwrap();
    let fault_count = 3;
    let run = assert_chaos_passes(dir.path(), &["kill-leader", "--rounds", "3"], fault_count);

    // `leads` says that the killed node was the leader.
    assert!(
        run.faults
            .iter()
            .all(|fault| fault["fault"]["kind"] == "kill" && fault["fault"]["leads"] == true)
    );
    // A gap is the time for which a fault has interrupted writes.
    let gaps = run.verdict["summary"]["gaps_ms"].as_array().unwrap();
    assert!(
        gaps.len() == 3 && gaps.iter().all(|gap| gap.as_f64().unwrap() > 100.0),
        "every fault must interrupt writes: {gaps:?}"
    );
    assert!(
        run.report.contains("<i class=\"t0\"></i>leader n"),
        "{}",
        run.report
    );

    let pause_args = ["pause", "--rounds", "1"];
    let fault_count = 1;
    assert_chaos_passes(dir.path(), &pause_args, fault_count);
    assert_empty_history_is_inconclusive(&output_dir(dir.path(), &pause_args));
}

#[test]
fn the_report_has_a_fault_and_its_diagnosis() {
    let dir = tempfile::tempdir().unwrap();
    // With `--diagnosis`, the run also checks that `quorate status` reports the fault.
    let args = ["pause", "--rounds", "1", "--diagnosis"];
    let fault_count = 1;
    let run = assert_chaos_passes(dir.path(), &args, fault_count);
    assert!(run.report.contains("member-hangs"), "{}", run.report);

    // A phone hides the header of the table, and shows each cell with its own title. Only the
    // description of the fault needs none.
    let column_count = run.report.matches("</th>").count();
    assert_eq!(run.report.matches(" data-title=").count(), column_count - 1);
}

/// Checks the same run again, with an empty history.
fn assert_empty_history_is_inconclusive(run_dir: &Path) {
    std::fs::write(run_dir.join("history.jsonl"), "").unwrap();
    let recheck = quorate().args(["chaos", "--again"]).arg(run_dir).run();
    let stdout = String::from_utf8_lossy(&recheck.stdout);
    // Exit code 2 means that the run is inconclusive.
    assert_eq!(recheck.status.code(), Some(2), "{stdout}");
    assert!(
        stdout.contains("only 0 operations were answered"),
        "{stdout}"
    );
}

#[test]
fn partitioned_leader_loses_no_writes() {
    let dir = tempfile::tempdir().unwrap();
    let need = Need {
        what: "network namespaces and nft",
        how_to_get: "install the Debian packages iproute2 and nftables, and run as root or allow user namespaces",
    };
    let mut probe = Command::new("unshare");
    probe.args(["--net", "--mount"]);
    if !rustix::process::geteuid().is_root() {
        probe.arg("--map-root-user");
    }
    probe.args(["sh", "-c", "ip -V && nft list ruleset"]);
    if !need.is_met(probe.succeeds()) {
        return;
    }

    let fault_count = 2;
    assert_chaos_passes(
        dir.path(),
        &["partition", "--rounds", "2", "--shape", "symmetric"],
        fault_count,
    );
}

#[test]
fn a_node_whose_disk_was_full_recovers_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let has_loop_device = Command::new("losetup").arg("--find").succeeds();
    let is_root = rustix::process::geteuid().is_root();
    let need = Need {
        what: "root and a loop device",
        how_to_get: "run as root, outside of containers",
    };
    if !need.is_met(is_root && has_loop_device) {
        return;
    }

    let fault_count = 2;
    assert_chaos_passes(dir.path(), &["full-disk", "--rounds", "2"], fault_count);
}

#[test]
fn a_destroyed_cluster_is_restored_to_a_prefix_of_its_history() {
    let Some(minio) = crate::copies::minio_binary() else {
        return;
    };

    let dir = tempfile::tempdir().unwrap();
    // `--lack` is how many milliseconds of writes the restored cluster may lose. It is generous,
    // because the loss depends on the speed of the machine.
    let args = [
        "lose-cluster",
        "--rounds",
        "2",
        "--lack",
        "30000",
        &format!("--minio={minio}"),
    ];
    // The loss of the cluster is a third fault, after those of the two rounds.
    let fault_count = 3;
    let mut history = assert_chaos_passes(dir.path(), &args, fault_count).history;

    // Remove a key from the recorded read of the restored cluster, and check the run again.
    let restored = history
        .iter_mut()
        .find(|record| is_restored_cluster_read(record))
        .unwrap();
    restored["outcome"]["ok"]["reply"]["read"]
        .as_array_mut()
        .unwrap()
        .pop()
        .unwrap();
    let run_dir = output_dir(dir.path(), &args);
    let lines: Vec<String> = history.iter().map(|record| format!("{record}\n")).collect();
    std::fs::write(run_dir.join("history.jsonl"), lines.concat()).unwrap();

    let recheck = quorate().args(["chaos", "--again"]).arg(run_dir).run();
    assert_eq!(
        recheck.status.code(),
        Some(1),
        "a missing key must be noticed: {recheck:?}"
    );
}

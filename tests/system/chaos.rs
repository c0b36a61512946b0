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
struct Run {
    code: Option<i32>,
    said: String,
    verdict: Value,
    faults: Vec<Value>,
    history: Vec<Value>,
    report: String,
}

fn folder(dir: &Path, args: &[&str]) -> PathBuf {
    dir.join(args.join("-").replace('/', "-"))
}

/// Runs `quorate chaos ARGS`, which must write all of its files.
fn chaos(dir: &Path, args: &[&str]) -> Run {
    let out = folder(dir, args);
    let output = quorate()
        .arg("chaos")
        .args(args)
        .args(["--seed", "7", "--allow-ram", "--out"])
        .arg(&out)
        .run();
    let status = output.status;
    let said = output.text();
    println!("{said}");
    let read = |name: &str| {
        std::fs::read_to_string(out.join(name)).unwrap_or_else(|e| panic!("{name}: {e}"))
    };
    let lines = |name: &str| -> Vec<Value> {
        let parse = |line: &str| serde_json::from_str(line).unwrap();
        read(name).lines().map(parse).collect()
    };
    assert!(
        !out.join("data").exists(),
        "the nodes' data are removed after the run"
    );
    Run {
        code: status.code(),
        verdict: serde_json::from_str(&read("verdict.json")).unwrap(),
        faults: lines("faults.jsonl"),
        history: lines("history.jsonl"),
        report: read("report.html"),
        said,
    }
}

fn passes(dir: &Path, args: &[&str], faults: usize) -> Run {
    let run = chaos(dir, args);
    assert_eq!(run.code, Some(0), "{}", run.said);
    assert_eq!(run.verdict["conclusion"], "passed");
    assert_eq!(run.faults.len(), faults);
    assert!(run.said.contains("\nPASSED: "), "{}", run.said);
    assert!(run.report.contains("<svg ") && run.report.ends_with("</html>\n"));
    assert!(
        end_of(&run.history, true) >= end_of(&run.history, false),
        "all watches ended before the last operation"
    );
    run
}

/// Whether a record is the read of a restored cluster. No other one has a revision.
fn is_of_restored(record: &Value) -> bool {
    record["request"]["read"]["revision"].is_u64()
}

/// When the last watch ended or, if not `watches`, the last other operation.
fn end_of(history: &[Value], watches: bool) -> Option<u64> {
    let is_wanted = |record: &&Value| {
        record["request"].get("watch").is_some() == watches && !is_of_restored(record)
    };
    history
        .iter()
        .filter(is_wanted)
        .filter_map(|record| record["end_ns"].as_u64())
        .max()
}

#[test]
fn nothing_is_lost_when_the_leader_is_killed_and_another_stopped() {
    let dir = tempfile::tempdir().unwrap();
    let run = passes(dir.path(), &["kill-leader", "--rounds", "3"], 3);
    assert!(
        run.faults
            .iter()
            .all(|fault| fault["fault"]["kind"] == "kill" && fault["fault"]["leads"] == true)
    );
    let gaps = run.verdict["summary"]["gaps_ms"].as_array().unwrap();
    assert!(
        gaps.len() == 3 && gaps.iter().all(|gap| gap.as_f64().unwrap() > 100.0),
        "every fault must interrupt writes: {gaps:?}"
    );
    passes(dir.path(), &["pause", "--rounds", "1"], 1);
    a_history_without_operations_shows_nothing(&dir.path().join("pause---rounds-1"));
}

#[test]
fn the_report_has_a_fault_and_its_diagnosis() {
    let dir = tempfile::tempdir().unwrap();
    let run = passes(dir.path(), &["pause", "--rounds", "1", "--diagnosis"], 1);
    assert!(run.report.contains("member-hangs"), "{}", run.report);
}

/// Checks the same run again, with an empty history.
fn a_history_without_operations_shows_nothing(run: &Path) {
    std::fs::write(run.join("history.jsonl"), "").unwrap();
    let again = quorate().args(["chaos", "--again"]).arg(run).run();
    let said = String::from_utf8_lossy(&again.stdout);
    assert_eq!(again.status.code(), Some(2), "{said}");
    assert!(said.contains("only 0 operations were answered"), "{said}");
}

#[test]
fn nothing_is_lost_when_the_leader_is_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let need = Need {
        what: "network namespaces and nft",
        cure: "install the Debian packages iproute2 and nftables, and run as root or allow user namespaces",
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
    passes(
        dir.path(),
        &["partition", "--rounds", "2", "--shape", "symmetric"],
        2,
    );
}

#[test]
fn a_node_whose_disk_was_full_recovers_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let has_loop_device = Command::new("losetup").arg("--find").succeeds();
    let is_root = rustix::process::geteuid().is_root();
    let need = Need {
        what: "root and a loop device",
        cure: "run as root, outside of containers",
    };
    if !need.is_met(is_root && has_loop_device) {
        return;
    }
    passes(dir.path(), &["full-disk", "--rounds", "2"], 2);
}

#[test]
fn a_destroyed_cluster_is_restored_to_a_prefix_of_its_history() {
    let Some(minio) = crate::copies::minio() else {
        return;
    };
    let dir = tempfile::tempdir().unwrap();
    // How many writes the restored cluster lacks depends on the speed of the machine.
    let args = [
        "lose-cluster",
        "--rounds",
        "2",
        "--lack",
        "30000",
        &format!("--minio={minio}"),
    ];
    let mut history = passes(dir.path(), &args, 3).history;

    let restored = history
        .iter_mut()
        .find(|record| is_of_restored(record))
        .unwrap();
    restored["outcome"]["ok"]["reply"]["read"]
        .as_array_mut()
        .unwrap()
        .pop()
        .unwrap();
    let run = folder(dir.path(), &args);
    let lines: Vec<String> = history.iter().map(|record| format!("{record}\n")).collect();
    std::fs::write(run.join("history.jsonl"), lines.concat()).unwrap();
    let again = quorate().args(["chaos", "--again"]).arg(run).run();
    assert_eq!(
        again.status.code(),
        Some(1),
        "a missing key must be noticed: {again:?}"
    );
}

//! A short run of `scripts/chaos/outages`, which checks that a cluster survives lasting faults.

use std::process::Command;

use quorate_harness::{Execute, quorate_path};
use quorate_needs::Need;

/// Whether this machine can run the script. If not, the test is reported as skipped.
fn can_run_script() -> bool {
    let need = Need {
        what: "root, network namespaces with a tun device, and Python",
        how_to_get: "install the Debian packages python3 and iproute2, and run as root, outside of containers",
    };
    let is_supported = Command::new("unshare")
        .args([
            "--net",
            "--mount",
            "sh",
            "-c",
            "ip tuntap add mode tun name probe && python3 -V",
        ])
        .succeeds();
    need.is_met(rustix::process::geteuid().is_root() && is_supported)
}

#[test]
fn leader_behind_a_faulty_link_is_replaced() {
    if !can_run_script() {
        return;
    }

    let out = tempfile::tempdir().unwrap();
    let output = Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/chaos/outages"
    ))
    .env("QUORATE_BINARY", quorate_path())
    // The fault `mtu` drops large packets. `--untimed` skips the checks of timing, because other
    // tests keep the machine busy. The simulation covers those.
    .args(["--faults", "mtu", "--seconds", "15", "--untimed", "--out"])
    .arg(out.path())
    .run();

    print!("{}", String::from_utf8_lossy(&output.stderr));
    print!("{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(output.status.code(), Some(0));
}

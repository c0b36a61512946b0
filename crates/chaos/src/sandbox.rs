//! Private network and mount namespaces for a run. Its networks and mounts are invisible outside,
//! and disappear with its last process, even if that is killed.
//!
//! A multithreaded process cannot enter them, so this program restarts itself with `unshare`. Root
//! is only needed to mount disks, or if the system does not allow user namespaces.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::{
    capabilities::{Capabilities, PartitionSupport},
    cluster::{find_libfaketime, run_command_line},
};

/// Environment variable that is set inside the sandbox: `root` or `user`, depending on who started
/// the run.
const SANDBOX_VARIABLE: &str = "QUORATE_CHAOS_SANDBOX";

/// The capabilities that a new cluster can have on this machine, and why the others are missing.
pub(crate) fn detect_capabilities() -> (Capabilities, Vec<String>) {
    let network_support = check_network_support();
    let disk_support = check_disk_support();
    let clock_support = find_libfaketime().map(drop);

    let capabilities = Capabilities {
        partitioning: if network_support.is_ok() {
            // Packets from one node to another can be dropped.
            PartitionSupport::Packets
        } else {
            PartitionSupport::Unsupported
        },
        can_inject_disk_faults: disk_support.is_ok(),
        can_change_clocks: clock_support.is_ok(),
        // Damaging files and changing the membership need no special support.
        can_change_files: true,
        can_change_members: true,
        ..Capabilities::default()
    };

    let reasons = [network_support, disk_support, clock_support]
        .into_iter()
        .filter_map(Result::err)
        .map(|error| format!("{error:#}"));
    (capabilities, reasons.collect())
}

fn check_network_support() -> anyhow::Result<()> {
    let requirement = "cutting connections requires namespaces and the Debian packages iproute2, nftables and util-linux";
    // Tests whether the system permits namespaces. Inside the sandbox, that is already known.
    if !is_in_sandbox() {
        let mut unshare = unshare_command();
        let status = unshare
            .arg("true")
            .stderr(Stdio::null())
            .status()
            .context(requirement)?;
        ensure!(
            status.success(),
            "{requirement}: `unshare` is not permitted"
        );
    }

    for tool in ["ip -V", "nft --version", "nsenter --version"] {
        run_command_line(tool).context(requirement)?;
    }
    Ok(())
}

fn check_disk_support() -> anyhow::Result<()> {
    ensure!(was_started_by_root(), "disk faults require root");
    for tool in ["ip -V", "mkfs.ext4 -V", "fsfreeze --version"] {
        run_command_line(tool).context(
            "disk faults require the Debian packages e2fsprogs, iproute2 and util-linux",
        )?;
    }
    Ok(())
}

/// Enters the sandbox in two steps. Outside it, this restarts the program inside, and does not
/// return. The restarted program calls this again, which sets up the sandbox.
///
/// # Errors
/// If a command fails, for example because `unshare` is not installed.
pub(crate) fn enter() -> anyhow::Result<()> {
    if is_in_sandbox() {
        run_command_line("ip link set lo up")?;
        // `ip netns` stores names of network namespaces in /run. This hides those of the host.
        run_command_line("mount -t tmpfs quorate-chaos /run")?;
        return Ok(());
    }

    let error = unshare_command()
        .arg(std::env::current_exe().context("cannot find the path of this binary")?)
        .args(std::env::args_os().skip(1))
        .env(
            SANDBOX_VARIABLE,
            if was_started_by_root() {
                "root"
            } else {
                "user"
            },
        )
        .exec();
    Err(error).context("cannot run unshare")
}

fn unshare_command() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--propagation", "private"]);
    if !was_started_by_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.arg("--");
    command
}

fn is_in_sandbox() -> bool {
    std::env::var_os(SANDBOX_VARIABLE).is_some()
}

/// Whether the run was started by root. In a user namespace, the effective user ID is not enough to
/// tell.
fn was_started_by_root() -> bool {
    match std::env::var(SANDBOX_VARIABLE) {
        Ok(started_by) => started_by == "root",
        Err(_) => rustix::process::geteuid().is_root(),
    }
}

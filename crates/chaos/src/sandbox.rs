//! Private network and mount namespaces for a run. Its networks and mounts are invisible outside,
//! and disappear with its last process, even if that is killed.
//!
//! A process with threads cannot enter them, so this program restarts itself with `unshare`. Root
//! is only needed to mount disks, or if the system does not allow user namespaces.

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::{
    abilities::{Abilities, Cutting},
    cluster::{clock_library, run_line},
};

/// Environment variable that is set inside the sandbox: `root` or `user`, depending on who started
/// the run.
const INSIDE: &str = "QUORATE_CHAOS_SANDBOX";

/// The abilities that a new cluster can have on this machine, and why the others are missing.
pub(crate) fn abilities() -> (Abilities, Vec<String>) {
    let found = [network(), disks(), clock_library().map(drop)];
    let abilities = Abilities {
        cutting: if found[0].is_ok() {
            Cutting::Packets
        } else {
            Cutting::Nothing
        },
        disks: found[1].is_ok(),
        clocks: found[2].is_ok(),
        files: true,
        members: true,
        ..Abilities::default()
    };
    let refusals = found
        .into_iter()
        .filter_map(Result::err)
        .map(|error| format!("{error:#}"));
    (abilities, refusals.collect())
}

fn network() -> anyhow::Result<()> {
    let what = "cutting connections requires namespaces and the Debian packages iproute2, nftables and util-linux";
    if !is_inside() {
        let mut unshare = unshare();
        let status = unshare
            .arg("true")
            .stderr(Stdio::null())
            .status()
            .context(what)?;
        ensure!(status.success(), "{what}: `unshare` is not permitted");
    }
    for tool in ["ip -V", "nft --version", "nsenter --version"] {
        run_line(tool).context(what)?;
    }
    Ok(())
}

fn disks() -> anyhow::Result<()> {
    ensure!(is_root(), "disk faults require root");
    for tool in ["ip -V", "mkfs.ext4 -V", "fsfreeze --version"] {
        run_line(tool).context(
            "disk faults require the Debian packages e2fsprogs, iproute2 and util-linux",
        )?;
    }
    Ok(())
}

/// Enters the sandbox. Outside it, this does not return, because the program restarts itself
/// inside.
///
/// # Errors
/// If a command fails, for example because `unshare` is not installed.
pub(crate) fn enter() -> anyhow::Result<()> {
    if is_inside() {
        run_line("ip link set lo up")?;
        // `ip netns` stores names of network namespaces in /run. This hides those of the host.
        run_line("mount -t tmpfs quorate-chaos /run")?;
        return Ok(());
    }
    let error = unshare()
        .arg(std::env::current_exe().context("cannot find the path of this binary")?)
        .args(std::env::args_os().skip(1))
        .env(INSIDE, if is_root() { "root" } else { "user" })
        .exec();
    Err(error).context("cannot run unshare")
}

fn unshare() -> Command {
    let mut command = Command::new("unshare");
    command.args(["--net", "--mount", "--propagation", "private"]);
    if !is_root() {
        command.args(["--user", "--map-root-user"]);
    }
    command.arg("--");
    command
}

fn is_inside() -> bool {
    std::env::var_os(INSIDE).is_some()
}

/// Whether the run was started by root. In a user namespace, the effective user ID is not enough to
/// tell.
fn is_root() -> bool {
    std::env::var(INSIDE).map_or_else(
        |_| rustix::process::geteuid().is_root(),
        |who| who == "root",
    )
}

//! The real etcd that tests compare with. `scripts/oracle` installs it.

#![allow(
    clippy::unwrap_used,
    clippy::missing_panics_doc,
    reason = "a test that panics fails"
)]

use std::{
    path::PathBuf,
    process::{Child, Command, Stdio},
    sync::LazyLock,
    time::Duration,
};

use quorate_needs::Need;
use tempfile::TempDir;
use tokio::time::Instant;

/// Timeout for etcd to start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two checks whether it has started.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The directory of the program that the variable `ETCD` names. By default, the one in which
/// `scripts/oracle` installs etcd 3.5.1, etcdctl and etcdutl.
#[must_use]
pub fn dir() -> PathBuf {
    let installed = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../target/etcd-3.5.1").into();
    let configured = std::env::var_os("ETCD").map(PathBuf::from);
    configured
        .and_then(|etcd| Some(etcd.parent()?.to_owned()))
        .unwrap_or(installed)
}

/// Whether etcd, etcdctl and etcdutl are installed. If not, the test counts as skipped, and should
/// return.
#[must_use]
pub fn is_installed() -> bool {
    let need = Need {
        what: "etcd, etcdctl and etcdutl",
        how_to_get: "run scripts/oracle",
    };
    let programs = ["etcd", "etcdctl", "etcdutl"];
    need.is_met(programs.iter().all(|program| dir().join(program).exists()))
}

/// Whether the installed etcd is release 3.`minor`, or a later one.
#[must_use]
pub fn is_at_least(minor: u32) -> bool {
    static INSTALLED_MINOR: LazyLock<u32> = LazyLock::new(|| {
        let output = Command::new(dir().join("etcd")).arg("--version").output();
        let text = String::from_utf8(output.unwrap().stdout).unwrap();
        // The output starts like `etcd Version: 3.5.1`.
        text.split('.').nth(1).unwrap().parse().unwrap()
    });
    *INSTALLED_MINOR >= minor
}

/// A running etcd of one node. Killed when dropped.
pub struct Etcd {
    /// The client address, without a scheme.
    pub address: String,
    child: Child,
    _data: TempDir,
}

impl Etcd {
    /// Starts etcd, and waits until it has a leader. `None` if it is not installed.
    pub async fn start() -> Option<Etcd> {
        if !is_installed() {
            return None;
        }

        let data = tempfile::tempdir().unwrap();
        let port_count = 2;
        let port = kv_process::ports::reserve(port_count).unwrap();
        let [client, peer] = [port, port + 1].map(|port| format!("http://127.0.0.1:{port}"));
        let child = Command::new(dir().join("etcd"))
            .arg("--data-dir")
            .arg(data.path())
            .args(["--listen-client-urls", &client])
            .args(["--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer])
            .args(["--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("default={peer}")])
            .args([
                "--unsafe-no-fsync",
                "--log-level",
                "panic",
                "--bcrypt-cost",
                "4",
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();

        let mut etcd = Etcd {
            address: format!("127.0.0.1:{port}"),
            child,
            _data: data,
        };
        etcd.wait_until_healthy().await;
        Some(etcd)
    }

    async fn wait_until_healthy(&mut self) {
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let health = format!("http://{}/health", self.address);
        let deadline = Instant::now() + START_TIMEOUT;

        while !http
            .get(&health)
            .send()
            .await
            .is_ok_and(|response| response.status().is_success())
        {
            let exited = self.child.try_wait().unwrap();
            assert!(exited.is_none(), "etcd has exited: {exited:?}");
            assert!(Instant::now() < deadline, "etcd does not start");
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Etcd {
    fn drop(&mut self) {
        // Errors are ignored: if etcd has already exited, the test's requests have failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

//! Helpers for the tests of whole nodes. [`Launcher`] starts their clusters.

mod launcher;
mod machine;
pub(crate) mod network;
mod test_node;

use std::{
    env,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

pub(crate) use launcher::Launcher;
pub(crate) use machine::{
    ELECTION_TIMEOUT_MS, Machine, SHORT_ELECTION_TIMEOUT_MS, create_machines, dynamic_bootstrap,
    static_bootstrap,
};
pub(crate) use test_node::{
    TestNode, find_leader, run_until_error, start, start_static_cluster, start_with_env, stop_all,
    wait_for_equal_hashes, wait_for_leader,
};

/// Timeout for every step of these tests. It only ends a test that hangs.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Pause between two checks of a condition.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a test in a child process, for tests of process-wide state: `cargo test` runs all tests of
/// a binary in one process. `name` is the full name of the calling test, with its module.
pub(crate) async fn run_in_child_process(name: &str, test: impl AsyncFnOnce()) {
    const CHILD_MARKER_VARIABLE: &str = "QUORATE_TEST_OWN_PROCESS";
    if env::var_os(CHILD_MARKER_VARIABLE).is_some() {
        return test().await;
    }

    let mut child = Command::new(env::current_exe().unwrap());
    let output = child
        .args(["--exact", name])
        .env(CHILD_MARKER_VARIABLE, "1")
        .output()
        .unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    // With a wrong name, the child would succeed without running a test.
    assert!(
        output.status.success() && stdout.contains(" 1 passed"),
        "{stdout}{stderr}"
    );
}

/// A loopback address with an unused port.
pub(crate) fn free_address() -> String {
    let port_count = 1;
    let port = kv_process::ports::reserve(port_count).unwrap();
    format!("127.0.0.1:{port}")
}

/// Polls a condition on the state of nodes until it is true.
pub(crate) async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !condition() {
        assert!(
            Instant::now() < deadline,
            "timed out waiting for: {description}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `/readyz` at this client or metrics address contains `expected`. A node that is
/// starting reports there what it waits for.
pub(crate) async fn wait_for_readyz_message(expected: &str, address: &str) {
    let url = format!("http://{address}/readyz");
    let deadline = Instant::now() + TEST_TIMEOUT;
    loop {
        let body = match reqwest::get(&url).await {
            Ok(response) => response.text().await.unwrap_or_default(),
            Err(error) => error.to_string(),
        };
        if body.contains(expected) {
            return;
        }

        assert!(
            Instant::now() < deadline,
            "it does not wait for {expected:?}: {body}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until the node with this client address is ready, as a primary or as a standby.
pub(crate) async fn wait_until_ready(address: &str) {
    let url = format!("http://{address}/readyz?exclude=standby");
    let deadline = Instant::now() + TEST_TIMEOUT;
    while let Err(error) = reqwest::get(&url)
        .await
        .and_then(reqwest::Response::error_for_status)
    {
        assert!(
            Instant::now() < deadline,
            "it does not become ready: {error}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A monotonic clock that only moves when a test advances it. Leases expire by the clock of a node.
#[derive(Clone, Default)]
pub(crate) struct ManualClock {
    elapsed_ms: Arc<AtomicU64>,
}

impl ManualClock {
    pub(crate) fn advance(&self, duration: Duration) {
        self.elapsed_ms
            .fetch_add(duration.as_millis() as u64, Ordering::SeqCst);
    }

    /// The clock for [`kv_node::Env::monotonic`].
    pub(crate) fn monotonic(&self) -> Arc<dyn Fn() -> Duration + Send + Sync> {
        let elapsed_ms = self.elapsed_ms.clone();
        Arc::new(move || Duration::from_millis(elapsed_ms.load(Ordering::SeqCst)))
    }
}

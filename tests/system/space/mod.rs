//! What happens when the quota or a disk is full, and whether the runbooks lead out of it.

mod quota;
mod runbook;
mod small_disks;

use kv_client::{Client, Error};
use quorate_harness::{Cluster, Execute, client_command, put_eventually};

/// Runs a command of the client. The result has its output either way.
async fn run_client(cluster: &Cluster, line: &str) -> Result<String, String> {
    let output = client_command(&cluster.endpoints(), line)
        .current_dir(cluster.dir())
        .run_async()
        .await;
    let said = output.text();
    if output.status.success() {
        Ok(said)
    } else {
        Err(format!("{line}: {said}"))
    }
}

/// The steps of "Freeing space" in docs/operating/sizing.md.
async fn delete_and_compact(cluster: &Cluster, prefix: &str) {
    run_client(cluster, &format!("del {prefix} --prefix"))
        .await
        .unwrap();
    let counted = run_client(cluster, "get any --prefix --count-only -w json").await;
    let counted: serde_json::Value = serde_json::from_str(&counted.unwrap()).unwrap();
    let compact = format!("compact --physical {}", counted["header"]["revision"]);
    run_client(cluster, &compact).await.unwrap();
}

/// False if a write was rejected for lack of space. Panics after any other error.
fn has_fit<T>(written: Result<T, Error>) -> bool {
    if let Err(error) = &written {
        assert!(error.to_string().contains("space exceeded"), "{error}");
    }
    written.is_ok()
}

async fn until_writable(client: &Client) {
    put_eventually(client, "probe", "").await;
}

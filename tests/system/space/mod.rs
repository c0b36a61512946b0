//! What happens when the quota or a disk is full, and whether the runbooks lead out of it.

mod leases;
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
    let text = output.text();
    if output.status.success() {
        Ok(text)
    } else {
        Err(format!("{line}: {text}"))
    }
}

/// The steps of "Freeing space" in docs/operating/sizing.md.
async fn delete_and_compact(cluster: &Cluster, prefix: &str) {
    run_client(cluster, &format!("del {prefix} --prefix"))
        .await
        .unwrap();
    let response = run_client(cluster, "get any --prefix --count-only -w json").await;
    let response: serde_json::Value = serde_json::from_str(&response.unwrap()).unwrap();
    let compact = format!("compact --physical {}", response["header"]["revision"]);
    run_client(cluster, &compact).await.unwrap();
}

/// False if a write was rejected for lack of space. Panics after any other error.
fn is_accepted<T>(result: Result<T, Error>) -> bool {
    if let Err(error) = &result {
        assert!(error.to_string().contains("space exceeded"), "{error}");
    }
    result.is_ok()
}

async fn wait_until_writable(client: &Client) {
    put_eventually(client, "probe", "").await;
}

//! Tests a cluster whose storage quota or disk is full, and the documented ways to recover.

mod leases;
mod quota;
mod runbook;
mod small_disks;

use kv_client::{Client, Error};
use quorate_harness::{Cluster, Execute, client_command, put_eventually};

/// Runs a client command. Both `Ok` and `Err` contain its standard output and standard error.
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

/// Deletes `prefix` and compacts, as "Freeing space" in docs/operating/sizing.md describes.
async fn delete_and_compact(cluster: &Cluster, prefix: &str) {
    run_client(cluster, &format!("del {prefix} --prefix"))
        .await
        .unwrap();
    // This read only serves to learn the current revision.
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

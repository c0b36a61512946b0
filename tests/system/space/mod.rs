//! What happens when the quota or a disk is full, and whether the runbooks lead out of it.

mod quota;
mod runbook;
mod small_disks;

use std::time::Duration;

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::PutRequest;
use tokio::process::Command;

use crate::harness::{Cluster, eventually};

const WITHIN: Duration = Duration::from_secs(90);

/// Runs a command of the client. The result has its output either way.
async fn quorate(cluster: &Cluster, line: &str) -> Result<String, String> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(line.split(' ')).current_dir(cluster.dir());
    command.args(["--command-timeout=90s", "--endpoints", &cluster.endpoints()]);
    let output = command.output().await.unwrap();
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    if output.status.success() {
        Ok(said)
    } else {
        Err(format!("{line}: {said}"))
    }
}

/// The steps of "Freeing space" in docs/operating/sizing.md.
async fn delete_and_compact(cluster: &Cluster, prefix: &str) {
    quorate(cluster, &format!("del {prefix} --prefix")).await.unwrap();
    let counted = quorate(cluster, "get any --prefix --count-only -w json").await;
    let counted: serde_json::Value = serde_json::from_str(&counted.unwrap()).unwrap();
    let compact = format!("compact --physical {}", counted["header"]["revision"]);
    quorate(cluster, &compact).await.unwrap();
}

fn put(key: String, value: Vec<u8>) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

/// False if a write was rejected for lack of space. Panics after any other error.
fn has_fit<T>(written: Result<T, Error>) -> bool {
    if let Err(error) = &written {
        assert!(error.to_string().contains("space exceeded"), "{error}");
    }
    written.is_ok()
}

async fn until_writable(client: &Client) {
    eventually("a write", WITHIN, || async {
        let written = client.put(put("probe".to_owned(), Vec::new())).await;
        written.map_err(|error| error.to_string())
    })
    .await;
}

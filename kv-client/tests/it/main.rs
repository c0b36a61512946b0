//! The everyday calls of the client library, on real nodes and on etcd.

// Tests and their helpers panic on the first unexpected result.
#![allow(clippy::unwrap_used)]

mod cancellation;
mod documents;
mod keys;
mod locks;
mod test_cluster;

use quorate_client::testing::{TestCluster, TestClusterBuilder};
use quorate_client::{Client, Config};
use quorate_harness::{DEADLINE, eventually, quorate_path};
use quorate_oracle::Etcd;

/// So long that no test can pass because a lease has expired.
const LONG_TTL_S: i64 = 3600;

fn test_cluster() -> TestClusterBuilder {
    TestCluster::builder().program(quorate_path())
}

/// A client whose requests do not time out on a busy machine.
fn patient_client(endpoints: Vec<String>) -> Client {
    let config = Config {
        request_timeout: DEADLINE,
        ..Config::new(endpoints)
    };
    Client::new(config).unwrap()
}

/// Runs a test with Quorate, and then with etcd.
async fn on_both_stores(test: impl AsyncFn(Client)) {
    let cluster = test_cluster().start().await.unwrap();
    Box::pin(test(patient_client(cluster.endpoints()))).await;

    if let Some(etcd) = Etcd::start().await {
        eprintln!("passed with Quorate; continuing with etcd");
        Box::pin(test(patient_client(vec![etcd.address.clone()]))).await;
    }
}

/// The output of a future that must not take long.
async fn soon<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, future).await.unwrap()
}

async fn wait_for_queue_length(client: &Client, name: &str, length: usize) {
    eventually(&format!("{length} keys in the queue"), async || {
        let keys = client.keys().list(format!("{name}/")).await.unwrap();
        if keys.len() == length {
            Ok(())
        } else {
            Err(format!("{keys:?}"))
        }
    })
    .await;
}

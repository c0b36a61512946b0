//! The temporary clusters that applications use in their tests.

use std::assert_matches;
use std::net::TcpStream;

use quorate_client::Error;

use super::{patient_client, test_cluster};

#[tokio::test]
async fn nodes_restart_with_their_data_and_end_with_the_cluster() {
    let mut cluster = test_cluster().nodes(3).start().await.unwrap();
    let endpoints = cluster.endpoints();
    let keys = patient_client(endpoints.clone()).keys();
    keys.put("key", "value").await.unwrap();

    (0..3).for_each(|index| cluster.kill(index).unwrap());
    for index in 0..3 {
        cluster.restart(index).await.unwrap();
    }
    assert_eq!(keys.get("key").await.unwrap().unwrap().value, "value");
    assert!(cluster.kill(3).is_err());

    drop(cluster);
    assert!(
        endpoints
            .iter()
            .all(|node| TcpStream::connect(node).is_err())
    );
}

#[tokio::test]
async fn a_paused_leader_is_replaced_and_catches_up_when_it_resumes() {
    let mut cluster = test_cluster().nodes(3).start().await.unwrap();
    let endpoints = cluster.endpoints();
    let client_of = |index: usize| patient_client(vec![endpoints[index].clone()]);
    let paused = cluster.leader().await.unwrap();

    cluster.pause(paused).unwrap();
    let status = cluster.client().status(&endpoints[paused]).await;
    assert_matches!(status, Err(Error::Timeout { .. } | Error::NoQuorum { .. }));
    assert!(TcpStream::connect(&endpoints[paused]).is_ok());

    let successor = cluster.leader().await.unwrap();
    assert_ne!(successor, paused);
    let client = client_of(successor);
    let status = client.status(&endpoints[successor]).await.unwrap();
    assert_eq!(status.leader, status.header.unwrap().member_id);
    client.keys().put("key", "value").await.unwrap();

    cluster.resume(paused).unwrap();
    let entry = client_of(paused).keys().get("key").await.unwrap();
    assert_eq!(entry.unwrap().value, "value");
}

#[tokio::test]
async fn a_paused_node_counts_as_down_until_it_restarts() {
    let mut cluster = test_cluster().start().await.unwrap();
    cluster.pause(0).unwrap();
    // This must not wait for the node to stop again.
    cluster.pause(0).unwrap();
    let error = cluster.leader().await.unwrap_err().to_string();
    assert!(error.contains("too few nodes"), "{error}");

    cluster.restart(0).await.unwrap();
    assert_eq!(cluster.leader().await.unwrap(), 0);

    cluster.kill(0).unwrap();
    let error = cluster.pause(0).unwrap_err().to_string();
    assert_eq!(error, "node-0 has been killed");
}

#[tokio::test]
async fn a_cluster_that_cannot_start_says_why() {
    for (settings, cause) in [
        (test_cluster().program("/missing/quorate"), "QUORATE_BINARY"),
        (test_cluster().flag("--no-such-flag"), "--no-such-flag"),
        (test_cluster().nodes(0), "from 1 to 7"),
    ] {
        let error = settings.start().await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}

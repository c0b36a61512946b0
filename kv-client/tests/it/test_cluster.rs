//! The temporary clusters that applications use in their tests.

use std::net::TcpStream;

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

//! The minimum TTL of a lease.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/leases.rs`.

use crate::common::Launcher;

/// As in etcd, the minimum is 1.5 election timeouts, rounded up to whole seconds.
#[tokio::test(flavor = "multi_thread")]
async fn minimum_lease_ttl_exceeds_the_election_timeout() {
    let launcher = Launcher::new(1).with_settings(|_, settings| {
        settings.heartbeat_interval_ms = 500;
        settings.election_timeout_ms = 5000;
    });
    let test_node = launcher.start(0).await;

    let response = reqwest::Client::new()
        .post(format!(
            "http://{}/v3/lease/grant",
            launcher.machines[0].client_address
        ))
        .body(r#"{"TTL": 1}"#)
        .send()
        .await
        .unwrap();
    let response: serde_json::Value =
        serde_json::from_slice(&response.bytes().await.unwrap()).unwrap();
    assert_eq!(response["TTL"], "8", "{response}");
    test_node.stop().await;
}

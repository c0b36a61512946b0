//! The minimum TTL of a lease.
//!
//! The simulation has the tests about the order of events: `tests/sim/src/scenarios/leases.rs`.

use crate::common::Launcher;

/// etcd has the same minimum TTL with these timeouts.
#[tokio::test(flavor = "multi_thread")]
async fn a_lease_lasts_longer_than_an_election() {
    let launcher = Launcher::new(1).with_settings(|_, settings| {
        settings.heartbeat_interval_ms = 500;
        settings.election_timeout_ms = 5000;
    });
    let up = launcher.start(0).await;
    let granted = reqwest::Client::new()
        .post(format!(
            "http://{}/v3/lease/grant",
            launcher.machines[0].client
        ))
        .body(r#"{"TTL": 1}"#)
        .send()
        .await
        .unwrap();
    let granted: serde_json::Value =
        serde_json::from_slice(&granted.bytes().await.unwrap()).unwrap();
    assert_eq!(granted["TTL"], "8", "{granted}");
    up.stop().await;
}

//! Runs this build on the data of two clusters, east and west, which an earlier build has left
//! before and after a failover, and on their archive.
//!
//! `unpack_for_each_build` extracts the data directories that each earlier build has left as a
//! fixture, and `read_json_lines` reads the responses that it gave.
//!
//! In a failover, the primary is fenced and the standby is promoted.

use std::fs;
use std::ops::Range;
use std::path::Path;

use quorate_harness::fixtures::{first_difference, read_json_lines, unpack_for_each_build};
use quorate_harness::{Launcher, eventually};
use serde_json::{Value, json};

use super::nodes::{DATA_AND_HISTORY_COMMANDS, UpgradedCluster, reserve_peer_urls};
use super::unpack_with_and_without_store;

/// The first three octets of the peer addresses in the fixtures.
const NETWORK: &str = "127.77.3";
/// Each cluster has a single node, with this index.
const ONLY_NODE: usize = 0;
const ALL_NODES: Range<usize> = 0..1;

fn prepare_cluster(name: &str, dir: &Path, peer_url: &str) -> UpgradedCluster {
    UpgradedCluster::prepare(
        Launcher::new(1)
            .named(name)
            .in_dir(dir)
            .peer_urls([peer_url]),
    )
}

fn configure_standby(standby: &mut UpgradedCluster, primary: &UpgradedCluster) {
    standby.cluster.nodes[ONLY_NODE].add_flags(["--standby-of", &primary.cluster.endpoints()]);
}

/// Waits until `quorate status` has these fields.
async fn wait_for_status(nodes: &UpgradedCluster, fields: Value) {
    eventually(&format!("the status {fields}"), || async {
        let status = nodes.run_on(ONLY_NODE, &["status", "-w", "json"])?;
        match first_difference(&fields, &serde_json::from_str(&status).unwrap()) {
            Some(mismatch) => Err(mismatch),
            None => Ok(()),
        }
    })
    .await;
}

/// Starts a cluster that must accept no writes, and checks that it has its keys.
async fn start_read_only(nodes: &mut UpgradedCluster, standby_state: &str) {
    // With this, `start` accepts the error of a standby as a sign that the node is ready.
    nodes.is_standby = true;
    nodes.start(ALL_NODES).await;
    wait_for_status(nodes, json!({"standby": {"state": standby_state}})).await;

    nodes.assert_rejects_clients(ONLY_NODE);
    nodes.assert_recorded_responses(
        ONLY_NODE,
        &read_json_lines(&nodes.cluster.dir().join("answers.jsonl")),
        &["get"],
    );
}

/// Waits until the standby has caught up, and promotes it. It must then give the recorded answers
/// of the primary.
async fn fail_over(primary: &UpgradedCluster, standby: &UpgradedCluster, responses: &[Value]) {
    primary.assert_recorded_responses(ONLY_NODE, responses, &DATA_AND_HISTORY_COMMANDS);
    // The header of a recorded response has the primary's latest revision.
    let revision = &responses[0]["answer"]["header"]["revision"];
    wait_for_status(
        standby,
        json!({"standby": {"state": "following", "revision": revision}}),
    )
    .await;

    standby.run_on(ONLY_NODE, &["standby", "promote"]).unwrap();
    standby.assert_recorded_responses(ONLY_NODE, responses, &DATA_AND_HISTORY_COMMANDS);
    standby
        .run_on(ONLY_NODE, &["put", "greeting", "promoted"])
        .unwrap();
    primary.assert_rejects_clients(ONLY_NODE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_of_an_earlier_build_follows_and_is_promoted() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_with_and_without_store("following", "west1") {
        let mut east = prepare_cluster("east", dir.path(), &peer_urls[0]);
        let mut west = prepare_cluster("west", dir.path(), &peer_urls[1]);
        configure_standby(&mut west, &east);
        start_read_only(&mut west, "following").await;
        east.start(ALL_NODES).await;
        fail_over(
            &east,
            &west,
            &read_json_lines(&dir.path().join("east.jsonl")),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_fenced_by_an_earlier_build_stays_fenced_until_failback() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_with_and_without_store("fenced", "east1") {
        let mut east = prepare_cluster("east", dir.path(), &peer_urls[0]);
        let mut west = prepare_cluster("west", dir.path(), &peer_urls[1]);

        // While west is down, east can learn only from its own data that it is fenced.
        start_read_only(&mut east, "fenced").await;

        // Fail back: east restarts as a standby of west, and is promoted.
        east.cluster.kill_all();
        configure_standby(&mut east, &west);
        configure_standby(&mut west, &east);
        west.start(ALL_NODES).await;
        east.start(ALL_NODES).await;
        fail_over(
            &west,
            &east,
            &read_json_lines(&dir.path().join("west.jsonl")),
        )
        .await;
    }
}

/// Starts a new cluster from the end of a timeline. `identity_flag` names the key that decrypts the
/// archive.
async fn restore_timeline(url: &str, identity_flag: &str, timeline: &str) -> UpgradedCluster {
    let mut nodes = UpgradedCluster::prepare(Launcher::new(1));
    let data_dir = nodes.cluster.members[0].data_dir.to_str().unwrap();
    let restore = [
        "snapshot",
        "restore",
        url,
        identity_flag,
        "--timeline",
        timeline,
        "--data-dir",
        data_dir,
        // The recorded responses contain the revision.
        "--skip-revisions=false",
    ];

    nodes.run_on(ONLY_NODE, &restore).unwrap();
    nodes.start(ALL_NODES).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encrypted_archive_of_an_earlier_build_is_restored_and_continued() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("archive") {
        let dir = dir.path();
        let url = format!("file://{}", dir.join("archive").display());
        let identity_flag = format!("--identity={}", dir.join("archive.key").display());
        for (timeline, responses_file) in [("1", "east.jsonl"), ("2", "west.jsonl")] {
            let nodes = restore_timeline(&url, &identity_flag, timeline).await;
            nodes.assert_recorded_responses(
                ONLY_NODE,
                &read_json_lines(&dir.join(responses_file)),
                &DATA_AND_HISTORY_COMMANDS,
            );
        }

        // This build starts on the earlier build's data of `west`, and continues its timeline
        // without a gap.
        let mut west = prepare_cluster("west", dir, &peer_urls[1]);
        let public_key = fs::read_to_string(dir.join("archive.pub")).unwrap();
        west.cluster.nodes[ONLY_NODE].add_flags([
            "--archive",
            &url,
            "--encrypt-to",
            public_key.trim(),
        ]);
        west.start(ALL_NODES).await;

        let revision =
            west.run_json(ONLY_NODE, &["put", "greeting", "continued"])["header"]["revision"]
                .take();
        wait_for_status(
            &west,
            json!({"archive": {"timeline": 2, "revision": revision, "gap": null}}),
        )
        .await;

        // The archive can be verified, but only with the key. `--all` begins with the oldest full
        // backup, and `--against-cluster` compares the newest point with the running cluster.
        west.run_on(
            ONLY_NODE,
            &[
                "archive",
                "verify",
                &url,
                &identity_flag,
                "--all",
                "--against-cluster",
            ],
        )
        .unwrap();
        let error = west
            .run_on(ONLY_NODE, &["archive", "verify", &url])
            .unwrap_err();
        assert!(error.contains("encrypted"), "{error}");

        // A restore of the continued timeline has the writes of both builds.
        let history = ["history", "", "--prefix"];
        let nodes = restore_timeline(&url, &identity_flag, "2").await;
        assert_eq!(
            first_difference(
                &west.run_json(ONLY_NODE, &history),
                &nodes.run_json(ONLY_NODE, &history)
            ),
            None
        );
    }
}

/// The lineage ID of each timeline, which `quorate archive list` prints in the field `history`.
fn lineage_ids(listing: &Value) -> Vec<Value> {
    let timelines = listing["timelines"].as_array().unwrap();
    timelines
        .iter()
        .map(|timeline| timeline["history"].clone())
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_of_an_earlier_build_keeps_its_lineage_id() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_with_and_without_store("lineage", "west1") {
        let dir = dir.path();
        let recorded_ids = lineage_ids(&read_json_lines(&dir.join("timelines.jsonl"))[0]);
        let expected_id = recorded_ids.last().unwrap();
        assert!(expected_id.is_string(), "the fixture has no lineage ID");

        // The archive is new, so the ID can only come from the data directory.
        fs::create_dir(dir.join("archive")).unwrap();
        let url = format!("file://{}", dir.join("archive").display());
        let mut west = prepare_cluster("west", dir, &peer_urls[1]);
        let public_key = fs::read_to_string(dir.join("archive.pub")).unwrap();
        west.cluster.nodes[ONLY_NODE].add_flags([
            "--archive",
            &url,
            "--encrypt-to",
            public_key.trim(),
        ]);
        west.start(ALL_NODES).await;

        let revision =
            west.run_json(ONLY_NODE, &["put", "greeting", "continued"])["header"]["revision"]
                .take();
        wait_for_status(&west, json!({"archive": {"revision": revision}})).await;
        let listing = west.run_json(ONLY_NODE, &["archive", "list", &url]);
        assert_eq!(lineage_ids(&listing), std::slice::from_ref(expected_id));
    }
}

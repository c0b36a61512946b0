//! Stores with dictionaries, a saved index and authors, and export files.
//!
//! The tests read what earlier builds have written: compression dictionaries, the key index on
//! disk, and the user and address that made each revision (its author).
//! `fixtures::unpack_for_each_build` yields a directory for each build, and
//! `fixtures::read_json_lines` reads the responses that the build gave.

use quorate_harness::Launcher;
use quorate_harness::fixtures;
use serde_json::Value;

use super::nodes::{DATA_AND_HISTORY_COMMANDS, N1, N2, N3, UpgradedCluster, reserve_peer_urls};
use super::{NODE_COUNT, prepare_three_nodes};

/// The first three octets of the peer addresses in the fixtures.
const NETWORK: &str = "127.77.2";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_earlier_builds_keeps_its_authors_and_can_be_undone() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in fixtures::unpack_for_each_build("history") {
        let responses = fixtures::read_json_lines(&dir.path().join("answers.jsonl"));
        let mut nodes = prepare_three_nodes(dir.path(), &peer_urls);
        nodes.start(0..NODE_COUNT).await;
        for index in 0..NODE_COUNT {
            nodes.assert_recorded_responses(index, &responses, &DATA_AND_HISTORY_COMMANDS);
        }

        // Undo the last change that the earlier build has made to a key.
        let last_change = nodes.run_json(N1, &["history", "app/owner"])["revisions"][0].take();
        assert_eq!(last_change["author"]["user"], "writer");
        nodes
            .run_on(N2, &["undo", &last_change["revision"].to_string(), "--yes"])
            .unwrap();
        nodes.assert_data_survives_restart().await;

        // The undo is a new revision, and the earlier build's revision keeps its author.
        assert_eq!(
            nodes.run_on(N3, &["get", "app/owner"]).unwrap(),
            "app/owner\nwriter\n"
        );
        let revisions = nodes.run_json(N3, &["history", "app/owner"])["revisions"].take();
        assert_eq!(revisions[0]["author"]["kind"], "client");
        assert_eq!(revisions[1], last_change);
    }
}

/// The keys and values of a range response that an export includes: those without a lease.
fn exportable_key_values(range: &Value) -> Value {
    let kvs = range["kvs"].as_array().unwrap().iter();
    let permanent = kvs.filter(|kv| kv["lease"].is_null());
    permanent
        .map(|kv| vec![kv["key"].clone(), kv["value"].clone()])
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_of_earlier_builds_are_imported() {
    for dir in fixtures::unpack_for_each_build("export") {
        let mut nodes = UpgradedCluster::prepare(Launcher::new(1));
        nodes.cluster.start_all();
        nodes.cluster.ready().await;

        let file = dir.path().join("export.json");
        nodes
            .run_on(N1, &["import", file.to_str().unwrap(), "--yes"])
            .unwrap();

        let responses = fixtures::read_json_lines(&dir.path().join("answers.jsonl"));
        let recorded_range = &responses[0]["answer"];
        let expected = exportable_key_values(recorded_range);
        let actual = nodes.run_json(N1, &["get", "", "--from-key"]);
        assert_eq!(actual["count"], expected.as_array().unwrap().len());
        assert_eq!(
            fixtures::first_difference(&expected, &exportable_key_values(&actual)),
            None
        );
    }
}

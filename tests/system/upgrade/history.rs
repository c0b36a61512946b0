//! Stores with dictionaries, a saved index and authors, and export files.

use quorate_harness::Launcher;
use quorate_harness::fixtures::{difference, recorded, unpacked};
use serde_json::Value;

use super::nodes::{DATA_AND_HISTORY, Nodes, peers};
use super::{NODES, three_nodes};

/// The beginning of the peer addresses in the archive.
const NETWORK: &str = "127.77.2";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_of_earlier_builds_keeps_its_authors_and_can_be_undone() {
    let (peer_urls, _turn) = peers(NETWORK).await;
    for dir in unpacked("history") {
        let answers = recorded(&dir.path().join("answers.jsonl"));
        let mut nodes = three_nodes(dir.path(), &peer_urls);
        nodes.start(0..NODES).await;
        for index in 0..NODES {
            nodes.answers_as_before(index, &answers, &DATA_AND_HISTORY);
        }

        let mistake = nodes.json(0, &["history", "app/owner"])["revisions"][0].take();
        assert_eq!(mistake["author"]["user"], "writer");
        nodes
            .ask(1, &["undo", &mistake["revision"].to_string(), "--yes"])
            .unwrap();
        nodes.keeps_old_and_new_data().await;
        assert_eq!(
            nodes.ask(2, &["get", "app/owner"]).unwrap(),
            "app/owner\nwriter\n"
        );
        let revisions = nodes.json(2, &["history", "app/owner"])["revisions"].take();
        assert_eq!(revisions[0]["author"]["kind"], "client");
        assert_eq!(revisions[1], mistake);
    }
}

/// What an export keeps of a range: the keys without a lease, and their values.
fn exportable(range: &Value) -> Value {
    let kvs = range["kvs"].as_array().unwrap().iter();
    let permanent = kvs.filter(|kv| kv["lease"].is_null());
    permanent
        .map(|kv| vec![kv["key"].clone(), kv["value"].clone()])
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_of_earlier_builds_are_imported() {
    for dir in unpacked("export") {
        let mut nodes = Nodes::prepared(Launcher::new(1));
        nodes.cluster.start_all();
        nodes.cluster.ready().await;
        let file = dir.path().join("export.json");
        nodes
            .ask(0, &["import", file.to_str().unwrap(), "--yes"])
            .unwrap();
        let before = exportable(&recorded(&dir.path().join("answers.jsonl"))[0]["answer"]);
        let now = nodes.json(0, &["get", "", "--from-key"]);
        assert_eq!(now["count"], before.as_array().unwrap().len());
        assert_eq!(difference(&before, &exportable(&now)), None);
    }
}

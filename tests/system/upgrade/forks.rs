//! Checks that this build reads the records with which earlier builds detected forked histories and
//! rolled-back disks, and marked their backups.
//!
//! `answers.jsonl` has commands (`ask`) and the earlier build's output (`answer`).

use std::fs;
use std::path::Path;

use quorate_harness::fixtures::{first_difference, read_json_lines, unpack_for_each_build};
use quorate_harness::{DEADLINE, Execute, Launcher, eventually, quorate};
use serde_json::Value;
use tokio::{net::TcpListener, time::timeout};

use super::nodes::{N1, N2, N3, UpgradedCluster, reserve_peer_urls};

/// The first three octets of the peer addresses in the fixtures.
const NETWORK: &str = "127.77.4";

/// Prepares the first nodes of a fixture, one for each URL. Their flags name no other nodes.
fn prepare_nodes(dir: &Path, peer_urls: &[String]) -> UpgradedCluster {
    UpgradedCluster::prepare(
        Launcher::new(peer_urls.len())
            .in_dir(dir)
            .peer_urls(peer_urls),
    )
}

fn read_identity(data_dir: &Path) -> Value {
    serde_json::from_slice(&fs::read(data_dir.join("identity.json")).unwrap()).unwrap()
}

/// `[number, first index, ID]` for each Raft term in a node's `identity.json`. The ID distinguishes
/// terms that have the same number in forked histories.
fn stored_terms(data_dir: &Path) -> Vec<Vec<Value>> {
    let identity = read_identity(data_dir);
    let terms = identity["terms"]["terms"].as_array().into_iter().flatten();
    terms
        .map(|term| term.as_array().unwrap()[..3].to_vec())
        .collect()
}

/// Removes the terms from the identity, which leaves their IDs only in the log.
fn remove_stored_terms(data_dir: &Path) {
    let mut identity = read_identity(data_dir);
    // `seal` contains the checksum of the file, which would no longer match.
    for field in ["seal", "terms"] {
        identity.as_object_mut().unwrap().remove(field).unwrap();
    }
    fs::write(data_dir.join("identity.json"), identity.to_string()).unwrap();
    // This is the second copy of the file.
    fs::remove_file(data_dir.join("identity.copy")).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fork_from_an_earlier_build_is_reported_and_not_merged() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("forked") {
        let mut majority = prepare_nodes(dir.path(), &peer_urls);
        majority.start(N2..N3 + 1).await;
        let mut forked_member = prepare_nodes(dir.path(), &peer_urls[..=N1]);
        forked_member.cluster.start_all();

        // Only the stored terms contain the revision of the fork.
        let finding =
            "The history of n1 has forked from the history of n2 and n3 after revision 2.";
        eventually("the fork is reported", || async {
            let status = majority.run_on(N2, &["status"])?;
            if status.contains(finding) {
                Ok(())
            } else {
                Err(status)
            }
        })
        .await;
        forked_member.cluster.nodes[N1]
            .wait_until_logged("serves no clients")
            .await;

        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        for index in [N2, N3] {
            majority.assert_recorded_responses(index, &responses, &["get"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn terms_are_read_from_the_log_of_an_earlier_build() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("forked") {
        let data_dir = dir.path().join("n3");
        let expected = stored_terms(&data_dir);
        let id_position = 2;
        assert!(
            expected.iter().any(|term| term[id_position] != 0),
            "no term has an ID"
        );
        remove_stored_terms(&data_dir);

        // The node runs alone, so no leader can supply the terms.
        let mut nodes = prepare_nodes(dir.path(), &peer_urls);
        nodes.cluster.nodes[N3].start_or_restart();
        eventually("the terms are stored again", || async {
            let terms = stored_terms(&data_dir);
            if terms == expected {
                Ok(())
            } else {
                Err(format!("{terms:?}"))
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forked_member_of_an_earlier_build_contacts_its_former_peers() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("forked") {
        // A plain listener stands in for n2. A real n2 would call n1 and reveal its address, but n1
        // must find that address in its own data.
        let address = peer_urls[N2].trim_start_matches("http://");
        let peer_listener = TcpListener::bind(address).await.unwrap();

        let mut forked_member = prepare_nodes(dir.path(), &peer_urls[..=N1]);
        forked_member.cluster.start_all();
        let accepted = timeout(DEADLINE, peer_listener.accept()).await;
        accepted.expect("n1 must call n2").unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_marked_as_rolled_back_by_an_earlier_build_does_not_start() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("rolled-back") {
        // The node runs alone, so no peer can tell it what it has lost.
        let mut nodes = prepare_nodes(dir.path(), &peer_urls);
        let node = &mut nodes.cluster.nodes[N3];
        node.start_or_restart();

        assert!(!node.wait_for_exit(DEADLINE).await.success());
        let log = node.log();
        assert!(log.contains("the data directory is an older copy"), "{log}");
    }
}

#[test]
fn backups_of_an_earlier_build_keep_their_lineage_and_incomplete_mark() {
    for dir in unpack_for_each_build("marked-backups") {
        for line in read_json_lines(&dir.path().join("answers.jsonl")) {
            // Each recorded command is `snapshot status FILE`.
            let file = dir.path().join(line["ask"][2].as_str().unwrap());
            let output = quorate()
                .args(["snapshot", "status", "-w", "json"])
                .arg(file)
                .run();

            // The command fails only for a backup that is marked as incomplete.
            assert_eq!(
                output.status.success(),
                line["answer"]["incomplete"].is_null()
            );
            let status = serde_json::from_slice(&output.stdout).unwrap();
            assert_eq!(first_difference(&line["answer"], &status), None);
        }
    }
}

/// A node deletes only the backups that a hidden index file lists for its own lineage. So it must
/// be able to read the earlier build's index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_of_an_earlier_build_are_rotated() {
    let (peer_urls, _address_lock) = reserve_peer_urls(NETWORK).await;
    for dir in unpack_for_each_build("marked-backups") {
        let responses = read_json_lines(&dir.path().join("answers.jsonl"));
        // The second recorded command is `snapshot status FILE` for the scheduled backup.
        let old_backup = dir.path().join(responses[1]["ask"][2].as_str().unwrap());
        assert!(old_backup.exists());

        let mut nodes = prepare_nodes(dir.path(), &peer_urls[..=N1]);
        let backup_dir = format!("--backup-dir={}", dir.path().join("backups").display());
        nodes.cluster.nodes[N1].add_flags([&backup_dir, "--backup-interval=1s", "--backup-keep=1"]);
        nodes.start(N1..N2).await;
        nodes.run_on(N1, &["put", "greeting", "upgraded"]).unwrap();

        eventually("the old backup is deleted", || async {
            if old_backup.exists() {
                Err(nodes.cluster.nodes[N1].log_tail())
            } else {
                Ok(())
            }
        })
        .await;
    }
}

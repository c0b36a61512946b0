//! Deleted secrets are gone after `defrag`, and do not reach a new member. The store's own tests
//! also search what is compressed.
//!
//! The store trains zstd dictionaries on its values, so a dictionary can contain secrets as well.

use std::{fs, hash::BuildHasher, path::Path};

use quorate_harness::{
    Cluster, Execute, Launcher, client_command, eventually, put, put_eventually,
};
use regex::bytes::Regex;

const PASSWORD_PATTERN: &str = "pw-[0-9a-f]{16}";
/// The magic number at the start of a zstd dictionary.
const DICTIONARY_PATTERN: &str = r"(?-u)\x37\xa4\x30\xec";

/// Searches a file or directory recursively. A file that a running node deletes meanwhile counts as
/// empty.
fn any_file_matches(path: &Path, pattern: &str) -> bool {
    match fs::read_dir(path) {
        Ok(mut entries) => entries.any(|entry| any_file_matches(&entry.unwrap().path(), pattern)),
        Err(_) => fs::read(path).is_ok_and(|bytes| Regex::new(pattern).unwrap().is_match(&bytes)),
    }
}

/// Random hexadecimal digits, 16 for each 64-bit word.
fn random_hex(word_count: usize) -> String {
    let random = std::hash::RandomState::new();
    let words: Vec<_> = (0..word_count)
        .map(|word| format!("{:016x}", random.hash_one(word)))
        .collect();
    words.concat()
}

async fn run_on_first_node(cluster: &Cluster, line: &str) {
    client_command(&cluster.members[0].client_url, line)
        .run_async()
        .await
        .assert_success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_secrets_are_in_no_store_after_defrag() {
    let initial_members = 1;
    let mut cluster = Launcher::new(2)
        .joining(initial_members)
        .flags(["--snapshot-count=10"])
        .prepare();
    cluster.nodes[0].start_or_restart();
    cluster.ready().await;
    let client = cluster.client_of([0]);
    let store = cluster.members[0].data_dir.join("store");

    // A long text in all values makes a dictionary worthwhile.
    let shared_text = random_hex(300);
    for number in 0..300 {
        let password = format!("pw-{} {shared_text}", random_hex(1));
        put(&client, format!("s/{number}"), password).await.unwrap();
    }
    eventually("a dictionary with passwords", || async {
        let is_stored = any_file_matches(&store, DICTIONARY_PATTERN)
            && any_file_matches(&store, PASSWORD_PATTERN);
        is_stored.then_some(()).ok_or_else(|| "none yet".to_owned())
    })
    .await;

    run_on_first_node(&cluster, "del s/ --prefix").await;
    // The next writes use the dictionary, and displace the secrets from the log entries that a new
    // member can receive.
    let mut revision = 0;
    for number in 0..200 {
        revision = put(&client, format!("settings/{number}"), shared_text.as_str())
            .await
            .unwrap();
    }

    run_on_first_node(&cluster, &format!("compact {revision}")).await;
    run_on_first_node(&cluster, "defrag").await;
    assert!(!any_file_matches(&store, PASSWORD_PATTERN));

    // The second node joins now. It must receive the remaining keys, but no password.
    cluster.nodes[1].start_or_restart();
    cluster.ready().await;
    assert_eq!(cluster.keys_on(1, "settings/").await.len(), 200);
    cluster.kill_all();
    assert!(!any_file_matches(
        &cluster.members[1].data_dir,
        PASSWORD_PATTERN
    ));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_secrets_are_in_no_file_after_the_logs_are_erased() {
    let mut cluster = Launcher::new(3).start().await;
    let leader = cluster.agreed_leader().await;
    let client = cluster.client_of([leader]);
    let url = cluster.members[leader].client_url.clone();
    let log = cluster.members[leader].data_dir.join("wal");
    let run = async |line: &str| client_command(&url, line).run_async().await;

    let password = format!("pw-{}", random_hex(1));
    put(&client, "secret", password).await.unwrap();
    run("del secret").await.assert_success();

    // A member that is down lacks the next entries, so the leader keeps its log.
    let absent = (leader + 1) % 3;
    cluster.nodes[absent].kill();
    let revision = put(&client, "kept", "value").await.unwrap();
    run(&format!("compact {revision}")).await.assert_success();
    let refused = run("defrag --erase-log").await;
    let message = "quorate: the leader cannot erase its log while a member is down or behind";
    refused.assert_failure(1, message);
    refused.assert_failure(1, "start or remove the member");
    refused.assert_failure(1, "Other members keep the deleted values");

    // Only the flag makes `defrag` touch the log.
    run("defrag").await.assert_success();
    assert!(any_file_matches(&log, PASSWORD_PATTERN));

    let partial = run("defrag --cluster").await;
    partial.assert_failure(1, "hint: it has succeeded for 2 of 3 members");

    cluster.nodes[absent].start_or_restart();
    cluster.ready().await;
    let printed = run("defrag --cluster --erase-log").await.assert_success();
    assert_eq!(printed.matches("erased its log").count(), 3, "{printed}");
    cluster.kill_all();
    for member in &cluster.members {
        assert!(!any_file_matches(&member.data_dir, PASSWORD_PATTERN));
    }

    // The cluster continues from logs without entries.
    cluster.start_all();
    cluster.ready().await;
    put_eventually(&cluster.client(), "later", "value").await;
    for index in 0..3 {
        assert_eq!(cluster.keys_on(index, "kept").await, ["kept"]);
    }
}

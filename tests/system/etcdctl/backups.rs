//! A real etcd works with the backups of a node: it restores, compacts, writes and defragments
//! them.
//!
//! `oracle` locates the installed etcd binaries. Leaves and branches are pages of bbolt's B+tree.

#[path = "../../../crates/backup/src/bolt/invariants.rs"]
mod invariants;

use std::{fs, path::Path, process::Command};

use kv_client::{Client, Config};
use kv_proto::{
    etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest, RangeResponse},
    mvccpb::KeyValue,
};
use quorate_harness::{DEADLINE, Execute, http_client_with_timeout, put};
use quorate_oracle as oracle;

use super::target::Target;

/// What `quorate snapshot save` of release 0.1.1 wrote for 124 leaves: the second branch has only
/// one child.
const SINGLE_CHILD_BACKUP: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/system/etcdctl/lone-child.db.gz"
);
/// A value of this size leaves no space for another entry in its leaf.
const LEAF_FILLING_VALUE_BYTES: usize = 4010;
/// A role with a name of the maximum length gets its own leaf, and three such leaves fill a branch.
/// With ten roles, a single page is therefore left over at two levels of the tree.
const ROLES: usize = 10;
const ONE_NODE: usize = 1;

fn client(target: &Target) -> Client {
    let mut config = Config::new([target.endpoint()]);
    config.request_timeout = DEADLINE;
    Client::new(config).unwrap()
}

async fn put_of_size(client: &Client, key: &str, bytes: usize) {
    put(client, key, vec![b'x'; bytes]).await.unwrap();
}

async fn read_all_keys(client: &Client) -> RangeResponse {
    let request = RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    client.range(request).await.unwrap()
}

/// Compacts all history, and waits until it has been deleted from the database. Returns the
/// remaining keys.
async fn compact_and_read_keys(client: &Client) -> Vec<KeyValue> {
    let request = CompactionRequest {
        revision: read_all_keys(client).await.header.unwrap().revision,
        physical: true,
    };
    client.compact(request).await.unwrap();
    read_all_keys(client).await.kvs
}

/// Calls a method of the JSON gateway.
async fn call_gateway(target: &Target, path: &str, body: String) {
    let http = http_client_with_timeout(DEADLINE);
    let request = http
        .post(format!("{}/v3/{path}", target.endpoint()))
        .body(body);
    request.send().await.unwrap().error_for_status().unwrap();
}

fn role_name(number: usize) -> String {
    format!("{number:0>1024}")
}

/// Saves a backup, and checks it. Returns the number of leaves in its bucket of keys.
fn save_and_count_leaves(target: &Target, backup: &Path) -> usize {
    const PAGE_BYTES: usize = 4096;
    const LEAF_FLAGS: [u8; 2] = [2, 0];

    let mut command = Command::new(oracle::dir().join("etcdctl"));
    command.args([
        "--dial-timeout=60s",
        "--endpoints",
        &target.endpoint(),
        "snapshot",
        "save",
    ]);
    command.arg(backup).run().assert_success();

    let file = fs::read(backup).unwrap();
    assert_eq!(invariants::check(&file).err(), None, "{}", backup.display());

    // A bbolt page has its flags at offset 8.
    let (pages, _) = file.as_chunks::<PAGE_BYTES>();
    let leaves = pages.iter().filter(|page| page[8..10] == LEAF_FLAGS);
    leaves.filter(|leaf| starts_with_revision(*leaf)).count()
}

/// Whether a leaf belongs to the bucket of keys. Only that bucket is keyed by revisions, which
/// etcd encodes as 8 bytes, an underscore and 8 more bytes.
fn starts_with_revision(leaf: &[u8]) -> bool {
    const PAGE_HEADER_BYTES: usize = 16;
    let read_u32 =
        |offset: usize| u32::from_le_bytes(leaf[offset..offset + 4].try_into().unwrap()) as usize;

    // The first element follows the header. It has four bytes each for its flags, the distance to
    // its key, and the length of the key.
    let key_offset = PAGE_HEADER_BYTES + read_u32(PAGE_HEADER_BYTES + 4);
    let key_bytes = read_u32(PAGE_HEADER_BYTES + 8);
    key_bytes == 17 && leaf.get(key_offset + 8) == Some(&b'_')
}

/// Makes etcd rewrite every page of the keys through compactions, large puts, a defragmentation and
/// a deletion, and checks the keys after each step.
async fn assert_etcd_can_rewrite(etcd: &Target, expected: &[KeyValue], work_dir: &Path) {
    let client = client(etcd);
    assert!(
        compact_and_read_keys(&client).await == expected,
        "the keys differ after a compaction"
    );

    for kv in expected.iter().step_by(40) {
        put_of_size(
            &client,
            str::from_utf8(&kv.key).unwrap(),
            3 * LEAF_FILLING_VALUE_BYTES,
        )
        .await;
    }
    let rewritten_keys = compact_and_read_keys(&client).await;
    assert_eq!(rewritten_keys.len(), expected.len());

    // etcd's own backup must pass `invariants::check`, or else that check is too strict.
    save_and_count_leaves(etcd, &work_dir.join("of-etcd"));
    call_gateway(etcd, "maintenance/defragment", String::new()).await;
    assert!(
        read_all_keys(&client).await.kvs == rewritten_keys,
        "the keys differ after defragmenting"
    );

    let delete_all = DeleteRangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        prev_kv: false,
    };
    client.delete_range(delete_all).await.unwrap();
    put_of_size(&client, "last", 1).await;
    assert_eq!(compact_and_read_keys(&client).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_works_with_backups_around_the_size_of_a_branch() {
    if !oracle::is_installed() {
        return;
    }

    let work_dir = tempfile::tempdir().unwrap();
    let node = Target::start_nodes(ONE_NODE).await;
    let client = client(&node);
    for number in 0..ROLES {
        call_gateway(
            &node,
            "auth/role/add",
            format!(r#"{{"name":"{}"}}"#, role_name(number)),
        )
        .await;
    }

    let mut previous_leaves = 0;
    // A branch holds 123 leaves. Each round adds keys until the backup has this number of leaves.
    for leaves in [1, 123, 124, 125, 247] {
        for number in previous_leaves + 1..leaves {
            put_of_size(
                &client,
                &format!("big{number:03}"),
                LEAF_FILLING_VALUE_BYTES,
            )
            .await;
        }
        // Two versions of `k` fill the last leaf, so that the next round begins with a new leaf. A
        // compaction removes the large version, and bbolt then merges the leaf with a sibling.
        put_of_size(&client, "k", LEAF_FILLING_VALUE_BYTES - 60).await;
        put_of_size(&client, "k", 1).await;
        previous_leaves = leaves;

        let backup = work_dir.path().join(format!("{leaves}-leaves"));
        assert_eq!(save_and_count_leaves(&node, &backup), leaves);

        let etcd = Target::restore_etcd(&backup).await;
        // Delete some roles, so that etcd also rebalances their tree.
        for number in (0..ROLES).rev().step_by(3) {
            call_gateway(
                &etcd,
                "auth/role/delete",
                format!(r#"{{"role":"{}"}}"#, role_name(number)),
            )
            .await;
        }
        assert_etcd_can_rewrite(&etcd, &read_all_keys(&client).await.kvs, work_dir.path()).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_works_with_a_backup_whose_leaves_span_several_pages() {
    const KEYS: usize = 1280;
    if !oracle::is_installed() {
        return;
    }

    let work_dir = tempfile::tempdir().unwrap();
    let node = Target::start_nodes(ONE_NODE).await;
    let client = client(&node);
    let value_bytes = 2100;
    let keys: Vec<String> = (0..KEYS).map(|number| format!("k{number:04}")).collect();
    for keys in keys.chunks(64) {
        futures::future::join_all(
            keys.iter()
                .map(|key| put_of_size(&client, key, value_bytes)),
        )
        .await;
    }

    let backup = work_dir.path().join("backup");
    // No two of these values fit in a page, so fewer leaves than keys means that some leaves span
    // several pages.
    assert!(save_and_count_leaves(&node, &backup) < KEYS);
    let etcd = Target::restore_etcd(&backup).await;
    assert_etcd_can_rewrite(&etcd, &read_all_keys(&client).await.kvs, work_dir.path()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_backup_with_a_lone_child_is_restored_and_can_be_made_safe_for_etcd() {
    if !oracle::is_installed() {
        return;
    }

    let work_dir = tempfile::tempdir().unwrap();
    let [old_backup, new_backup] = ["old", "new"].map(|name| work_dir.path().join(name));
    let file = Command::new("gzip")
        .args(["-dc", SINGLE_CHILD_BACKUP])
        .run()
        .stdout;
    let violation = invariants::check(&file).err().unwrap_or_default();
    assert!(violation.contains("fewer than two children"), "{violation}");
    fs::write(&old_backup, file).unwrap();

    let node = Target::restore_node(&old_backup).await;
    let restored = read_all_keys(&client(&node)).await.kvs;
    // The backup has 123 keys that fill a leaf each, and a last key that was written twice.
    let (last_key, large_keys) = restored.split_last().unwrap();
    assert_eq!(
        large_keys
            .iter()
            .filter(|kv| kv.value.len() == LEAF_FILLING_VALUE_BYTES)
            .count(),
        123
    );
    assert_eq!(
        (&last_key.value[..], last_key.mod_revision),
        (&b"new"[..], 126)
    );

    // A new backup from the restored node is safe for etcd.
    save_and_count_leaves(&node, &new_backup);
    assert_etcd_can_rewrite(
        &Target::restore_etcd(&new_backup).await,
        &restored,
        work_dir.path(),
    )
    .await;

    // So is the old backup, if etcd defragments it first.
    let etcd = Target::restore_etcd(&old_backup).await;
    call_gateway(&etcd, "maintenance/defragment", String::new()).await;
    assert_etcd_can_rewrite(&etcd, &restored, work_dir.path()).await;
}

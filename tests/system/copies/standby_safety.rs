//! A standby keeps the last copy of data, only a successor fences a primary, and a fence ends all
//! watches.
//!
//! A `Site` is a test cluster, and a standby replicates a primary. Promoting the standby fences the
//! primary, which then rejects writes. A former primary that may have writes of its own is
//! "diverged".

use futures::{StreamExt, stream};
use kv_proto::etcdserverpb::{WatchRequest, watch_client::WatchClient};
use quorate_harness::{DEADLINE, eventually, get};
use tokio::time::timeout;

use super::{Site, TestEnvironment};

const ANY_REVISION: i64 = 0;
const NO_NEW_FLAGS: &str = "";
const ONE_NODE: usize = 1;

/// A primary with one key, and a standby that has copied it.
async fn start_primary_and_standby(env: &TestEnvironment) -> (Site<'_>, Site<'_>) {
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    west.wait_for_standby_state("following", east.write_keys("shared/", 1).await)
        .await;
    (east, west)
}

/// Writes until the site is a few revisions past `revision`, and compacts there. Its history then
/// no longer shows what it wrote at `revision`.
pub(super) async fn write_past_and_compact(site: &Site<'_>, revision: i64) {
    let compact_revision = revision + 3;
    while site.write_keys("heartbeat", 1).await < compact_revision {}
    site.run(&format!("compact --physical {compact_revision}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_standby_remembers_a_rollback_until_the_right_disk_is_back() {
    let env = TestEnvironment::without_s3();
    let (mut east, mut west) = start_primary_and_standby(&env).await;
    east.copy_data_dir_to(&env.path("older")).await;
    let last_revision = east.write_keys("lost/", 3).await;
    west.wait_for_standby_state("following", last_revision)
        .await;
    let expected_keys = west.keys_at(last_revision).await;
    east.copy_data_dir_to(&env.path("right")).await;

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(NO_NEW_FLAGS).await;
    west.wait_for_status_problem("another history").await;
    west.kill();

    // The primary stays down, so the standby can report the rollback only if it has persisted it.
    east.replace_data_dir_with(&env.path("right")).await;
    west.start(NO_NEW_FLAGS).await;
    west.wait_for_status_problem("another history").await;
    assert_eq!(west.keys_at(last_revision).await, expected_keys);

    // Once the primary runs with its latest data again, replication resumes.
    east.start(NO_NEW_FLAGS).await;
    west.wait_for_standby_state("following", east.write_keys("later/", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_a_rollback_that_was_compacted_in_its_absence() {
    let env = TestEnvironment::without_s3();
    let (mut east, mut west) = start_primary_and_standby(&env).await;
    east.copy_data_dir_to(&env.path("older")).await;
    let last_revision = east.write_keys("lost/", 3).await;
    west.wait_for_standby_state("following", last_revision)
        .await;
    let expected_keys = west.keys_at(last_revision).await;
    west.kill();

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(NO_NEW_FLAGS).await;
    write_past_and_compact(&east, last_revision).await;

    west.start(NO_NEW_FLAGS).await;
    west.wait_for_status_problem("another history").await;
    assert!(west.run("status").contains("lag unknown"));
    assert_eq!(west.keys_at(last_revision).await, expected_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_a_rollback_that_loses_only_a_role() {
    let env = TestEnvironment::without_s3();
    let (mut east, west) = start_primary_and_standby(&env).await;
    east.copy_data_dir_to(&env.path("older")).await;
    east.run("role add lost");

    let expected_auth_revision = east.client.standby().await.unwrap().auth_revision;
    eventually("the copy of the role", || async {
        let standby_state = west
            .client
            .standby()
            .await
            .map_err(|error| error.to_string())?;
        (standby_state.auth_revision == expected_auth_revision)
            .then_some(())
            .ok_or(format!("{standby_state:?}"))
    })
    .await;

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(NO_NEW_FLAGS).await;
    west.wait_for_status_problem("another history").await;
    assert_eq!(
        west.client.standby().await.unwrap().auth_revision,
        expected_auth_revision
    );
}

/// Replaces the data of a single node with a backup.
fn restore_backup(site: &mut Site<'_>, backup_and_flags: &str) {
    site.destroy();
    let data_dir = site.cluster.members[0].data_dir.display();
    site.env.run(&format!(
        "snapshot restore {backup_and_flags} --data-dir {data_dir}"
    ));
}

/// A restore skips revisions as a forced promotion does, but replaces no cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_practice_restore_in_a_later_epoch_does_not_fence_production() {
    let env = TestEnvironment::without_s3();
    let (east, mut practice) = start_primary_and_standby(&env).await;
    let backup = env.path("backup.db");
    east.run(&format!("snapshot save {backup}"));

    for flags in [
        "--bump-revision 1000000000000 --mark-compacted",
        "--skip-revisions",
    ] {
        restore_backup(&mut practice, &format!("{backup} {flags}"));
        practice.start(NO_NEW_FLAGS).await;
        practice
            .wait_for_status_problem("both clusters accept writes")
            .await;
    }
    east.run("put a 1");
}

/// Both restores give the primary the same cluster ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_not_seeded_from_a_primary_that_was_restored_from_the_same_backup_again() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    let backup = env.path("backup.db");
    // With a skip, the revisions alone would tell the two restores apart.
    let backup_and_flags = format!("{backup} --skip-revisions=false");
    east.start(NO_NEW_FLAGS).await;
    east.write_keys("shared/", 1).await;
    east.run(&format!("snapshot save {backup}"));
    restore_backup(&mut east, &backup_and_flags);
    east.start(NO_NEW_FLAGS).await;

    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let last_revision = east.write_keys("lost/", 3).await;
    west.wait_for_standby_state("following", last_revision)
        .await;
    let expected_keys = west.keys_at(last_revision).await;
    west.kill();

    restore_backup(&mut east, &backup_and_flags);
    east.start(NO_NEW_FLAGS).await;
    write_past_and_compact(&east, last_revision).await;

    west.start(NO_NEW_FLAGS).await;
    west.wait_for_status_problem("another history").await;
    assert_eq!(west.keys_at(last_revision).await, expected_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_a_lagging_standby_is_followed_again() {
    let env = TestEnvironment::without_s3();
    let (mut east, mut west) = start_primary_and_standby(&env).await;
    // `north` follows `west`, which follows `east`.
    let mut north = env.prepare_site("north", ONE_NODE);
    west.copy_data_dir_to(&env.path("older")).await;
    north
        .start(&format!("--standby-of={}", west.endpoints()))
        .await;
    let last_revision = east.write_keys("a", 3).await;
    north
        .wait_for_standby_state("following", last_revision)
        .await;

    // `west` is rolled back, and cannot catch up while `east` is down.
    east.kill();
    west.replace_data_dir_with(&env.path("older")).await;
    west.start(NO_NEW_FLAGS).await;
    north.wait_for_status_problem("behind this cluster").await;

    // After the compaction, `west` can catch up only from a full backup. `north` must still resume.
    west.kill();
    east.start(NO_NEW_FLAGS).await;
    write_past_and_compact(&east, last_revision).await;
    west.start(NO_NEW_FLAGS).await;
    north
        .wait_for_standby_state("following", east.write_keys("b", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_disk_predates_its_handover_is_fenced_again() {
    let env = TestEnvironment::without_s3();
    let (mut east, west) = start_primary_and_standby(&env).await;
    east.copy_data_dir_to(&env.path("older")).await;
    west.run("standby promote");

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(NO_NEW_FLAGS).await;
    east.wait_for_standby_state("diverged", ANY_REVISION).await;
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_primary_learns_of_its_handover_from_the_archive() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    east.wait_until_archived(east.write_keys("shared/", 1).await)
        .await;
    east.copy_data_dir_to(&env.path("older")).await;
    west.start(&format!("--standby-of={url}")).await;
    west.wait_for_standby_state("following", east.write_keys("later/", 3).await)
        .await;
    west.run("standby promote");

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(NO_NEW_FLAGS).await;
    east.wait_for_standby_state("diverged", ANY_REVISION).await;
    // The fenced primary must not begin a second timeline in the archive.
    assert!(!std::fs::exists(env.path("archive/0002")).unwrap());
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_primary_is_fenced_although_its_archive_missed_the_handover() {
    let env = TestEnvironment::without_s3();
    let archive_flag = format!("--archive={}", env.url("archive"));
    let (mut east, mut west) = start_primary_and_standby(&env).await;
    east.copy_data_dir_to(&env.path("older")).await;
    east.restart_with_archive_flags(&archive_flag).await;
    east.wait_until_archived(east.write_keys("later/", 3).await)
        .await;
    // Archiving is off during the promotion, so the archive has no record of it.
    east.restart_with_archive_flags(NO_NEW_FLAGS).await;
    west.run("standby promote");
    west.kill();

    east.replace_data_dir_with(&env.path("older")).await;
    east.start(&archive_flag).await;
    east.wait_until_archived(1).await;
    west.start(NO_NEW_FLAGS).await;
    east.wait_for_standby_state("diverged", ANY_REVISION).await;
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrelated_cluster_at_the_urls_of_a_replaced_primary_is_not_fenced() {
    let env = TestEnvironment::without_s3();
    let (mut east, west) = start_primary_and_standby(&env).await;
    east.destroy();
    west.run("standby promote --force --yes");

    east.start("--initial-cluster-token=unrelated").await;
    east.write_keys("own/", 1).await;
    west.wait_for_status_problem("both clusters accept writes")
        .await;
    east.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_serves_no_watches_until_it_follows_its_successor() {
    let env = TestEnvironment::without_s3();
    let (mut east, west) = start_primary_and_standby(&env).await;

    let grpc_watch = async |endpoint: String| {
        let mut client = WatchClient::connect(endpoint).await.unwrap();
        client.watch(stream::pending::<WatchRequest>()).await
    };
    let rest_url = format!(
        "{}/v1/kv/a?watch&consistency=serializable",
        east.endpoints()
    );
    let rest_watch = async || get(&rest_url).await.unwrap();

    let mut grpc = grpc_watch(east.endpoints()).await.unwrap().into_inner();
    let rest = rest_watch().await;
    assert_eq!(rest.status(), 200);

    // The fence ends the open watches and rejects new ones.
    west.run("standby promote");
    let last_message = timeout(DEADLINE, grpc.next()).await.unwrap().unwrap();
    for error in [
        last_message.unwrap_err(),
        grpc_watch(east.endpoints()).await.unwrap_err(),
    ] {
        assert!(error.message().contains("is a standby"), "{error}");
    }
    timeout(DEADLINE, rest.text()).await.unwrap().unwrap();
    assert_eq!(rest_watch().await.status(), 503);

    // As a standby of its successor, the former primary serves watches again.
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    east.wait_for_standby_state("following", west.write_keys("a", 1).await)
        .await;
    grpc_watch(east.endpoints()).await.unwrap();
    assert_eq!(rest_watch().await.status(), 200);
}

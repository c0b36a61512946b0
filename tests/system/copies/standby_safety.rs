//! A standby keeps the last copy of data, only a successor fences a primary, and a fence ends all
//! watches.

use futures::{StreamExt, stream};
use kv_proto::etcdserverpb::{WatchRequest, watch_client::WatchClient};
use quorate_harness::{DEADLINE, eventually};
use tokio::time::timeout;

use super::{Site, World};

/// A primary with one key, and a standby that has copied it.
async fn pair(world: &World) -> (Site<'_>, Site<'_>) {
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    west.is_standby("following", east.write("shared/", 1).await)
        .await;
    (east, west)
}

/// Passes `revision`, and erases all evidence of what was written up to it.
pub(super) async fn overtake_and_compact(site: &Site<'_>, revision: i64) {
    while site.write("heartbeat", 1).await < revision + 3 {}
    site.run(&format!("compact --physical {}", revision + 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_standby_remembers_a_rollback_until_the_right_disk_is_back() {
    let world = World::without_s3();
    let (mut east, mut west) = pair(&world).await;
    east.copy_disk(&world.path("older")).await;
    let last = east.write("lost/", 3).await;
    west.is_standby("following", last).await;
    let kept = west.keys_at(last).await;
    east.copy_disk(&world.path("right")).await;

    east.put_disk_back(&world.path("older")).await;
    east.start("").await;
    west.warns("another history").await;
    west.kill();

    east.put_disk_back(&world.path("right")).await;
    west.start("").await;
    west.warns("another history").await;
    assert_eq!(west.keys_at(last).await, kept);

    east.start("").await;
    west.is_standby("following", east.write("later/", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_a_rollback_that_was_compacted_in_its_absence() {
    let world = World::without_s3();
    let (mut east, mut west) = pair(&world).await;
    east.copy_disk(&world.path("older")).await;
    let last = east.write("lost/", 3).await;
    west.is_standby("following", last).await;
    let kept = west.keys_at(last).await;
    west.kill();

    east.put_disk_back(&world.path("older")).await;
    east.start("").await;
    overtake_and_compact(&east, last).await;

    west.start("").await;
    west.warns("another history").await;
    assert!(west.run("status").contains("lag unknown"));
    assert_eq!(west.keys_at(last).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_notices_a_rollback_that_loses_only_a_role() {
    let world = World::without_s3();
    let (mut east, west) = pair(&world).await;
    east.copy_disk(&world.path("older")).await;
    east.run("role add lost");
    let expected = east.client.standby().await.unwrap().auth_revision;
    eventually("the copy of the role", || async {
        let copy = west
            .client
            .standby()
            .await
            .map_err(|error| error.to_string())?;
        (copy.auth_revision == expected)
            .then_some(())
            .ok_or(format!("{copy:?}"))
    })
    .await;

    east.put_disk_back(&world.path("older")).await;
    east.start("").await;
    west.warns("another history").await;
    assert_eq!(west.client.standby().await.unwrap().auth_revision, expected);
}

/// Replaces the data of a single node. `arguments` begin with the backup.
fn restore(site: &mut Site<'_>, arguments: &str) {
    site.destroy();
    let data_dir = site.cluster.members[0].data_dir.display();
    site.world.run(&format!(
        "snapshot restore {arguments} --data-dir {data_dir}"
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_practice_restore_in_a_later_epoch_does_not_fence_production() {
    let world = World::without_s3();
    let (east, mut practice) = pair(&world).await;
    let backup = world.path("backup.db");
    east.run(&format!("snapshot save {backup}"));

    restore(
        &mut practice,
        &format!("{backup} --bump-revision 1000000000000 --mark-compacted"),
    );
    practice.start("").await;
    practice.warns("both clusters accept writes").await;
    east.run("put a 1");
}

/// Both restores give the primary the same cluster ID.
#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_not_seeded_from_a_primary_that_was_restored_from_the_same_backup_again() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    let backup = world.path("backup.db");
    east.start("").await;
    east.write("shared/", 1).await;
    east.run(&format!("snapshot save {backup}"));
    restore(&mut east, &backup);
    east.start("").await;

    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let last = east.write("lost/", 3).await;
    west.is_standby("following", last).await;
    let kept = west.keys_at(last).await;
    west.kill();

    restore(&mut east, &backup);
    east.start("").await;
    overtake_and_compact(&east, last).await;

    west.start("").await;
    west.warns("another history").await;
    assert_eq!(west.keys_at(last).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_a_lagging_standby_is_followed_again() {
    let world = World::without_s3();
    let (mut east, mut west) = pair(&world).await;
    let mut north = world.site("north", 1);
    west.copy_disk(&world.path("older")).await;
    north
        .start(&format!("--standby-of={}", west.endpoints()))
        .await;
    let last = east.write("a", 3).await;
    north.is_standby("following", last).await;

    east.kill();
    west.put_disk_back(&world.path("older")).await;
    west.start("").await;
    north.warns("behind this cluster").await;

    west.kill();
    east.start("").await;
    overtake_and_compact(&east, last).await;
    west.start("").await;
    north
        .is_standby("following", east.write("b", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_primary_whose_disk_predates_its_handover_is_fenced_again() {
    let world = World::without_s3();
    let (mut east, west) = pair(&world).await;
    east.copy_disk(&world.path("older")).await;
    west.run("standby promote");

    east.put_disk_back(&world.path("older")).await;
    east.start("").await;
    east.is_standby("diverged", 0).await;
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_primary_learns_of_its_handover_from_the_archive() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--archive={url}")).await;
    east.has_archived(east.write("shared/", 1).await).await;
    east.copy_disk(&world.path("older")).await;
    west.start(&format!("--standby-of={url}")).await;
    west.is_standby("following", east.write("later/", 3).await)
        .await;
    west.run("standby promote");

    east.put_disk_back(&world.path("older")).await;
    east.start("").await;
    east.is_standby("diverged", 0).await;
    assert!(!std::fs::exists(world.path("archive/0002")).unwrap());
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolled_back_primary_is_fenced_although_its_archive_missed_the_handover() {
    let world = World::without_s3();
    let archive = format!("--archive={}", world.url("archive"));
    let (mut east, mut west) = pair(&world).await;
    east.copy_disk(&world.path("older")).await;
    east.restart_with(&archive).await;
    east.has_archived(east.write("later/", 3).await).await;
    east.restart_with("").await;
    west.run("standby promote");
    west.kill();

    east.put_disk_back(&world.path("older")).await;
    east.start(&archive).await;
    east.has_archived(1).await;
    west.start("").await;
    east.is_standby("diverged", 0).await;
    west.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unrelated_cluster_at_the_urls_of_a_replaced_primary_is_not_fenced() {
    let world = World::without_s3();
    let (mut east, west) = pair(&world).await;
    east.destroy();
    west.run("standby promote --force --yes");

    east.start("--initial-cluster-token=unrelated").await;
    east.write("own/", 1).await;
    west.warns("both clusters accept writes").await;
    east.run("put a 1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_former_primary_serves_no_watches_until_it_follows_its_successor() {
    let world = World::without_s3();
    let (mut east, west) = pair(&world).await;
    let grpc_watch = async |endpoint: String| {
        let mut client = WatchClient::connect(endpoint).await.unwrap();
        client.watch(stream::pending::<WatchRequest>()).await
    };
    let rest_url = format!(
        "{}/v1/kv/a?watch&consistency=serializable",
        east.endpoints()
    );
    let rest_watch = async || reqwest::get(&rest_url).await.unwrap();
    let mut grpc = grpc_watch(east.endpoints()).await.unwrap().into_inner();
    let rest = rest_watch().await;
    assert_eq!(rest.status(), 200);

    west.run("standby promote");
    let ended = timeout(DEADLINE, grpc.next()).await.unwrap().unwrap();
    for error in [
        ended.unwrap_err(),
        grpc_watch(east.endpoints()).await.unwrap_err(),
    ] {
        assert!(error.message().contains("is a standby"), "{error}");
    }
    timeout(DEADLINE, rest.text()).await.unwrap().unwrap();
    assert_eq!(rest_watch().await.status(), 503);

    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    east.is_standby("following", west.write("a", 1).await).await;
    grpc_watch(east.endpoints()).await.unwrap();
    assert_eq!(rest_watch().await.status(), 200);
}

//! Standby clusters: replication, promotion, and fencing of the former primary.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};
use kv_client::{Client, Error};
use kv_core::{Source, StandbyChange};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, WatchCreateRequest, WatchRequest, watch_client::WatchClient,
};
use quorate_harness::{DEADLINE, eventually, put};
use serde_json::Value;

use super::{Site, World, value_of};

/// Writes until the cluster refuses because it is a standby. Returns the acknowledged keys.
async fn write_until_fenced(client: Client, prefix: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        let key = format!("{prefix}{number}");
        match put(&client, key.as_str(), value_of(&key)).await {
            Ok(_) => acknowledged.push(key),
            Err(error) if error.to_string().contains("is a standby") => break,
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    acknowledged
}

/// Promotes a standby while the primary is written to, and checks that it has every acknowledged
/// write.
async fn hand_over(from: &Site<'_>, to: &Site<'_>, prefix: &'static str) {
    let writer = tokio::spawn(write_until_fenced(from.client.clone(), prefix));
    // Otherwise the primary could be fenced before its first write.
    let first = format!("{prefix}0");
    let is_written = || async {
        from.keys_at(0)
            .await
            .iter()
            .any(|kv| kv.key == first)
            .then_some(())
            .ok_or(String::new())
    };
    eventually("the first write", is_written).await;
    let said = to.run("standby promote");
    assert!(said.starts_with("Promoted: "), "{said}");
    let acknowledged = writer.await.unwrap();
    let keys: BTreeSet<_> = to.keys_at(0).await.into_iter().map(|kv| kv.key).collect();
    assert!(!acknowledged.is_empty());
    assert_eq!(
        acknowledged
            .iter()
            .find(|key| !keys.contains(key.as_bytes())),
        None
    );
}

/// Like [`hand_over`], with writes that make no revision.
async fn hand_over_roles(from: &Site<'_>, to: &Site<'_>, prefix: &'static str) {
    let client = from.client.clone();
    let writer = tokio::spawn(async move {
        let mut acknowledged = Vec::new();
        for number in 0.. {
            let name = format!("{prefix}{number}");
            match client
                .role_add(AuthRoleAddRequest { name: name.clone() })
                .await
            {
                Ok(_) => acknowledged.push(name),
                Err(error) if error.to_string().contains("is a standby") => break,
                Err(_) => {}
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        acknowledged
    });
    let is_written = || async {
        let roles = from.run("role list");
        roles.contains(prefix).then_some(()).ok_or(roles)
    };
    eventually("the first role", is_written).await;
    to.run("standby promote");
    let acknowledged = writer.await.unwrap();
    let roles = to.run("role list");
    let is_lost = |name: &&String| !roles.lines().any(|role| role == *name);
    assert_eq!(acknowledged.iter().find(is_lost), None);
}

async fn has_the_same(standby: &Site<'_>, primary: &Site<'_>, revision: i64) {
    standby.is_standby("following", revision).await;
    assert_eq!(
        standby.keys_at(revision).await,
        primary.keys_at(revision).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_and_hands_back_without_losing_a_write() {
    let world = World::without_s3();
    let mut east = world.site("east", 3);
    let mut west = world.site("west", 3);
    east.start("").await;
    east.run(&format!("compact {}", east.write("before", 5).await));
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    world.fails(&west.line("put a 1"), &["is a standby"]);
    east.run("role add reader");
    east.run("put held 1 --ttl 1h");
    let leases = east.run("lease list");
    has_the_same(&west, &east, east.write("a", 5).await).await;
    east.kill_leader().await;
    east.write("b", 5).await;
    west.kill_leader().await;
    has_the_same(&west, &east, east.write("c", 5).await).await;
    assert!(west.run("status").contains("Standby: following"));

    hand_over(&east, &west, "first").await;
    assert_eq!(west.run("role list"), "reader\n");
    assert_eq!(west.run("lease list"), leases);
    assert_eq!(
        west.run("history c --prefix -w json")
            .matches("\"client\"")
            .count(),
        5
    );
    east.is_standby("fenced", 0).await;
    west.write("d", 5).await;
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    has_the_same(&east, &west, west.write("e", 1).await).await;

    hand_over(&west, &east, "second").await;
    has_the_same(&west, &east, east.write("f", 5).await).await;
}

/// The primary follows its successor from the moment at which it is fenced, so a second before that
/// has its last writes.
#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_primary_takes_nothing_from_a_successor_that_is_still_behind() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--archive={url}")).await;
    east.write("before", 1).await;
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    has_the_same(&west, &east, east.write("a", 1).await).await;

    hand_over_roles(&east, &west, "first").await;
    // No revision separates this from the role's creation, which the archive still has.
    west.run("role delete first0");
    east.is_standby("following", 0).await;
    hand_over_roles(&west, &east, "second").await;
    assert!(!east.run("role list").contains("first0"));
    has_the_same(&west, &east, east.write("c", 1).await).await;
    assert_eq!(west.run("role list"), east.run("role list"));
    hand_over(&east, &west, "third").await;
    has_the_same(&east, &west, west.write("d", 1).await).await;
    assert_eq!(west.run("role list"), east.run("role list"));
    for log in [east.cluster.nodes[0].log(), west.cluster.nodes[0].log()] {
        assert!(
            !log.contains("another history") && !log.contains("is behind"),
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fenced_primary_keeps_its_last_role_after_a_failed_promotion() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    east.write("before", 1).await;
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    has_the_same(&west, &east, east.write("a", 1).await).await;
    // The standby has fenced the primary, and then reaches it no more.
    west.kill();
    west.cluster.nodes[0].program().arguments.pop();
    west.start(&format!(
        "--standby-of={}",
        world.site("down", 1).endpoints()
    ))
    .await;
    east.run("role add last");
    let successor = west
        .client
        .member_list(true)
        .await
        .unwrap()
        .header
        .unwrap()
        .cluster_id;
    let fence = StandbyChange::redirect(Source::fenced(successor, 1));
    east.client
        .change_standby(fence.to_bytes().unwrap().into())
        .await
        .unwrap();
    east.is_standby("fenced", 0).await;

    world.fails(
        &east.line("standby promote"),
        &["not promoted", "promote that one", "add --force here"],
    );
    east.reports("a lag since the fence", |copies| {
        copies
            .standby
            .as_ref()
            .is_some_and(|standby| standby.state == "fenced" && standby.lag_ms >= 15_000)
    })
    .await;
    let status = world.output(&east.line("status"));
    let status = String::from_utf8_lossy(&status.stdout);
    assert!(
        status.contains("Neither may be accepting writes"),
        "{status}"
    );
    west.kill();
    let says_both = || async {
        let status =
            String::from_utf8_lossy(&world.output(&east.line("status")).stdout).into_owned();
        let has_both =
            status.contains("Neither may be") && status.contains("cannot follow its source");
        has_both.then_some(()).ok_or(status)
    };
    eventually("the warning and its cause", says_both).await;
    east.run("standby promote --force --yes");
    assert_eq!(east.run("role list"), "last\n");
}

/// A cluster that is set up again with the same flags has the same ID, and so two timelines.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_has_all_of_the_newest_timeline() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--archive={url}")).await;
    let first = east.write("a", 1).await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    has_the_same(&west, &east, first).await;
    east.destroy();
    west.run("standby promote --force --yes");
    let second = west.write("b", 1).await;
    west.has_archived(second).await;
    east.start(&format!("--standby-of={url}")).await;
    has_the_same(&east, &west, second).await;
    east.run("standby promote");
    east.has_archived(east.write("c", 10).await).await;
    let archived = east.keys_at(0).await;
    east.kill();

    west.run("standby promote --force --yes");
    assert_eq!(west.keys_at(0).await, archived);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_empty_clusters_that_follow_each_other_say_so() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    for site in [&east, &west] {
        site.reports("the way out", |copies| {
            let error = copies
                .standby
                .as_ref()
                .and_then(|standby| standby.error.as_ref());
            error.is_some_and(|error| error.contains("without --standby-of"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_that_a_standby_has_archived_late_keeps_its_time() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--archive={url}")).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let before = east.write("a", 1).await;
    has_the_same(&west, &east, before).await;
    east.has_archived(before).await;
    west.run("standby promote");
    east.kill();
    let copied = west.write("b", 1).await;
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    east.has_archived(copied).await;

    let history: Value = serde_json::from_str(&west.run("history b0 -w json")).unwrap();
    let time = history["revisions"][0]["time"].as_str().unwrap();
    let dir = world.path("restored");
    let said = world.output(&format!(
        "snapshot restore {url} --to {copied} --data-dir {dir}"
    ));
    let said = String::from_utf8_lossy(&said.stderr);
    assert!(
        said.contains(&format!("revision {copied} of {time}")),
        "{time} in {said}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_compaction_has_passed_catches_up() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    has_the_same(&west, &east, east.write("gone", 5).await).await;
    west.kill();
    east.run("del gone --prefix");
    east.run(&format!("compact {}", east.write("a", 5).await));
    west.start("").await;
    has_the_same(&west, &east, east.write("b", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_of_the_archive_takes_over_through_it_and_is_replaced_by_force() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start(&format!("--archive={url}")).await;
    east.write("before", 3).await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    has_the_same(&west, &east, east.write("a", 3).await).await;
    hand_over(&east, &west, "first").await;

    east.kill();
    east.start(&format!("--standby-of={url}")).await;
    let last = west.write("b", 3).await;
    has_the_same(&east, &west, last).await;
    let kept = west.keys_at(last).await;
    west.kill();
    east.is_standby("following", last).await;
    let outage = chrono::Utc::now().to_rfc3339_opts(chrono::SecondsFormat::Millis, true);
    world.fails(
        &east.line("standby promote --force"),
        &[
            &format!("after revision {last} will be missing"),
            "only what has reached the archive",
            "--yes",
        ],
    );
    let said = east.run("standby promote --force --yes");
    assert!(said.starts_with("Promoted by force"), "{said}");
    assert_eq!(east.keys_at(0).await, kept);
    world.fails(&east.line(&format!("get a0 --rev {last}")), &["compacted"]);
    east.has_archived(east.write("c", 1).await).await;
    let listed = world.run(&format!("archive list {url}"));
    assert!(
        listed.contains("Timeline 3") && !listed.contains("gaps"),
        "{listed}"
    );
    let dir = world.path("restored");
    let said = world.run(&format!(
        "snapshot restore {url} --to {outage} --data-dir {dir}"
    ));
    assert!(
        said.contains(&format!("the data of revision {last}.")),
        "{said}"
    );

    west.start("").await;
    west.is_standby("diverged", 0).await;
    world.fails(&west.line("put a 1"), &["is a standby"]);
    west.destroy();
    west.start("").await;
    has_the_same(&west, &east, east.write("d", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_force_a_standby_waits_for_a_primary_that_does_not_answer() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    has_the_same(&west, &east, east.write("a", 3).await).await;
    east.kill();
    world.fails(
        &west.line("standby promote"),
        &["not promoted", "--force", "after revision 4"],
    );
    west.run("standby promote --force --yes");
    east.start("").await;
    east.is_standby("diverged", 0).await;
    east.destroy();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    has_the_same(&east, &west, west.write("b", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_has_never_reached_its_source_does_not_seem_to_follow() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    west.reports("a failure to begin", |copies| {
        copies.standby.as_ref().is_some_and(|standby| {
            standby.error.is_some()
                && standby.state == "seeding"
                && !standby.in_words().contains("behind")
        })
    })
    .await;
    east.start("").await;
    west.is_standby("following", east.write("a", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_primary_renews_leases_and_keeps_watches_that_require_a_leader() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    east.write("before", 1).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let lease = east.client.lease_grant(600, 0).await.unwrap().id;
    has_the_same(&west, &east, east.write("a", 1).await).await;
    let renew = format!("lease keep-alive --once {lease:x}");
    let ask = format!("lease timetolive {lease:x}");
    world.fails(&west.line(&renew), &["is a standby"]);
    let mut watches = WatchClient::connect(east.endpoints()).await.unwrap();
    let request = || {
        let mut request = tonic::Request::new(stream::pending::<WatchRequest>());
        request
            .metadata_mut()
            .insert("hasleader", "true".parse().unwrap());
        request
    };
    let mut open = watches.watch(request()).await.unwrap().into_inner();

    west.run("standby promote");
    west.run(&renew);
    world.fails(&east.line(&renew), &["is a standby"]);
    world.fails(&east.line(&ask), &["is a standby"]);
    let ended = tokio::time::timeout(DEADLINE, open.next()).await.unwrap();
    for error in [
        ended.unwrap().unwrap_err(),
        watches.watch(request()).await.unwrap_err(),
    ] {
        assert!(error.message().contains("is a standby"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_on_a_standby_learns_that_compaction_has_passed_it() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    has_the_same(&west, &east, east.write("a", 1).await).await;
    west.kill();
    east.write("a", 1).await;
    east.write("a", 1).await;
    east.run(&format!("compact {}", east.write("b", 1).await));
    east.kill();
    west.start("").await;
    let watch = WatchCreateRequest {
        key: "a0".into(),
        ..WatchCreateRequest::default()
    };
    let mut watch = west.client.watch(watch).await.unwrap();
    east.start("").await;
    let first = tokio::time::timeout(DEADLINE, watch.next()).await.unwrap();
    assert!(
        matches!(first, Some(Err(Error::Compacted { .. }))),
        "{first:?}"
    );
}

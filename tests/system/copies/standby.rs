//! Standby clusters: replication, promotion, and fencing of the former primary.
//!
//! A `Site` is one cluster.

use std::{collections::BTreeSet, time::Duration};

use futures::{StreamExt, stream};
use kv_client::{Client, Error};
use kv_core::{Source, StandbyChange};
use kv_proto::etcdserverpb::{
    AuthRoleAddRequest, WatchCreateRequest, WatchRequest, watch_client::WatchClient,
};
use quorate_harness::{DEADLINE, eventually, put};
use serde_json::Value;

use super::{Site, TestEnvironment, value_for_key};

const CURRENT_REVISION: i64 = 0;
const ANY_REVISION: i64 = 0;
const ONE_NODE: usize = 1;
const THREE_NODES: usize = 3;
/// `Site::start` adds its flags to those of the site's earlier starts.
const NO_NEW_FLAGS: &str = "";

/// Writes until the cluster refuses because it is a standby. Returns the acknowledged keys.
async fn write_until_fenced(client: Client, prefix: &str) -> Vec<String> {
    let mut acknowledged = Vec::new();
    for number in 0.. {
        let key = format!("{prefix}{number}");
        match put(&client, key.as_str(), value_for_key(&key)).await {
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
async fn switch_over_during_puts(primary: &Site<'_>, standby: &Site<'_>, prefix: &'static str) {
    let writer = tokio::spawn(write_until_fenced(primary.client.clone(), prefix));
    // Otherwise the primary could be fenced before its first write.
    let first_key = format!("{prefix}0");
    eventually("the first write", || async {
        let is_written = primary
            .keys_at(CURRENT_REVISION)
            .await
            .iter()
            .any(|kv| kv.key == first_key);
        is_written.then_some(()).ok_or(String::new())
    })
    .await;

    let printed = standby.run("standby promote");
    assert!(printed.starts_with("Promoted: "), "{printed}");

    let acknowledged = writer.await.unwrap();
    let keys: BTreeSet<_> = standby
        .keys_at(CURRENT_REVISION)
        .await
        .into_iter()
        .map(|kv| kv.key)
        .collect();
    assert!(!acknowledged.is_empty());
    assert_eq!(
        acknowledged
            .iter()
            .find(|key| !keys.contains(key.as_bytes())),
        None
    );
}

/// Like [`switch_over_during_puts`], but adds roles, which do not advance the revision.
async fn switch_over_during_role_adds(
    primary: &Site<'_>,
    standby: &Site<'_>,
    prefix: &'static str,
) {
    let client = primary.client.clone();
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

    eventually("the first role", || async {
        let roles = primary.run("role list");
        roles.contains(prefix).then_some(()).ok_or(roles)
    })
    .await;

    standby.run("standby promote");
    let acknowledged = writer.await.unwrap();
    let roles = standby.run("role list");
    let lost = acknowledged
        .iter()
        .find(|name| !roles.lines().any(|role| role == *name));
    assert_eq!(lost, None);
}

async fn assert_caught_up(standby: &Site<'_>, primary: &Site<'_>, revision: i64) {
    standby.wait_for_standby_state("following", revision).await;
    assert_eq!(
        standby.keys_at(revision).await,
        primary.keys_at(revision).await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_takes_over_and_hands_back_without_losing_a_write() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", THREE_NODES);
    let mut west = env.prepare_site("west", THREE_NODES);
    east.start(NO_NEW_FLAGS).await;
    // The compaction makes the standby start from a full backup.
    east.run(&format!("compact {}", east.write_keys("before", 5).await));
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    env.assert_fails(&west.with_endpoints("put a 1"), &["is a standby"]);

    east.run("role add reader");
    east.run("put held 1 --ttl 1h");
    let leases = east.run("lease list");
    assert_caught_up(&west, &east, east.write_keys("a", 5).await).await;

    // Replication continues after the leader of either cluster has restarted.
    east.restart_leader().await;
    east.write_keys("b", 5).await;
    west.restart_leader().await;
    assert_caught_up(&west, &east, east.write_keys("c", 5).await).await;
    assert!(west.run("status").contains("Standby: following"));

    // The new primary also has the role, the lease, and the authors of the five writes to `c`.
    switch_over_during_puts(&east, &west, "first").await;
    assert_eq!(west.run("role list"), "reader\n");
    assert_eq!(west.run("lease list"), leases);
    assert_eq!(
        west.run("history c --prefix -w json")
            .matches("\"client\"")
            .count(),
        5
    );

    // The former primary becomes the standby, catches up on what it has missed, and takes over
    // again.
    east.wait_for_standby_state("fenced", ANY_REVISION).await;
    west.write_keys("d", 5).await;
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    assert_caught_up(&east, &west, west.write_keys("e", 1).await).await;

    switch_over_during_puts(&west, &east, "second").await;
    assert_caught_up(&west, &east, east.write_keys("f", 5).await).await;
}

/// The primary follows its successor as soon as it is fenced. The successor reads the archive, and
/// so still lacks the primary's last writes for a moment.
#[tokio::test(flavor = "multi_thread")]
async fn fenced_primary_copies_nothing_from_a_lagging_successor() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    east.write_keys("before", 1).await;
    // `east` has data and so remains the primary. `--standby-of` takes effect once it is fenced.
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    assert_caught_up(&west, &east, east.write_keys("a", 1).await).await;

    switch_over_during_role_adds(&east, &west, "first").await;
    // The deletion has the same revision as the role's creation, which the archive still has. The
    // role must not come back from there.
    west.run("role delete first0");
    east.wait_for_standby_state("following", ANY_REVISION).await;
    switch_over_during_role_adds(&west, &east, "second").await;
    assert!(!east.run("role list").contains("first0"));
    assert_caught_up(&west, &east, east.write_keys("c", 1).await).await;
    assert_eq!(west.run("role list"), east.run("role list"));

    switch_over_during_puts(&east, &west, "third").await;
    assert_caught_up(&east, &west, west.write_keys("d", 1).await).await;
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
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    east.write_keys("before", 1).await;
    // `east` has data and so remains the primary. `--standby-of` takes effect once it is fenced.
    east.kill();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    assert_caught_up(&west, &east, east.write_keys("a", 1).await).await;

    // Simulate a standby that has fenced the primary and then cannot reach it: replace its last
    // flag, `--standby-of`, with a cluster that is never started, and send the fence directly.
    west.kill();
    west.cluster.nodes[0].program().arguments.pop();
    west.start(&format!(
        "--standby-of={}",
        env.prepare_site("down", ONE_NODE).endpoints()
    ))
    .await;

    east.run("role add last");
    let linearizable = true;
    let successor_cluster_id = west
        .client
        .member_list(linearizable)
        .await
        .unwrap()
        .header
        .unwrap()
        .cluster_id;
    let attempt_id = 1;
    let fence = StandbyChange::redirect(Source::fenced(successor_cluster_id, attempt_id));
    east.client
        .change_standby(fence.to_bytes().unwrap().into())
        .await
        .unwrap();
    east.wait_for_standby_state("fenced", ANY_REVISION).await;

    env.assert_fails(
        &east.with_endpoints("standby promote"),
        &["not promoted", "promote that one", "add --force here"],
    );
    // The lag keeps growing while the successor does not take over.
    east.wait_for_status("a lag since the fence", |copies| {
        copies
            .standby
            .as_ref()
            .is_some_and(|standby| standby.state == "fenced" && standby.lag_ms >= 15_000)
    })
    .await;
    let status = env.run_unchecked(&east.with_endpoints("status"));
    let status = String::from_utf8_lossy(&status.stdout);
    assert!(
        status.contains("Neither may be accepting writes"),
        "{status}"
    );

    west.kill();
    eventually("the warning and its cause", || async {
        let status =
            String::from_utf8_lossy(&env.run_unchecked(&east.with_endpoints("status")).stdout)
                .into_owned();
        let has_both =
            status.contains("Neither may be") && status.contains("cannot follow its source");
        has_both.then_some(()).ok_or(status)
    })
    .await;

    east.run("standby promote --force --yes");
    assert_eq!(east.run("role list"), "last\n");
}

/// A cluster that is set up again with the same flags has the same ID, and so two timelines.
#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_has_all_of_the_newest_timeline() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    let east_revision = east.write_keys("a", 1).await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    assert_caught_up(&west, &east, east_revision).await;

    east.destroy();
    west.run("standby promote --force --yes");
    let west_revision = west.write_keys("b", 1).await;
    west.wait_until_archived(west_revision).await;

    // `east` is set up again, takes over, and writes the newest timeline.
    east.start(&format!("--standby-of={url}")).await;
    assert_caught_up(&east, &west, west_revision).await;
    east.run("standby promote");
    east.wait_until_archived(east.write_keys("c", 10).await)
        .await;
    let archived_keys = east.keys_at(CURRENT_REVISION).await;
    east.kill();

    west.run("standby promote --force --yes");
    assert_eq!(west.keys_at(CURRENT_REVISION).await, archived_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_empty_standbys_of_each_other_report_an_error() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;

    for site in [&east, &west] {
        // The error must tell the operator how to resolve the situation.
        site.wait_for_status("the way out", |copies| {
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
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let shared_revision = east.write_keys("a", 1).await;
    assert_caught_up(&west, &east, shared_revision).await;
    east.wait_until_archived(shared_revision).await;

    // Only `east` has the archive. It is down during the next write, so it archives that write
    // only after it has copied it from `west`.
    west.run("standby promote");
    east.kill();
    let late_revision = west.write_keys("b", 1).await;
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    east.wait_until_archived(late_revision).await;

    let history: Value = serde_json::from_str(&west.run("history b0 -w json")).unwrap();
    let time = history["revisions"][0]["time"].as_str().unwrap();
    let dir = env.path("restored");
    let printed = env.run_unchecked(&format!(
        "snapshot restore {url} --to {late_revision} --data-dir {dir}"
    ));
    let printed = String::from_utf8_lossy(&printed.stderr);
    assert!(
        printed.contains(&format!("revision {late_revision} of {time}")),
        "{time} in {printed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_behind_the_compacted_revision_catches_up() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    assert_caught_up(&west, &east, east.write_keys("gone", 5).await).await;

    west.kill();
    east.run("del gone --prefix");
    east.run(&format!("compact {}", east.write_keys("a", 5).await));

    west.start(NO_NEW_FLAGS).await;
    assert_caught_up(&west, &east, east.write_keys("b", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn archive_standby_supports_switchover_and_forced_promotion() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    east.write_keys("before", 3).await;
    west.start(&format!("--archive={url} --standby-of={url}"))
        .await;
    assert_caught_up(&west, &east, east.write_keys("a", 3).await).await;
    switch_over_during_puts(&east, &west, "first").await;

    // The roles are now reversed: `east` follows `west` through the archive.
    east.kill();
    east.start(&format!("--standby-of={url}")).await;
    let last_revision = west.write_keys("b", 3).await;
    assert_caught_up(&east, &west, last_revision).await;
    let expected_keys = west.keys_at(last_revision).await;

    // The primary is lost, so the standby can only be promoted by force. That needs a confirmation,
    // and compacts the history.
    west.kill();
    east.wait_for_standby_state("following", last_revision)
        .await;
    let outage_time = format!("{:.3}", jiff::Timestamp::now());
    env.assert_fails(
        &east.with_endpoints("standby promote --force"),
        &[
            &format!("after revision {last_revision} will be missing"),
            "only what has reached the archive",
            "--yes",
        ],
    );

    let printed = east.run("standby promote --force --yes");
    assert!(printed.starts_with("Promoted by force"), "{printed}");
    assert_eq!(east.keys_at(CURRENT_REVISION).await, expected_keys);
    env.assert_fails(
        &east.with_endpoints(&format!("get a0 --rev {last_revision}")),
        &["compacted"],
    );

    // Each of the two promotions has started a timeline. The state before the forced promotion can
    // still be restored.
    east.wait_until_archived(east.write_keys("c", 1).await)
        .await;
    let listed = env.run(&format!("archive list {url}"));
    assert!(
        listed.contains("Timeline 3") && !listed.contains("gaps"),
        "{listed}"
    );

    let dir = env.path("restored");
    let printed = env.run(&format!(
        "snapshot restore {url} --to {outage_time} --data-dir {dir}"
    ));
    assert!(
        printed.contains(&format!("the data of revision {last_revision}.")),
        "{printed}"
    );

    // The replaced primary returns. It rejects writes, and follows only after its data is removed.
    west.start(NO_NEW_FLAGS).await;
    west.wait_for_standby_state("diverged", ANY_REVISION).await;
    env.assert_fails(&west.with_endpoints("put a 1"), &["is a standby"]);
    west.destroy();
    west.start(NO_NEW_FLAGS).await;
    assert_caught_up(&west, &east, east.write_keys("d", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_requires_force_when_the_primary_is_down() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    assert_caught_up(&west, &east, east.write_keys("a", 3).await).await;

    east.kill();
    env.assert_fails(
        &west.with_endpoints("standby promote"),
        &["not promoted", "--force", "after revision 4"],
    );

    west.run("standby promote --force --yes");
    east.start(NO_NEW_FLAGS).await;
    east.wait_for_standby_state("diverged", ANY_REVISION).await;

    east.destroy();
    east.start(&format!("--standby-of={}", west.endpoints()))
        .await;
    assert_caught_up(&east, &west, west.write_keys("b", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_reports_seeding_until_it_reaches_its_source() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;

    west.wait_for_status("a failure to begin", |copies| {
        copies.standby.as_ref().is_some_and(|standby| {
            standby.error.is_some()
                && standby.state == "seeding"
                && !standby.in_words().contains("behind")
        })
    })
    .await;

    east.start(NO_NEW_FLAGS).await;
    west.wait_for_standby_state("following", east.write_keys("a", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_primary_renews_leases_and_keeps_watches_that_require_a_leader() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    east.write_keys("before", 1).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    let ttl_s = 600;
    let any_id = 0;
    let lease = east.client.lease_grant(ttl_s, any_id).await.unwrap().id;
    assert_caught_up(&west, &east, east.write_keys("a", 1).await).await;

    let renew = format!("lease keep-alive --once {lease:x}");
    let query_ttl = format!("lease timetolive {lease:x}");
    env.assert_fails(&west.with_endpoints(&renew), &["is a standby"]);

    let mut watches = WatchClient::connect(east.endpoints()).await.unwrap();
    let require_leader_request = || {
        let mut request = tonic::Request::new(stream::pending::<WatchRequest>());
        request
            .metadata_mut()
            .insert("hasleader", "true".parse().unwrap());
        request
    };
    let mut open_watch = watches
        .watch(require_leader_request())
        .await
        .unwrap()
        .into_inner();

    // The promotion swaps the roles, so `east` now rejects lease requests, and ends the open watch.
    west.run("standby promote");
    west.run(&renew);
    env.assert_fails(&east.with_endpoints(&renew), &["is a standby"]);
    env.assert_fails(&east.with_endpoints(&query_ttl), &["is a standby"]);

    let ended = tokio::time::timeout(DEADLINE, open_watch.next())
        .await
        .unwrap();
    for error in [
        ended.unwrap().unwrap_err(),
        watches.watch(require_leader_request()).await.unwrap_err(),
    ] {
        assert!(error.message().contains("is a standby"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_watch_behind_the_compacted_revision_fails() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", ONE_NODE);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    assert_caught_up(&west, &east, east.write_keys("a", 1).await).await;

    // Overwrite `a0` twice, so that the compaction removes an event that the standby has not seen.
    west.kill();
    east.write_keys("a", 1).await;
    east.write_keys("a", 1).await;
    east.run(&format!("compact {}", east.write_keys("b", 1).await));
    east.kill();

    west.start(NO_NEW_FLAGS).await;
    let watch = WatchCreateRequest {
        key: "a0".into(),
        ..WatchCreateRequest::default()
    };
    let mut watch = west.client.watch(watch).await.unwrap();

    east.start(NO_NEW_FLAGS).await;
    let first_response = tokio::time::timeout(DEADLINE, watch.next()).await.unwrap();
    assert!(
        matches!(first_response, Some(Err(Error::Compacted { .. }))),
        "{first_response:?}"
    );
}

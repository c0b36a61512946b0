//! Disaster recovery through the command line. `tests/sim/src/sites` covers many more orders of
//! events.
//!
//! A `Site` is one cluster with a client, and `copies` is the status of its archive and standby. A
//! timeline's `successor` file is the fence, which says that another cluster has taken over.

use kv_core::SkipTarget;
use kv_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest, request_op::Request};
use quorate_harness::{DEADLINE, Execute, eventually, put_request, quorate, quorate_path};

use super::{Site, TestEnvironment};

const NODES_PER_SITE: usize = 1;
const NO_FLAGS: &str = "";

impl Site<'_> {
    pub(super) async fn stop(&mut self) {
        for node in &mut self.cluster.nodes {
            assert!(node.terminate(DEADLINE).await.success());
        }
    }

    /// Kills the nodes, and starts them with other flags for the archive.
    pub(super) async fn restart_with_archive_flags(&mut self, flags: &str) {
        self.kill();
        self.start_with_archive_flags(flags).await;
    }

    /// Like `start`, but first removes `--archive` and `--encrypt-to` from the earlier flags.
    pub(super) async fn start_with_archive_flags(&mut self, flags: &str) {
        for node in &mut self.cluster.nodes {
            node.program().arguments.retain(|flag| {
                !flag.starts_with("--archive=") && !flag.starts_with("--encrypt-to=")
            });
        }
        self.start(flags).await;
    }

    /// Copies the disk of a single node, and starts it again.
    pub(super) async fn copy_data_dir_to(&mut self, to: &str) {
        self.stop().await;
        let mut copy = std::process::Command::new("cp");
        copy.arg("-a")
            .arg(&self.cluster.members[0].data_dir)
            .arg(to);
        assert!(copy.status().unwrap().success());
        self.start(NO_FLAGS).await;
    }

    /// Stops a single node, and replaces its data directory with a copy from `copy_data_dir_to`.
    pub(super) async fn replace_data_dir_with(&mut self, from: &str) {
        self.stop().await;
        let dir = &self.cluster.members[0].data_dir;
        std::fs::remove_dir_all(dir).unwrap();
        std::fs::rename(from, dir).unwrap();
    }

    /// Waits until the cluster's status lists a problem that contains `text`.
    pub(super) async fn wait_for_status_problem(&self, text: &str) {
        eventually(text, || async {
            let (cluster, _) = self
                .client
                .cluster_with_copies()
                .await
                .map_err(|error| error.to_string())?;
            let is_reported = cluster
                .problems
                .iter()
                .any(|problem| problem.text.contains(text));
            is_reported
                .then_some(())
                .ok_or(format!("{:?}", cluster.problems))
        })
        .await;
    }
}

impl TestEnvironment {
    /// The sorted paths in a folder of the first timeline of a `file://` archive.
    fn archive_objects(&self, dir: &str) -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(self.path(&format!("archive/0001/{dir}"))).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    fn assert_restores_to(&self, url: &str, revision: i64) {
        let dir = self.path(&format!("restored-{:x}", rand::random::<u32>()));
        let printed = self.run(&format!("snapshot restore {url} --data-dir {dir}"));
        assert!(
            printed.contains(&format!("the data of revision {revision}.")),
            "{printed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clean_stop_completes_the_archive_and_wiped_cluster_cannot_overwrite_it() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    east.start(&format!("--archive={url}")).await;
    east.wait_until_archived(1).await;
    let last_revision = east.write_keys("real/", 20).await;
    east.stop().await;
    env.assert_restores_to(&url, last_revision);

    // The wiped cluster is first behind the archive, and then ahead of it with other data.
    east.cluster.wipe(0);
    east.start_with_archive_flags(NO_FLAGS).await;
    let verify = east.with_endpoints(&format!("archive verify {url}"));
    env.assert_fails(&verify, &["restore it from this archive"]);
    let higher_revision = east.write_keys("heartbeat/", 60).await;
    env.assert_fails(&verify, &["keep this archive"]);

    // With `--archive` set again, the cluster accepts writes but leaves the archive unchanged.
    east.run(&format!("compact {higher_revision}"));
    east.restart_with_archive_flags(&format!("--archive={url}"))
        .await;
    east.wait_for_status_problem("belongs to another cluster")
        .await;
    east.write_keys("served/", 1).await;
    env.assert_restores_to(&url, last_revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_data_when_the_primary_continues_from_an_older_disk() {
    // Whether the standby sees the primary before the compaction, and the keys that the primary
    // writes until then. Each letter is one put, from revision 3 on. The compaction keeps only the
    // last put of each key, so the cases differ in what a full backup reveals about the conflict.
    for (connects_before_compaction, keys) in [
        // No record of the revisions 3 and 4 remains, and the compacted revision 5 could have
        // deleted `lost/`. The keys prove nothing, but the standby saw the conflict earlier.
        (true, "xxxx"),
        // `x` and `y` remain at the revisions 3 and 4, where the standby has other keys.
        (false, "xyz"),
        // No record of the revisions 3 and 4 remains, but `lost/` is missing, and no deletion after
        // revision 4 can have been compacted away.
        (false, "xxx"),
        // Compacted deletions could explain that `lost/` is missing, but `x` and `y` conflict.
        (false, "xyzzz"),
    ] {
        let env = TestEnvironment::without_s3();
        let mut east = env.prepare_site("east", NODES_PER_SITE);
        let mut west = env.prepare_site("west", NODES_PER_SITE);
        east.start(NO_FLAGS).await;
        west.start(&format!("--standby-of={}", east.endpoints()))
            .await;
        west.wait_for_standby_state("following", east.write_keys("shared/", 1).await)
            .await;

        // The standby copies the revisions 3 and 4, which the primary then loses and reuses.
        east.copy_data_dir_to(&env.path("copy")).await;
        let last_revision = east.write_keys("lost/", 2).await;
        west.wait_for_standby_state("following", last_revision)
            .await;
        let expected_keys = west.keys_at(last_revision).await;
        west.kill();

        east.replace_data_dir_with(&env.path("copy")).await;
        east.start(NO_FLAGS).await;
        for key in keys.chars() {
            east.run(&format!("put {key} 1"));
        }
        if connects_before_compaction {
            west.start(NO_FLAGS).await;
            west.wait_for_status_problem("another history").await;
            west.kill();
        }

        // This is the current revision: the disk was copied at revision 2, and each put adds one.
        east.run(&format!("compact {}", 2 + keys.len()));
        west.start(NO_FLAGS).await;
        west.wait_for_status_problem("another history").await;
        west.wait_for_status("the same revision", |copies| {
            copies
                .standby
                .as_ref()
                .is_some_and(|standby| standby.revision == last_revision)
        })
        .await;
        assert_eq!(west.keys_at(last_revision).await, expected_keys, "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_rollback_branches_the_timeline_at_the_copied_revision() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    east.start(&format!("--archive={url}")).await;
    east.wait_until_archived(east.write_keys("shared/", 1).await)
        .await;
    east.copy_data_dir_to(&env.path("copy")).await;
    east.wait_until_archived(east.write_keys("lost/", 3).await)
        .await;

    east.replace_data_dir_with(&env.path("copy")).await;
    east.start_with_archive_flags(NO_FLAGS).await;
    let last_revision = east.write_keys("new/", 6).await;
    east.restart_with_archive_flags(&format!("--archive={url}"))
        .await;
    east.wait_until_archived(last_revision).await;
    // The lost revisions were used again, so the skip also discards the history.
    assert!(east.write_keys("later/", 1).await > SkipTarget::FALLBACK_REVISIONS);
    env.assert_fails(&east.with_endpoints("get new/0 --rev 3"), &["compacted"]);

    let list = env.run(&format!("archive list {url}"));
    assert!(list.contains("from revision 2 of timeline 1"), "{list}");
    env.assert_fails(
        &east.with_endpoints(&format!("revert lost/ --prefix --to 4 --from {url} --yes")),
        &["diverged after revision 2"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn practice_restore_timeline_is_used_only_when_selected() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    let mut practice = env.prepare_site("practice", NODES_PER_SITE);
    let flags = format!("--archive={url} --archive-retention=16s");
    east.start(&flags).await;
    east.run("put db production");
    east.wait_until_archived(2).await;

    // The practice cluster writes timeline 2 to the archive in which `east` writes timeline 1.
    env.run(&format!(
        "snapshot restore {url} --skip-revisions=false --data-dir {}",
        practice.cluster.members[0].data_dir.display()
    ));
    practice.start(&flags).await;
    practice.run("put db practice");
    practice.wait_until_archived(3).await;

    east.wait_for_status_problem("Another lineage has continued in the archive, in timeline 2")
        .await;
    env.assert_fails(
        &format!("snapshot restore {url} --data-dir {}", env.path("new")),
        &["timelines 1 and 2", "--timeline"],
    );
    env.assert_fails(
        &format!("archive verify {url} --against-cluster=false"),
        &["--timeline"],
    );
    assert!(
        env.run(&format!("archive list {url}"))
            .contains("restored from revision 2 of timeline 1")
    );

    // Both timelines now get a revision 3. By default, `revert` reads the cluster's own timeline.
    east.run("put db mistake");
    east.run("put other thing");
    east.wait_until_archived(4).await;
    east.run("del db");
    east.run(&format!("revert db --to 3 --from {url} --yes"));
    assert_eq!(east.run("get db --print-value-only"), "mistake\n");
    east.run(&format!("revert db --to 3 --from {url} --timeline 2 --yes"));
    assert_eq!(east.run("get db --print-value-only"), "practice\n");

    // Without the directory of timeline 2, a restore no longer needs `--timeline`. The deletion and
    // the two reverts were the revisions 5 to 7.
    practice.kill();
    std::fs::remove_dir_all(env.path("archive/0002")).unwrap();
    east.wait_until_archived(7).await;
    env.assert_restores_to(&url, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_archive_is_reported_as_behind() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    east.start(&format!("--archive={url}")).await;
    east.wait_until_archived(east.write_keys("first/", 1).await)
        .await;

    let verify = east.with_endpoints(&format!("archive verify {url} --max-lag"));
    let verify_with_max_lag =
        |max_lag: &str| verify.replace("--max-lag", &format!("--max-lag {max_lag}"));
    // The newest point of an idle cluster may have any age.
    env.run(&verify_with_max_lag("1ms"));

    // The cluster stops archiving, so the archive falls behind.
    east.restart_with_archive_flags(NO_FLAGS).await;
    let last_revision = east.write_keys("later/", 20).await;
    env.run(&verify_with_max_lag("1h"));
    let behind_messages = ["the archive is behind", "ends at revision 2,"];
    env.assert_fails(&verify_with_max_lag("1ms"), &behind_messages);

    let now = kv_process::time::utc(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    env.assert_fails(
        &east.with_endpoints(&format!(
            "revert later/ --prefix --to {now} --from {url} --yes"
        )),
        &["the archive reaches only revision 2 "],
    );
    env.assert_warns(
        &format!(
            "snapshot restore {url} --to {now} --data-dir {}",
            env.path("new")
        ),
        "before the requested time",
    );

    // Now the cluster no longer knows when the first missing write was made.
    east.run(&format!("compact {last_revision}"));
    east.run("put newest 1");
    east.run(&format!("compact {}", last_revision + 1));
    env.assert_fails(&verify_with_max_lag("2s"), &behind_messages);

    east.restart_with_archive_flags(&format!("--archive={url}"))
        .await;
    east.wait_until_archived(last_revision + 1).await;
    east.write_keys("busy/", 1).await;
    env.run(&verify_with_max_lag("1h"));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_an_archive_is_known_to_lack_are_reported() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    east.start(&format!("--archive={url}")).await;
    east.wait_until_archived(east.write_keys("first/", 1).await)
        .await;
    east.destroy();

    let restore_into = |dir: &str| format!("snapshot restore {url} --data-dir {}", env.path(dir));
    let verify = format!("archive verify {url} --against-cluster=false");
    let data_dir = east.cluster.members[0].data_dir.display();
    env.run(&format!("snapshot restore {url} --data-dir {data_dir}"));
    east.start(NO_FLAGS).await;
    east.wait_until_archived(east.write_keys("later/", 1).await)
        .await;
    east.kill();

    // The restored cluster has written timeline 2. Each step below deletes more of the archive.
    std::fs::remove_dir_all(env.path("archive/0002/backup")).unwrap();
    let no_backup = "timeline 2 follows timeline 1, but has no full backup yet";
    env.assert_fails(&verify, &[no_backup]);
    env.assert_warns(&restore_into("without-backup"), no_backup);
    env.run(&format!("{verify} --timeline 1"));

    std::fs::remove_dir_all(env.path("archive/0002")).unwrap();
    // The fence of a forced promotion. Messages show cluster ID 10 in hexadecimal, as `a`.
    let fence = r#"{"forced":{"cluster_id":10,"revision":1000000000000}}"#;
    std::fs::write(env.path("archive/0001/successor"), fence).unwrap();
    for line in [&verify, &restore_into("replaced")] {
        env.assert_warns(line, "cluster a was promoted by force");
    }

    std::fs::remove_dir_all(env.path("archive/0001/log")).unwrap();
    let missing_segments = "the newest segments of timeline 1 are missing";
    env.assert_fails(&verify, &[missing_segments]);
    env.assert_warns(&restore_into("without-segments"), missing_segments);
    env.assert_warns(&format!("archive list {url}"), missing_segments);
}

#[test]
fn empty_encryption_key_list_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let output = quorate()
        .args(["node", "--encrypt-to", ","])
        .current_dir(&dir)
        .run();

    let printed = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && printed.contains("no key"),
        "{printed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_archive_flags_are_reported_until_set_to_none() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    let (_, key) = env.generate_key_pair("key");
    east.start(&format!("--archive={url} --encrypt-to={key}"))
        .await;
    east.wait_until_archived(east.write_keys("secret/", 1).await)
        .await;
    let has_plain_backup = || {
        env.archive_objects("backup")
            .iter()
            .any(|path| path.extension().is_some_and(|extension| extension == "db"))
    };

    east.restart_with_archive_flags(NO_FLAGS).await;
    east.wait_for_status_problem("its leader lacks --archive")
        .await;
    east.restart_with_archive_flags(&format!("--archive={url}"))
        .await;
    east.wait_for_status_problem("its leader lacks --encrypt-to")
        .await;
    assert!(!has_plain_backup());

    east.restart_with_archive_flags(&format!("--archive={url} --encrypt-to=none"))
        .await;
    eventually("a plain backup", || async {
        has_plain_backup().then_some(()).ok_or(String::new())
    })
    .await;
    east.restart_with_archive_flags("--archive=none").await;
    // `history` is the ID of the cluster's lineage, which it keeps without an archive.
    east.wait_for_status("no archive", |copies| {
        copies.archive.is_none() && copies.history.is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_segment_triggers_a_full_backup_and_unreadable_fence_is_an_error() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    east.start(&format!("--archive={url}")).await;
    for _ in 0..3 {
        east.wait_until_archived(east.write_keys("k/", 1).await)
            .await;
    }

    let segments = env.archive_objects("log");
    std::fs::remove_file(&segments[segments.len() - 2]).unwrap();
    env.assert_fails(
        &format!("archive verify {url} --against-cluster=false"),
        &["is missing"],
    );

    let last_revision = east.write_keys("later/", 1).await;
    eventually("a new full backup", || async {
        let output = env.run_unchecked(&format!("archive verify {url} --against-cluster=false"));
        output.status.success().then_some(()).ok_or(String::new())
    })
    .await;
    env.assert_restores_to(&url, last_revision);
    env.assert_fails(
        &format!("archive verify {url} --against-cluster=false --all"),
        &["is missing"],
    );

    // A truncated fence must be reported, not ignored.
    std::fs::write(env.path("archive/0001/successor"), "{\"forc").unwrap();
    east.wait_for_status_problem("0001/successor cannot be read")
        .await;
    env.assert_fails(
        &format!("archive verify {url} --against-cluster=false"),
        &["0001/successor cannot be read"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_copies_a_deletion_that_is_larger_than_an_entry_of_the_log() {
    const KEY_BYTES: usize = 8_000;
    const TOTAL_KEY_BYTES: usize = 34 << 20;
    const PUTS_PER_TXN: usize = 128;
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    let mut west = env.prepare_site("west", NODES_PER_SITE);
    east.start(NO_FLAGS).await;

    for batch in 0..TOTAL_KEY_BYTES / KEY_BYTES / PUTS_PER_TXN {
        let puts = (0..PUTS_PER_TXN).map(|number| {
            let key = format!("{:x<KEY_BYTES$}", format!("big/{batch}/{number}/"));
            RequestOp {
                request: Some(Request::RequestPut(put_request(key, ""))),
            }
        });
        east.client
            .txn(TxnRequest {
                success: puts.collect(),
                ..TxnRequest::default()
            })
            .await
            .unwrap();
    }

    let delete_all = DeleteRangeRequest {
        key: "big/".into(),
        range_end: "big0".into(),
        prev_kv: false,
    };
    east.client.delete_range(delete_all).await.unwrap();
    let last_revision = east.write_keys("later/", 1).await;

    west.start(&format!("--standby-of={}", east.cluster.urls().join(",")))
        .await;
    west.wait_for_standby_state("following", last_revision)
        .await;
    assert_eq!(
        west.keys_at(last_revision).await,
        east.keys_at(last_revision).await
    );
    let kv_hash = |site: &Site<'_>| {
        site.run(&format!("endpoint hashkv --rev {last_revision}"))
            .split(", ")
            .nth(1)
            .map(str::to_owned)
    };
    assert_eq!(kv_hash(&west).unwrap(), kv_hash(&east).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_keeps_its_data_when_the_primary_is_wiped() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", NODES_PER_SITE);
    let mut west = env.prepare_site("west", NODES_PER_SITE);
    east.start(NO_FLAGS).await;
    let last_revision = east.write_keys("real/", 20).await;
    let expected_keys = east.keys_at(last_revision).await;
    west.start(&format!("--standby-of={}", east.cluster.urls().join(",")))
        .await;
    west.wait_for_standby_state("following", last_revision)
        .await;

    // While the standby is down, the emptied primary passes its revision and compacts. By revisions
    // alone, the standby would seem merely to have fallen behind.
    west.kill();
    east.destroy();
    east.start(NO_FLAGS).await;
    let higher_revision = east.write_keys("heartbeat/", 60).await;
    east.run(&format!("compact {higher_revision}"));

    west.start(NO_FLAGS).await;
    west.wait_for_status_problem("the source has another history")
        .await;
    let promoted = env.run_unchecked(&west.with_endpoints("standby promote --force --yes"));
    assert!(
        String::from_utf8_lossy(&promoted.stderr)
            .contains("It could not copy any more writes: the source has another history"),
        "{promoted:?}"
    );
    let current_revision = 0;
    assert_eq!(west.keys_at(current_revision).await, expected_keys);
    // The forced promotion replaces the emptied primary, which must not remain a second primary.
    // `diverged` is the state of a cluster that was replaced by force.
    let min_revision = 0;
    east.wait_for_standby_state("diverged", min_revision).await;
}

/// The short form of `scripts/chaos/failover`. A switchover is a planned promotion of the standby.
#[test]
fn a_switchover_and_a_forced_promotion_under_load_lose_nothing_that_was_copied() {
    let need = quorate_needs::Need {
        what: "Python",
        how_to_get: "install the Debian package python3",
    };
    let has_python = need.is_met(
        std::process::Command::new("python3")
            .arg("-V")
            .output()
            .is_ok(),
    );
    let Some(minio) = super::minio_binary().filter(|_| has_python) else {
        return;
    };

    let out = tempfile::tempdir().unwrap();
    let output = std::process::Command::new(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/scripts/chaos/failover"
    ))
    .env("QUORATE_BINARY", quorate_path())
    .env("MINIO", minio)
    .args([
        "--nodes",
        "1",
        "--drills",
        "switchover,force",
        "--rounds",
        "2",
        "--seed",
        "1",
        "--out",
    ])
    .arg(out.path())
    .run();

    let printed = output.text();
    assert!(
        output.status.success() && printed.contains("PASSED"),
        "{printed}"
    );
}

//! Disaster recovery through the command line. `tests/sim/src/sites` covers many more orders of
//! events.

use kv_proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest, request_op::Request};
use quorate_harness::{DEADLINE, Execute, eventually, put_request, quorate, quorate_path};

use super::{Site, World};

impl Site<'_> {
    pub(super) async fn stop(&mut self) {
        for node in &mut self.cluster.nodes {
            assert!(node.terminate(DEADLINE).await.success());
        }
    }

    /// Kills the nodes, and starts them with other flags for the archive.
    pub(super) async fn restart_with(&mut self, flags: &str) {
        self.kill();
        self.start_with(flags).await;
    }

    pub(super) async fn start_with(&mut self, flags: &str) {
        for node in &mut self.cluster.nodes {
            node.program().arguments.retain(|flag| {
                !flag.starts_with("--archive=") && !flag.starts_with("--encrypt-to=")
            });
        }
        self.start(flags).await;
    }

    /// Copies the disk of a single node, and starts it again.
    pub(super) async fn copy_disk(&mut self, to: &str) {
        self.stop().await;
        let mut copy = std::process::Command::new("cp");
        copy.arg("-a")
            .arg(&self.cluster.members[0].data_dir)
            .arg(to);
        assert!(copy.status().unwrap().success());
        self.start("").await;
    }

    /// Stops a single node, and puts such a copy back.
    pub(super) async fn put_disk_back(&mut self, from: &str) {
        self.stop().await;
        let dir = &self.cluster.members[0].data_dir;
        std::fs::remove_dir_all(dir).unwrap();
        std::fs::rename(from, dir).unwrap();
    }

    pub(super) async fn warns(&self, words: &str) {
        eventually(words, || async {
            let (cluster, _) = self
                .client
                .cluster_with_copies()
                .await
                .map_err(|error| error.to_string())?;
            let has_it = cluster
                .problems
                .iter()
                .any(|problem| problem.text.contains(words));
            has_it
                .then_some(())
                .ok_or(format!("{:?}", cluster.problems))
        })
        .await;
    }
}

impl World {
    /// The names in a folder of the first timeline of a `file://` archive.
    fn objects(&self, folder: &str) -> Vec<std::path::PathBuf> {
        let entries = std::fs::read_dir(self.path(&format!("archive/0001/{folder}"))).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.sort();
        paths
    }

    fn restores(&self, url: &str, revision: i64) {
        let dir = self.path(&format!("restored-{:x}", rand::random::<u32>()));
        let said = self.run(&format!("snapshot restore {url} --data-dir {dir}"));
        assert!(
            said.contains(&format!("the data of revision {revision}.")),
            "{said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_stop_completes_the_archive_and_empty_disks_keep_off_it() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    east.start(&format!("--archive={url}")).await;
    east.has_archived(1).await;
    let last = east.write("real/", 20).await;
    east.stop().await;
    world.restores(&url, last);

    east.cluster.wipe(0);
    east.start_with("").await;
    let verify = east.line(&format!("archive verify {url} --against-cluster"));
    world.fails(&verify, &["restore it from this archive"]);
    let passed = east.write("heartbeat/", 60).await;
    world.fails(&verify, &["keep this archive"]);
    east.run(&format!("compact {passed}"));
    east.restart_with(&format!("--archive={url}")).await;
    east.warns("belongs to another cluster").await;
    east.write("served/", 1).await;
    world.restores(&url, last);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_data_when_the_primary_continues_from_an_older_disk() {
    // Whether the standby sees the primary before the compaction, and the keys that the primary
    // writes until then.
    for (has_seen_it, keys) in [
        (true, "xxxx"),
        (false, "xyz"),
        (false, "xxx"),
        (false, "xyzzz"),
    ] {
        let world = World::without_s3();
        let mut east = world.site("east", 1);
        let mut west = world.site("west", 1);
        east.start("").await;
        west.start(&format!("--standby-of={}", east.endpoints()))
            .await;
        west.is_standby("following", east.write("shared/", 1).await)
            .await;
        east.copy_disk(&world.path("copy")).await;
        let last = east.write("lost/", 2).await;
        west.is_standby("following", last).await;
        let kept = west.keys_at(last).await;
        west.kill();
        east.put_disk_back(&world.path("copy")).await;
        east.start("").await;
        for key in keys.chars() {
            east.run(&format!("put {key} 1"));
        }
        if has_seen_it {
            west.start("").await;
            west.warns("another history").await;
            west.kill();
        }
        east.run(&format!("compact {}", 2 + keys.len()));
        west.start("").await;
        west.warns("another history").await;
        west.reports("the same revision", |copies| {
            copies
                .standby
                .as_ref()
                .is_some_and(|standby| standby.revision == last)
        })
        .await;
        assert_eq!(west.keys_at(last).await, kept, "{keys}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_disk_leaves_the_archived_history_where_the_copy_was_made() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    east.start(&format!("--archive={url}")).await;
    east.has_archived(east.write("shared/", 1).await).await;
    east.copy_disk(&world.path("copy")).await;
    east.has_archived(east.write("lost/", 3).await).await;
    east.put_disk_back(&world.path("copy")).await;
    east.start_with("").await;
    let last = east.write("new/", 6).await;
    east.restart_with(&format!("--archive={url}")).await;
    east.has_archived(last).await;
    let list = world.run(&format!("archive list {url}"));
    assert!(list.contains("from revision 2 of timeline 1"), "{list}");
    world.fails(
        &east.line(&format!("revert lost/ --prefix --to 4 --from {url} --yes")),
        &["diverged after revision 2"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_for_practice_is_read_only_if_it_is_named() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let mut practice = world.site("practice", 1);
    let flags = format!("--archive={url} --archive-retention=16s");
    east.start(&flags).await;
    east.run("put db production");
    east.has_archived(2).await;
    world.run(&format!(
        "snapshot restore {url} --data-dir {}",
        practice.cluster.members[0].data_dir.display()
    ));
    practice.start(&flags).await;
    practice.run("put db practice");
    practice.has_archived(3).await;
    east.warns("Another lineage has continued in the archive, in timeline 2")
        .await;
    world.fails(
        &format!("snapshot restore {url} --data-dir {}", world.path("new")),
        &["timelines 1 and 2", "--timeline"],
    );
    world.fails(&format!("archive verify {url}"), &["--timeline"]);
    assert!(
        world
            .run(&format!("archive list {url}"))
            .contains("restored from revision 2 of timeline 1")
    );

    east.run("put db mistake");
    east.run("put other thing");
    east.has_archived(4).await;
    east.run("del db");
    east.run(&format!("revert db --to 3 --from {url} --yes"));
    assert_eq!(east.run("get db --print-value-only"), "mistake\n");
    east.run(&format!("revert db --to 3 --from {url} --timeline 2 --yes"));
    assert_eq!(east.run("get db --print-value-only"), "practice\n");

    practice.kill();
    std::fs::remove_dir_all(world.path("archive/0002")).unwrap();
    east.has_archived(7).await;
    world.restores(&url, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_has_stopped_does_not_pass_for_current() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    east.start(&format!("--archive={url}")).await;
    east.has_archived(east.write("first/", 1).await).await;
    let verify = east.line(&format!("archive verify {url} --against-cluster --max-lag"));
    let verify = |max_lag: &str| verify.replace("--max-lag", &format!("--max-lag {max_lag}"));
    // The newest point of an idle cluster may have any age.
    world.run(&verify("1ms"));

    east.restart_with("").await;
    let last = east.write("later/", 20).await;
    world.run(&verify("1h"));
    let behind = ["the archive is behind", "ends at revision 2,"];
    world.fails(&verify("1ms"), &behind);
    let now = kv_process::time::utc(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64);
    world.fails(
        &east.line(&format!(
            "revert later/ --prefix --to {now} --from {url} --yes"
        )),
        &["the archive reaches only revision 2 "],
    );
    world.warns(
        &format!(
            "snapshot restore {url} --to {now} --data-dir {}",
            world.path("new")
        ),
        "before the requested time",
    );

    // Now the cluster no longer knows when the first missing write was made.
    east.run(&format!("compact {last}"));
    east.run("put newest 1");
    east.run(&format!("compact {}", last + 1));
    world.fails(&verify("2s"), &behind);
    east.restart_with(&format!("--archive={url}")).await;
    east.has_archived(last + 1).await;
    east.write("busy/", 1).await;
    world.run(&verify("1h"));
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_that_an_archive_is_known_to_lack_are_reported() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    east.start(&format!("--archive={url}")).await;
    east.has_archived(east.write("first/", 1).await).await;
    east.destroy();
    let restore = |dir: &str| format!("snapshot restore {url} --data-dir {}", world.path(dir));
    let verify = format!("archive verify {url}");
    let data_dir = east.cluster.members[0].data_dir.display();
    world.run(&format!("snapshot restore {url} --data-dir {data_dir}"));
    east.start("").await;
    east.has_archived(east.write("later/", 1).await).await;
    east.kill();

    std::fs::remove_dir_all(world.path("archive/0002/backup")).unwrap();
    let no_backup = "timeline 2 follows timeline 1, but has no full backup yet";
    world.fails(&verify, &[no_backup]);
    world.warns(&restore("without-backup"), no_backup);
    world.run(&format!("{verify} --timeline 1"));

    std::fs::remove_dir_all(world.path("archive/0002")).unwrap();
    let forced = r#"{"forced":{"cluster_id":10,"revision":1000000000000}}"#;
    std::fs::write(world.path("archive/0001/successor"), forced).unwrap();
    for line in [&verify, &restore("replaced")] {
        world.warns(line, "cluster a was promoted by force");
    }

    std::fs::remove_dir_all(world.path("archive/0001/log")).unwrap();
    let lost_end = "the newest segments of timeline 1 are missing";
    world.fails(&verify, &[lost_end]);
    world.warns(&restore("without-segments"), lost_end);
    world.warns(&format!("archive list {url}"), lost_end);
}

#[test]
fn a_list_of_unset_keys_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let output = quorate()
        .args(["node", "--encrypt-to", ","])
        .current_dir(&dir)
        .run();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("no key"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_without_the_flags_refuses_until_they_are_turned_off() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    let (_, key) = world.keys("key");
    east.start(&format!("--archive={url} --encrypt-to={key}"))
        .await;
    east.has_archived(east.write("secret/", 1).await).await;
    let has_plain_backup = || {
        world
            .objects("backup")
            .iter()
            .any(|path| path.extension().is_some_and(|ending| ending == "db"))
    };

    east.restart_with("").await;
    east.warns("its leader lacks --archive").await;
    east.restart_with(&format!("--archive={url}")).await;
    east.warns("its leader lacks --encrypt-to").await;
    assert!(!has_plain_backup());

    east.restart_with(&format!("--archive={url} --encrypt-to=none"))
        .await;
    eventually("a plain backup", || async {
        has_plain_backup().then_some(()).ok_or(String::new())
    })
    .await;
    east.restart_with("--archive=none").await;
    east.reports("no archive", |copies| {
        copies.archive.is_none() && copies.history.is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lost_objects_are_healed_and_an_unreadable_fence_is_an_error() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut east = world.site("east", 1);
    east.start(&format!("--archive={url}")).await;
    for _ in 0..3 {
        east.has_archived(east.write("k/", 1).await).await;
    }
    let segments = world.objects("log");
    std::fs::remove_file(&segments[segments.len() - 2]).unwrap();
    world.fails(&format!("archive verify {url}"), &["is missing"]);
    let last = east.write("later/", 1).await;
    let is_healed = || async {
        world
            .output(&format!("archive verify {url}"))
            .status
            .success()
            .then_some(())
            .ok_or(String::new())
    };
    eventually("a new full backup", is_healed).await;
    world.restores(&url, last);
    world.fails(&format!("archive verify {url} --all"), &["is missing"]);

    std::fs::write(world.path("archive/0001/successor"), "{\"forc").unwrap();
    east.warns("0001/successor cannot be read").await;
    world.fails(
        &format!("archive verify {url}"),
        &["0001/successor cannot be read"],
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_copies_a_deletion_that_is_larger_than_an_entry_of_the_log() {
    const KEY_BYTES: usize = 8_000;
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    for batch in 0..(34 << 20) / KEY_BYTES / 128 {
        let op = |number| {
            let key = format!("{:x<KEY_BYTES$}", format!("big/{batch}/{number}/"));
            RequestOp {
                request: Some(Request::RequestPut(put_request(key, ""))),
            }
        };
        east.client
            .txn(TxnRequest {
                success: (0..128).map(op).collect(),
                ..TxnRequest::default()
            })
            .await
            .unwrap();
    }
    let all = DeleteRangeRequest {
        key: "big/".into(),
        range_end: "big0".into(),
        prev_kv: false,
    };
    east.client.delete_range(all).await.unwrap();
    let last = east.write("later/", 1).await;
    west.start(&format!("--standby-of={}", east.cluster.urls().join(",")))
        .await;
    west.is_standby("following", last).await;
    assert_eq!(west.keys_at(last).await, east.keys_at(last).await);
    let hash = |site: &Site<'_>| {
        site.run(&format!("endpoint hashkv --rev {last}"))
            .split(", ")
            .nth(1)
            .map(str::to_owned)
    };
    assert_eq!(hash(&west).unwrap(), hash(&east).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_data_from_a_primary_with_empty_disks() {
    let world = World::without_s3();
    let mut east = world.site("east", 1);
    let mut west = world.site("west", 1);
    east.start("").await;
    let last = east.write("real/", 20).await;
    let real = east.keys_at(last).await;
    west.start(&format!("--standby-of={}", east.cluster.urls().join(",")))
        .await;
    west.is_standby("following", last).await;
    west.kill();
    east.destroy();
    east.start("").await;
    let passed = east.write("heartbeat/", 60).await;
    east.run(&format!("compact {passed}"));
    west.start("").await;
    west.warns("the source has another history").await;
    let promoted = world.output(&west.line("standby promote --force --yes"));
    assert!(
        String::from_utf8_lossy(&promoted.stderr)
            .contains("It could not copy any more writes: the source has another history"),
        "{promoted:?}"
    );
    assert_eq!(west.keys_at(0).await, real);
    east.is_standby("diverged", 0).await;
}

/// The short form of `scripts/chaos/failover`.
#[test]
fn a_switchover_and_a_forced_promotion_under_load_lose_nothing_that_was_copied() {
    let need = quorate_needs::Need {
        what: "Python",
        cure: "install the Debian package python3",
    };
    let has_python = need.is_met(
        std::process::Command::new("python3")
            .arg("-V")
            .output()
            .is_ok(),
    );
    let Some(minio) = super::minio().filter(|_| has_python) else {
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
    let said = output.text();
    assert!(output.status.success() && said.contains("PASSED"), "{said}");
}

//! The archive's protection against empty clusters, compactions and practice restores.

use std::fs;

use quorate_harness::{Execute, eventually, put_eventually, quorate};

use super::{Site, World, standby_safety::overtake_and_compact};

impl World {
    /// Makes all requests to the `file://` archive fail, by putting a link to itself in its place.
    fn break_archive(&self) {
        fs::rename(self.path("archive"), self.path("unreachable")).unwrap();
        std::os::unix::fs::symlink("archive", self.path("archive")).unwrap();
    }

    fn repair_archive(&self) {
        // Replace the link atomically, because a missing directory is an empty archive.
        std::os::unix::fs::symlink("unreachable", self.path("link")).unwrap();
        fs::rename(self.path("link"), self.path("archive")).unwrap();
    }
}

impl Site<'_> {
    /// The command that restores the archive into the directory of the first node.
    fn restore_command(&self) -> String {
        let dir = self.cluster.members[0].data_dir.display();
        format!(
            "snapshot restore {} --data-dir {dir}",
            self.world.url("archive")
        )
    }

    /// Archives one key, and kills the nodes.
    async fn archive_a_key(&mut self, flags: &str) {
        self.start(&format!("--archive={} {flags}", self.world.url("archive")))
            .await;
        self.has_archived(self.write("real/", 1).await).await;
        self.kill();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_serves_only_after_its_archive_is_restored() {
    let world = World::without_s3();
    let mut site = world.site("n", 1);
    site.archive_a_key("").await;

    site.cluster.wipe(0);
    world.break_archive();
    site.start("").await;
    site.warns("until it can read its archive").await;
    world.repair_archive();
    site.cluster.nodes[0]
        .until_logged("its archive has data")
        .await;
    let status = world.output(&site.line("status --check"));
    assert!(
        !status.status.success() && status.text().contains("Reads and writes are rejected"),
        "{status:?}"
    );
    let read = site.line("get real/0 --consistency s --command-timeout 500ms");
    assert!(!quorate().args(read.split(' ')).run().status.success());

    site.destroy();
    world.run(&site.restore_command());
    site.start("").await;
    assert_eq!(site.keys_at(0).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_serves_once_it_can_read_its_archive() {
    let world = World::without_s3();
    let mut site = world.site("n", 1);
    fs::create_dir(world.path("archive")).unwrap();
    world.break_archive();
    site.start(&format!("--archive={}", world.url("archive")))
        .await;
    site.warns("until it can read its archive").await;
    let write = site.line("put a 1 --command-timeout 2s");
    eventually("a refusal that names the cause", || async {
        let refused = quorate().args(write.split(' ')).run();
        assert!(!refused.status.success());
        let error = refused.stderr_text();
        error
            .contains("make the archive readable")
            .then_some(())
            .ok_or(error)
    })
    .await;

    world.repair_archive();
    site.has_archived(site.write("a", 1).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_rollback_begins_a_new_timeline() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut site = world.site("n", 1);
    site.start(&format!("--archive={url}")).await;
    site.has_archived(site.write("shared/", 1).await).await;
    site.copy_disk(&world.path("older")).await;
    let last = site.write("lost/", 3).await;
    site.has_archived(last).await;

    site.put_disk_back(&world.path("older")).await;
    site.start_with("--archive=none").await;
    overtake_and_compact(&site, last).await;
    // After a crash, replaying the log could bring the compacted revisions back.
    site.stop().await;
    site.start_with(&format!("--archive={url}")).await;
    site.has_archived(site.write("new/", 1).await).await;

    let list = world.run(&format!("archive list {url}"));
    assert!(list.contains("from revision 2 of timeline 1"), "{list}");
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revisions_outlast_an_outage_and_a_restart() {
    let world = World::without_s3();
    let mut site = world.site("n", 1);
    site.archive_a_key("").await;

    world.break_archive();
    site.start("").await;
    let overwritten = site.write("hot/", 3).await;
    let last = site.write("hot/", 3).await;
    site.run(&format!("compact {last}"));
    world.fails(
        &site.line(&format!("get hot/0 --rev {overwritten}")),
        &["compacted"],
    );
    let checkpoint = site.cluster.members[0]
        .data_dir
        .join("revisions.unarchived");
    eventually("a checkpoint", || async {
        fs::metadata(&checkpoint).map_err(|error| error.to_string())
    })
    .await;

    site.kill();
    world.repair_archive();
    site.start("").await;
    site.has_archived(last).await;
    site.run(&format!(
        "archive verify {} --all --against-cluster",
        world.url("archive")
    ));
    site.destroy();
    world.run(&format!("{} --to {overwritten}", site.restore_command()));
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revisions_are_given_up_before_the_quota_is_full() {
    let world = World::without_s3();
    let mut site = world.site("n", 1);
    site.archive_a_key("--quota-backend-bytes=4000000").await;

    world.break_archive();
    site.start("").await;
    let value = "x".repeat(400_000);
    for _ in 0..12 {
        let revision = put_eventually(&site.client, "large", &value).await;
        site.run(&format!("compact {revision}"));
    }
    site.cluster.nodes[0]
        .until_logged("the archive may lack: the quota")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_practice_restore_while_production_is_down_is_no_default_and_fences_nothing() {
    let world = World::without_s3();
    let mut production = world.site("production", 1);
    let mut practice = world.site("practice", 1);
    production.archive_a_key("").await;

    // As many revisions as a forced promotion skips.
    world.run(&format!(
        "{} --bump-revision 1000000000000",
        practice.restore_command()
    ));
    practice.archive_a_key("").await;
    practice.cluster.wipe(0);

    world.fails(
        &practice.restore_command(),
        &["timelines 1 and 2", "--timeline"],
    );
    let restored = world.run(&format!("{} --timeline 1", practice.restore_command()));
    assert!(restored.contains("the data of revision 2."), "{restored}");

    production.start("").await;
    production
        .has_archived(production.write("later/", 1).await)
        .await;
    assert!(!fs::exists(world.path("archive/0001/successor")).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_on_the_same_servers_becomes_the_default() {
    let world = World::without_s3();
    let mut site = world.site("n", 1);
    site.archive_a_key("").await;
    site.cluster.wipe(0);
    world.run(&site.restore_command());
    site.start("").await;
    site.has_archived(site.write("later/", 1).await).await;

    site.destroy();
    world.warns(&site.restore_command(), "timeline 2 is the latest");
}

#[test]
fn only_local_times_need_a_readable_time_zone() {
    let world = World::without_s3();
    for (time, is_local) in [
        ("2026-03-01 14:30", true),
        ("14:30", true),
        ("yesterday 14:30 UTC", true),
        ("2026-03-01 14:30 UTC", false),
        ("10 minutes ago", false),
    ] {
        let output = quorate()
            .args(["snapshot", "restore", &world.url("archive"), "--to", time])
            .args(["--data-dir", &world.path("restored")])
            .env("TZ", "Europe/Berln")
            .run();
        assert_eq!(
            output.text().contains("Europe/Berln"),
            is_local,
            "{output:?}"
        );
    }
}

//! The archive's protection against empty clusters, compactions and practice restores.
//!
//! A `Site` is one cluster with a client. A *practice restore* creates a second cluster from the
//! archive, and must not fence production.

use std::fs;

use quorate_harness::{Execute, eventually, put_eventually, quorate};

use super::{Site, TestEnvironment, standby_safety::write_past_and_compact};

const NODE_COUNT: usize = 1;
const NO_FLAGS: &str = "";
const CURRENT_REVISION: i64 = 0;

impl TestEnvironment {
    /// Makes all requests to the `file://` archive fail, as the loss of its mount does.
    pub(super) fn break_archive(&self) {
        fs::rename(self.path("archive"), self.path("unmounted")).unwrap();
    }

    pub(super) fn repair_archive(&self) {
        fs::rename(self.path("unmounted"), self.path("archive")).unwrap();
    }
}

impl Site<'_> {
    /// The command that restores the archive into the directory of the first node.
    fn restore_command(&self) -> String {
        let dir = self.cluster.members[0].data_dir.display();
        format!(
            "snapshot restore {} --data-dir {dir}",
            self.env.url("archive")
        )
    }

    /// Archives one key, and kills the nodes.
    async fn archive_key_and_kill(&mut self, flags: &str) {
        self.start(&format!("--archive={} {flags}", self.env.url("archive")))
            .await;
        self.wait_until_archived(self.write_keys("real/", 1).await)
            .await;
        self.kill();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_serves_only_after_its_archive_is_restored() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.archive_key_and_kill(NO_FLAGS).await;

    site.cluster.wipe(0);
    env.break_archive();
    site.start(NO_FLAGS).await;
    site.wait_for_status_problem("until it can read its archive")
        .await;
    env.repair_archive();
    site.cluster.nodes[0]
        .wait_until_logged("its archive has data")
        .await;

    let status = env.run_unchecked(&site.with_endpoints("status --check"));
    assert!(
        !status.status.success() && status.text().contains("Reads and writes are rejected"),
        "{status:?}"
    );
    let read = site.with_endpoints("get real/0 --consistency s --command-timeout 500ms");
    assert!(!quorate().args(read.split(' ')).run().status.success());

    site.destroy();
    env.run(&site.restore_command());
    site.start(NO_FLAGS).await;
    assert_eq!(site.keys_at(CURRENT_REVISION).await.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_cluster_serves_once_it_can_read_its_archive() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    env.break_archive();
    site.start(&format!("--archive={}", env.url("archive")))
        .await;
    site.wait_for_status_problem("until it can read its archive")
        .await;

    let write = site.with_endpoints("put a 1 --command-timeout 2s");
    eventually("a refusal that names the cause", || async {
        let output = quorate().args(write.split(' ')).run();
        assert!(!output.status.success());
        let error = output.stderr_text();
        error
            .contains("make the archive readable")
            .then_some(())
            .ok_or(error)
    })
    .await;

    env.repair_archive();
    site.wait_until_archived(site.write_keys("a", 1).await)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vanished_archive_is_reported_and_nothing_is_written_in_its_place() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.start(&format!("--archive={}", env.url("archive")))
        .await;
    site.wait_until_archived(site.write_keys("real/", 1).await)
        .await;
    site.cluster.nodes[0]
        .wait_until_logged("has a timeline in its archive")
        .await;

    env.break_archive();
    site.wait_for_status_problem("does not exist").await;
    // The revisions are all in the archive, so only the leader knows that uploads have stopped.
    fs::rename(env.path("unmounted"), env.path("elsewhere")).unwrap();
    let verify = site.with_endpoints(&format!(
        "archive verify {} --max-lag 1ms",
        env.url("elsewhere")
    ));
    eventually("a failed verification", || async {
        let error = env.run_unchecked(&verify).stderr_text();
        error
            .contains("error: uploads to")
            .then_some(())
            .ok_or(error)
    })
    .await;
    fs::rename(env.path("elsewhere"), env.path("unmounted")).unwrap();
    assert!(!fs::exists(env.path("archive")).unwrap());

    // The archive's directory may be the mount point itself, which is empty without the mount.
    fs::create_dir(env.path("archive")).unwrap();
    site.write_keys("running/", 1).await;
    site.wait_for_status_problem("has vanished").await;
    site.kill();
    site.start(NO_FLAGS).await;
    let last_revision = site.write_keys("restarted/", 1).await;
    site.wait_for_status_problem("has vanished").await;

    // This fails unless the mount point is empty.
    env.repair_archive();
    site.wait_until_archived(last_revision).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_a_quorum_is_backed_up_only_on_request() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", 3);
    site.start(NO_FLAGS).await;
    let leader = site.cluster.agreed_leader().await;
    let [first_follower, second_follower] = [1, 2].map(|offset| (leader + offset) % 3);
    let urls = site.cluster.urls();
    let file = env.path("backup.db");
    let save = |endpoints: &str, flags: &[&str]| {
        let mut command = quorate();
        command.args([
            "snapshot",
            "save",
            &file,
            "--command-timeout=2s",
            "--endpoints",
            endpoints,
        ]);
        command.args(flags).run()
    };

    site.write_keys("first/", 1).await;
    site.cluster.nodes[first_follower].kill();
    save(&format!("{},{}", urls[first_follower], urls[leader]), &[]).assert_success();
    let earlier_backup = fs::read(&file).unwrap();

    site.write_keys("second/", 1).await;
    site.cluster.nodes[second_follower].kill();
    let refused = save(&urls[leader], &[]);
    assert!(
        !refused.status.success() && refused.stderr_text().contains("--allow-stale"),
        "{refused:?}"
    );
    assert!(fs::read(&file).unwrap() == earlier_backup);

    let endpoints = format!("{},{}", urls[first_follower], urls[leader]);
    save(&endpoints, &["--allow-stale"]).assert_success();
    assert!(fs::read(&file).unwrap() != earlier_backup);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_at_a_url_is_encrypted_to_the_keys_of_the_cluster() {
    let env = TestEnvironment::without_s3();
    let (identity, public_key) = env.generate_key_pair("identity");
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.start(&format!(
        "--archive={} --encrypt-to={public_key}",
        env.url("archive")
    ))
    .await;
    site.write_keys("secret/", 1).await;
    site.cluster.nodes[0]
        .wait_until_logged("has a timeline in its archive")
        .await;

    let url = env.url("monday.db");
    site.run(&format!("snapshot save {url}"));
    assert!(
        fs::read(env.path("monday.db"))
            .unwrap()
            .starts_with(b"age-encryption.org/")
    );
    let restore = format!("snapshot restore {url} --data-dir {}", env.path("new"));
    env.assert_fails(&restore, &["encrypted"]);
    env.run(&format!("{restore} --identity {identity}"));
    env.run(&format!("snapshot status {url} --identity {identity}"));

    // A standby that lacks --encrypt-to must not expose the same data, whatever it follows.
    let sources = [
        site.endpoints(),
        format!("{} --standby-identity={identity}", env.url("archive")),
    ];
    let revision = site.write_keys("later/", 1).await;
    for (name, source) in ["west", "south"].into_iter().zip(sources) {
        let backup_dir = env.path(&format!("{name}-backups"));
        fs::create_dir(&backup_dir).unwrap();
        let mut standby = env.prepare_site(name, NODE_COUNT);
        let flags = format!("--standby-of={source} --backup-dir={backup_dir}");
        standby.start(&flags).await;
        standby.wait_for_standby_state("following", revision).await;

        let save = format!("snapshot save {} --allow-stale", env.url("plain.db"));
        env.assert_fails(&standby.with_endpoints(&save), &["--encrypt-to"]);
        assert!(!fs::exists(env.path("plain.db")).unwrap());
        assert_eq!(fs::read_dir(&backup_dir).unwrap().count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_rollback_begins_a_new_timeline() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.start(&format!("--archive={url}")).await;
    site.wait_until_archived(site.write_keys("shared/", 1).await)
        .await;
    site.copy_data_dir_to(&env.path("older")).await;
    let last_revision = site.write_keys("lost/", 3).await;
    site.wait_until_archived(last_revision).await;

    site.replace_data_dir_with(&env.path("older")).await;
    // `start` adds to the earlier flags, whereas this replaces the earlier `--archive`.
    site.start_with_archive_flags("--archive=none").await;
    write_past_and_compact(&site, last_revision).await;
    // After a crash, replaying the log could bring the compacted revisions back.
    site.stop().await;
    site.start_with_archive_flags(&format!("--archive={url}"))
        .await;
    site.wait_until_archived(site.write_keys("new/", 1).await)
        .await;

    let list = env.run(&format!("archive list {url}"));
    assert!(list.contains("from revision 2 of timeline 1"), "{list}");
}

#[tokio::test(flavor = "multi_thread")]
async fn compacted_revisions_are_archived_after_an_outage_and_a_restart() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.archive_key_and_kill(NO_FLAGS).await;

    env.break_archive();
    site.start(NO_FLAGS).await;
    let overwritten_revision = site.write_keys("hot/", 3).await;
    let last_revision = site.write_keys("hot/", 3).await;
    site.run(&format!("compact {last_revision}"));
    env.assert_fails(
        &site.with_endpoints(&format!("get hot/0 --rev {overwritten_revision}")),
        &["compacted"],
    );

    // Clients can no longer read the compacted revisions, but the node keeps them for the archive,
    // even if it stops or crashes right after a compaction.
    site.stop().await;
    site.start(NO_FLAGS).await;
    let last_revision = site.write_keys("hot/", 3).await;
    site.run(&format!("compact {last_revision}"));
    // A backup waits until the store has written the compaction, which the log would otherwise
    // merely repeat after the crash.
    site.run(&format!("snapshot save {}", env.path("backup.db")));
    site.kill();

    env.repair_archive();
    site.start(NO_FLAGS).await;
    site.wait_until_archived(last_revision).await;
    site.run(&format!("archive verify {} --all", env.url("archive")));

    // The archive has even the revision that was compacted during the outage.
    site.destroy();
    env.run(&format!(
        "{} --to {overwritten_revision}",
        site.restore_command()
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn unarchived_revisions_are_dropped_before_the_quota_is_full() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.archive_key_and_kill("--quota-backend-bytes=4000000")
        .await;

    env.break_archive();
    site.start(NO_FLAGS).await;
    // All versions of this value together exceed the quota, so the node cannot keep them until the
    // archive is back.
    let value = "x".repeat(400_000);
    for _ in 0..12 {
        let revision = put_eventually(&site.client, "large", &value).await;
        site.run(&format!("compact {revision}"));
    }
    site.cluster.nodes[0]
        .wait_until_logged("the archive may lack: the quota")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn practice_restore_neither_becomes_the_default_nor_fences_production() {
    let env = TestEnvironment::without_s3();
    let mut production = env.prepare_site("production", NODE_COUNT);
    let mut practice = env.prepare_site("practice", NODE_COUNT);
    production.archive_key_and_kill(NO_FLAGS).await;

    // Skip as many revisions as a forced promotion does, so that the restore looks like one.
    env.run(&format!(
        "{} --bump-revision 1000000000000",
        practice.restore_command()
    ));
    practice.archive_key_and_kill(NO_FLAGS).await;
    practice.cluster.wipe(0);

    env.assert_fails(
        &practice.restore_command(),
        &["timelines 1 and 2", "--timeline"],
    );
    let restored = env.run(&format!("{} --timeline 1", practice.restore_command()));
    assert!(restored.contains("the data of revision 2."), "{restored}");

    production.start(NO_FLAGS).await;
    production
        .wait_until_archived(production.write_keys("later/", 1).await)
        .await;
    // This file would fence the cluster that writes timeline 1.
    assert!(!fs::exists(env.path("archive/0001/successor")).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_on_the_same_servers_becomes_the_default() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("n", NODE_COUNT);
    site.archive_key_and_kill(NO_FLAGS).await;

    site.cluster.wipe(0);
    env.run(&site.restore_command());
    site.start(NO_FLAGS).await;
    site.wait_until_archived(site.write_keys("later/", 1).await)
        .await;

    site.destroy();
    env.assert_warns(&site.restore_command(), "timeline 2 is the latest");
}

#[test]
fn only_local_times_need_a_readable_time_zone() {
    let env = TestEnvironment::without_s3();
    for (time, is_local) in [
        ("2026-03-01 14:30", true),
        ("14:30", true),
        ("yesterday 14:30 UTC", true),
        ("2026-03-01 14:30 UTC", false),
        ("10 minutes ago", false),
    ] {
        let output = quorate()
            .args(["snapshot", "restore", &env.url("archive"), "--to", time])
            .args(["--data-dir", &env.path("restored")])
            .env("TZ", "Europe/Berln")
            .run();
        assert_eq!(
            output.text().contains("Europe/Berln"),
            is_local,
            "{output:?}"
        );
    }
}

//! No revision is issued twice, after any sequence of restores, recoveries, forced promotions and
//! rollbacks of disks.

use kv_process::child::Signal;
use quorate_harness::{DEADLINE, Execute, Process, quorate};

use super::{Site, TestEnvironment};

const ONE_NODE: usize = 1;
const NO_NEW_FLAGS: &str = "";
/// Lua's JSON encoder rounds the integers from here on.
const EXACT_INTEGER_MAX: i64 = 10_i64.pow(14);

/// Runs a command without the client's flags, which `TestEnvironment::run` appends.
fn run(line: &str) -> String {
    quorate().args(line.split(' ')).run().assert_success()
}

impl Site<'_> {
    /// Replaces the data of all members, each in a restore of its own, and starts them.
    async fn restore(&mut self, source_and_flags: &str) {
        self.destroy();
        for member in &self.cluster.members {
            let dir = member.data_dir.display();
            self.env.run(&format!(
                "snapshot restore {source_and_flags} --data-dir {dir}"
            ));
        }
        self.start(NO_NEW_FLAGS).await;
        self.cluster.ready().await;
    }

    /// Takes and releases a lock, and returns its fencing token.
    fn fencing_token(&self) -> i64 {
        let lock = self.with_endpoints("lock job");
        let printed = run(&format!("{lock} -- printenv ETCD_LOCK_REV"));
        printed.trim().parse().unwrap()
    }

    fn watch_from(&self, revision: i64) -> Process {
        let line = self.with_endpoints(&format!("watch key/ --prefix --rev {revision}"));
        let name = format!("watch-{revision}");
        Process::start(&name, self.env.dir.path(), line.split(' '))
    }

    /// Checks that a client which has seen `revision` can neither watch on from it nor read it.
    async fn assert_rejects(&self, revision: i64) {
        assert_ends_as_compacted(self.watch_from(revision + 1)).await;
        let get = self.with_endpoints(&format!("get key/ --prefix --rev {revision}"));
        self.env.assert_fails(&get, &["compacted"]);
    }
}

async fn assert_ends_as_compacted(mut watch: Process) {
    assert!(!watch.wait_for_exit(DEADLINE).await.success());
    assert!(watch.log().contains("compacted"), "{}", watch.log());
}

/// Runs `recover` on one of three members, and starts the result. Returns the report.
fn recover(site: &mut Site<'_>, survivor: usize) -> String {
    let dir = site.cluster.members[survivor].data_dir.display();
    let old = site.env.path("old");
    std::fs::rename(dir.to_string(), &old).unwrap();

    let [first, second] = [1, 2].map(|offset| (survivor + offset) % 3 + 1);
    let report = run(&format!(
        "recover {old} --lost east{first},east{second} --into {dir} --yes"
    ));
    site.cluster.nodes[survivor].start_or_restart();
    report
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_ends_running_watches_raises_tokens_and_keeps_the_history() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", 3);
    site.start(NO_NEW_FLAGS).await;
    let kept = site.write_keys("key/kept", 2).await;
    let kept_keys = site.keys_at(kept).await;
    site.cluster.hashes().await;
    site.cluster.nodes[0].terminate(DEADLINE).await;

    let watch = site.watch_from(1);
    let lost = site.write_keys("key/lost", 3).await;
    watch.wait_until_logged("key/lost2").await;
    let old_token = site.fencing_token();
    site.cluster.nodes[1..].iter_mut().for_each(Process::kill);
    recover(&mut site, 0);

    let first_new = site.write_keys("key/new", 1).await;
    assert!((old_token + 1..EXACT_INTEGER_MAX).contains(&first_new));
    assert_ends_as_compacted(watch).await;
    site.assert_rejects(lost).await;
    assert!(site.fencing_token() > old_token);
    let revert = site.with_endpoints(&format!("revert key/ --prefix --to {lost} --yes"));
    env.assert_fails(&revert, &[&format!("revision {lost} was skipped")]);

    // Clients that have seen no lost write continue, as do those of the new cluster.
    for start in [1, kept + 1, first_new - 1, first_new] {
        site.watch_from(start).wait_until_logged("key/new0").await;
    }
    assert_eq!(site.keys_at(kept).await, kept_keys);
    site.run(&format!("undo {first_new} --yes"));
    site.run(&format!("undo {kept} --yes"));
    assert_eq!(site.keys_at(0).await, kept_keys[..1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn recovery_compacts_a_history_whose_end_other_members_may_have_replaced() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", 3);
    site.start(NO_NEW_FLAGS).await;
    let committed = site.write_keys("key/", 1).await;

    // The leader logs a write that it cannot commit.
    let leader = site.cluster.agreed_leader().await;
    for follower in (0..3).filter(|index| *index != leader) {
        site.cluster.nodes[follower].signal(Signal::STOP);
    }
    let leader_client = site.cluster.client_of([leader]);
    let unconfirmed = quorate_harness::put(&leader_client, "key/doubtful", "1").await;
    assert!(unconfirmed.is_err());
    site.kill();

    let report = recover(&mut site, leader);
    assert!(report.contains("Not kept: the history"), "{report}");
    // The manual takes the last common revision from this line, so it must exclude that write.
    let applied = report.lines().find(|line| line.contains("applied up to"));
    let (_, revision) = applied.unwrap().rsplit_once(' ').unwrap();
    assert!(revision.parse::<i64>().unwrap() <= committed, "{report}");

    site.write_keys("key/new", 1).await;
    site.assert_rejects(committed + 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_restore_of_one_backup_continues_above_the_one_before() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", 3);
    site.start(NO_NEW_FLAGS).await;
    let kept = site.write_keys("key/kept", 1).await;
    let kept_keys = site.keys_at(kept).await;
    site.cluster.hashes().await;
    let backup = env.path("backup.db");
    site.run(&format!("snapshot save {backup}"));

    for _restore in 0..2 {
        let lost = site.write_keys("key/lost", 2).await;
        let old_token = site.fencing_token();
        site.restore(&backup).await;

        assert!(site.fencing_token() > old_token);
        site.assert_rejects(lost).await;
        assert_eq!(site.keys_at(kept).await, kept_keys);
        let hashes = site.cluster.hashes().await;
        assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    }

    let status = site.run("status");
    assert!(!status.contains("never-compacted"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forced_promotion_passes_and_fences_a_recovered_primary() {
    let env = TestEnvironment::without_s3();
    let mut east = env.prepare_site("east", 3);
    let mut west = env.prepare_site("west", ONE_NODE);
    east.start(NO_NEW_FLAGS).await;
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    west.wait_for_standby_state("following", east.write_keys("key/", 1).await)
        .await;
    east.cluster.hashes().await;
    east.kill();

    recover(&mut east, 0);
    let lost = east.write_keys("key/lost", 1).await;
    west.wait_for_status_problem("another history").await;

    let printed = west.run("standby promote --force --yes");
    assert!(printed.starts_with("Promoted by force"), "{printed}");
    assert!((lost + 1..EXACT_INTEGER_MAX).contains(&west.fencing_token()));
    west.assert_rejects(lost).await;
    east.wait_for_standby_state("diverged", 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_cluster_with_rolled_back_disks_skips_and_keeps_the_shared_history() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", ONE_NODE);
    site.start(&format!("--archive={}", env.url("archive")))
        .await;
    let kept = site.write_keys("key/kept", 2).await;
    let kept_keys = site.keys_at(kept).await;
    site.wait_until_archived(kept).await;
    site.kill();
    site.start("--quota-backend-bytes=1").await;
    site.cluster.nodes[0]
        .wait_until_logged("out of space")
        .await;
    site.copy_data_dir_to(&env.path("older")).await;

    site.kill();
    site.cluster.nodes[0].program().arguments.pop();
    site.start(NO_NEW_FLAGS).await;
    let lost = site.write_keys("key/lost", 3).await;
    site.wait_until_archived(lost).await;

    site.replace_data_dir_with(&env.path("older")).await;
    site.start("--quota-backend-bytes=1").await;
    site.wait_until_archived(lost + 1).await;
    site.assert_rejects(lost).await;
    assert_eq!(site.keys_at(kept).await, kept_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_write_after_a_rollback_of_all_disks_passes_the_archived_revisions() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", ONE_NODE);
    site.start(&format!("--archive={}", env.url("archive")))
        .await;
    site.wait_until_archived(site.write_keys("key/kept", 1).await)
        .await;
    site.copy_data_dir_to(&env.path("older")).await;
    let lost = site.write_keys("key/lost", 3).await;
    site.wait_until_archived(lost).await;

    site.replace_data_dir_with(&env.path("older")).await;
    site.start(NO_NEW_FLAGS).await;
    assert!(site.write_keys("key/new", 1).await > lost);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_that_is_open_during_the_skip_after_a_rollback_ends_as_compacted() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", ONE_NODE);
    site.start(&format!("--archive={}", env.url("archive")))
        .await;
    let kept = site.write_keys("key/kept", 1).await;
    site.wait_until_archived(kept).await;
    site.copy_data_dir_to(&env.path("older")).await;
    let lost = site.write_keys("key/lost", 3).await;
    site.wait_until_archived(lost).await;

    // Without its archive, the cluster does not notice the rollback.
    site.replace_data_dir_with(&env.path("older")).await;
    env.break_archive();
    site.start(NO_NEW_FLAGS).await;
    let watch = site.watch_from(kept);
    watch.wait_until_logged("key/kept").await;
    site.write_keys("key/reused", 1).await;
    watch.wait_until_logged("key/reused").await;

    env.repair_archive();
    assert_ends_as_compacted(watch).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn archives_and_standbys_carry_a_skip_that_no_write_has_followed() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut east = env.prepare_site("east", ONE_NODE);
    east.start(&format!("--archive={url}")).await;
    let kept = east.write_keys("key/kept", 1).await;
    let kept_keys = east.keys_at(kept).await;
    // The archive cannot restore anything before its first backup.
    east.wait_until_archived(kept).await;
    let lost = east.write_keys("key/lost", 2).await;
    east.wait_until_archived(lost).await;

    east.restore(&format!("{url} --to {kept}")).await;
    let skipped_to = east.client.standby().await.unwrap().revision;
    east.wait_until_archived(skipped_to).await;
    let mut west = env.prepare_site("west", ONE_NODE);
    west.start(&format!("--standby-of={}", east.endpoints()))
        .await;
    west.wait_for_standby_state("following", skipped_to).await;

    let restore = format!("snapshot restore {url} --data-dir {}", env.path("copy"));
    assert!(
        env.run(&restore)
            .contains(&format!("revision {skipped_to}."))
    );

    let lost_again = east.write_keys("key/again", 2).await;
    east.wait_until_archived(lost_again).await;
    west.wait_for_standby_state("following", lost_again).await;
    west.kill();

    east.restore(&format!("{url} --to {skipped_to}")).await;
    assert_eq!(east.keys_at(0).await, kept_keys);
    assert!(east.write_keys("key/new", 1).await > lost_again);
    east.assert_rejects(lost).await;
    east.assert_rejects(lost_again).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_printed_restore_of_a_salvage_skips_even_beyond_the_quota() {
    let env = TestEnvironment::without_s3();
    let mut site = env.prepare_site("east", ONE_NODE);
    site.start(NO_NEW_FLAGS).await;
    let kept = site.write_keys("key/kept", 1).await;
    site.cluster.nodes[0].terminate(DEADLINE).await;
    let dir = site.cluster.members[0].data_dir.display().to_string();
    let report = run(&format!("salvage {dir} --to {}", env.path("salvaged.db")));
    let (_, printed) = report.split_once("To use it: quorate ").unwrap();

    site.cluster.wipe(0);
    env.run(&printed.trim().replace("NEW-DIR", &dir));
    site.start("--quota-backend-bytes=1").await;
    site.cluster.nodes[0]
        .wait_until_logged("ready for clients")
        .await;

    assert_eq!(site.keys_at(0).await.len(), 1);
    site.assert_rejects(kept + 1).await;
}

//! Prefix quotas and their usage are the same in every copy of a cluster. A `Site` is one cluster.

use super::{Site, TestEnvironment};

const ONE_NODE: usize = 1;
const NO_NEW_FLAGS: &str = "";

/// The prefix, its size and size limit, its keys and key limit, and its rejected writes. Two writes
/// of `app/1` and one of `app/2` remain after the compaction, with 126 bytes each.
const EXPECTED_QUOTA_LIST: &str = "app/, 378, 1024, 2, 2, 0\n";

fn assert_quota_enforced(site: &Site<'_>) {
    assert_eq!(site.run("quota list -w simple"), EXPECTED_QUOTA_LIST);
    let put = site.with_endpoints("put app/3 v");
    site.env.assert_fails(&put, &["prefix quota exceeded"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_survive_a_restart_restores_and_a_promotion() {
    let env = TestEnvironment::without_s3();
    let archive = env.url("archive");
    let mut primary = env.prepare_site("primary", ONE_NODE);
    primary.start(&format!("--archive={archive}")).await;
    primary.run("quota set app/ --keys 1");
    primary.run("put app/1 a");
    primary.run("put app/1 b");
    let revision = primary.write_keys("other", 1).await;
    primary.wait_until_archived(revision).await;
    primary.run(&format!("compact {revision}"));

    // The standby gets the quota with its full backup, and the new limits as a change.
    let mut standby = env.prepare_site("standby", ONE_NODE);
    let source = format!("--standby-of={}", primary.endpoints());
    standby.start(&source).await;
    standby.wait_for_standby_state("following", revision).await;
    primary.run("quota set app/ --bytes 1KiB --keys 2");
    primary.run("put app/1 c");
    primary.run("put app/2 a");
    let revision = primary.write_keys("other", 1).await;
    primary.wait_until_archived(revision).await;

    primary.restart_leader().await;
    assert_quota_enforced(&primary);

    let backup = env.path("backup.db");
    primary.run(&format!("snapshot save {backup}"));
    for (name, source) in [("from-backup", backup), ("from-archive", archive)] {
        let mut restored = env.prepare_site(name, ONE_NODE);
        let dir = restored.cluster.members[0].data_dir.display();
        env.run(&format!("snapshot restore {source} --data-dir {dir}"));
        restored.start(NO_NEW_FLAGS).await;
        assert_quota_enforced(&restored);
    }

    standby.wait_for_standby_state("following", revision).await;
    standby.run("standby promote");
    assert_quota_enforced(&standby);
}

//! Continuous archiving: point-in-time restores, gaps, corruption and encryption.
//!
//! A site is a test cluster. A gap is a range of revisions that were compacted before they were
//! archived.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use quorate_harness::eventually;
use serde_json::Value;

use super::TestEnvironment;

const CURRENT_REVISION: i64 = 0;
const NO_NEW_FLAGS: &str = "";
const ONE_NODE: usize = 1;
const GROUP_AND_OTHER_PERMISSIONS: u32 = 0o077;

fn list_timelines(env: &TestEnvironment, url: &str) -> Vec<Value> {
    let listed: Value =
        serde_json::from_str(&env.run(&format!("archive list {url} -w json"))).unwrap();
    listed["timelines"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn destroyed_cluster_is_restored_to_a_point_in_time() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("archive");
    let (identity, public_key) = env.generate_key_pair("identity");
    let mut site = env.prepare_site("n", 3);
    site.start(&format!("--archive={url} --encrypt-to={public_key}"))
        .await;

    site.wait_until_archived(site.write_keys("app/a", 5).await)
        .await;
    site.run("role add reader");
    site.run("put held 1 --ttl 1h");
    site.restart_leader().await;

    // This is the state to restore. It includes a role, a lease, and writes from both before and
    // after the leader's restart.
    let target_revision = site.write_keys("app/b", 5).await;
    let expected_keys = site.keys_at(target_revision).await;
    let history = site.run("history app/ --prefix -w json");
    let target_time =
        serde_json::from_str::<Value>(&history).unwrap()["revisions"][0]["time"].clone();
    let target_time = target_time.as_str().unwrap();

    // After the compaction, only the archive has the deleted keys.
    site.run("del app/ --prefix");
    site.run("role delete reader");
    let last_revision = site.write_keys("other", 1).await;
    site.wait_until_archived(last_revision).await;
    site.run(&format!("compact {last_revision}"));
    site.run(&format!(
        "revert app/b --prefix --to {target_time} --from {url} --identity {identity} --yes"
    ));
    // The five keys below `app/b` are back, beside `held` and `other0`.
    assert_eq!(site.keys_at(CURRENT_REVISION).await.len(), 5 + 2);
    site.wait_until_archived(last_revision + 1).await;

    // A single backup must not be saved to the URL of an archive.
    for url in [url.clone(), format!("{url}/")] {
        env.assert_fails(
            &site.with_endpoints(&format!("snapshot save {url}")),
            &["is an archive"],
        );
    }

    let verified = site.run(&format!("archive verify {url} --identity {identity}"));
    assert!(
        verified.contains("the same hash as the cluster"),
        "{verified}"
    );

    let mut other = env.prepare_site("other", ONE_NODE);
    other.start(NO_NEW_FLAGS).await;
    // The unrelated cluster is first behind the archive's last revision, and then ahead of it.
    for (key_count, message) in [(1, "the cluster has revision"), (20, "the cluster differs")] {
        other.write_keys("other", key_count).await;
        let verify = format!("archive verify {url} --identity {identity}");
        env.assert_fails(
            &other.with_endpoints(&verify),
            &[message, "timeline 1 belongs to cluster"],
        );
    }
    other.destroy();

    // A cluster that starts empty after the loss of its disks must not continue the archive.
    site.destroy();
    site.start(NO_NEW_FLAGS).await;
    site.wait_for_status("a refusal of the empty cluster", |copies| {
        copies
            .archive
            .as_ref()
            .and_then(|archive| archive.error.as_ref())
            .is_some_and(|error| error.contains("another cluster"))
    })
    .await;

    // Restore every member to the time before the deletion.
    site.destroy();
    let restore = format!("snapshot restore {url} --to {target_time} --data-dir");
    env.assert_fails(
        &format!("{restore} {}", env.path("n1")),
        &["encrypted", "--identity"],
    );
    for member in &site.cluster.members {
        let dir = &member.data_dir;
        env.run(&format!(
            "{restore} {} --identity {identity} --skip-revisions=false",
            dir.display()
        ));
    }

    site.start(NO_NEW_FLAGS).await;
    assert_eq!(site.keys_at(CURRENT_REVISION).await, expected_keys);
    assert_eq!(site.run("history app/ --prefix -w json"), history);
    assert_eq!(site.run("role list"), "reader\n");
    assert!(site.run("lease list").starts_with("found 1 leases"));

    // The restored cluster archives to a second timeline, which becomes the default. The first
    // still ends with the revision of the `revert`.
    site.wait_until_archived(site.write_keys("later", 1).await)
        .await;
    let listed = list_timelines(&env, &url);
    // For each timeline: whether it is the default, and its last revision. A span is a range of
    // revisions without a gap.
    let ends: Vec<_> = listed
        .iter()
        .map(|timeline| {
            (
                timeline["is_default"] == true,
                timeline["spans"][0]["last"]["revision"].as_i64(),
            )
        })
        .collect();
    assert_eq!(
        ends,
        [
            (false, Some(last_revision + 1)),
            (true, Some(target_revision + 1))
        ]
    );

    // The bumped revision must exceed `last_revision + 1`, the highest of any timeline.
    for (bump, is_too_small) in [
        (last_revision + 1 - target_revision, true),
        (last_revision + 2 - target_revision, false),
    ] {
        let dir = env.path(&format!("bumped-{bump}"));
        let output = env.run_unchecked(&format!(
            "{restore} {dir} --identity {identity} --bump-revision {bump}"
        ));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        assert_eq!(
            stderr.contains("a larger --bump-revision"),
            is_too_small,
            "{stderr}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_archive_blocks_no_write_and_reports_its_gap() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("archive");
    let mut site = env.prepare_site("n", ONE_NODE);
    site.start(&format!("--archive={url}")).await;
    site.wait_until_archived(site.write_keys("a", 3).await)
        .await;
    env.assert_fails(
        "archive list s3://other/archive",
        &["answers NoSuchBucket: The specified bucket"],
    );

    env.set_s3_paused(true);
    site.write_keys("b", 3).await;
    site.wait_for_status("a lag", |copies| {
        copies
            .archive
            .as_ref()
            .is_some_and(|archive| archive.lag_ms > 2_000)
    })
    .await;
    // These revisions cannot be uploaded, and a physical compaction waits only briefly for the
    // archive before it deletes them. This causes the gap.
    let lost_revision = site.write_keys("c", 3).await;
    let last_revision = site.write_keys("d", 3).await;
    site.run(&format!("compact --physical {last_revision}"));

    env.set_s3_paused(false);
    site.wait_for_status("the gap", |copies| {
        copies
            .archive
            .as_ref()
            .is_some_and(|archive| archive.gap.is_some())
    })
    .await;
    site.wait_until_archived(site.write_keys("e", 1).await)
        .await;
    let expected_keys = site.keys_at(CURRENT_REVISION).await;
    assert!(
        site.run("status")
            .contains(&format!("Archive: {url} has revision"))
    );

    site.destroy();
    assert!(
        env.run(&format!("archive list {url}"))
            .contains("with gaps")
    );
    env.assert_fails(
        &format!("archive verify {url} --against-cluster=false"),
        &["the archive has a gap"],
    );
    env.assert_warns(
        &format!("archive verify {url} --against-cluster=false --allow-gaps"),
        "the archive has a gap",
    );

    // A revision in the gap cannot be restored, but the latest one can.
    let restore = format!("snapshot restore {url} --data-dir {}", env.path("n1"));
    env.assert_fails(
        &format!("{restore} --to {lost_revision}"),
        &["compacted before", "the last point that can be reached"],
    );
    env.run(&restore);
    site.start(NO_NEW_FLAGS).await;
    assert_eq!(site.keys_at(CURRENT_REVISION).await, expected_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_archive_error_names_the_file_and_last_restorable_point() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let mut site = env.prepare_site("n", ONE_NODE);
    site.start(&format!("--archive={url}")).await;
    site.wait_until_archived(1).await;
    for key in ["a", "b", "c"] {
        site.wait_until_archived(site.write_keys(key, 1).await)
            .await;
    }
    site.destroy();

    // Only the owner may access the timeline, although others can list the archive.
    assert_eq!(
        fs::metadata(env.path("archive/0001"))
            .unwrap()
            .permissions()
            .mode()
            & GROUP_AND_OTHER_PERMISSIONS,
        0
    );

    let sorted_files = |dir: &str| {
        let entries = fs::read_dir(env.path(dir)).unwrap();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    };
    let restore = format!("snapshot restore {url} --data-dir {}", env.path("restored"));
    // The segment before the last one has revision 3.
    let segment = sorted_files("archive/0001/log")
        .into_iter()
        .rev()
        .nth(1)
        .unwrap();
    let backup = sorted_files("archive/0001/backup").remove(0);

    for (file, hint) in [
        (&segment, "the last point that can be reached is revision 2"),
        (&backup, "no earlier full backup"),
    ] {
        let bytes = fs::read(file).unwrap();
        let name = file.file_name().unwrap().to_str().unwrap();
        let mut altered = bytes.clone();
        altered[bytes.len() / 2] ^= 1;
        for (damaged_contents, reason) in [
            (Some(&altered[..]), "is altered"),
            (Some(&bytes[..bytes.len() - 1]), "is truncated"),
            (None, "is missing"),
        ] {
            match damaged_contents {
                Some(contents) => fs::write(file, contents).unwrap(),
                None => fs::remove_file(file).unwrap(),
            }

            env.assert_fails(&restore, &[name, reason, hint]);
            env.assert_fails(
                &format!("archive verify {url} --against-cluster=false"),
                &[name, reason],
            );
            // The failed restore leaves only a marker file, which keeps a node from starting there.
            let marker = PathBuf::from(env.path("restored/restore.quorate.part"));
            assert_eq!(sorted_files("restored"), [marker]);
        }
        fs::write(file, bytes).unwrap();
    }

    fs::remove_file(segment).unwrap();
    env.run(&format!("{restore} --to 2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotated_encryption_key_restores_the_latest_revision() {
    let env = TestEnvironment::without_s3();
    let url = env.url("archive");
    let (_, old_public_key) = env.generate_key_pair("old");
    let (identity, new_public_key) = env.generate_key_pair("new");
    let mut site = env.prepare_site("n", ONE_NODE);
    site.start(&format!("--archive={url} --encrypt-to={old_public_key}"))
        .await;
    site.wait_until_archived(site.write_keys("a", 1).await)
        .await;

    site.kill();
    // Remove the `--encrypt-to` flag with the old key.
    site.cluster.nodes[0].program().arguments.pop();
    site.start(&format!("--encrypt-to={new_public_key}")).await;
    site.wait_until_archived(site.write_keys("b", 1).await)
        .await;
    let expected_keys = site.keys_at(CURRENT_REVISION).await;
    eventually("a second full backup", || async {
        let listed = list_timelines(&env, &url);
        (listed[0]["spans"][0]["backups"] == 2)
            .then_some(())
            .ok_or(format!("{listed:?}"))
    })
    .await;

    site.destroy();
    env.run(&format!(
        "snapshot restore {url} --data-dir {} --identity {identity}",
        env.path("n1")
    ));
    site.start(NO_NEW_FLAGS).await;
    assert_eq!(site.keys_at(CURRENT_REVISION).await, expected_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_support_urls_and_encryption() {
    let Some(env) = TestEnvironment::with_s3().await else {
        return;
    };

    let url = env.url("backups/one.db");
    let (identity, public_key) = env.generate_key_pair("identity");
    let (wrong_identity, _) = env.generate_key_pair("other");
    let mut site = env.prepare_site("n", ONE_NODE);
    site.start(NO_NEW_FLAGS).await;
    site.write_keys("a", 3).await;
    let expected_keys = site.keys_at(CURRENT_REVISION).await;

    env.assert_fails(
        &format!("snapshot restore {url} --data-dir {}", env.path("missing")),
        &["neither a backup nor an archive", &url],
    );

    site.run(&format!("snapshot save {url}"));
    site.run(&format!("snapshot save file://{}", env.path("local")));
    // Only the owner may access the backup.
    assert_eq!(
        fs::metadata(env.path("local"))
            .unwrap()
            .permissions()
            .mode()
            & GROUP_AND_OTHER_PERMISSIONS,
        0
    );

    site.destroy();
    env.run(&format!(
        "snapshot restore {url} --data-dir {}",
        env.path("n1")
    ));

    fs::create_dir(env.path("scheduled")).unwrap();
    site.start(&format!(
        "--backup-dir={} --backup-interval=1s --encrypt-to={public_key}",
        env.path("scheduled")
    ))
    .await;
    let scheduled_backup = eventually("a scheduled backup", || async {
        let files = fs::read_dir(env.path("scheduled")).map_err(|error| error.to_string())?;
        let mut files = files.map(|entry| entry.unwrap().path());
        let found = files.find(|file| file.extension().is_some_and(|extension| extension == "age"));
        fs::read(found.ok_or("there is none")?).map_err(|error| error.to_string())
    })
    .await;
    site.destroy();

    // Every value that `write_keys` writes begins with this text.
    assert!(!String::from_utf8_lossy(&scheduled_backup).contains("the value of"));
    fs::write(env.path("copy"), scheduled_backup).unwrap();
    let restore = format!(
        "snapshot restore {} --data-dir {}",
        env.path("copy"),
        env.path("n1")
    );
    env.assert_fails(&format!("{restore} --identity {wrong_identity}"), &["key"]);
    env.run(&format!("{restore} --identity {identity}"));
    site.start(NO_NEW_FLAGS).await;
    assert_eq!(site.keys_at(CURRENT_REVISION).await, expected_keys);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_the_first_format_is_restored() {
    let env = TestEnvironment::without_s3();
    let url = concat!(
        "file://",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/system/copies/archive-1"
    );
    let mut site = env.prepare_site("n", ONE_NODE);

    env.run(&format!(
        "snapshot restore {url} --data-dir {}",
        env.path("n1")
    ));
    site.start(NO_NEW_FLAGS).await;

    // These keys, accounts, lease and history were in the cluster that wrote the archive.
    assert_eq!(site.run("get --prefix app/"), "app/held\n3\napp/kept\n2\n");
    assert_eq!(
        (site.run("user list"), site.run("role list")),
        ("ada\n".to_owned(), "reader\n".to_owned())
    );
    assert!(site.run("lease list").starts_with("found 1 leases"));
    assert_eq!(
        site.run("history app/gone")
            .matches("from 127.0.0.1")
            .count(),
        2
    );
}

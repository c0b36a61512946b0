//! Continuous archiving: point-in-time restores, gaps, corruption and encryption.

use std::{fs, os::unix::fs::PermissionsExt, path::PathBuf};

use quorate_harness::eventually;
use serde_json::Value;

use super::World;

fn timelines(world: &World, url: &str) -> Vec<Value> {
    let listed: Value =
        serde_json::from_str(&world.run(&format!("archive list {url} -w json"))).unwrap();
    listed["timelines"].as_array().unwrap().clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destroyed_cluster_comes_back_at_a_chosen_time() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("archive");
    let (identity, public) = world.keys("identity");
    let mut site = world.site("n", 3);
    site.start(&format!("--archive={url} --encrypt-to={public}"))
        .await;
    site.has_archived(site.write("app/a", 5).await).await;
    site.run("role add reader");
    site.run("put held 1 --ttl 1h");
    site.kill_leader().await;
    let chosen = site.write("app/b", 5).await;
    let kept = site.keys_at(chosen).await;
    let history = site.run("history app/ --prefix -w json");
    let time = serde_json::from_str::<Value>(&history).unwrap()["revisions"][0]["time"].clone();
    let time = time.as_str().unwrap();

    site.run("del app/ --prefix");
    site.run("role delete reader");
    let last = site.write("other", 1).await;
    site.has_archived(last).await;
    site.run(&format!("compact {last}"));
    site.run(&format!(
        "revert app/b --prefix --to {time} --from {url} --identity {identity} --yes"
    ));
    assert_eq!(site.keys_at(0).await.len(), 5 + 2);
    site.has_archived(last + 1).await;
    for url in [url.clone(), format!("{url}/")] {
        world.fails(
            &site.line(&format!("snapshot save {url}")),
            &["is an archive"],
        );
    }
    let verified = site.run(&format!(
        "archive verify {url} --against-cluster --identity {identity}"
    ));
    assert!(
        verified.contains("the same hash as the cluster"),
        "{verified}"
    );
    let mut other = world.site("other", 1);
    other.start("").await;
    for (keys, what) in [(1, "the cluster has revision"), (20, "the cluster differs")] {
        other.write("other", keys).await;
        let verify = format!("archive verify {url} --against-cluster --identity {identity}");
        world.fails(
            &other.line(&verify),
            &[what, "timeline 1 belongs to cluster"],
        );
    }
    other.destroy();

    site.destroy();
    site.start("").await;
    site.reports("a refusal of the empty cluster", |copies| {
        copies
            .archive
            .as_ref()
            .and_then(|archive| archive.error.as_ref())
            .is_some_and(|error| error.contains("another cluster"))
    })
    .await;
    site.destroy();
    let restore = format!("snapshot restore {url} --to {time} --data-dir");
    world.fails(
        &format!("{restore} {}", world.path("n1")),
        &["encrypted", "--identity"],
    );
    for member in &site.cluster.members {
        let dir = &member.data_dir;
        world.run(&format!(
            "{restore} {} --identity {identity}",
            dir.display()
        ));
    }
    site.start("").await;
    assert_eq!(site.keys_at(0).await, kept);
    assert_eq!(site.run("history app/ --prefix -w json"), history);
    assert_eq!(site.run("role list"), "reader\n");
    assert!(site.run("lease list").starts_with("found 1 leases"));

    site.has_archived(site.write("later", 1).await).await;
    let listed = timelines(&world, &url);
    let ends: Vec<_> = listed
        .iter()
        .map(|one| {
            (
                one["is_default"] == true,
                one["spans"][0]["last"]["revision"].as_i64(),
            )
        })
        .collect();
    assert_eq!(ends, [(false, Some(last + 1)), (true, Some(chosen + 1))]);

    for (bump, is_too_small) in [(last + 1 - chosen, true), (last + 2 - chosen, false)] {
        let dir = world.path(&format!("bumped-{bump}"));
        let output = world.output(&format!(
            "{restore} {dir} --identity {identity} --bump-revision {bump}"
        ));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{said}");
        assert_eq!(
            said.contains("a larger --bump-revision"),
            is_too_small,
            "{said}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_that_hangs_stops_no_write_and_reports_its_gap() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("archive");
    let mut site = world.site("n", 1);
    site.start(&format!("--archive={url}")).await;
    site.has_archived(site.write("a", 3).await).await;
    world.fails(
        "archive list s3://other/archive",
        &["answers NoSuchBucket: The specified bucket"],
    );

    world.freeze_s3(true);
    site.write("b", 3).await;
    site.reports("a lag", |copies| {
        copies
            .archive
            .as_ref()
            .is_some_and(|archive| archive.lag_ms > 2_000)
    })
    .await;
    let lost = site.write("c", 3).await;
    let last = site.write("d", 3).await;
    site.run(&format!("compact --physical {last}"));
    world.freeze_s3(false);
    site.reports("the gap", |copies| {
        copies
            .archive
            .as_ref()
            .is_some_and(|archive| archive.gap.is_some())
    })
    .await;
    site.has_archived(site.write("e", 1).await).await;
    let kept = site.keys_at(0).await;
    assert!(
        site.run("status")
            .contains(&format!("Archive: {url} has revision"))
    );

    site.destroy();
    assert!(
        world
            .run(&format!("archive list {url}"))
            .contains("with gaps")
    );
    world.fails(&format!("archive verify {url}"), &["the archive has a gap"]);
    world.warns(
        &format!("archive verify {url} --allow-gaps"),
        "the archive has a gap",
    );
    let restore = format!("snapshot restore {url} --data-dir {}", world.path("n1"));
    world.fails(
        &format!("{restore} --to {lost}"),
        &["compacted before", "the last point that can be reached"],
    );
    world.run(&restore);
    site.start("").await;
    assert_eq!(site.keys_at(0).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_is_named_with_the_last_point_before_it() {
    let world = World::without_s3();
    let url = world.url("archive");
    let mut site = world.site("n", 1);
    site.start(&format!("--archive={url}")).await;
    site.has_archived(1).await;
    for key in ["a", "b", "c"] {
        site.has_archived(site.write(key, 1).await).await;
    }
    site.destroy();
    assert_eq!(
        fs::metadata(world.path("archive"))
            .unwrap()
            .permissions()
            .mode()
            & 0o077,
        0
    );
    let files = |folder: &str| {
        let entries = fs::read_dir(world.path(folder)).unwrap();
        let mut files: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        files.sort();
        files
    };
    let restore = format!(
        "snapshot restore {url} --data-dir {}",
        world.path("restored")
    );
    let segment = files("archive/0001/log").into_iter().rev().nth(1).unwrap();
    let backup = files("archive/0001/backup").remove(0);
    for (file, reach) in [
        (&segment, "the last point that can be reached is revision 2"),
        (&backup, "no earlier full backup"),
    ] {
        let bytes = fs::read(file).unwrap();
        let name = file.file_name().unwrap().to_str().unwrap();
        let mut altered = bytes.clone();
        altered[bytes.len() / 2] ^= 1;
        for (damaged, why) in [
            (Some(&altered[..]), "is altered"),
            (Some(&bytes[..bytes.len() - 1]), "is truncated"),
            (None, "is missing"),
        ] {
            damaged
                .map_or_else(|| fs::remove_file(file), |damaged| fs::write(file, damaged))
                .unwrap();
            world.fails(&restore, &[name, why, reach]);
            world.fails(&format!("archive verify {url}"), &[name, why]);
            // Only the mark is left that keeps a node from starting there.
            let mark = PathBuf::from(world.path("restored/restore.quorate.part"));
            assert_eq!(files("restored"), [mark]);
        }
        fs::write(file, bytes).unwrap();
    }
    fs::remove_file(segment).unwrap();
    world.run(&format!("{restore} --to 2"));
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_change_of_keys_the_new_one_restores_the_newest_point() {
    let world = World::without_s3();
    let url = world.url("archive");
    let (_, old) = world.keys("old");
    let (identity, new) = world.keys("new");
    let mut site = world.site("n", 1);
    site.start(&format!("--archive={url} --encrypt-to={old}"))
        .await;
    site.has_archived(site.write("a", 1).await).await;
    site.kill();
    site.cluster.nodes[0].program().arguments.pop();
    site.start(&format!("--encrypt-to={new}")).await;
    site.has_archived(site.write("b", 1).await).await;
    let kept = site.keys_at(0).await;
    eventually("a second full backup", || async {
        let listed = timelines(&world, &url);
        (listed[0]["spans"][0]["backups"] == 2)
            .then_some(())
            .ok_or(format!("{listed:?}"))
    })
    .await;
    site.destroy();
    world.run(&format!(
        "snapshot restore {url} --data-dir {} --identity {identity}",
        world.path("n1")
    ));
    site.start("").await;
    assert_eq!(site.keys_at(0).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_can_be_at_urls_and_encrypted() {
    let Some(world) = World::with_s3().await else {
        return;
    };
    let url = world.url("backups/one.db");
    let (identity, public) = world.keys("identity");
    let (other, _) = world.keys("other");
    let mut site = world.site("n", 1);
    site.start("").await;
    site.write("a", 3).await;
    let kept = site.keys_at(0).await;
    world.fails(
        &format!(
            "snapshot restore {url} --data-dir {}",
            world.path("missing")
        ),
        &["neither a backup nor an archive", &url],
    );
    site.run(&format!("snapshot save {url}"));
    site.run(&format!("snapshot save file://{}", world.path("local")));
    assert_eq!(
        fs::metadata(world.path("local"))
            .unwrap()
            .permissions()
            .mode()
            & 0o077,
        0
    );
    site.destroy();
    world.run(&format!(
        "snapshot restore {url} --data-dir {}",
        world.path("n1")
    ));
    fs::create_dir(world.path("scheduled")).unwrap();
    site.start(&format!(
        "--backup-dir={} --backup-interval=1s --encrypt-to={public}",
        world.path("scheduled")
    ))
    .await;
    let scheduled = eventually("a scheduled backup", || async {
        let files = fs::read_dir(world.path("scheduled")).map_err(|error| error.to_string())?;
        let mut files = files.map(|entry| entry.unwrap().path());
        let found = files.find(|file| file.extension().is_some_and(|ending| ending == "age"));
        fs::read(found.ok_or("there is none")?).map_err(|error| error.to_string())
    })
    .await;
    site.destroy();

    assert!(!String::from_utf8_lossy(&scheduled).contains("the value of"));
    fs::write(world.path("copy"), scheduled).unwrap();
    let restore = format!(
        "snapshot restore {} --data-dir {}",
        world.path("copy"),
        world.path("n1")
    );
    world.fails(&format!("{restore} --identity {other}"), &["key"]);
    world.run(&format!("{restore} --identity {identity}"));
    site.start("").await;
    assert_eq!(site.keys_at(0).await, kept);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archive_of_the_first_format_is_restored() {
    let world = World::without_s3();
    let url = concat!(
        "file://",
        env!("CARGO_MANIFEST_DIR"),
        "/tests/system/copies/archive-1"
    );
    let mut site = world.site("n", 1);
    world.run(&format!(
        "snapshot restore {url} --data-dir {}",
        world.path("n1")
    ));
    site.start("").await;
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

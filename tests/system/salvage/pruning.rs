//! `snapshot prune` keeps the last backup of data that a cluster has lost.

use std::{fs, process::Command};

use quorate_harness::{DEADLINE, Execute};

use super::Fixture;

const NO_FLAGS: &str = "";

impl Fixture {
    /// Writes a key, compacts all earlier revisions, and saves the backup `backups/NAME.db`.
    fn put_compact_and_save(&self, name: &str) {
        let put: serde_json::Value = serde_json::from_str(&self.run("put a 1 -w json")).unwrap();
        self.run(&format!("compact {} --physical", put["header"]["revision"]));
        fs::create_dir_all(self.path("backups")).unwrap();
        self.run(&format!("snapshot save backups/{name}.db"));
    }

    /// Runs `snapshot prune --keep 1` on all backups, and returns the names of the remaining files.
    /// `FILE.keep` marks a backup that was kept because no later one continues its history.
    fn prune(&self) -> Vec<String> {
        let mut backups = self.file_names("backups");
        backups.retain(|name| name.ends_with(".db"));
        self.run(&format!(
            "snapshot prune --keep 1 backups/{}",
            backups.join(" backups/")
        ));
        self.file_names("backups")
    }
}

#[tokio::test]
async fn prune_keeps_the_last_backup_before_a_rollback_or_a_wipe() {
    let fixture = Fixture::new();
    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.put_compact_and_save("1");
    node.terminate(DEADLINE).await;
    // Keep a disk image from before the second write, to roll back to.
    let mut copy = Command::new("cp");
    copy.args(["-a", "data", "image"])
        .current_dir(&fixture.dir)
        .run()
        .assert_success();

    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.put_compact_and_save("2");
    assert_eq!(fixture.prune(), ["2.db"], "a restart loses nothing");
    node.kill();

    // The rolled-back node passes the revision of the backup, and compacts it.
    let mut node = fixture.start("image", NO_FLAGS).await;
    fixture.run("put a 2");
    fixture.put_compact_and_save("3");
    fixture.put_compact_and_save("4");
    assert_eq!(fixture.prune(), ["2.db", "2.db.keep", "4.db"]);
    node.kill();

    // A node with an empty data directory stands for a wiped cluster.
    let _node = fixture.start("empty", NO_FLAGS).await;
    fixture.put_compact_and_save("5");
    fixture.put_compact_and_save("6");
    assert_eq!(
        fixture.prune(),
        ["2.db", "2.db.keep", "4.db", "4.db.keep", "6.db"]
    );
}

#[tokio::test]
async fn prune_counts_only_distinct_intact_backups() {
    let fixture = Fixture::new();
    let _node = fixture.start("data", NO_FLAGS).await;
    fixture.put_compact_and_save("1");
    fixture.put_compact_and_save("2");
    // Damage the second backup, and add a link to the first. Neither counts towards `--keep`.
    let mut corrupt = fs::read(fixture.path("backups/2.db")).unwrap();
    *corrupt.last_mut().unwrap() ^= 1;
    fs::write(fixture.path("backups/2.db"), corrupt).unwrap();
    std::os::unix::fs::symlink("1.db", fixture.path("backups/latest.db")).unwrap();

    fixture.run("snapshot prune --keep 1 backups/1.db ./backups/1.db");
    assert_eq!(fixture.prune(), ["1.db", "2.db", "latest.db"]);

    fixture.put_compact_and_save("3");
    fixture.run("snapshot prune --keep 2 backups/1.db backups/2.db backups/3.db");
    assert!(
        fixture.path("backups/1.db").exists(),
        "a damaged file does not count"
    );
    assert_eq!(fixture.prune(), ["2.db", "3.db", "latest.db"]);
}

//! Incomplete data is reported: interrupted restores, partial backups, unfinished migrations, and
//! the backups of lost data.
//!
//! `Fixture::salvage` writes the readable parts of a data directory to the backup `out.db`, and
//! `Fixture::restore` starts a node from that file.

use std::{fs, process::Command};

use kv_client::{Client, Config};
use kv_core::{Copied, KeyValue, Record, Revision, Source, StandbyChange};
use quorate_harness::{
    DEADLINE, Fault, FaultPoint, FaultyDisk, Process, eventually, reserve_ports,
};
use serde_json::Value;

use super::{EXIT_COMPLETE, EXIT_PARTIAL, Fixture, NO_FLAGS};

const SCHEDULE_FLAGS: &str = "--backup-interval 1s --backup-keep 1 --backup-dir";

impl Fixture {
    /// Prepares `quorate LINE`, in which `{dir}` stands for the fixture's directory.
    fn prepare_process(&self, name: &str, line: &str) -> Process {
        let line = line.replace("{dir}", self.dir.path().to_str().unwrap());
        Process::prepared(name, self.dir.path(), shlex::split(&line).unwrap())
    }

    /// Starts a cluster of two members: `a` in the directory `data`, and `b` in the directory `b`.
    async fn start_pair(&self) -> [Process; 2] {
        let [client, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", reserve_ports(1)));
        let members = format!("--initial-cluster a={},b={peer}", self.peer_url);
        let listen = format!("--listen-client-urls {client} --listen-peer-urls {peer}");
        let mut node_b = self.prepare_process(
            "b",
            &format!("node --name b --data-dir {{dir}}/b {listen} {members}"),
        );
        node_b.start_or_restart();
        [
            self.start("data", &format!("--name a {members}")).await,
            node_b,
        ]
    }

    async fn assert_unfinished_restore_blocks_start(&self, data_dir: &str, flags: &str) {
        let listen = format!(
            "--listen-client-urls {} --listen-peer-urls {}",
            self.client_url, self.peer_url
        );
        let _ = fs::remove_file(self.path("refused.log"));
        let mut node = self.prepare_process(
            "refused",
            &format!("node --data-dir {{dir}}/{data_dir} {listen} {flags}"),
        );

        node.start_or_restart();
        assert!(!node.wait_for_exit(DEADLINE).await.success());
        assert!(
            node.log().contains("contains an unfinished restore"),
            "{}",
            node.log()
        );
    }

    #[track_caller]
    fn assert_warns(&self, line: &str, warning: &str) {
        let output = self.run_unchecked(line);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && stderr.contains(warning),
            "{line}: {output:?}"
        );
    }

    /// The output of `snapshot status`, which must fail exactly if the backup is incomplete.
    fn backup_status(&self, backup: &str) -> Value {
        let output = self.run_unchecked(&format!("snapshot status {backup} -w json"));
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(
            output.status.success(),
            status["incomplete"].is_null(),
            "{output:?}"
        );
        status
    }

    /// The sorted names in a directory.
    pub(super) fn file_names(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).into_iter().flatten();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    async fn start_with_scheduled_backups(&self) -> Process {
        self.start(
            "data",
            &format!("{SCHEDULE_FLAGS} {}", self.path("backups").display()),
        )
        .await
    }

    /// Waits until these are the scheduled backups, given as the revisions in their file names. A
    /// second backup with the same revision has the suffix `_2`.
    async fn wait_for_backups(&self, expected: &[&str]) {
        eventually("the scheduled backups", || async {
            let names = self.file_names("backups");
            let padded_revisions = names
                .iter()
                .filter_map(|name| name.strip_suffix(".db")?.rsplit('-').next());
            let actual: Vec<&str> = padded_revisions
                .map(|revision| revision.trim_start_matches('0'))
                .collect();
            if actual == expected {
                Ok(())
            } else {
                Err(format!("{names:?}"))
            }
        })
        .await;
    }

    fn scheduled_backup_path(&self, suffix: &str) -> String {
        let names = self.file_names("backups");
        format!(
            "backups/{}",
            names.iter().find(|name| name.ends_with(suffix)).unwrap()
        )
    }
}

/// Interrupts a command that restores into the directory `new` at each of its disk operations in
/// turn, by a kill and by a full disk. Unless the directory is still empty or has the finished
/// `restore.quorate`, a node must refuse to start on it, and repeating the command must succeed.
async fn check_every_interruption(fixture: &Fixture, line: &str) {
    let mut rejected_starts = 0;
    for fault in [Fault::Kill, Fault::Full] {
        for nth in 1.. {
            let _ = fs::remove_dir_all(fixture.path("new"));
            let mut command = fixture.prepare_process("interrupted", line);
            let disk = FaultyDisk::attach_to_process(&mut command, &fixture.path("new"));
            let (any_operation, any_file) = ("*", "*");
            disk.fail_at(&FaultPoint::new(fault, any_operation, any_file, nth));
            command.start_or_restart();
            let status = command.wait_for_exit(DEADLINE).await;
            let Some(failed_operation) = disk.failed_operation() else {
                assert!(status.success(), "{}", command.log());
                break;
            };

            let remaining_files = fixture.file_names("new");
            // Only a failure before the first file exists may leave the directory empty.
            if remaining_files.is_empty() {
                assert!(
                    ["mkdir .", "create restore.quorate.part"].contains(&&*failed_operation),
                    "{fault:?} at {failed_operation}"
                );
            } else if !remaining_files.iter().any(|name| name == "restore.quorate") {
                fixture
                    .assert_unfinished_restore_blocks_start("new", NO_FLAGS)
                    .await;
                rejected_starts += 1;
                fixture.run(&line.replace("{dir}/", ""));
                assert_eq!(
                    fixture.backup_status("new/restore.quorate")["revision"],
                    2,
                    "{fault:?} at {failed_operation}"
                );
            }
        }
    }
    // Guards against a test that passes because hardly any fault was injected.
    assert!(rejected_starts >= 8, "{rejected_starts}");
}

#[tokio::test]
async fn no_node_starts_on_an_interrupted_restore() {
    let fixture = Fixture::new();
    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.run("put a 1");
    fixture.run("snapshot save out.db");
    node.kill();

    let member = format!("--name n --initial-cluster n={}", fixture.peer_url);
    let restore = "snapshot restore {dir}/out.db --data-dir {dir}/new";
    check_every_interruption(&fixture, &format!("{restore} --bump-revision 9 {member}")).await;

    let commands_that_read = ["salvage new --to new.db", "recover new"];
    for line in commands_that_read {
        fixture.assert_fails(line, "has not loaded the backup");
    }
    fixture.rename("new/restore.quorate", "new/restore.quorate.part");
    for line in commands_that_read {
        fixture.assert_fails(line, "contains an unfinished restore");
    }

    // `--shared-data-dir`, with which a node uses a subdirectory, must not bypass the check either.
    let shared_dir_flags = format!("--shared-data-dir --join {}", fixture.peer_url);
    fixture
        .assert_unfinished_restore_blocks_start("new", &shared_dir_flags)
        .await;

    // This restore has no `--bump-revision`, and must not inherit it from the unfinished one.
    let _node = fixture.restore("new").await;
    let read: Value = serde_json::from_str(&fixture.run("get a -w json")).unwrap();
    assert_eq!(read["count"], 1);
    assert_eq!(read["header"]["revision"], 2);
}

#[tokio::test]
async fn no_node_starts_after_a_rejected_restore() {
    let fixture = Fixture::new();
    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.run("put a 1");
    fixture.run("snapshot save out.db");
    node.kill();

    let backup = fs::read(fixture.path("out.db")).unwrap();
    fs::write(fixture.path("short.db"), &backup[..backup.len() / 2]).unwrap();

    for arguments in [
        "short.db",
        "missing.db",
        "out.db --to 1",
        "out.db --name typo --initial-cluster n=http://127.0.0.1:1",
    ] {
        let _ = fs::remove_dir_all(fixture.path("new"));
        let rejected =
            fixture.run_unchecked(&format!("snapshot restore {arguments} --data-dir new"));
        assert!(
            rejected.stderr_text().contains("no node starts"),
            "{rejected:?}"
        );
        fixture
            .assert_unfinished_restore_blocks_start("new", NO_FLAGS)
            .await;
    }

    let _node = fixture.restore("new").await;
    assert_eq!(fixture.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn no_node_starts_on_an_interrupted_recovery() {
    let fixture = Fixture::new();
    let mut nodes = fixture.start_pair().await;
    fixture.run("put a 1");
    nodes.iter_mut().for_each(Process::kill);
    let recover = "recover {dir}/data --lost b --into {dir}/new --yes";
    check_every_interruption(&fixture, recover).await;

    fixture.rename("new/restore.quorate", "new/restore.quorate.part");
    fixture.run(&recover.replace("{dir}/", ""));
    let _node = fixture.start("new", "--name a").await;
    assert_eq!(fixture.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn every_reader_of_a_partial_backup_warns() {
    let fixture = Fixture::new();
    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.run("put a 1");
    node.terminate(DEADLINE).await;
    fixture.salvage("data", EXIT_COMPLETE);
    assert_eq!(fixture.backup_status("out.db")["incomplete"], Value::Null);

    fixture.remove_files("wal/");
    fixture.salvage("data", EXIT_PARTIAL);
    let reason = fixture.backup_status("out.db")["incomplete"].clone();
    assert!(
        reason
            .as_str()
            .unwrap()
            .contains("may be out of date or deleted): 1 key"),
        "{reason}"
    );

    let warning = "this backup is incomplete";
    fixture.assert_fails("snapshot status out.db", warning);
    fixture.assert_warns("snapshot restore out.db --data-dir restored", warning);
    let node = fixture.start("restored", NO_FLAGS).await;
    assert!(node.log().contains(warning), "{}", node.log());
    fixture.assert_warns("revert a --from out.db --dry-run", warning);
}

#[tokio::test]
async fn target_of_an_unfinished_migration_is_reported_as_incomplete() {
    let fixture = Fixture::new();
    // The test acts as `quorate migrate`: it makes the cluster a standby, and copies revisions into
    // it. The data is complete at `backup_revision`. No cutover (takeover from the source) begins.
    let copy_change = |revision| {
        let kv = KeyValue {
            key: format!("k{revision}").into(),
            value: "copied".into(),
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease: 0,
        };
        StandbyChange::Copy(Copied {
            records: vec![(
                Revision {
                    main: revision,
                    sub: 0,
                },
                Record::Put(kv),
            )],
            ..Copied::default()
        })
    };

    let mut config = Config::new([fixture.client_url.clone()]);
    config.request_timeout = DEADLINE;
    let client = Client::new(config).unwrap();
    // Retrying is safe, because the changes are idempotent.
    let send = async |change: StandbyChange| {
        eventually("the change is applied", || async {
            let sent = client
                .change_standby(change.to_bytes().unwrap().into())
                .await;
            sent.map(drop).map_err(|error| error.to_string())
        })
        .await
    };

    let mut nodes = fixture.start_pair().await;
    let source = Source {
        cluster_id: 0xc1,
        backup_revision: 3,
        cutover: 0,
    };
    send(StandbyChange::Begin(source)).await;
    send(copy_change(2)).await;
    fixture.assert_fails("snapshot save new.db --allow-stale", "is a standby");

    // Kill both nodes, because `Fixture::salvage` asserts that no file changes.
    for node in &mut nodes {
        node.kill();
    }
    let expected_error = "had not reached revision 3";
    fixture.assert_fails("recover data --lost b --into new --yes", expected_error);
    // `unnamed_keys` means that keys may be missing whose names the report cannot list.
    assert_eq!(fixture.salvage("data", EXIT_PARTIAL)["unnamed_keys"], true);
    fixture.assert_fails("snapshot status out.db", expected_error);

    for node in &mut nodes {
        node.start_or_restart();
    }
    send(copy_change(3)).await;
    fixture.assert_fails("snapshot save out.db", "--allow-stale");
    for line in [
        "snapshot save out.db --allow-stale",
        "snapshot restore out.db --data-dir new",
    ] {
        fixture.assert_warns(line, "the target of an unfinished migration");
    }
}

#[tokio::test]
async fn a_cluster_that_starts_empty_keeps_the_backups_of_the_lost_one() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.path("backups")).unwrap();
    let mut node = fixture.start_with_scheduled_backups().await;
    fixture.run("put lost 1");
    fixture.wait_for_backups(&["2"]).await;
    node.kill();
    let lost_backup = fixture.backup_status(&fixture.scheduled_backup_path("2.db"));
    assert!(lost_backup["lineage"].is_string(), "{lost_backup}");

    fs::remove_dir_all(fixture.path("data")).unwrap();
    let _node = fixture.start_with_scheduled_backups().await;
    fixture.run("put new 1");
    fixture.wait_for_backups(&["2", "2_2"]).await;
    fixture.run("put new 2");
    fixture.wait_for_backups(&["2", "3"]).await;

    assert_eq!(
        fixture.backup_status(&fixture.scheduled_backup_path("2.db")),
        lost_backup
    );
    assert_ne!(
        fixture.backup_status(&fixture.scheduled_backup_path("3.db"))["lineage"],
        lost_backup["lineage"]
    );
}

#[tokio::test]
async fn cluster_with_a_rolled_back_disk_keeps_the_backup_of_its_lost_writes() {
    // Without writes after the rollback, the node is behind the backup's revision when the schedule
    // resumes. With two, it has passed that revision and compacted it.
    for unscheduled_writes in [0, 2] {
        let fixture = Fixture::new();
        fs::create_dir(fixture.path("backups")).unwrap();
        let mut node = fixture.start("data", NO_FLAGS).await;
        fixture.run("put a 1");
        node.terminate(DEADLINE).await;
        let copied = Command::new("cp")
            .args(["-a", "data", "image"])
            .current_dir(&fixture.dir)
            .status();
        assert!(copied.unwrap().success());

        let mut node = fixture.start_with_scheduled_backups().await;
        fixture.run("put lost 1");
        fixture.wait_for_backups(&["3"]).await;
        node.kill();
        let lost_backup = fixture.backup_status(&fixture.scheduled_backup_path("3.db"));

        // Roll the disk back to the image, which lacks the key `lost`.
        fixture.rename("data", "destroyed");
        fixture.rename("image", "data");
        let mut node = fixture.start("data", NO_FLAGS).await;
        for _ in 0..unscheduled_writes {
            fixture.run("put a 2");
        }
        let image_revision = 2;
        let current_revision = image_revision + unscheduled_writes;
        fixture.run(&format!("compact {current_revision} --physical"));
        node.terminate(DEADLINE).await;

        let node = fixture.start_with_scheduled_backups().await;
        node.wait_until_logged("so they are never deleted").await;
        // Both cases end at revision 5.
        for _ in unscheduled_writes..3 {
            fixture.run("put a 2");
        }
        fixture.wait_for_backups(&["3", "5"]).await;
        assert_eq!(
            fixture.backup_status(&fixture.scheduled_backup_path("3.db")),
            lost_backup
        );
    }
}

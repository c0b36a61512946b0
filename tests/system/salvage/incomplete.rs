//! Incomplete data is reported: interrupted restores, partial backups, unfinished migrations, and
//! the backups of lost data.

use std::{fs, process::Command};

use kv_client::{Client, Config};
use kv_core::{Copied, KeyValue, Record, Revision, Source, StandbyChange};
use quorate_harness::{DEADLINE, Fault, FaultyDisk, Point, Process, eventually, free_ports};
use serde_json::Value;

use super::Rig;

const SCHEDULE: &str = "--backup-interval 1s --backup-keep 1 --backup-dir";

impl Rig {
    /// `quorate WORDS`, in which `{dir}` stands for the folder.
    fn prepared(&self, name: &str, words: &str) -> Process {
        let words = words.replace("{dir}", self.dir.path().to_str().unwrap());
        Process::prepared(name, self.dir.path(), shlex::split(&words).unwrap())
    }

    /// Starts the members `a`, in the directory `data`, and `b`. Without `b`, the quorum is lost.
    async fn start_pair(&self) -> [Process; 2] {
        let [client, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_ports(1)));
        let members = format!("--initial-cluster a={},b={peer}", self.peer);
        let listen = format!("--listen-client-urls {client} --listen-peer-urls {peer}");
        let mut b = self.prepared(
            "b",
            &format!("node --name b --data-dir {{dir}}/b {listen} {members}"),
        );
        b.start_again();
        [self.start("data", &format!("--name a {members}")).await, b]
    }

    async fn node_refuses(&self, data: &str, flags: &str) {
        let listen = format!(
            "--listen-client-urls {} --listen-peer-urls {}",
            self.client, self.peer
        );
        let _ = fs::remove_file(self.path("refused.log"));
        let mut node = self.prepared(
            "refused",
            &format!("node --data-dir {{dir}}/{data} {listen} {flags}"),
        );
        node.start_again();
        assert!(!node.wait_for_exit(DEADLINE).await.success());
        assert!(
            node.log().contains("contains an unfinished restore"),
            "{}",
            node.log()
        );
    }

    #[track_caller]
    fn warns(&self, words: &str, warning: &str) {
        let output = self.output(words);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() && said.contains(warning),
            "{words}: {output:?}"
        );
    }

    fn status_of(&self, backup: &str) -> Value {
        let output = self.output(&format!("snapshot status {backup} -w json"));
        let status: Value = serde_json::from_slice(&output.stdout).unwrap();
        assert_eq!(
            output.status.success(),
            status["incomplete"].is_null(),
            "{output:?}"
        );
        status
    }

    /// The sorted names in a directory.
    pub(super) fn names(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(dir)).into_iter().flatten();
        let mut names: Vec<String> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }

    async fn start_with_schedule(&self) -> Process {
        self.start(
            "data",
            &format!("{SCHEDULE} {}", self.path("backups").display()),
        )
        .await
    }

    /// Waits until these are the scheduled backups, given as what follows the cluster ID in their
    /// names.
    async fn until_backups(&self, expected: &[&str]) {
        eventually("the scheduled backups", || async {
            let names = self.names("backups");
            let stems = names
                .iter()
                .filter_map(|name| name.strip_suffix(".db")?.rsplit('-').next());
            let found: Vec<&str> = stems.map(|stem| stem.trim_start_matches('0')).collect();
            (found == expected)
                .then_some(())
                .ok_or(format!("{names:?}"))
        })
        .await;
    }

    fn scheduled(&self, ending: &str) -> String {
        let names = self.names("backups");
        format!(
            "backups/{}",
            names.iter().find(|name| name.ends_with(ending)).unwrap()
        )
    }
}

/// Stops a command that fills the directory `new` at each of its changes, by a kill and by a full
/// disk.
async fn survives_every_interruption(rig: &Rig, words: &str) {
    let mut refusals = 0;
    for fault in [Fault::Kill, Fault::Full] {
        for nth in 1.. {
            let _ = fs::remove_dir_all(rig.path("new"));
            let mut command = rig.prepared("interrupted", words);
            let disk = FaultyDisk::attach_to_process(&mut command, &rig.path("new"));
            disk.fail_at(&Point::new(fault, "*", "*", nth));
            command.start_again();
            let status = command.wait_for_exit(DEADLINE).await;
            let Some(hit) = disk.hit() else {
                assert!(status.success(), "{}", command.log());
                break;
            };
            let left = rig.names("new");
            if left.is_empty() {
                assert!(
                    ["mkdir .", "create restore.quorate.part"].contains(&&*hit),
                    "{fault:?} at {hit}"
                );
            } else if !left.iter().any(|name| name == "restore.quorate") {
                rig.node_refuses("new", "").await;
                refusals += 1;
                rig.run(&words.replace("{dir}/", ""));
                assert_eq!(
                    rig.status_of("new/restore.quorate")["revision"],
                    2,
                    "{fault:?} at {hit}"
                );
            }
        }
    }
    assert!(refusals >= 8, "{refusals}");
}

#[tokio::test]
async fn no_node_starts_on_an_interrupted_restore() {
    let rig = Rig::new();
    let mut node = rig.start("data", "").await;
    rig.run("put a 1");
    rig.run("snapshot save out.db");
    node.kill();
    let member = format!("--name n --initial-cluster n={}", rig.peer);
    let restore = "snapshot restore {dir}/out.db --data-dir {dir}/new";
    survives_every_interruption(&rig, &format!("{restore} --bump-revision 9 {member}")).await;

    let readers = ["salvage new --to new.db", "recover new"];
    for words in readers {
        rig.refuses(words, "has not loaded the backup");
    }
    rig.rename("new/restore.quorate", "new/restore.quorate.part");
    for words in readers {
        rig.refuses(words, "contains an unfinished restore");
    }

    // The second attempt has other flags, and nothing of the first one may remain.
    let shared = format!("--shared-data-dir --join {}", rig.peer);
    rig.node_refuses("new", &shared).await;
    let _node = rig.restore("new").await;
    let read: Value = serde_json::from_str(&rig.run("get a -w json")).unwrap();
    assert_eq!(read["count"], 1);
    assert_eq!(read["header"]["revision"], 2);
}

#[tokio::test]
async fn no_node_starts_after_a_rejected_restore() {
    let rig = Rig::new();
    let mut node = rig.start("data", "").await;
    rig.run("put a 1");
    rig.run("snapshot save out.db");
    node.kill();
    let backup = fs::read(rig.path("out.db")).unwrap();
    fs::write(rig.path("short.db"), &backup[..backup.len() / 2]).unwrap();

    for arguments in [
        "short.db",
        "missing.db --must-exist",
        "out.db --to 1",
        "out.db --name typo --initial-cluster n=http://127.0.0.1:1",
    ] {
        let _ = fs::remove_dir_all(rig.path("new"));
        let rejected = rig.output(&format!("snapshot restore {arguments} --data-dir new"));
        assert!(
            rejected.stderr_text().contains("no node starts"),
            "{rejected:?}"
        );
        rig.node_refuses("new", "").await;
    }

    let _node = rig.restore("new").await;
    assert_eq!(rig.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn no_node_starts_on_an_interrupted_recovery() {
    let rig = Rig::new();
    let mut nodes = rig.start_pair().await;
    rig.run("put a 1");
    nodes.iter_mut().for_each(Process::kill);
    let recover = "recover {dir}/data --lost b --into {dir}/new --yes";
    survives_every_interruption(&rig, recover).await;

    rig.rename("new/restore.quorate", "new/restore.quorate.part");
    rig.run(&recover.replace("{dir}/", ""));
    let _node = rig.start("new", "--name a").await;
    assert_eq!(rig.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn every_reader_of_a_partial_backup_says_so() {
    let rig = Rig::new();
    let mut node = rig.start("data", "").await;
    rig.run("put a 1");
    node.terminate(DEADLINE).await;
    rig.salvage("data", 0);
    assert_eq!(rig.status_of("out.db")["incomplete"], Value::Null);

    rig.remove("wal/");
    rig.salvage("data", 3);
    let mark = rig.status_of("out.db")["incomplete"].clone();
    assert!(
        mark.as_str()
            .unwrap()
            .contains("may be out of date or deleted): 1 key"),
        "{mark}"
    );
    let warning = "this backup is incomplete";
    rig.refuses("snapshot status out.db", warning);
    rig.warns("snapshot restore out.db --data-dir restored", warning);
    let node = rig.start("restored", "").await;
    assert!(node.log().contains(warning), "{}", node.log());
    rig.warns("revert a --from out.db --dry-run", warning);
}

#[tokio::test]
async fn the_target_of_an_unfinished_migration_does_not_pass_for_complete() {
    let rig = Rig::new();
    let copy = |main| {
        let kv = KeyValue {
            key: format!("k{main}").into(),
            value: "copied".into(),
            create_revision: main,
            mod_revision: main,
            version: 1,
            lease: 0,
        };
        StandbyChange::Copy(Copied {
            records: vec![(Revision { main, sub: 0 }, Record::Put(kv))],
            ..Copied::default()
        })
    };
    let mut config = Config::new([rig.client.clone()]);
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
    let mut nodes = rig.start_pair().await;
    let source = Source {
        cluster_id: 0xc1,
        backup_revision: 3,
        cutover: 0,
    };
    send(StandbyChange::Begin(source)).await;
    send(copy(2)).await;
    rig.refuses("snapshot save new.db", "is a standby");
    // Both, because a running node would change files while `salvage` is checked to change none.
    for node in &mut nodes {
        node.kill();
    }
    let why = "had not reached revision 3";
    rig.refuses("recover data --lost b --into new --yes", why);
    assert_eq!(rig.salvage("data", 3)["unnamed_keys"], true);
    rig.refuses("snapshot status out.db", why);

    for node in &mut nodes {
        node.start_again();
    }
    send(copy(3)).await;
    for words in [
        "snapshot save out.db",
        "snapshot restore out.db --data-dir new",
    ] {
        rig.warns(words, "the target of an unfinished migration");
    }
}

#[tokio::test]
async fn a_cluster_that_starts_empty_keeps_the_backups_of_the_lost_one() {
    let rig = Rig::new();
    fs::create_dir(rig.path("backups")).unwrap();
    let mut node = rig.start_with_schedule().await;
    rig.run("put lost 1");
    rig.until_backups(&["2"]).await;
    node.kill();
    let lost = rig.status_of(&rig.scheduled("2.db"));
    assert!(lost["lineage"].is_string(), "{lost}");

    fs::remove_dir_all(rig.path("data")).unwrap();
    let _node = rig.start_with_schedule().await;
    rig.run("put new 1");
    rig.until_backups(&["2", "2_2"]).await;
    rig.run("put new 2");
    rig.until_backups(&["2", "3"]).await;
    assert_eq!(rig.status_of(&rig.scheduled("2.db")), lost);
    assert_ne!(
        rig.status_of(&rig.scheduled("3.db"))["lineage"],
        lost["lineage"]
    );
}

#[tokio::test]
async fn a_cluster_whose_disk_was_put_back_keeps_the_backup_of_its_lost_writes() {
    // With the first number, it is behind the backup when the schedule resumes. With the second, it
    // has passed and compacted it.
    for writes_unseen in [0, 2] {
        let rig = Rig::new();
        fs::create_dir(rig.path("backups")).unwrap();
        let mut node = rig.start("data", "").await;
        rig.run("put a 1");
        node.terminate(DEADLINE).await;
        let copied = Command::new("cp")
            .args(["-a", "data", "image"])
            .current_dir(&rig.dir)
            .status();
        assert!(copied.unwrap().success());
        let mut node = rig.start_with_schedule().await;
        rig.run("put lost 1");
        rig.until_backups(&["3"]).await;
        node.kill();
        let lost = rig.status_of(&rig.scheduled("3.db"));

        rig.rename("data", "destroyed");
        rig.rename("image", "data");
        let mut node = rig.start("data", "").await;
        (0..writes_unseen).for_each(|_| drop(rig.run("put a 2")));
        rig.run(&format!("compact {} --physical", 2 + writes_unseen));
        node.terminate(DEADLINE).await;
        let node = rig.start_with_schedule().await;
        node.until_logged("so they are never deleted").await;
        (writes_unseen..3).for_each(|_| drop(rig.run("put a 2")));
        rig.until_backups(&["3", "5"]).await;
        assert_eq!(rig.status_of(&rig.scheduled("3.db")), lost);
    }
}

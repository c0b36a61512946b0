//! `quorate salvage` on the directories of real nodes, and clusters that are restored from its
//! backups.

mod incomplete;
mod permissions;
mod pruning;
mod rejected;
mod tokens;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::SystemTime,
};

use quorate_harness::{DEADLINE, Execute, Finished, Process, free_ports, quorate};
use serde_json::{Value, json};
use tempfile::TempDir;

const LOGIN: &str = "--user root:secret";
const ENABLE_AUTH: [&str; 4] = [
    "user add root:secret",
    "role add root",
    "user grant-role root root",
    "auth enable",
];

/// A folder, and the addresses of the one node that runs in it at a time.
struct Rig {
    dir: TempDir,
    client: String,
    peer: String,
}

impl Rig {
    fn new() -> Rig {
        let [client, peer] = [(); 2].map(|()| format!("http://127.0.0.1:{}", free_ports(1)));
        Rig {
            dir: tempfile::tempdir().unwrap(),
            client,
            peer,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn start(&self, data: &str, flags: &str) -> Process {
        let words = format!(
            "node --data-dir {} --listen-client-urls {} --listen-peer-urls {} --bcrypt-cost 4 --request-timeout 60000 {flags}",
            self.path(data).display(),
            self.client,
            self.peer
        );
        let mut node = Process::start(data, self.dir.path(), shlex::split(&words).unwrap());
        node.until_ok(&format!("{}/readyz", self.client)).await;
        node
    }

    fn output(&self, words: &str) -> Finished {
        let mut command = quorate();
        command
            .args(words.split(' '))
            .current_dir(&self.dir)
            .env_clear();
        command.env("ETCDCTL_ENDPOINTS", &self.client);
        command.envs(["DIAL", "COMMAND"].map(|kind| (format!("ETCDCTL_{kind}_TIMEOUT"), "60s")));
        command.run()
    }

    #[track_caller]
    fn run(&self, words: &str) -> String {
        self.output(words).assert_success()
    }

    #[track_caller]
    fn refuses(&self, words: &str, why: &str) {
        let output = self.output(words);
        assert_eq!(output.status.code(), Some(1), "{words}: {output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(why),
            "{words}: {output:?}"
        );
    }

    /// Writes `out.db`, checks the exit code and that nothing else has changed, and returns the
    /// report.
    #[track_caller]
    fn salvage(&self, words: &str, code: i32) -> Value {
        let before = files(self.dir.path());
        let output = self.output(&format!("salvage {words} --to new.db -w json"));
        assert_eq!(output.status.code(), Some(code), "{words}: {output:?}");
        let mut after = files(self.dir.path());
        after.remove(&self.path("new.db"));
        assert_eq!(after, before);
        self.rename("new.db", "out.db");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    async fn restore(&self, data: &str) -> Process {
        self.run(&format!("snapshot restore out.db --data-dir {data}"));
        self.start(data, "").await
    }

    /// A node in `data` whose first keys and users are not in its log, because they come from a
    /// backup.
    async fn with_short_log(&self, commands: &[&str]) -> Process {
        let mut first = self.start("first", "").await;
        for command in commands {
            self.run(command);
        }
        first.kill();
        self.salvage("first", 0);
        self.restore("data").await
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// The files below `data` with this text in their paths.
    fn find(&self, part: &str) -> Vec<PathBuf> {
        let mut found: Vec<_> = files(&self.path("data")).into_keys().collect();
        found.retain(|path| {
            path.is_file()
                && path
                    .strip_prefix(&self.dir)
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .contains(part)
        });
        found
    }

    fn remove(&self, part: &str) {
        let found = self.find(part);
        assert!(!found.is_empty(), "no {part}");
        found.iter().for_each(|file| fs::remove_file(file).unwrap());
    }
}

/// Everything below a directory, with its length and the time of its last change.
fn files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let metadata = entry.metadata().unwrap();
        all.insert(entry.path(), (metadata.len(), metadata.modified().unwrap()));
        if metadata.is_dir() {
            all.extend(files(&entry.path()));
        }
    }
    all
}

#[tokio::test]
async fn a_store_that_was_set_aside_comes_back_with_leases_users_and_authors() {
    let rig = Rig::new();
    let mut node = rig
        .with_short_log(&[&["put k1 1", "put k2 2 --ttl 1h"], &ENABLE_AUTH[..]].concat())
        .await;
    rig.run(&format!("put k1 later {LOGIN}"));
    let observe = || {
        let history: Value =
            serde_json::from_str(&rig.run(&format!("history k --prefix -w json {LOGIN}"))).unwrap();
        let texts = ["get k --prefix", "lease list", "user list"]
            .map(|words| rig.run(&format!("{words} {LOGIN}")));
        (history["revisions"].clone(), texts)
    };
    let before = observe();
    assert!(before.0.to_string().contains("root"), "{before:?}");
    rig.refuses("salvage data --to new.db", "in use");
    node.kill();
    rig.refuses("salvage data --to out.db", "exists already");
    rig.refuses("salvage data --to data/new.db", "must not change");
    rig.rename("data/store", "data/store.damaged-1");
    for part in ["identity.", "LOCK", "CURRENT", "MANIFEST"] {
        rig.remove(part);
        rig.salvage("data", 0);
    }
    for mark in rig.find("COMPLETE") {
        fs::rename(
            &mark,
            mark.with_file_name("snap.00000000FFFFFFFF.generating"),
        )
        .unwrap();
        fs::write(
            mark.with_file_name("snap.00000000FFFFFFFE"),
            "a snapshot that is damaged",
        )
        .unwrap();
    }
    rig.salvage("data/store.damaged-1", 0);
    let _node = rig.restore("restored").await;
    assert_eq!(observe(), before);
    assert!(!rig.output("get k1").status.success());
}

#[tokio::test]
async fn a_log_with_all_entries_suffices_wherever_it_is() {
    let rig = Rig::new();
    let mut node = rig
        .start("data", &format!("--wal-dir {}", rig.path("disk").display()))
        .await;
    rig.run("put a 1");
    node.terminate(DEADLINE).await;
    rig.salvage("data", 0);
    rig.rename("disk", "moved");
    assert_eq!(rig.salvage("data", 3)["doubtful"], json!(["YQ=="]));
    rig.remove("store/");
    rig.refuses("salvage data --to new.db", "no key can be salvaged");
    assert_eq!(rig.salvage("data --wal-dir moved", 0)["keys"], 1);
}

#[tokio::test]
async fn the_log_of_another_member_is_refused() {
    let rig = Rig::new();
    for dir in ["other", "data"] {
        let mut node = rig
            .start(dir, &format!("--initial-cluster-token {dir}"))
            .await;
        rig.run(&format!("put {dir} 1"));
        node.terminate(DEADLINE).await;
    }
    rig.refuses(
        "salvage data --wal-dir other/wal --to new.db",
        "belongs to member",
    );
    fs::create_dir(rig.path("empty")).unwrap();
    assert_eq!(rig.salvage("data --wal-dir empty", 3)["keys"], 1);
}

#[tokio::test]
async fn lost_users_do_not_open_the_cluster() {
    let rig = Rig::new();
    let mut node = rig.with_short_log(&ENABLE_AUTH).await;
    rig.run(&format!("put a 1 {LOGIN}"));
    node.kill();
    rig.remove("store/");
    rig.refuses("salvage data --to new.db", "--without-auth");
    let report = rig.salvage("data --without-auth", 3);
    assert_eq!(report["missing_entries"], json!([{"first": 0, "last": 0}]));
    assert_eq!(report["doubtful"], json!(["YQ=="]));
    let _node = rig.restore("restored").await;
    assert_eq!(rig.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn a_lost_log_may_have_enabled_authentication() {
    let rig = Rig::new();
    rig.with_short_log(&[&["put a 1"], &ENABLE_AUTH[..3]].concat())
        .await
        .kill();
    rig.remove("wal/");
    rig.salvage("data", 3);
    let _node = rig.restore("restored").await;
    assert!(!rig.output("get a").status.success());
    assert_eq!(rig.run(&format!("get a {LOGIN}")), "a\n1\n");
}

#[tokio::test]
async fn recover_changes_nothing_and_names_salvage_for_lost_values() {
    let rig = Rig::new();
    let large: String = (0..2000_u32)
        .map(|number| (number * number).to_string())
        .collect();
    let mut node = rig.with_short_log(&[&format!("put large {large}")]).await;
    rig.run("put a 1");
    node.kill();
    let before = files(&rig.path("data"));
    let output = rig.output("recover data");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("applied up to"),
        "{output:?}"
    );
    assert_eq!(files(&rig.path("data")), before);
    rig.remove(".values");
    rig.refuses("recover data", "quorate salvage data --to");
    let report = rig.salvage("data", 3);
    assert_eq!(
        report["unknown_revisions"],
        json!([{"first": 2, "last": 2}])
    );
    assert_eq!(report["doubtful"], json!([]));
    let _node = rig.restore("restored").await;
    assert_eq!(rig.run("get a --from-key"), "a\n1\n");
}

#[test]
fn the_directories_of_all_releases_are_whole() {
    let fixtures = files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"));
    let archives: Vec<_> = fixtures
        .keys()
        .filter(|path| path.ends_with("store.tar.gz"))
        .collect();
    assert!(archives.len() >= 3);
    for archive in archives {
        let rig = Rig::new();
        let unpacked = Command::new("tar")
            .arg("xzf")
            .arg(archive)
            .current_dir(&rig.dir)
            .status();
        assert!(unpacked.unwrap().success());
        assert!(rig.salvage("n1", 0)["source"].is_string(), "{archive:?}");
        rig.run("snapshot status out.db");
    }
}

//! `quorate salvage` on the directories of real nodes, and clusters that are restored from its
//! backups.
//!
//! The command creates a backup from the readable parts of a damaged data directory. Its JSON
//! report lists under `doubtful` the keys that may be out of date or deleted.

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

use quorate_harness::{DEADLINE, Execute, Finished, Process, quorate, reserve_ports};
use serde_json::{Value, json};
use tempfile::TempDir;

/// The exit codes for a complete backup, and for one that may lack data.
const EXIT_COMPLETE: i32 = 0;
const EXIT_PARTIAL: i32 = 3;

const NO_FLAGS: &str = "";
const LOGIN_FLAG: &str = "--user root:secret";
const ENABLE_AUTH: [&str; 4] = [
    "user add root:secret",
    "role add root",
    "user grant-role root root",
    "auth enable",
];

/// A temporary directory, and the URLs for a node in it. Only one node runs at a time.
struct Fixture {
    dir: TempDir,
    client_url: String,
    peer_url: String,
}

impl Fixture {
    fn new() -> Fixture {
        let [client_url, peer_url] =
            [(); 2].map(|()| format!("http://127.0.0.1:{}", reserve_ports(1)));
        Fixture {
            dir: tempfile::tempdir().unwrap(),
            client_url,
            peer_url,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn start(&self, data_dir: &str, flags: &str) -> Process {
        let line = format!(
            "node --data-dir {} --listen-client-urls {} --listen-peer-urls {} --bcrypt-cost 4 --request-timeout 60000 {flags}",
            self.path(data_dir).display(),
            self.client_url,
            self.peer_url
        );
        let mut node = Process::start(data_dir, self.dir.path(), shlex::split(&line).unwrap());
        node.wait_until_url_succeeds(&format!("{}/readyz", self.client_url))
            .await;
        node
    }

    /// Runs `quorate LINE` in the fixture's directory, without checking its exit status.
    fn run_unchecked(&self, line: &str) -> Finished {
        let mut command = quorate();
        command
            .args(line.split(' '))
            .current_dir(&self.dir)
            .env_clear();
        command.env("ETCDCTL_ENDPOINTS", &self.client_url);
        command.envs(["DIAL", "COMMAND"].map(|kind| (format!("ETCDCTL_{kind}_TIMEOUT"), "60s")));
        command.run()
    }

    /// Runs `quorate LINE`, which must succeed, and returns its standard output.
    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.run_unchecked(line).assert_success()
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, expected_error: &str) {
        let output = self.run_unchecked(line);
        assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(expected_error),
            "{line}: {output:?}"
        );
    }

    /// Runs `quorate salvage LINE`, and returns its JSON report. Checks the exit code, and that the
    /// command changed no existing file. The backup is then stored as `out.db`.
    #[track_caller]
    fn salvage(&self, line: &str, expected_code: i32) -> Value {
        let before = list_files(self.dir.path());
        let output = self.run_unchecked(&format!("salvage {line} --to new.db -w json"));
        assert_eq!(
            output.status.code(),
            Some(expected_code),
            "{line}: {output:?}"
        );

        let mut after = list_files(self.dir.path());
        after.remove(&self.path("new.db"));
        assert_eq!(after, before);
        self.rename("new.db", "out.db");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Restores `out.db` with its revision into a data directory, and starts a node on it.
    async fn restore(&self, data_dir: &str) -> Process {
        self.run(&format!(
            "snapshot restore out.db --skip-revisions=false --data-dir {data_dir}"
        ));
        self.start(data_dir, NO_FLAGS).await
    }

    /// Runs `commands` on a first node, and restores its data into a new node in `data`. The
    /// effects of the commands are thus in the new node's store, but not in its log.
    async fn start_restored_after(&self, commands: &[&str]) -> Process {
        let mut first = self.start("first", NO_FLAGS).await;
        for command in commands {
            self.run(command);
        }
        first.kill();
        self.salvage("first", EXIT_COMPLETE);
        self.restore("data").await
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.path(from), self.path(to)).unwrap();
    }

    /// The files below `data` with this text in their paths.
    fn find_files(&self, path_part: &str) -> Vec<PathBuf> {
        let mut found: Vec<_> = list_files(&self.path("data")).into_keys().collect();
        found.retain(|path| {
            path.is_file()
                && path
                    .strip_prefix(&self.dir)
                    .unwrap()
                    .to_str()
                    .unwrap()
                    .contains(path_part)
        });
        found
    }

    fn remove_files(&self, path_part: &str) {
        let found = self.find_files(path_part);
        assert!(!found.is_empty(), "no {path_part}");
        found.iter().for_each(|file| fs::remove_file(file).unwrap());
    }
}

/// Everything below a directory, with its length and the time of its last change.
fn list_files(dir: &Path) -> BTreeMap<PathBuf, (u64, SystemTime)> {
    let mut entries = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let metadata = entry.metadata().unwrap();
        entries.insert(entry.path(), (metadata.len(), metadata.modified().unwrap()));
        if metadata.is_dir() {
            entries.extend(list_files(&entry.path()));
        }
    }
    entries
}

#[tokio::test]
async fn quarantined_store_is_salvaged_with_leases_users_and_authors() {
    let fixture = Fixture::new();
    let mut node = fixture
        .start_restored_after(&[&["put k1 1", "put k2 2 --ttl 1h"], &ENABLE_AUTH[..]].concat())
        .await;
    fixture.run(&format!("put k1 later {LOGIN_FLAG}"));

    let read_state = || {
        let history: Value =
            serde_json::from_str(&fixture.run(&format!("history k --prefix -w json {LOGIN_FLAG}")))
                .unwrap();
        let texts = ["get k --prefix", "lease list", "user list"]
            .map(|line| fixture.run(&format!("{line} {LOGIN_FLAG}")));
        (history["revisions"].clone(), texts)
    };
    let before = read_state();
    // The history records root as the author of the last write.
    let (revisions, _) = &before;
    assert!(revisions.to_string().contains("root"), "{before:?}");

    fixture.assert_fails("salvage data --to new.db", "in use");
    node.kill();
    fixture.assert_fails("salvage data --to out.db", "exists already");
    fixture.assert_fails("salvage data --to data/new.db", "must not change");

    // A node moves a damaged store aside under such a name. Salvage must find it, and must not need
    // any of the metadata files that are removed here.
    fixture.rename("data/store", "data/store.damaged-1");
    for path_part in ["identity.", "LOCK", "CURRENT", "MANIFEST"] {
        fixture.remove_files(path_part);
        fixture.salvage("data", EXIT_COMPLETE);
    }

    // sled's index loses the marker that says it is complete, and gets an unfinished and a damaged
    // snapshot file.
    for marker in fixture.find_files("COMPLETE") {
        fs::rename(
            &marker,
            marker.with_file_name("snap.00000000FFFFFFFF.generating"),
        )
        .unwrap();
        fs::write(
            marker.with_file_name("snap.00000000FFFFFFFE"),
            "a snapshot that is damaged",
        )
        .unwrap();
    }
    fixture.salvage("data/store.damaged-1", EXIT_COMPLETE);

    let _node = fixture.restore("restored").await;
    assert_eq!(read_state(), before);
    // Authentication is still enabled.
    assert!(!fixture.run_unchecked("get k1").status.success());
}

#[tokio::test]
async fn complete_log_is_salvaged_without_a_store_from_any_directory() {
    let fixture = Fixture::new();
    let mut node = fixture
        .start(
            "data",
            &format!("--wal-dir {}", fixture.path("disk").display()),
        )
        .await;
    fixture.run("put a 1");
    node.terminate(DEADLINE).await;
    fixture.salvage("data", EXIT_COMPLETE);

    // Without the log, the key `a` (`YQ==` in base64) may have changed since it was stored.
    fixture.rename("disk", "moved");
    assert_eq!(
        fixture.salvage("data", EXIT_PARTIAL)["doubtful"],
        json!(["YQ=="])
    );

    fixture.remove_files("store/");
    fixture.assert_fails("salvage data --to new.db", "no key can be salvaged");
    assert_eq!(
        fixture.salvage("data --wal-dir moved", EXIT_COMPLETE)["keys"],
        1
    );
}

#[tokio::test]
async fn the_log_of_another_member_is_refused() {
    let fixture = Fixture::new();
    for dir in ["other", "data"] {
        let mut node = fixture
            .start(dir, &format!("--initial-cluster-token {dir}"))
            .await;
        fixture.run(&format!("put {dir} 1"));
        node.terminate(DEADLINE).await;
    }

    fixture.assert_fails(
        "salvage data --wal-dir other/wal --to new.db",
        "belongs to member",
    );

    fs::create_dir(fixture.path("empty")).unwrap();
    assert_eq!(
        fixture.salvage("data --wal-dir empty", EXIT_PARTIAL)["keys"],
        1
    );
}

#[tokio::test]
async fn salvage_without_users_requires_the_without_auth_flag() {
    let fixture = Fixture::new();
    let mut node = fixture.start_restored_after(&ENABLE_AUTH).await;
    fixture.run(&format!("put a 1 {LOGIN_FLAG}"));
    node.kill();

    fixture.remove_files("store/");
    // The root user is lost with the store. `--without-auth` disables authentication in the backup.
    fixture.assert_fails("salvage data --to new.db", "--without-auth");
    let report = fixture.salvage("data --without-auth", EXIT_PARTIAL);
    assert_eq!(report["missing_entries"], json!([{"first": 0, "last": 0}]));
    // `YQ==` is the key `a` in base64.
    assert_eq!(report["doubtful"], json!(["YQ=="]));

    let _node = fixture.restore("restored").await;
    assert_eq!(fixture.run("get a"), "a\n1\n");
}

#[tokio::test]
async fn salvage_enables_authentication_if_the_lost_log_may_have_enabled_it() {
    let fixture = Fixture::new();
    // Runs every step of `ENABLE_AUTH` except for `auth enable` itself.
    fixture
        .start_restored_after(&[&["put a 1"], &ENABLE_AUTH[..3]].concat())
        .await
        .kill();
    fixture.remove_files("wal/");
    fixture.salvage("data", EXIT_PARTIAL);

    let _node = fixture.restore("restored").await;
    assert!(!fixture.run_unchecked("get a").status.success());
    assert_eq!(fixture.run(&format!("get a {LOGIN_FLAG}")), "a\n1\n");
}

#[tokio::test]
async fn recover_changes_nothing_and_names_salvage_for_lost_values() {
    let fixture = Fixture::new();
    // Too large to be stored in the index, even when compressed, so it is lost with the value
    // files.
    let large: String = (0..2000_u32)
        .map(|number| (number * number).to_string())
        .collect();
    let mut node = fixture
        .start_restored_after(&[&format!("put large {large}")])
        .await;
    fixture.run("put a 1");
    node.kill();

    let before = list_files(&fixture.path("data"));
    let output = fixture.run_unchecked("recover data");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains("applied up to"),
        "{output:?}"
    );
    assert_eq!(list_files(&fixture.path("data")), before);

    fixture.remove_files(".values");
    fixture.assert_fails("recover data", "quorate salvage data --to");
    let report = fixture.salvage("data", EXIT_PARTIAL);
    assert_eq!(
        report["unknown_revisions"],
        json!([{"first": 2, "last": 2}])
    );
    assert_eq!(report["doubtful"], json!([]));

    let _node = fixture.restore("restored").await;
    assert_eq!(fixture.run("get a --from-key"), "a\n1\n");
}

#[test]
fn data_directories_of_all_releases_are_salvaged_completely() {
    let fixtures = list_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"));
    let archives: Vec<_> = fixtures
        .keys()
        .filter(|path| path.ends_with("store.tar.gz"))
        .collect();
    assert!(archives.len() >= 3);

    for archive in archives {
        let fixture = Fixture::new();
        let unpacked = Command::new("tar")
            .arg("xzf")
            .arg(archive)
            .current_dir(&fixture.dir)
            .status();
        assert!(unpacked.unwrap().success());

        assert!(
            fixture.salvage("n1", EXIT_COMPLETE)["source"].is_string(),
            "{archive:?}"
        );
        fixture.run("snapshot status out.db");
    }
}

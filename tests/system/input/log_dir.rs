//! The log in a directory of its own (`--wal-dir`).

use std::{fs, path::Path, process::Command};

use quorate_harness::{DEADLINE, Execute, Process, eventually, free_ports, quorate_path};

/// A place for single nodes that are started one after the other.
struct Machine {
    dir: tempfile::TempDir,
    port: u16,
}

impl Machine {
    fn new() -> Machine {
        let dir = tempfile::tempdir().unwrap();
        let port = free_ports(2);
        Machine { dir, port }
    }

    fn path(&self, path: &str) -> std::path::PathBuf {
        self.dir.path().join(path)
    }

    fn start(&self, data_dir: &str, wal_dir: Option<&str>) -> Process {
        let mut args = vec![
            "node".to_owned(),
            "--name=n1".to_owned(),
            format!("--data-dir={}", self.path(data_dir).display()),
            format!("--listen-client-urls=http://127.0.0.1:{}", self.port),
            format!("--listen-peer-urls=http://127.0.0.1:{}", self.port + 1),
        ];
        args.extend(wal_dir.map(|dir| format!("--wal-dir={}", self.path(dir).display())));
        Process::start("n1", self.dir.path(), args)
    }

    async fn request(&self, method: reqwest::Method, value: &'static str) -> String {
        let http = reqwest::Client::builder().no_proxy().build().unwrap();
        let url = format!("http://127.0.0.1:{}/v1/kv/a", self.port);
        eventually(&url, || async {
            let response = http.request(method.clone(), &url).body(value).send().await;
            let response = response.and_then(reqwest::Response::error_for_status);
            Ok(response
                .map_err(|error| error.to_string())?
                .text()
                .await
                .unwrap())
        })
        .await
    }

    /// Starts a node, and writes a key.
    async fn writes(&self, wal_dir: Option<&str>) -> Process {
        let node = self.start("data", wal_dir);
        self.request(reqwest::Method::PUT, "kept").await;
        node
    }

    async fn has_the_key(&self, wal_dir: Option<&str>) {
        let mut node = self.start("data", wal_dir);
        assert_eq!(self.request(reqwest::Method::GET, "").await, "kept");
        node.kill();
    }

    async fn refuses(&self, data_dir: &str, wal_dir: Option<&str>, why: &str) {
        let mut node = self.start(data_dir, wal_dir);
        assert_eq!(node.wait_for_exit(DEADLINE).await.code(), Some(1));
        let log = node.log();
        assert!(log.lines().last().unwrap().contains(why), "{log}");
    }
}

fn has_segment(dir: &Path) -> bool {
    dir.join("0000000001.wal").is_file()
}

fn copy(from: &Path, to: &Path) {
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([from, to])
            .status()
            .unwrap()
            .success()
    );
}

#[tokio::test]
async fn the_log_is_found_again_with_and_without_the_flag() {
    let machine = Machine::new();
    let of_etcd = machine.path("disk/0000000000000000-0000000000000000.wal");
    fs::create_dir(machine.path("disk")).unwrap();
    fs::write(&of_etcd, "not ours").unwrap();
    machine.writes(Some("disk")).await.kill();
    assert!(has_segment(&machine.path("disk/quorate")));
    machine.has_the_key(Some("disk/")).await;
    machine.has_the_key(None).await;
    assert_eq!(fs::read(of_etcd).unwrap(), b"not ours");
}

/// Copying a log to `wal` would write through the link, possibly into the log of another survivor.
#[tokio::test]
async fn recover_says_to_replace_the_link_in_a_copied_directory() {
    let machine = Machine::new();
    machine.writes(Some("disk")).await.terminate(DEADLINE).await;
    copy(&machine.path("data"), &machine.path("copy"));
    let recover = |dirs: &[&str]| {
        let paths = dirs.iter().map(|dir| machine.path(dir));
        let finished = Command::new(quorate_path())
            .arg("recover")
            .args(paths)
            .run();
        finished.text() + &finished.stderr_text()
    };

    let shared = recover(&["data", "copy"]);
    assert!(shared.contains("replace the link"), "{shared}");

    fs::rename(machine.path("disk"), machine.path("elsewhere")).unwrap();
    let missing = recover(&["copy"]);
    assert!(missing.contains("replace the link"), "{missing}");

    fs::remove_file(machine.path("copy/wal")).unwrap();
    copy(
        &machine.path("elsewhere/quorate"),
        &machine.path("copy/wal"),
    );
    let repaired = recover(&["copy"]);
    assert!(repaired.contains("log up to entry"), "{repaired}");
}

#[tokio::test]
async fn the_flag_may_name_a_place_in_the_data_directory() {
    for (wal_dir, log) in [
        ("data/wal", "data/wal"),
        ("data/wal/n1", "data/wal"),
        ("data", "data/quorate"),
        ("data/member/wal", "data/member/wal/quorate"),
    ] {
        let machine = Machine::new();
        machine.writes(Some(wal_dir)).await.kill();
        assert!(has_segment(&machine.path(log)), "{wal_dir}");
        machine.has_the_key(Some(wal_dir)).await;
    }
}

#[tokio::test]
async fn a_log_is_moved_by_the_operator_and_never_left_behind() {
    let machine = Machine::new();
    machine.writes(None).await.kill();
    machine
        .refuses("data", Some("disk"), "the log of this node is in")
        .await;
    fs::create_dir(machine.path("disk")).unwrap();
    copy(&machine.path("data/wal"), &machine.path("disk/quorate"));
    machine
        .refuses("data", Some("disk"), "there are two logs")
        .await;
    fs::remove_dir_all(machine.path("data/wal")).unwrap();
    machine.has_the_key(Some("disk")).await;

    // The disk is not mounted, and then mounted elsewhere.
    fs::rename(machine.path("disk"), machine.path("other")).unwrap();
    for wal_dir in [Some("disk"), None] {
        machine.refuses("data", wal_dir, "is missing from").await;
    }
    machine.has_the_key(Some("other")).await;
}

#[tokio::test]
async fn no_other_data_directory_gets_the_log() {
    let machine = Machine::new();
    let mut node = machine.writes(Some("disk")).await;
    fs::create_dir(machine.path("copy")).unwrap();
    for name in ["identity.json", "wal"] {
        copy(&machine.path("data").join(name), &machine.path("copy"));
    }
    machine
        .refuses("copy", None, "in use by another process")
        .await;
    machine
        .refuses("new", Some("disk"), "in use by another process")
        .await;
    node.kill();
    machine.refuses("copy", None, "is a copy of").await;
    machine
        .refuses("new", Some("disk"), "the data directory is new")
        .await;
    machine.has_the_key(Some("disk")).await;
}

#[tokio::test]
async fn a_data_directory_that_was_moved_keeps_its_log() {
    let machine = Machine::new();
    let mut node = machine.start("first", Some("disk"));
    machine.request(reqwest::Method::PUT, "kept").await;
    node.kill();
    fs::rename(machine.path("first"), machine.path("data")).unwrap();
    machine.has_the_key(None).await;
}

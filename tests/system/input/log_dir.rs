//! The log in a directory of its own (`--wal-dir`).
//!
//! A node keeps its log in the subdirectory `quorate` of that directory, and makes `wal` in its
//! data directory a symbolic link to it.

use std::{fs, path::Path, process::Command};

use quorate_harness::{
    DEADLINE, Execute, Process, eventually, http_client, quorate_path, reserve_ports,
};

/// A directory and two ports for single-node clusters, which a test starts one after the other.
struct TestHost {
    dir: tempfile::TempDir,
    /// The client port. The next one is the peer port.
    port: u16,
}

impl TestHost {
    fn new() -> TestHost {
        let dir = tempfile::tempdir().unwrap();
        let port = reserve_ports(2);
        TestHost { dir, port }
    }

    fn path(&self, path: &str) -> std::path::PathBuf {
        self.dir.path().join(path)
    }

    /// Starts a node with directories relative to the host's. `None` omits `--wal-dir`.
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

    /// Repeats a request for the key `a` until it succeeds, and returns the body of the response.
    async fn request_key(&self, method: reqwest::Method, value: &'static str) -> String {
        let http = http_client();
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
    async fn start_and_put_key(&self, wal_dir: Option<&str>) -> Process {
        let node = self.start("data", wal_dir);
        self.request_key(reqwest::Method::PUT, "kept").await;
        node
    }

    async fn assert_starts_with_key(&self, wal_dir: Option<&str>) {
        let mut node = self.start("data", wal_dir);
        assert_eq!(self.request_key(reqwest::Method::GET, "").await, "kept");
        node.kill();
    }

    async fn assert_start_fails(
        &self,
        data_dir: &str,
        wal_dir: Option<&str>,
        expected_error: &str,
    ) {
        let mut node = self.start(data_dir, wal_dir);
        assert_eq!(node.wait_for_exit(DEADLINE).await.code(), Some(1));
        let log = node.log();
        assert!(
            log.lines().last().unwrap().contains(expected_error),
            "{log}"
        );
    }
}

fn has_first_log_segment(dir: &Path) -> bool {
    dir.join("0000000001.wal").is_file()
}

fn copy_recursively(from: &Path, to: &Path) {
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
    let host = TestHost::new();
    let etcd_segment = host.path("disk/0000000000000000-0000000000000000.wal");
    fs::create_dir(host.path("disk")).unwrap();
    fs::write(&etcd_segment, "not ours").unwrap();

    host.start_and_put_key(Some("disk")).await.kill();
    assert!(has_first_log_segment(&host.path("disk/quorate")));

    host.assert_starts_with_key(Some("disk/")).await;
    host.assert_starts_with_key(None).await;
    assert_eq!(fs::read(etcd_segment).unwrap(), b"not ours");
}

/// In a copied data directory, `wal` still links to the original log. Copying a log to `wal` would
/// therefore write through the link, possibly into the log of another member.
#[tokio::test]
async fn recover_says_to_replace_the_link_in_a_copied_directory() {
    let host = TestHost::new();
    host.start_and_put_key(Some("disk"))
        .await
        .terminate(DEADLINE)
        .await;
    copy_recursively(&host.path("data"), &host.path("copy"));
    let recover = |dirs: &[&str]| {
        let paths = dirs.iter().map(|dir| host.path(dir));
        let finished = Command::new(quorate_path())
            .arg("recover")
            .args(paths)
            .run();
        finished.text() + &finished.stderr_text()
    };

    let shared_log_output = recover(&["data", "copy"]);
    assert!(
        shared_log_output.contains("replace the link"),
        "{shared_log_output}"
    );

    fs::rename(host.path("disk"), host.path("elsewhere")).unwrap();
    let missing_log_output = recover(&["copy"]);
    assert!(
        missing_log_output.contains("replace the link"),
        "{missing_log_output}"
    );

    fs::remove_file(host.path("copy/wal")).unwrap();
    copy_recursively(&host.path("elsewhere/quorate"), &host.path("copy/wal"));
    let repaired_output = recover(&["copy"]);
    assert!(
        repaired_output.contains("log up to entry"),
        "{repaired_output}"
    );
}

#[tokio::test]
async fn wal_dir_may_be_inside_the_data_directory() {
    // A `--wal-dir` in or below `data/wal` is on the log's disk already, so the log stays there.
    for (wal_dir, expected_log_dir) in [
        ("data/wal", "data/wal"),
        ("data/wal/n1", "data/wal"),
        ("data", "data/quorate"),
        ("data/member/wal", "data/member/wal/quorate"),
    ] {
        let host = TestHost::new();
        host.start_and_put_key(Some(wal_dir)).await.kill();
        assert!(
            has_first_log_segment(&host.path(expected_log_dir)),
            "{wal_dir}"
        );
        host.assert_starts_with_key(Some(wal_dir)).await;
    }
}

#[tokio::test]
async fn changing_wal_dir_requires_moving_the_log() {
    let host = TestHost::new();
    host.start_and_put_key(None).await.kill();
    host.assert_start_fails("data", Some("disk"), "the log of this node is in")
        .await;

    fs::create_dir(host.path("disk")).unwrap();
    copy_recursively(&host.path("data/wal"), &host.path("disk/quorate"));
    host.assert_start_fails("data", Some("disk"), "there are two logs")
        .await;

    fs::remove_dir_all(host.path("data/wal")).unwrap();
    host.assert_starts_with_key(Some("disk")).await;

    // The disk is not mounted, and then mounted elsewhere.
    fs::rename(host.path("disk"), host.path("other")).unwrap();
    for wal_dir in [Some("disk"), None] {
        host.assert_start_fails("data", wal_dir, "is missing from")
            .await;
    }
    host.assert_starts_with_key(Some("other")).await;
}

#[tokio::test]
async fn log_of_another_data_directory_is_rejected() {
    let host = TestHost::new();
    let mut node = host.start_and_put_key(Some("disk")).await;
    fs::create_dir(host.path("copy")).unwrap();
    for name in ["identity.json", "wal"] {
        copy_recursively(&host.path("data").join(name), &host.path("copy"));
    }

    host.assert_start_fails("copy", None, "in use by another process")
        .await;
    host.assert_start_fails("new", Some("disk"), "in use by another process")
        .await;

    node.kill();
    host.assert_start_fails("copy", None, "is a copy of").await;
    host.assert_start_fails("new", Some("disk"), "the data directory is new")
        .await;
    host.assert_starts_with_key(Some("disk")).await;
}

#[tokio::test]
async fn a_data_directory_that_was_moved_keeps_its_log() {
    let host = TestHost::new();
    let mut node = host.start("first", Some("disk"));
    host.request_key(reqwest::Method::PUT, "kept").await;
    node.kill();

    fs::rename(host.path("first"), host.path("data")).unwrap();
    host.assert_starts_with_key(None).await;
}

//! `.gitattributes` and `.gitignore`, in a repository with a few of the project's files.

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_harness::{Execute, quorate_path};
use quorate_needs::Need;
use tempfile::TempDir;

/// Runs Git with the line endings of Git for Windows, and without the user's settings. Returns its
/// output.
fn git(dir: &Path, line: &str) -> String {
    Command::new("git")
        .args(["-c", "core.autocrlf=true"])
        .args(line.split(' '))
        .current_dir(dir)
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("GIT_CONFIG_NOSYSTEM", "1")
        .run()
        .assert_success()
}

/// A new repository with copies of these files of the project. None if the test must be skipped.
fn create_repository(files: &[&str]) -> Option<TempDir> {
    let need = Need {
        what: "Git",
        how_to_get: "install the Debian package git",
    };
    if !need.is_met(Command::new("git").arg("--version").output().is_ok()) {
        return None;
    }

    let dir = tempfile::tempdir().unwrap();
    git(dir.path(), "init --quiet");
    for file in files {
        let copy = dir.path().join(file);
        fs::create_dir_all(copy.parent().unwrap()).unwrap();
        fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join(file), copy).unwrap();
    }
    Some(dir)
}

#[test]
fn with_autocrlf_scripts_start_and_fixtures_keep_their_bytes() {
    let files = [
        ".gitattributes",
        "scripts/demo",
        "scripts/chaos/run",
        "scripts/chaos/kill-leader",
    ];
    let Some(dir) = create_repository(&files) else {
        return;
    };

    let fixture = "tests/fuzzing/fuzz/corpus/rest/mixed";
    let bytes = "one\r\ntwo\n";
    fs::create_dir_all(dir.path().join(fixture).parent().unwrap()).unwrap();
    fs::write(dir.path().join(fixture), bytes).unwrap();

    git(dir.path(), "add .");
    git(dir.path(), "checkout-index --all --prefix=clone/");

    let clone = dir.path().join("clone");
    assert_eq!(fs::read_to_string(clone.join(fixture)).unwrap(), bytes);
    for script in ["scripts/demo", "scripts/chaos/kill-leader"] {
        let mut command = Command::new(clone.join(script));
        command.arg("--help").env("QUORATE_BINARY", quorate_path());
        command.run().assert_success();
    }
}

#[test]
fn default_data_directories_are_ignored() {
    let Some(dir) = create_repository(&[".gitignore"]) else {
        return;
    };

    for data in [
        "default.quorate",
        "n1.quorate",
        "quorate-data",
        "quorate-chaos",
    ] {
        fs::create_dir(dir.path().join(data)).unwrap();
        fs::write(dir.path().join(data).join("LOCK"), "").unwrap();
    }

    assert_eq!(git(dir.path(), "status --porcelain"), "?? .gitignore\n");
}

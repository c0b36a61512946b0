//! The programs of other packages, for tests: cargo builds only the programs of the package that is
//! tested.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the program `name` in the directory of `program`, which cargo has built for the test.
///
/// A file that is already there may be stale, so cargo is asked to build it. That is not necessary
/// under `scripts/test`, which has just built the whole workspace.
pub(crate) fn beside(program: &Path, name: &str) -> PathBuf {
    if env::var_os("TEST_PROGRAMS_BUILT").is_none() {
        build(name, program.parent().expect("a program is in a directory"));
    }
    program.with_file_name(name)
}

fn build(name: &str, profile_dir: &Path) {
    let target_dir = profile_dir
        .parent()
        .expect("a profile is in the target directory");
    let profile = match profile_dir.file_name().and_then(|name| name.to_str()) {
        Some("debug") => "dev",
        Some(name) => name,
        None => panic!(
            "{} is not the directory of a profile",
            profile_dir.display()
        ),
    };

    // scripts/build explains the example.
    let status = Command::new(env!("CARGO"))
        .args([
            "build",
            "--workspace",
            "--bin",
            name,
            "--example",
            "static_page",
        ])
        .args(["--profile", profile, "--target-dir"])
        .arg(target_dir)
        .status();
    assert!(
        status.as_ref().is_ok_and(|status| status.success()),
        "cannot build {name}: {status:?}"
    );
}

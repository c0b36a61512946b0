//! Finds and builds the binaries of other packages, because `cargo test` builds only those of the
//! package under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Returns the program `name` in the directory of `program`, which cargo has built for the test.
///
/// A file that is already there may be stale, so cargo is asked to build it. That is not necessary
/// under `scripts/test`, which has just built the whole workspace.
pub fn build_sibling(program: &Path, name: &str) -> PathBuf {
    if env::var_os("TEST_PROGRAMS_BUILT").is_none() {
        build(name, program.parent().expect("a program is in a directory"));
    }
    program.with_file_name(name)
}

/// Finds the `quorate` binary at run time, because cargo compiles its path only into the
/// integration tests of its own package. For the tests of other packages, it is built first.
pub(crate) fn locate_quorate() -> PathBuf {
    if let Some(path) = env::var_os("CARGO_BIN_EXE_quorate") {
        return PathBuf::from(path);
    }

    let path = profile_dir().join("quorate");
    if env::var("CARGO_PKG_NAME").is_ok_and(|package| package != "quorate") {
        return build_sibling(&path, "quorate");
    }
    path
}

/// The equivalent of `CARGO_TARGET_TMPDIR`, which cargo does not set for libraries.
pub(crate) fn target_tmp_dir() -> PathBuf {
    let dir = profile_dir().with_file_name("tmp");
    fs::create_dir_all(&dir).unwrap();
    dir
}

fn profile_dir() -> PathBuf {
    let test = env::current_exe().unwrap();
    let build_dir = test.ancestors().find(|dir| dir.ends_with("build"));
    let dir = build_dir.and_then(Path::parent);
    dir.expect("a test is below PROFILE/build").to_owned()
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

    // Building an example makes cargo select the same features of dependencies as for the tests, so
    // that it does not compile them again.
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

//! Tests the help of the scripts in `scripts/chaos`, and which binary `scripts/chaos/run` chooses.
//! The latter runs in a fake source tree, whose binaries only print their directories.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use quorate_harness::{Execute, quorate_path};

const SOURCE: &str = "crates/chaos/src/lib.rs";
/// A modification time before that of every fake build.
const OLD_MTIME_S: u64 = 1;

/// Writes an executable file with this modification time, in seconds since the Unix epoch.
fn write_executable(path: &Path, text: &str, mtime_s: u64) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
    File::open(path)
        .unwrap()
        .set_modified(UNIX_EPOCH + Duration::from_secs(mtime_s))
        .unwrap();
}

/// Writes a `quorate` that prints `dir` and its arguments, and the `.d` file in which cargo would
/// list its sources.
fn write_fake_build(root: &Path, dir: &str, mtime_s: u64) {
    let program = root.join(dir).join("quorate");
    write_executable(&program, &format!("#!/bin/sh\necho {dir} \"$@\""), mtime_s);
    let escaped = |path: &Path| path.to_str().unwrap().replace(' ', "\\ ");
    let rule = format!("{}: {}\n", escaped(&program), escaped(&root.join(SOURCE)));
    write_executable(&program.with_extension("d"), &rule, mtime_s);
}

#[test]
fn the_scripts_use_a_current_build_or_the_one_that_is_named() {
    let dir = tempfile::tempdir().unwrap();
    let root = &dir.path().canonicalize().unwrap().join("Ada's tree");
    let script = root.join("scripts/chaos/run");
    write_executable(
        &script,
        include_str!("../../../scripts/chaos/run"),
        OLD_MTIME_S,
    );
    write_executable(
        &root.join("scripts/build"),
        "#!/bin/sh\necho new/quorate",
        OLD_MTIME_S,
    );
    for file in [SOURCE, "Cargo.toml", "Cargo.lock"] {
        write_executable(&root.join(file), "", OLD_MTIME_S);
    }

    let run = |variables: &[(&str, &str)]| {
        let mut command = Command::new(&script);
        command
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap());
        command
            .envs(variables.iter().copied())
            .current_dir(root)
            .arg("pause")
            .run()
    };
    let assert_chooses = |dir: &str, variables: &[(&str, &str)]| {
        let output = run(variables);
        assert_eq!(
            output.stdout,
            format!("{dir} chaos pause\n").as_bytes(),
            "{dir}: {output:?}"
        );
    };

    // The script prefers release to dist to debug, however old they are. Without any of them, it
    // runs `scripts/build`, which names `new`.
    for (dir, mtime_s) in [
        ("new", 50),
        ("target/debug", 40),
        ("target/dist", 30),
        ("target/release", 20),
    ] {
        write_fake_build(root, dir, mtime_s);
        assert_chooses(dir, &[]);
    }

    // Environment variables override that choice.
    let mtime_s = 20;
    write_fake_build(root, "other/debug", mtime_s);
    assert_chooses("other/debug", &[("CARGO_TARGET_DIR", "other")]);
    assert_chooses("other/debug", &[("QUORATE_BINARY", "other/debug/quorate")]);
    assert_chooses("other/debug", &[("QUORATE", "other/debug/quorate")]);

    // A build is skipped if one of its sources is newer, or is gone.
    let newer_than_release_s = 25;
    write_executable(&root.join(SOURCE), "", newer_than_release_s);
    assert_chooses("target/dist", &[]);
    let newer_than_dist_s = 35;
    write_executable(&root.join("Cargo.lock"), "", newer_than_dist_s);
    assert_chooses("target/debug", &[]);
    fs::remove_file(root.join(SOURCE)).unwrap();
    assert_chooses("new", &[]);

    // If the build fails, so does the script.
    write_executable(
        &root.join("scripts/build"),
        "#!/bin/sh\nexit 1",
        OLD_MTIME_S,
    );
    assert_eq!(run(&[]).status.code(), Some(2));
}

#[test]
fn the_help_of_each_script_describes_its_own_fault() {
    let mut descriptions = BTreeSet::new();
    for entry in fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/chaos")).unwrap() {
        let script = entry.unwrap().path();
        let name = script.file_name().unwrap().to_str().unwrap();
        // The shell scripts other than `run` are wrappers, each for one fault of `quorate chaos`.
        let is_wrapper = name != "run"
            && fs::read_to_string(&script)
                .unwrap()
                .starts_with("#!/bin/sh");
        if !is_wrapper {
            continue;
        }

        let help = Command::new(&script)
            .arg("--help")
            .env("QUORATE_BINARY", quorate_path())
            .run()
            .text();
        assert!(
            help.contains(&format!("quorate chaos {name} [OPTIONS]")),
            "{help}"
        );
        // Only the fault `busy` has this flag, which sets the number of threads that load each CPU.
        assert_eq!(help.contains("--spinning"), name == "busy", "{help}");
        assert!(
            descriptions.insert(help.lines().next().unwrap().to_owned()),
            "{help}"
        );
    }

    assert!(
        descriptions.contains("Kill a web app with SIGKILL, and restart it"),
        "{descriptions:?}"
    );
}

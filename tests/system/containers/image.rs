//! The scripts that build the image, and its entrypoint. These tests start no containers.
//!
//! The skeleton is the workspace with empty source files, from which Docker caches the
//! dependencies.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use quorate_harness::{Execute, Finished, quorate_path};

use super::ROOT;

const MANIFEST: &str = r#"
[package]
name = "quorate"
edition = "2024"

[workspace]

[dependencies]
member = { path = "member" }
patched = "0.0.0"

[patch.crates-io]
patched = { path = "patched" }
"#;

/// A workspace with each kind of crate that the skeleton treats differently.
const WORKSPACE: [(&str, &str); 7] = [
    ("Cargo.toml", MANIFEST),
    (
        "build.rs",
        r#"fn main() { println!("cargo::rustc-env=A=1"); }"#,
    ),
    (
        "src/main.rs",
        r#"fn main() { print!("{} {} {}", env!("A"), member::B, patched::C); }"#,
    ),
    ("member/Cargo.toml", "package.name = 'member'"),
    ("member/src/lib.rs", "pub const B: u8 = 2;"),
    ("patched/Cargo.toml", "package.name = 'patched'"),
    ("patched/src/lib.rs", "pub const C: u8 = 3;"),
];

/// Writes an executable file that looks older than any build.
fn write_old_executable(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    File::open(path).unwrap().set_modified(UNIX_EPOCH).unwrap();
}

/// Runs a command with the Cargo settings of the builder stage, and returns all of its output.
fn run_shell(dir: &Path, line: &str) -> String {
    Command::new("sh")
        .args(["-ec", &format!("exec 2>&1; {line}")])
        .current_dir(dir)
        .env_remove("CARGO_TARGET_DIR")
        .env_remove("RUSTC_WORKSPACE_WRAPPER")
        .env("CARGO_NET_OFFLINE", "true")
        .env("CARGO_TERM_COLOR", "never")
        .run()
        .assert_success()
}

#[test]
fn an_edit_keeps_the_dependencies_and_old_sources_replace_the_skeleton() {
    let dir = tempfile::tempdir().unwrap();
    // `layer` stands for the cached Docker layer, in which the skeleton is built.
    let [sources, layer] = ["sources", "layer"].map(|name| dir.path().join(name));
    let script = (
        "deploy/docker/build",
        include_str!("../../../deploy/docker/build"),
    );
    for (file, text) in WORKSPACE.into_iter().chain([script]) {
        write_old_executable(&sources.join(file), text);
    }
    run_shell(
        &sources,
        "cargo generate-lockfile; sh deploy/docker/build skeleton ../layer",
    );

    // Editing and adding source files must not change the skeleton.
    write_old_executable(&sources.join("member/src/lib.rs"), "mod b; pub use b::B;");
    write_old_executable(&sources.join("member/src/b.rs"), "pub const B: u8 = 7;");
    run_shell(
        &sources,
        "sh deploy/docker/build skeleton ../next; diff -r ../layer ../next",
    );

    let log = run_shell(&layer, "sh deploy/docker/build release");
    assert!(log.contains("Compiling patched"), "{log}");

    // Like the Dockerfile's COPY, this keeps the old modification times. The sources must be
    // compiled although they look older than the skeleton, and `patched` must not be although it
    // looks newer.
    run_shell(&layer, "cp -a ../sources/. .; touch patched/src/lib.rs");
    let log = run_shell(&layer, "sh deploy/docker/build release");
    assert!(!log.contains("Compiling patched"), "{log}");
    assert_eq!(run_shell(&layer, "target/release/quorate"), "1 7 3");
}

#[test]
fn the_skeleton_has_the_dependencies_and_features_of_the_workspace() {
    let dir = tempfile::tempdir().unwrap();
    Command::new("sh")
        .args(["deploy/docker/build", "skeleton"])
        .arg(dir.path())
        .current_dir(ROOT)
        .run()
        .assert_success();

    // The path of the workspace is replaced with `.`, so that the two trees can be compared.
    let dependency_tree = |root: &Path| {
        let root = root.canonicalize().unwrap();
        let tree = run_shell(
            &root,
            "cargo tree --quiet --locked --edges no-dev --format '{p} {f}'",
        );
        tree.replace(&format!("({}", root.display()), "(.")
    };
    assert_eq!(
        dependency_tree(dir.path()),
        dependency_tree(Path::new(ROOT))
    );
}

#[test]
fn the_entrypoint_opens_only_the_ports_that_other_containers_need() {
    const CLIENT: &str = "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379";
    const BALANCER: &str = "QUORATE_LISTEN_CLIENT=0.0.0.0:2379 QUORATE_LISTEN_STATS=0.0.0.0:8404";
    let member: &str = &format!("{CLIENT} ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380");

    let dir = tempfile::tempdir().unwrap();
    for program in ["quorate", "loadbalancer"] {
        let script = "#!/bin/sh\nenv | grep _LISTEN | sort | xargs";
        write_old_executable(&dir.path().join(program), script);
    }

    for (variables, arguments, expected) in [
        ("", "", CLIENT),
        ("ETCD_INITIAL_CLUSTER=a=http://localhost:2380", "", CLIENT),
        ("ETCD_INITIAL_CLUSTER=a=http://a:2380", "", member),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS=http://a:2380", "", member),
        ("QUORATE_JOIN=a", "", member),
        ("", "balancer", BALANCER),
        ("", "quorate balancer", BALANCER),
        ("QUORATE_PUBLIC=false", "loadbalancer", BALANCER),
        ("QUORATE_PUBLIC=true", "balancer", ""),
        ("", "balancer --public", ""),
        ("", "web", "QUORATE_WEB_LISTEN=0.0.0.0:3000"),
        ("", "web --public", ""),
    ] {
        let line = format!(
            r#"env -i PATH="$PWD:$PATH" {variables} sh "{ROOT}/deploy/docker/entrypoint" {arguments}"#
        );
        assert_eq!(run_shell(dir.path(), &line).trim(), expected, "{line}");
    }
}

/// Runs scripts/image as on macOS, with a Docker that only prints its arguments.
fn run_image_script_as_macos(binary: &str) -> Finished {
    let dir = tempfile::tempdir().unwrap();
    write_old_executable(&dir.path().join("uname"), "#!/bin/sh\necho Darwin");
    write_old_executable(&dir.path().join("docker"), "#!/bin/sh\necho \"$@\" >&2");

    let path = format!(
        "{}:{}",
        dir.path().display(),
        std::env::var("PATH").unwrap()
    );
    Command::new(Path::new(ROOT).join("scripts/image"))
        .env("PATH", path)
        .env("QUORATE_BINARY", binary)
        .run()
}

#[test]
fn only_a_linux_binary_is_packaged_and_never_under_the_name_of_the_release() {
    // Without a binary, the script must build from source, because a local build would not run on
    // Linux.
    for (binary, is_packaged) in [("", false), (quorate_path(), true)] {
        let finished = run_image_script_as_macos(binary);
        let calls = finished.stderr_text();
        finished.assert_success();
        assert!(calls.contains("--tag quorate:demo "), "{calls}");
        // The build argument `PREBUILT` makes the Dockerfile use a given binary.
        assert_eq!(calls.contains("PREBUILT"), is_packaged, "{calls}");
    }

    run_image_script_as_macos(&format!("{ROOT}/Dockerfile"))
        .assert_failure(1, "is not a Linux binary");
}

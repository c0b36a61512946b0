//! Directories that root has used, and mounts that refuse to change modes.

use std::{
    fs,
    os::unix::fs::{MetadataExt, lchown},
    path::PathBuf,
    process::Command,
};

use quorate_harness::{DEADLINE, Execute};
use quorate_needs::Need;

use super::{Fixture, list_files};

/// An arbitrary user other than root.
const OWNER_UID: u32 = 54321;
const NO_FLAGS: &str = "";

#[tokio::test]
async fn node_run_as_root_restores_the_ownership_of_its_files() {
    let need = Need {
        what: "root",
        how_to_get: "run as root",
    };
    if !need.is_met(rustix::process::geteuid().is_root()) {
        return;
    }

    let fixture = Fixture::new();
    let data = fixture.path("data");
    fixture
        .start("data", NO_FLAGS)
        .await
        .terminate(DEADLINE)
        .await;
    for path in list_files(&data).keys().chain([&data]) {
        lchown(path, Some(OWNER_UID), Some(OWNER_UID)).unwrap();
    }
    // This file is not the node's, so it must keep root as its owner.
    fs::write(data.join("notes"), "").unwrap();

    let mut node = fixture.start("data", NO_FLAGS).await;
    fixture.run("put a 1");
    node.terminate(DEADLINE).await;

    let mut owned_by_root: Vec<PathBuf> = list_files(&data).into_keys().collect();
    owned_by_root.retain(|path| path.metadata().unwrap().uid() != OWNER_UID);
    assert_eq!(owned_by_root, [data.join("notes")]);
}

/// Unmounts a directory when it is dropped.
struct MountGuard(PathBuf);

impl Drop for MountGuard {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).run();
    }
}

#[tokio::test]
async fn data_and_backups_can_be_on_a_mount_with_fixed_modes() {
    let fixture = Fixture::new();
    fs::create_dir(fixture.path("disk")).unwrap();
    fs::create_dir(fixture.path("share")).unwrap();
    // bindfs mounts `disk` at `share`, where every file has mode 0777 and `chmod` fails.
    let mut bindfs = Command::new("bindfs");
    bindfs
        .args(["--chmod-deny", "--perms=0777"])
        .args([fixture.path("disk"), fixture.path("share")]);
    let need = Need {
        what: "bindfs",
        how_to_get: "install bindfs, and run as root",
    };
    if !need.is_met(rustix::process::geteuid().is_root() && bindfs.succeeds()) {
        return;
    }
    let mount = MountGuard(fixture.path("share"));

    let backup_flags = format!("--backup-interval 1s --backup-dir {}", mount.0.display());
    let mut node = fixture.start("share/data", &backup_flags).await;
    fixture.run("put a 1");
    let saved = fixture.run_unchecked("snapshot save share/out.db");
    assert!(
        saved.stderr_text().contains("fixed permissions"),
        "{saved:?}"
    );
    node.wait_until_logged("a scheduled backup is complete")
        .await;
    node.terminate(DEADLINE).await;

    fixture.run("snapshot restore share/out.db --data-dir share/restored");
    for data_dir in ["share/data", "share/restored"] {
        let mut node = fixture.start(data_dir, NO_FLAGS).await;
        assert_eq!(fixture.run("get a"), "a\n1\n");
        node.kill();
    }
}

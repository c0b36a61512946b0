//! Directories that root has used, and mounts that refuse to change modes.

use std::{
    fs,
    os::unix::fs::{MetadataExt, lchown},
    path::PathBuf,
    process::Command,
};

use quorate_harness::{DEADLINE, Execute};
use quorate_needs::Need;

use super::{Rig, files};

const USER: u32 = 54321;

#[tokio::test]
async fn a_node_that_ran_as_root_returns_its_files_to_the_usual_user() {
    let need = Need {
        what: "root",
        cure: "run as root",
    };
    if !need.is_met(rustix::process::geteuid().is_root()) {
        return;
    }
    let rig = Rig::new();
    let data = rig.path("data");
    rig.start("data", "").await.terminate(DEADLINE).await;
    for path in files(&data).keys().chain([&data]) {
        lchown(path, Some(USER), Some(USER)).unwrap();
    }
    fs::write(data.join("notes"), "").unwrap();

    let mut node = rig.start("data", "").await;
    rig.run("put a 1");
    node.terminate(DEADLINE).await;

    let mut of_root: Vec<PathBuf> = files(&data).into_keys().collect();
    of_root.retain(|path| path.metadata().unwrap().uid() != USER);
    assert_eq!(of_root, [data.join("notes")]);
}

/// Unmounts a directory when it is dropped.
struct Mount(PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).run();
    }
}

#[tokio::test]
async fn data_and_backups_can_be_on_a_mount_with_fixed_modes() {
    let rig = Rig::new();
    fs::create_dir(rig.path("disk")).unwrap();
    fs::create_dir(rig.path("share")).unwrap();
    let mut bindfs = Command::new("bindfs");
    bindfs
        .args(["--chmod-deny", "--perms=0777"])
        .args([rig.path("disk"), rig.path("share")]);
    let need = Need {
        what: "bindfs",
        cure: "install bindfs, and run as root",
    };
    if !need.is_met(rustix::process::geteuid().is_root() && bindfs.succeeds()) {
        return;
    }
    let mount = Mount(rig.path("share"));

    let schedule = format!("--backup-interval 1s --backup-dir {}", mount.0.display());
    let mut node = rig.start("share/data", &schedule).await;
    rig.run("put a 1");
    let saved = rig.output("snapshot save share/out.db");
    assert!(
        saved.stderr_text().contains("fixed permissions"),
        "{saved:?}"
    );
    node.until_logged("a scheduled backup is complete").await;
    node.terminate(DEADLINE).await;

    rig.run("snapshot restore share/out.db --data-dir share/restored");
    for data in ["share/data", "share/restored"] {
        let mut node = rig.start(data, "").await;
        assert_eq!(rig.run("get a"), "a\n1\n");
        node.kill();
    }
}

//! A small file system for each node of a cluster, in a mount namespace that ends with the test.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind, Write},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use quorate_harness::Cluster;
use quorate_needs::Need;
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// The file that takes up free space, as another program's file would.
const FILLER_FILE: &str = "foreign";

pub(super) struct SmallDisks {
    /// Keeps the namespace alive until its standard input is closed.
    namespace_process: Child,
    /// The data directories, as paths below `/proc/PID/root` that work outside the namespace.
    dirs: Vec<PathBuf>,
}

impl SmallDisks {
    /// Mounts a tmpfs at the data directory of each node, which must not have started yet. Returns
    /// `None` if this machine does not allow that, in which case the test is reported as skipped.
    pub(super) fn mount(cluster: &mut Cluster, size_mib: u64) -> Option<SmallDisks> {
        let is_root = rustix::process::geteuid().is_root();
        let script = format!(
            r#"for dir; do mkdir "$dir"; mount -t tmpfs -o size={size_mib}m,mode=700 tmpfs "$dir"; done; echo; exec cat"#
        );
        let dirs = || cluster.members.iter().map(|member| &member.data_dir);
        let mut unshare = Command::new("unshare");
        if !is_root {
            unshare.arg("--map-root-user");
        }
        unshare
            .args(["--mount", "sh", "-ec", &script, "sh"])
            .args(dirs());
        let mut namespace_process = unshare
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .ok();

        let output = namespace_process
            .as_mut()
            .and_then(|namespace_process| namespace_process.stdout.take());
        let need = Need {
            what: "a mount namespace",
            how_to_get: "run as root, or allow user namespaces",
        };
        // The script prints an empty line once everything is mounted.
        let is_mounted =
            output.is_some_and(|output| BufReader::new(output).lines().next().is_some());
        if !need.is_met(is_mounted) {
            return None;
        }

        let namespace_process = namespace_process?;
        let pid = namespace_process.id();
        let dirs = dirs()
            .map(|dir| format!("/proc/{pid}/root{}", dir.display()).into())
            .collect();

        let user_flags = if is_root {
            ""
        } else {
            " --user --preserve-credentials"
        };
        let nsenter = format!("nsenter --target={pid} --mount{user_flags}");
        // Each node's command runs through `nsenter`, so that it sees the mounts.
        for node in &mut cluster.nodes {
            node.program().prefix = nsenter.split(' ').map(str::to_owned).collect();
        }
        Some(SmallDisks {
            namespace_process,
            dirs,
        })
    }

    /// Fills each file system completely.
    pub(super) fn fill(&self) {
        for dir in &self.dirs {
            // Allocating most of the space is faster than writing it. The margin keeps the
            // allocation from failing if the node allocates a log segment at the same time.
            let mut file = fill_leaving_free(32 << 20, dir);
            let error = std::iter::repeat_with(|| file.write_all(&[0; 4096])).find_map(Result::err);
            assert_eq!(error.unwrap().kind(), ErrorKind::StorageFull);
        }
    }

    /// Takes the space of each node's reserve, and leaves only enough for its log.
    /// The reserve is a file that a node sets aside, so that it can free space on a full disk.
    pub(super) fn consume_reserves(&self) {
        for dir in &self.dirs {
            // With so little room, the node does not create its reserve again.
            fill_leaving_free(32 << 20, dir);
            if let Err(error) = fs::remove_file(dir.join("store.reserve")) {
                assert_eq!(error.kind(), ErrorKind::NotFound);
            }
            fill_leaving_free(16 << 20, dir);
        }
    }

    /// Undoes [`SmallDisks::fill`].
    pub(super) fn free(&self) {
        for dir in &self.dirs {
            fs::remove_file(dir.join(FILLER_FILE)).unwrap();
        }
    }
}

/// Extends the filler file in `dir` until only `free_bytes` are free.
fn fill_leaving_free(free_bytes: u64, dir: &Path) -> File {
    let file = File::options()
        .create(true)
        .append(true)
        .open(dir.join(FILLER_FILE))
        .unwrap();

    let disk = statvfs(dir).unwrap();
    let allocate_bytes = (disk.f_bavail * disk.f_frsize).saturating_sub(free_bytes);
    if allocate_bytes > 0 {
        let end = file.metadata().unwrap().len();
        fallocate(&file, FallocateFlags::empty(), end, allocate_bytes).unwrap();
    }
    file
}

impl Drop for SmallDisks {
    fn drop(&mut self) {
        // `wait` closes the process's standard input, which ends it. An error is ignored, because
        // a second panic would hide why the test failed.
        let _ = self.namespace_process.wait();
    }
}

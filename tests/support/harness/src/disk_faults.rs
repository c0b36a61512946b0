//! Makes a chosen file operation of a node fail, with the library `disk_faults.c`.
//!
//! The library sees only calls of libc. Those of rustix bypass it: `statfs`, `fadvise`,
//! `fallocate`, the log's `pread` of entries, and those that set owners and permissions.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fmt, fs};

use super::programs::target_tmp_dir;
use super::{Cluster, Process};

/// The compiled library. It is kept apart from the data, whose tmpfs may be mounted with `noexec`.
static LIBRARY: LazyLock<PathBuf> = LazyLock::new(|| {
    let target = target_tmp_dir();
    let dir = tempfile::tempdir_in(&target).unwrap();
    let source = dir.path().join("disk_faults.c");
    let built = source.with_extension("so");
    fs::write(&source, include_str!("disk_faults.c")).unwrap();

    let mut compiler = std::process::Command::new("cc");
    compiler.args(["-Wall", "-shared", "-fPIC"]).arg(source);
    assert!(
        compiler
            .args(["-ldl", "-o"])
            .arg(&built)
            .status()
            .unwrap()
            .success()
    );

    // The library is replaced atomically, because other tests may be loading it.
    let library = target.join("disk_faults.so");
    fs::rename(built, &library).unwrap();
    library
});

/// The kind of fault that is injected at a file operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The process gets SIGKILL before the operation, or in the middle of a write.
    Kill,
    /// The operation fails with ENOSPC, as do all later ones that may need space.
    Full,
    /// Only this operation fails, with EIO.
    Io,
}

impl Fault {
    /// Every kind of fault.
    pub const ALL: [Fault; 3] = [Fault::Kill, Fault::Full, Fault::Io];

    /// Whether this fault is worth injecting at an operation. Reads and removals need no space, and
    /// a kill before a read leaves the same files as one before the next change.
    pub fn applies_to(self, operation: &str) -> bool {
        match operation {
            "open" | "read" | "list" | "stat" | "lock" => self == Fault::Io,
            "remove" => self != Fault::Full,
            _ => true,
        }
    }
}

/// A fault at the `nth` operation of one kind on one kind of file. Unlike a count of all
/// operations, this count hardly depends on how threads are scheduled.
#[derive(Debug, Clone)]
pub struct FaultPoint {
    /// The fault to inject.
    pub fault: Fault,
    /// Such as `write`, or `*` for any.
    pub operation: String,
    /// Such as `wal/N.wal`, or `*` for any.
    pub file: String,
    /// Which occurrence fails, counting from 1. With 0, none fails, and operations are only
    /// recorded.
    pub nth: usize,
}

impl FaultPoint {
    /// Describes `fault` at the `nth` occurrence of `operation` on `file`.
    pub fn new(fault: Fault, operation: &str, file: &str, nth: usize) -> FaultPoint {
        FaultPoint {
            fault,
            operation: operation.to_owned(),
            file: file.to_owned(),
            nth,
        }
    }
}

impl fmt::Display for FaultPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = match self.fault {
            Fault::Kill => "kill",
            Fault::Full => "enospc",
            Fault::Io => "eio",
        };
        write!(f, "{fault} {} {} {}", self.operation, self.file, self.nth)
    }
}

/// The disk of one node.
#[derive(Clone)]
pub struct FaultyDisk {
    data_dir: Box<Path>,
}

impl FaultyDisk {
    /// Gives each node a faulty disk, from its next start.
    pub fn attach(cluster: &mut Cluster) -> Vec<FaultyDisk> {
        let nodes = cluster.nodes.iter_mut().zip(&cluster.members);
        nodes
            .map(|(node, member)| FaultyDisk::attach_to_process(node, &member.data_dir))
            .collect()
    }

    /// Gives a faulty disk to any process that writes to a data directory, from its next start.
    pub fn attach_to_process(process: &mut Process, data_dir: &Path) -> FaultyDisk {
        process.program().environment.extend([
            ("LD_PRELOAD".to_owned(), LIBRARY.display().to_string()),
            ("DISK_FAULTS_DIR".to_owned(), data_dir.display().to_string()),
        ]);
        FaultyDisk {
            data_dir: data_dir.into(),
        }
    }

    /// Injects the fault at `point`, counting operations from now on. This works only once for each
    /// start of the node.
    pub fn fail_at(&self, point: &FaultPoint) {
        self.write_control_file("trace", "");
        self.write_control_file("hit", "");
        self.write_control_file("plan", &point.to_string());
    }

    /// Lets all operations succeed again.
    pub fn clear_fault(&self) {
        self.write_control_file("plan", "");
    }

    /// The operation that has failed, and its file.
    pub fn failed_operation(&self) -> Option<String> {
        self.read_control_file("hit")
            .lines()
            .next()
            .map(str::to_owned)
    }

    /// How often each operation was done on each kind of file, keyed by `(operation, file)`.
    pub fn operations(&self) -> BTreeMap<(String, String), usize> {
        let mut counts = BTreeMap::new();
        for (operation, file) in self
            .read_control_file("trace")
            .lines()
            .filter_map(|line| line.split_once(' '))
        {
            *counts
                .entry((operation.to_owned(), file.to_owned()))
                .or_default() += 1;
        }
        counts
    }

    /// Writes one of the files beside the data directory that are shared with the library: `plan`
    /// describes the fault, `trace` lists all operations, and `hit` names the one that has failed.
    fn write_control_file(&self, extension: &str, text: &str) {
        fs::write(self.data_dir.with_extension(extension), text).unwrap();
    }

    fn read_control_file(&self, extension: &str) -> String {
        fs::read_to_string(self.data_dir.with_extension(extension)).unwrap()
    }
}

//! A copy of a directory in memory.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const PAGE_BYTES: usize = 4096;

#[derive(PartialEq, Eq)]
enum Entry {
    Directory,
    /// `pages` has offsets and contents. It omits pages of zeros, which are most of a log.
    File {
        length: u64,
        pages: Vec<(u64, Vec<u8>)>,
    },
}

#[derive(Default, PartialEq, Eq)]
pub(super) struct DirImage(BTreeMap<PathBuf, Entry>);

impl DirImage {
    pub(super) fn capture(dir: &Path) -> DirImage {
        // Skip the large file with which a node reserves space on a nearly full disk. It has no
        // data.
        let paths = list_recursively(dir)
            .into_iter()
            .filter(|path| !path.ends_with("store.reserve"));
        let entries = paths.map(|path| {
            let entry = read_entry(&dir.join(&path));
            (path, entry)
        });
        DirImage(entries.collect())
    }

    pub(super) fn paths(&self) -> Vec<PathBuf> {
        self.0.keys().cloned().collect()
    }

    pub(super) fn is_directory(&self, path: &Path) -> bool {
        self.0[path] == Entry::Directory
    }

    /// Replaces a directory by the copy.
    pub(super) fn restore(&self, dir: &Path) {
        remove_path(dir);
        fs::create_dir(dir).unwrap();
        self.restore_subtree(Path::new(""), dir);
    }

    /// Writes the file or directory `subtree` of the copy to `destination`. An empty `subtree`
    /// selects all entries, and `destination` must then be an empty directory.
    pub(super) fn restore_subtree(&self, subtree: &Path, destination: &Path) {
        for (path, entry) in &self.0 {
            let Ok(relative) = path.strip_prefix(subtree) else {
                continue;
            };
            // `join` would append a slash if `relative` is empty.
            let path: PathBuf = destination.iter().chain(relative).collect();
            match entry {
                Entry::Directory => fs::create_dir(path).unwrap(),
                Entry::File { length, pages } => {
                    let file = File::create(path).unwrap();
                    file.set_len(*length).unwrap();
                    for (offset, page) in pages {
                        file.write_all_at(page, *offset).unwrap();
                    }
                }
            }
        }
    }
}

fn read_entry(path: &Path) -> Entry {
    if path.is_dir() {
        return Entry::Directory;
    }

    let bytes = fs::read(path).unwrap();
    let pages = (0..).step_by(PAGE_BYTES).zip(bytes.chunks(PAGE_BYTES));
    let pages = pages.filter(|(_, page)| *page != [0; PAGE_BYTES]);
    Entry::File {
        length: bytes.len() as u64,
        pages: pages
            .map(|(offset, page)| (offset, page.to_vec()))
            .collect(),
    }
}

/// Reads a file without its trailing zeros. A missing file counts as empty.
pub(super) fn read_used_bytes(path: &Path) -> Vec<u8> {
    let mut bytes = fs::read(path).unwrap_or_default();
    while bytes.ends_with(&[0; PAGE_BYTES]) {
        bytes.truncate(bytes.len() - PAGE_BYTES);
    }
    while bytes.pop_if(|byte| *byte == 0).is_some() {}
    bytes
}

/// The sorted, relative paths of everything below `dir`. Errors are ignored, because a running node
/// may be changing the directory.
pub(super) fn list_recursively(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let name = PathBuf::from(entry.file_name());
        paths.extend(
            list_recursively(&entry.path())
                .iter()
                .map(|relative| name.join(relative)),
        );
        paths.push(name);
    }
    paths.sort();
    paths
}

/// The contents of all value files, including those of damaged stores that a node has moved aside.
pub(super) fn read_value_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = list_recursively(dir).into_iter();
    let paths = paths.filter(|path| path.to_string_lossy().contains(".values"));
    paths
        .map(|path| (path.clone(), read_used_bytes(&dir.join(path))))
        .collect()
}

/// The path with N in place of each number, as in a [`quorate_harness::FaultPoint`]. A
/// number begins with a decimal digit, and may continue with hexadecimal ones.
pub(super) fn file_kind(path: &Path) -> String {
    let mut kind = String::new();
    let mut is_number = false;
    for character in path.to_string_lossy().chars() {
        if is_number && matches!(character, '0'..='9' | 'A'..='F') {
            continue;
        }
        is_number = character.is_ascii_digit();
        kind.push(if is_number { 'N' } else { character });
    }
    kind
}

pub(super) fn remove_path(path: &Path) {
    if path.is_dir() {
        fs::remove_dir_all(path).unwrap();
    } else if path.exists() {
        fs::remove_file(path).unwrap();
    }
}

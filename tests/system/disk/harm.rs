//! The kinds of file corruption, and the records that each may destroy.
//!
//! The `Ledger` has the expected contents of the store. Its values are random, so their first bytes
//! locate them in a file. A `DirImage` is a copy of a directory in memory. The kind of a file is
//! its path with `N` in place of each number.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::image::{DirImage, file_kind, list_recursively, read_used_bytes, remove_path};
use super::ledger::{Item, LARGE_VALUE_BYTES, Ledger, VALUE_PREFIX_BYTES, find_value_prefixes};

/// An upper bound on how far a block extends before and after a value in it. A block has one
/// checksum, so damage within this distance can make the value unreadable.
const BLOCK_BYTES: usize = 10 << 10;

/// Positions for `Corruption::Truncated` and `Corruption::Bit`.
pub(super) const FILE_START_PERMILLE: usize = 0;
pub(super) const FILE_MIDDLE_PERMILLE: usize = 500;
pub(super) const FILE_END_PERMILLE: usize = 999;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Corruption {
    Missing,
    Empty,
    /// Truncates the file to this many thousandths of the bytes in use.
    Truncated(usize),
    /// Flips a bit at this offset, in thousandths of the bytes in use.
    Bit(usize),
    /// Flips a bit in the large value with this index. Unlike an offset, the index selects the same
    /// value on every member.
    Value(usize),
    /// Replaces the file with an older copy.
    Older,
}

impl Corruption {
    /// Applies the corruption to the largest file of a kind, or the one with the value. Returns
    /// false if there is no such file, or if it lacks the bytes, the value or the older copy that
    /// the corruption needs.
    pub(super) fn apply(
        self,
        dir: &Path,
        kind: &str,
        older_image: &DirImage,
        ledger: &Ledger,
    ) -> bool {
        let paths = list_recursively(dir)
            .into_iter()
            .filter(|path| file_kind(path) == kind);
        // The bytes in use are the contents of a file without its trailing zeros.
        let files = paths.map(|path| (read_used_bytes(&dir.join(&path)), path));
        let find_value = |file: &[u8]| {
            let Corruption::Value(index) = self else {
                return None;
            };
            let value = ledger.large_values().nth(index)?;
            find_value_prefixes(file)
                .find_map(|(prefix, offset)| value.starts_with(prefix).then_some(offset))
        };

        let Some((bytes, name)) =
            files.max_by_key(|(bytes, _)| (find_value(bytes).is_some(), bytes.len()))
        else {
            return false;
        };

        let path = dir.join(&name);
        let open = || File::options().write(true).open(&path).unwrap();
        let flip_bit = |offset: usize| {
            open()
                .write_all_at(&[bytes[offset] ^ (1 << (offset % 8))], offset as u64)
                .unwrap()
        };

        match self {
            Corruption::Missing => remove_path(&path),
            Corruption::Empty if path.is_dir() => DirImage::default().restore(&path),
            Corruption::Older => {
                let copies = older_image
                    .paths()
                    .into_iter()
                    .filter(|path| file_kind(path) == kind);
                // Prefer the copy with the same name, but take any of this kind.
                let Some(copy) = copies.max_by_key(|copy| *copy == name) else {
                    return false;
                };
                remove_path(&path);
                older_image.restore_subtree(&copy, &path);
            }
            // The remaining corruptions need a file with contents.
            _ if bytes.is_empty() => return false,
            Corruption::Empty => open().set_len(0).unwrap(),
            Corruption::Truncated(permille) => open()
                .set_len((bytes.len() * permille / 1000) as u64)
                .unwrap(),
            Corruption::Bit(permille) => flip_bit(bytes.len() * permille / 1000),
            Corruption::Value(_) => {
                let Some(offset) = find_value(&bytes) else {
                    return false;
                };
                // The prefix must stay intact, because it is used to locate the value.
                let offset_past_prefix = offset + 100;
                flip_bit(offset_past_prefix);
            }
        }
        true
    }
}

type FileContents = BTreeMap<PathBuf, Vec<u8>>;

/// The keys whose last record may be in a block that differs between two states of the value files.
/// Deletions and small values cannot be located, so they count whenever anything differs.
pub(super) fn damaged_keys(
    ledger: &Ledger,
    before: &FileContents,
    after: &FileContents,
) -> BTreeSet<Item> {
    let mut damaged = BTreeSet::new();
    for (path, file) in before
        .iter()
        .filter(|(path, file)| after.get(*path) != Some(*file))
    {
        let offsets: BTreeMap<_, _> = find_value_prefixes(file).collect();
        let is_damaged = |value: &[u8]| {
            let Some(&offset) = offsets.get(&value[..VALUE_PREFIX_BYTES]) else {
                // A large value that is not found in this file is in another one.
                return value.len() < LARGE_VALUE_BYTES;
            };
            let block_start = offset.saturating_sub(BLOCK_BYTES);
            let block_end = file.len().min(offset + value.len() + BLOCK_BYTES);
            let block_before = file.get(block_start..block_end);
            let block_after = after
                .get(path)
                .and_then(|current| current.get(block_start..block_end));
            block_after != block_before
        };

        let keys = ledger
            .keys()
            .filter(|(_, value)| value.is_none_or(is_damaged));
        damaged.extend(keys.map(|(key, _)| Item::Key(key.to_owned())));
    }
    damaged
}

/// The keys whose values are in these files.
pub(super) fn stored_keys(ledger: &Ledger, files: &FileContents) -> BTreeSet<String> {
    let offsets: BTreeMap<_, _> = files
        .values()
        .flat_map(|file| find_value_prefixes(file))
        .collect();
    let keys = ledger.keys().filter(|(_, value)| {
        value.is_some_and(|value| offsets.contains_key(&value[..VALUE_PREFIX_BYTES]))
    });
    keys.map(|(key, _)| key.to_owned()).collect()
}

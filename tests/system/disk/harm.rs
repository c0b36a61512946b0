//! The kinds of file corruption, and the records that each may destroy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use super::image::{Image, kind_of, paths_in, remove, used_bytes};
use super::ledger::{HEAD_BYTES, Item, LARGE_BYTES, Ledger, heads};

/// A record shares its checksum only with bytes that are at most so far from its value.
const BLOCK_BYTES: usize = 10 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Harm {
    Missing,
    Empty,
    /// Truncates the file to this many thousandths of the bytes in use.
    Truncated(usize),
    /// Flips a bit at this offset, in thousandths of the bytes in use.
    Bit(usize),
    /// A bit in the large value with this number. Members store a value at different offsets.
    Value(usize),
    Older,
}

impl Harm {
    /// Applies the corruption to the largest file of a kind, or the one with the value. Returns
    /// false if there is none, or if it has no such place.
    pub(super) fn apply(self, dir: &Path, kind: &str, older: &Image, ledger: &Ledger) -> bool {
        let paths = paths_in(dir)
            .into_iter()
            .filter(|path| kind_of(path) == kind);
        let files = paths.map(|path| (used_bytes(&dir.join(&path)), path));
        let find_value = |file: &[u8]| {
            let Harm::Value(number) = self else {
                return None;
            };
            let value = ledger.large_values().nth(number)?;
            heads(file).find_map(|(head, at)| value.starts_with(head).then_some(at))
        };
        let Some((bytes, name)) =
            files.max_by_key(|(bytes, _)| (find_value(bytes).is_some(), bytes.len()))
        else {
            return false;
        };
        let path = dir.join(&name);
        let open = || File::options().write(true).open(&path).unwrap();
        let flip = |at: usize| {
            open()
                .write_all_at(&[bytes[at] ^ (1 << (at % 8))], at as u64)
                .unwrap()
        };
        match self {
            Harm::Missing => remove(&path),
            Harm::Empty if path.is_dir() => Image::default().restore(&path),
            Harm::Older => {
                let copies = older
                    .paths()
                    .into_iter()
                    .filter(|path| kind_of(path) == kind);
                let Some(copy) = copies.max_by_key(|copy| *copy == name) else {
                    return false;
                };
                remove(&path);
                older.restore_part(&copy, &path);
            }
            _ if bytes.is_empty() => return false,
            Harm::Empty => open().set_len(0).unwrap(),
            Harm::Truncated(part) => open().set_len((bytes.len() * part / 1000) as u64).unwrap(),
            Harm::Bit(part) => flip(bytes.len() * part / 1000),
            Harm::Value(_) => {
                let Some(at) = find_value(&bytes) else {
                    return false;
                };
                flip(at + 100);
            }
        }
        true
    }
}

type Files = BTreeMap<PathBuf, Vec<u8>>;

/// The keys whose last record may be in a block that differs between two states of the value files.
/// Deletions and small values cannot be located, so they count whenever anything differs.
pub(super) fn damaged_keys(ledger: &Ledger, before: &Files, after: &Files) -> BTreeSet<Item> {
    let mut damaged = BTreeSet::new();
    for (path, file) in before
        .iter()
        .filter(|(path, file)| after.get(*path) != Some(*file))
    {
        let places: BTreeMap<_, _> = heads(file).collect();
        let is_damaged = |value: &[u8]| {
            places
                .get(&value[..HEAD_BYTES])
                .map_or(value.len() < LARGE_BYTES, |at| {
                    let around = at.saturating_sub(BLOCK_BYTES)
                        ..file.len().min(at + value.len() + BLOCK_BYTES);
                    after.get(path).and_then(|now| now.get(around.clone())) != file.get(around)
                })
        };
        let keys = ledger
            .keys()
            .filter(|(_, value)| value.is_none_or(is_damaged));
        damaged.extend(keys.map(|(key, _)| Item::Key(key.to_owned())));
    }
    damaged
}

/// The keys whose values are in these files.
pub(super) fn stored_keys(ledger: &Ledger, files: &Files) -> BTreeSet<String> {
    let places: BTreeMap<_, _> = files.values().flat_map(|file| heads(file)).collect();
    let keys = ledger
        .keys()
        .filter(|(_, value)| value.is_some_and(|value| places.contains_key(&value[..HEAD_BYTES])));
    keys.map(|(key, _)| key.to_owned()).collect()
}

//! Flips bits in the files of a stopped node.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rand::RngExt as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};

/// A part of a node's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DataPart {
    /// The Raft log and the vote, which are authoritative.
    Log,
    /// The applied state, which is derived from the log.
    Store,
}

impl DataPart {
    fn directory(self) -> &'static str {
        match self {
            DataPart::Log => "wal",
            DataPart::Store => "store",
        }
    }
}

/// Flips one bit of a nonzero byte in a random file. Returns a description of the bit's position.
pub(crate) fn flip_random_bit(
    data_dir: &Path,
    part: DataPart,
    rng: &mut StdRng,
) -> anyhow::Result<String> {
    let mut files = Vec::new();
    collect_files(&data_dir.join(part.directory()), &mut files)?;
    files.sort();

    let mut files_with_data = Vec::new();
    for path in files {
        if nonzero_offsets(&read(&path)?).next().is_some() {
            files_with_data.push(path);
        }
    }
    ensure!(
        !files_with_data.is_empty(),
        "{} has no data to damage",
        data_dir.display()
    );

    let path = &files_with_data[rng.random_range(0..files_with_data.len())];
    let bytes = read(path)?;
    let nonzero_index = rng.random_range(0..nonzero_offsets(&bytes).count());
    let offset = nonzero_offsets(&bytes)
        .nth(nonzero_index)
        .context("there are as many as counted")?;
    let bit = rng.random_range(0..8);

    let file = File::options()
        .write(true)
        .open(path)
        .with_context(|| format!("cannot open {}", path.display()))?;
    let index = usize::try_from(offset).context("a file larger than memory")?;
    file.write_all_at(&[bytes[index] ^ (1 << bit)], offset)?;
    file.sync_all()?;

    let name = path.strip_prefix(data_dir).unwrap_or(path).display();
    Ok(format!("bit {bit} of byte {offset} of {name}"))
}

fn collect_files(dir: &Path, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            collect_files(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

/// Offsets of all bytes that are not zero. Log segments are preallocated with zeros, and damage to
/// that unused space would test nothing.
fn nonzero_offsets(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let used = bytes.iter().enumerate().filter(|(_, byte)| **byte != 0);
    used.map(|(offset, _)| offset as u64)
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn flips_exactly_one_bit_in_the_written_range() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("wal");
        std::fs::create_dir(&log).unwrap();
        let mut before = vec![0; 1000];
        before[100..200].fill(0xa5);
        std::fs::write(log.join("segment"), &before).unwrap();

        let description =
            flip_random_bit(dir.path(), DataPart::Log, &mut StdRng::seed_from_u64(7)).unwrap();

        let after = std::fs::read(log.join("segment")).unwrap();
        let differing: Vec<usize> = (0..1000).filter(|i| before[*i] != after[*i]).collect();
        assert_eq!(differing.len(), 1);
        assert!((100..200).contains(&differing[0]));
        assert_eq!((before[differing[0]] ^ after[differing[0]]).count_ones(), 1);
        assert!(
            description.contains(&format!("byte {} of wal/segment", differing[0])),
            "{description}"
        );
    }
}

//! Keeps a node from starting with an empty store while its data are in a directory whose name
//! differs only by stray characters. etcd and earlier releases create such directories if a value
//! has a carriage return or quotes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kv_process::settings::{self, clean, has_contents};

use super::{ConfigError, remembered::EXTENSION};
use crate::data_dir::identity::DataDir;

/// The default data directory: `dir`, or the one that an earlier release has named after `--name`
/// as it is `written`.
pub(super) fn default_dir(dir: PathBuf, written: Option<&str>) -> Result<PathBuf, ConfigError> {
    let Some(written) = written.filter(|written| clean(written) != *written) else {
        return Ok(dir);
    };
    let earlier = format!("{written}.{EXTENSION}");
    let dir = dir.to_string_lossy();
    let mut warn = |warning| tracing::warn!("{warning}");
    Ok(settings::path("--name", &earlier, &dir, &mut warn)?.into())
}

/// Fails if `dir` is new, and a directory of nearly the same name is not.
pub(super) fn check(dir: &Path) -> Result<(), ConfigError> {
    if DataDir::is_used(dir) {
        return Ok(());
    }
    // What `data/` with a stray character after it names.
    let mut others = vec![dir.join("\r"), dir.join(" ")];
    if !has_contents(dir) {
        others.extend(similar_paths(dir));
    }
    match others
        .into_iter()
        .find(|other| other.is_dir() && has_contents(other))
    {
        Some(other) => Err(ConfigError::DataElsewhere(dir.to_owned(), other)),
        None => Ok(()),
    }
}

/// A default data directory that has data and no running node, if `dir` is new.
pub(super) fn default_instead_of(dir: &Path) -> Option<PathBuf> {
    if has_contents(dir) {
        return None;
    }
    let others = fs::read_dir(".").ok()?.flatten().map(|entry| entry.path());
    others
        .filter(|other| {
            other
                .extension()
                .is_some_and(|extension| extension == EXTENSION)
        })
        .filter(|other| DataDir::is_used(other) && !DataDir::is_locked(other))
        .min()
}

/// The paths that differ from `dir` only by stray characters. They exclude `dir`, which a node that
/// shares it may fill at any moment.
fn similar_paths(dir: &Path) -> Vec<PathBuf> {
    let mut paths = [spellings(dir), siblings(dir)].concat();
    paths.retain(|path| path != dir);
    paths
}

/// The path with something in front of it, which makes it relative, and without a comment that an
/// env file has left in it.
fn spellings(dir: &Path) -> Vec<PathBuf> {
    let text = dir.to_string_lossy();
    let around = [("\"", "\""), ("'", "'"), (" ", "")];
    let padded = around.into_iter().flat_map(|(before, after)| {
        ["", "\r", " "].map(|end| format!("{before}{text}{after}{end}").into())
    });
    let uncommented = text.split_once(" #").map(|(path, _)| clean(path).into());
    padded
        .chain(uncommented)
        .chain([bare(&text).into()])
        .collect()
}

/// A path without what is left of the syntax around it: half a pair of quotes, a separator, or an
/// escaped line end.
fn bare(path: &str) -> &str {
    let path = path.trim_end_matches("\\n").trim_end_matches("\\r");
    path.trim_matches(|c: char| c.is_whitespace() || "\"'`“”‘’;,\\".contains(c))
}

/// What is beside `dir` and has its name with stray characters, also before the extension.
fn siblings(dir: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Vec::new();
    };
    let is_same = |other: &str| match other.strip_suffix(&format!(".{EXTENSION}")) {
        Some(stem) => name == &*format!("{}.{EXTENSION}", clean(stem)),
        None => name == bare(clean(other)),
    };
    let entries = fs::read_dir(Path::new(".").join(parent))
        .into_iter()
        .flatten();
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(|other| is_same(other))
        .map(|other| parent.join(other))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_not_similar_to_itself() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("volume");
        let padded = root.path().join("volume ");
        fs::create_dir(&dir).unwrap();
        fs::create_dir(&padded).unwrap();

        for spelling in ["volume", "volume/", "./volume"] {
            let similar = similar_paths(&root.path().join(spelling));
            assert!(similar.contains(&padded), "{similar:?}");
            assert!(!similar.contains(&dir), "{similar:?}");
        }
    }
}

//! Keeps a node from starting with an empty store while its data are in a directory whose name
//! differs only by stray characters. etcd and earlier releases create such directories if a value
//! has a carriage return or quotes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kv_process::settings::{choose_raw_or_trimmed_path, has_contents, trim_and_unquote};

use super::{ConfigError, persisted::DATA_DIR_EXTENSION};
use crate::data_dir::identity::DataDir;

/// Returns `dir`, unless the data are in a directory that an earlier release named after the
/// untrimmed value of `--name`.
pub(super) fn resolve_default_dir(
    dir: PathBuf,
    raw_name: Option<&str>,
) -> Result<PathBuf, ConfigError> {
    let Some(raw_name) = raw_name.filter(|raw_name| trim_and_unquote(raw_name) != *raw_name) else {
        return Ok(dir);
    };

    let legacy_dir = format!("{raw_name}.{DATA_DIR_EXTENSION}");
    let dir = dir.to_string_lossy();
    let mut warn = |warning| tracing::warn!("{warning}");
    Ok(choose_raw_or_trimmed_path("--name", &legacy_dir, &dir, &mut warn)?.into())
}

/// Fails if `dir` is new, and a directory of nearly the same name contains files.
pub(super) fn ensure_no_misplaced_data(dir: &Path) -> Result<(), ConfigError> {
    if DataDir::has_identity(dir) {
        return Ok(());
    }

    // `data/` followed by a stray character names a subdirectory. Other similar paths matter only
    // if `dir` is empty.
    let mut candidates = vec![dir.join("\r"), dir.join(" ")];
    if !has_contents(dir) {
        candidates.extend(similar_paths(dir));
    }

    match candidates
        .into_iter()
        .find(|candidate| candidate.is_dir() && has_contents(candidate))
    {
        Some(candidate) => Err(ConfigError::DataElsewhere(dir.to_owned(), candidate)),
        None => Ok(()),
    }
}

/// A default data directory that has data and no running node, if `dir` is new.
pub(super) fn find_abandoned_default_dir(dir: &Path) -> Option<PathBuf> {
    if has_contents(dir) {
        return None;
    }

    let candidates = fs::read_dir(".").ok()?.flatten().map(|entry| entry.path());
    candidates
        .filter(|candidate| {
            candidate
                .extension()
                .is_some_and(|extension| extension == DATA_DIR_EXTENSION)
        })
        .filter(|candidate| DataDir::has_identity(candidate) && !DataDir::is_locked(candidate))
        .min()
}

/// The paths that differ from `dir` only by stray characters. `dir` itself is excluded, because
/// another node that shares it may write to it at any moment.
fn similar_paths(dir: &Path) -> Vec<PathBuf> {
    let mut paths = [alternative_spellings(dir), similar_siblings(dir)].concat();
    paths.retain(|path| path != dir);
    paths
}

/// Variants of the whole path: with quotes or a space around it, which makes it a relative path,
/// without a comment that an env file has left in it, and without stray characters at its ends.
fn alternative_spellings(dir: &Path) -> Vec<PathBuf> {
    let text = dir.to_string_lossy();
    let prefixes_and_suffixes = [("\"", "\""), ("'", "'"), (" ", "")];
    let padded = prefixes_and_suffixes
        .into_iter()
        .flat_map(|(before, after)| {
            ["", "\r", " "].map(|end| format!("{before}{text}{after}{end}").into())
        });
    let uncommented = text
        .split_once(" #")
        .map(|(path, _)| trim_and_unquote(path).into());
    padded
        .chain(uncommented)
        .chain([trim_stray_characters(&text).into()])
        .collect()
}

/// Removes leftover shell or env file syntax from the ends of a path: an unmatched quote, a
/// separator, or an escaped line end.
fn trim_stray_characters(path: &str) -> &str {
    let path = path.trim_end_matches("\\n").trim_end_matches("\\r");
    path.trim_matches(|c: char| c.is_whitespace() || "\"'`“”‘’;,\\".contains(c))
}

/// The entries of `dir`'s parent whose name equals `dir`'s once stray characters are removed,
/// either from the whole name or from the part before `.quorate`.
fn similar_siblings(dir: &Path) -> Vec<PathBuf> {
    let (Some(parent), Some(name)) = (dir.parent(), dir.file_name()) else {
        return Vec::new();
    };

    let entries = fs::read_dir(Path::new(".").join(parent))
        .into_iter()
        .flatten();
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names
        .filter(
            |candidate| match candidate.strip_suffix(&format!(".{DATA_DIR_EXTENSION}")) {
                Some(stem) => name == &*format!("{}.{DATA_DIR_EXTENSION}", trim_and_unquote(stem)),
                None => name == trim_stray_characters(trim_and_unquote(candidate)),
            },
        )
        .map(|candidate| parent.join(candidate))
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

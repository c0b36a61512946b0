//! What `--version` prints.

// `build.rs` uses this module. It is included here only for its tests, because cargo does not run
// the tests of build scripts.
#[cfg(test)]
mod commit;

/// The commit that this program was built from, if `build.rs` knew it.
pub(crate) const COMMIT: Option<&str> = match env!("BUILT_FROM_COMMIT") {
    commit if !commit.is_empty() => Some(commit),
    _ => None,
};

/// The version with its commit, such as `0.1.3 (1a2b3c4d5e6f)`, or only the number.
pub(crate) fn text() -> String {
    let number = env!("CARGO_PKG_VERSION");
    match COMMIT {
        Some(commit) => format!("{number} ({commit})"),
        None => number.to_owned(),
    }
}

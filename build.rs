//! Embeds the git commit that `quorate --version` prints. No package depends on this one, so a new
//! commit rebuilds only this package.
//!
//! `QUORATE_COMMIT` overrides the commit from git, so that new commits cause no rebuild. If it is
//! empty, no commit is printed.

#[path = "src/version/commit.rs"]
mod commit;

use std::{env, path::Path};

fn main() {
    println!("cargo::rerun-if-env-changed=QUORATE_COMMIT");
    let commit = env::var("QUORATE_COMMIT").unwrap_or_else(|_| {
        let root = Path::new(".");
        for path in commit::paths_to_watch(root) {
            println!("cargo::rerun-if-changed={}", path.display());
        }
        commit::head(root).unwrap_or_default()
    });

    let commit = commit.trim();
    assert!(
        !commit.contains(char::is_control),
        "QUORATE_COMMIT must be one line"
    );
    println!(
        "cargo::rustc-env=BUILT_FROM_COMMIT={}",
        commit::abbreviate(commit)
    );
}

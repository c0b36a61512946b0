//! The rule for libraries that are never published: they get no new public items.
//!
//! Only the workspace itself uses them, so nobody benefits from an addition, but each would have to
//! keep working. What they offered in earlier releases stays.

use anyhow::ensure;

use crate::folding::Entries;

/// Fails if one of the additions is an item of one of these libraries.
pub(crate) fn reject_additions(additions: &Entries, libraries: &[&str]) -> anyhow::Result<()> {
    let entries = additions.iter().map(String::as_str);
    let rejected = Vec::from_iter(entries.filter(|entry| libraries.contains(&library_of(entry))));
    ensure!(
        rejected.is_empty(),
        "these crates are never published, so they get no new public items. Make each pub(crate), or export it only from the \
         hidden module `internals`:\n  {}",
        rejected.join("\n  ")
    );
    Ok(())
}

/// The first segment of an entry's path.
fn library_of(entry: &str) -> &str {
    entry.split([':', ' ']).next().unwrap_or_default()
}

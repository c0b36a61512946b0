//! The rules for shapes. A *shape* names all members of an exhaustive type, or all required members
//! of a trait:
//!
//! ```text
//! sample::Point is struct { x, y }
//! sample::Found is enum { Nothing, One }
//! sample::Found::One is variant (_)
//! sample::Visit is trait { visit }
//! ```
//!
//! Programs that construct, match or implement these break with any new member. That member changes
//! the entry, so the released one is missing.

use anyhow::ensure;

use crate::folding::Entries;

/// What stands between the path and the shape in an entry.
pub(crate) const SHAPE_SEPARATOR: &str = " is ";

/// Checks that released shapes are unchanged, and that no further struct or enum is exhaustive.
pub(crate) fn compare(released: &Entries, current: &Entries) -> anyhow::Result<()> {
    let changed = Vec::from_iter(
        released
            .difference(current)
            .map(|entry| describe_change(entry, current)),
    );
    ensure!(
        changed.is_empty(),
        "programs construct, match or implement these, so their members cannot change. Add to an internal type, and convert the \
         released one into it in compat.rs; give a new method of a trait a default:\n  {}",
        changed.join("\n  ")
    );

    let added = current.difference(released).map(String::as_str);
    let added = Vec::from_iter(
        added.filter(|entry| is_struct_or_enum(entry) && !is_reexport(entry, released)),
    );
    ensure!(
        added.is_empty(),
        "once released, these types could never grow. Make each pub(crate), or export it only from the hidden module `internals`; \
         if it is for users, mark it #[non_exhaustive]:\n  {}",
        added.join("\n  ")
    );
    Ok(())
}

/// Whether an entry is a released type under another path.
fn is_reexport(entry: &str, released: &Entries) -> bool {
    released
        .iter()
        .any(|old| crate_and_unqualified_entry(old) == crate_and_unqualified_entry(entry))
}

fn path_and_shape(entry: &str) -> (&str, &str) {
    entry.split_once(SHAPE_SEPARATOR).unwrap_or((entry, ""))
}

/// Whether an entry is a struct or an enum. New traits and variants are always allowed.
fn is_struct_or_enum(entry: &str) -> bool {
    let (_, shape) = path_and_shape(entry);
    shape.starts_with("struct") || shape.starts_with("enum")
}

/// The first and last segment of an entry: `a::b::Point is struct` gives `a` and `Point is struct`.
fn crate_and_unqualified_entry(entry: &str) -> [Option<&str>; 2] {
    [entry.split("::").next(), entry.rsplit("::").next()]
}

/// Describes how a released shape has changed.
fn describe_change(released: &str, current: &Entries) -> String {
    let (path, before) = path_and_shape(released);
    let mut shapes = current.iter().map(|entry| path_and_shape(entry));
    match shapes.find(|(other, _)| *other == path) {
        Some((_, after)) => format!("{path} was {before}, and is {after}"),
        None => format!("{path} has a private or hidden field, is #[non_exhaustive], or is gone"),
    }
}

//! Lists the public items of a library as lines of text. Each line, or entry, is the public path of
//! a module or type, followed by one of its members or traits.
//!
//! ```text
//! kv_wal struct Wal
//! kv_wal::Wal fn stats(&self) -> Stats
//! kv_wal::Wal implements Send
//! ```
//!
//! The shape of a type lists all its members, and that of a trait its required ones. Adding one
//! would break the library's users.

mod rustdoc;
mod shape;
mod signature;

use std::collections::HashMap;
use std::path::Path;

use public_api::PublicItem;
use public_api::tokens::Token;

use crate::Entries;
use crate::folding::IMPLEMENTS;
use crate::shapes::SHAPE_SEPARATOR;

/// Traits that the compiler implements automatically, and that are unstable or change with any
/// private field.
const IGNORED_AUTO_TRAITS: [&str; 6] = [
    "Freeze",
    "RefUnwindSafe",
    "StructuralPartialEq",
    "Unpin",
    "UnsafeUnpin",
    "UnwindSafe",
];

/// The public items of the library that this rustdoc JSON file describes.
///
/// # Errors
/// If the file cannot be read.
pub fn list_items(json: &Path) -> anyhow::Result<Entries> {
    let api = rustdoc::read(json)?;
    let mut entries = Entries::new();

    // An item comes before its members, once for each of its public paths.
    let mut owners_by_id: HashMap<u32, Owner> = HashMap::new();
    for item in api.items() {
        let owner = item
            .parent_id()
            .and_then(|parent| owners_by_id.get(&parent.0));
        if let Some(owner) = owner {
            entries.extend(item_entries(item, owner));
        }
        // This item may in turn have members.
        let item_as_owner = Owner::new(item, owner);
        owners_by_id.insert(item.id().0, item_as_owner);
    }
    Ok(entries)
}

/// The shapes of the exhaustive types and the traits of that library, under each of their public
/// paths.
///
/// # Errors
/// If the file cannot be read.
pub fn list_shapes(json: &Path) -> anyhow::Result<Entries> {
    let api = rustdoc::read(json)?;
    let library = rustdoc::read_raw(json)?;
    let entries = api.items().filter_map(|item| {
        let shape = shape::describe(item.id(), &library)?;
        Some(format!(
            "{}{SHAPE_SEPARATOR}{shape}",
            signature::first_path(item)
        ))
    });
    Ok(entries.collect())
}

/// The item that another item is a member of.
struct Owner {
    /// The public path of a module, type, variant or trait.
    path: String,
    /// Whether the members are those of `impl Trait for Type`.
    is_trait_impl: bool,
}

impl Owner {
    fn new(item: &PublicItem, parent: Option<&Owner>) -> Owner {
        match parent {
            // The members of an `impl` block are listed under the path of its type.
            Some(parent) if is_impl(item) => Owner {
                path: parent.path.clone(),
                is_trait_impl: item.tokens().any(|token| is_keyword(token, "for")),
            },
            _ => Owner {
                path: signature::first_path(item),
                is_trait_impl: false,
            },
        }
    }

    fn crate_name(&self) -> &str {
        self.path.split("::").next().unwrap_or_default()
    }

    fn name(&self) -> &str {
        self.path.rsplit("::").next().unwrap_or_default()
    }
}

fn is_keyword(token: &Token, word: &str) -> bool {
    matches!(token, Token::Keyword(keyword) if keyword == word)
}

fn is_impl(item: &PublicItem) -> bool {
    let mut words = item.tokens().filter(|token| **token != Token::Whitespace);
    let first = words.find(|token| !is_keyword(token, "unsafe"));
    first.is_some_and(|token| is_keyword(token, "impl"))
}

fn item_entries(item: &PublicItem, owner: &Owner) -> Vec<String> {
    let path = &owner.path;
    let text = signature::render(item, owner.crate_name(), owner.name());
    if is_impl(item) {
        return Vec::from_iter(impl_entry(text.trim_start_matches("unsafe "), owner));
    }

    // The members of a trait implementation follow from the trait, except for associated types.
    if owner.is_trait_impl && !text.starts_with("type ") {
        return Vec::new();
    }

    match text.strip_prefix("const fn ") {
        // Two entries, so that making a function `const` is an addition.
        Some(function) => vec![format!("{path} fn {function}"), format!("{path} {text}")],
        None => vec![format!("{path} {text}")],
    }
}

/// The entry for the header of an `impl` block, or `None` if users cannot rely on anything in it.
fn impl_entry(text: &str, owner: &Owner) -> Option<String> {
    let Some((head, target)) = text.split_once(" for ") else {
        // An inherent `impl` block is listed only if it has bounds.
        return text
            .contains(": ")
            .then(|| format!("{} {text}", owner.path));
    };

    let trait_name = head.rsplit(' ').next().unwrap_or_default();
    // A negative implementation, such as `!Sync`, promises nothing.
    if trait_name.starts_with('!') || IGNORED_AUTO_TRAITS.contains(&trait_name) {
        return None;
    }

    // Only a plain `impl Trait for Owner` has the short form. One with type parameters or another
    // target keeps its whole text.
    match head.strip_prefix("impl ") {
        Some(name) if target == owner.name() => Some(format!("{}{IMPLEMENTS}{name}", owner.path)),
        _ => Some(format!("{} {text}", owner.path)),
    }
}

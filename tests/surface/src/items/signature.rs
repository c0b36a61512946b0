//! The text of an item, without what can change unnoticed by its users: the modules in which types
//! are defined, and the names of type parameters and lifetimes. `public-api` already omits the
//! names of function parameters.

use public_api::PublicItem;
use public_api::tokens::Token;

/// Types move between these crates from one version of Rust to the next.
const STD_CRATES: [&str; 3] = ["alloc", "core", "std"];

/// The text of an item that belongs to the type or module `owner` in `library`. Type parameters
/// become `T0`, `T1`, …, and lifetimes `'l0`, `'l1`, …, in the order in which they appear.
pub(super) fn render(item: &PublicItem, library: &str, owner: &str) -> String {
    let mut generics = Vec::new();
    let mut lifetimes = Vec::new();
    let mut text = String::new();
    for part in group_tokens(item) {
        match part {
            SignaturePart::Path(segments) => text += &shorten_path(&segments, library),
            SignaturePart::Other(Token::Annotation(_)) => {}
            SignaturePart::Other(Token::Generic(name)) if name == "Self" => text += owner,
            SignaturePart::Other(Token::Generic(name)) => {
                text += &format!("T{}", find_or_insert(&mut generics, name))
            }
            SignaturePart::Other(Token::Lifetime(name)) if name != "'static" && name != "'_" => {
                text += &format!("'l{}", find_or_insert(&mut lifetimes, name));
            }
            // `Infallible` is an alias of `!`, which rustdoc resolves. The releases list the alias.
            SignaturePart::Other(Token::Primitive(name)) if name == "never" => text += "Infallible",
            SignaturePart::Other(token) => text += token.text(),
        }
    }

    text.trim_start().trim_start_matches("pub ").to_owned()
}

/// The first path in the text of an item. For a module, type, variant or trait, this is the
/// path of the item.
pub(super) fn first_path(item: &PublicItem) -> String {
    let path = group_tokens(item).into_iter().find_map(|part| match part {
        SignaturePart::Path(segments) => Some(segments.join("::")),
        SignaturePart::Other(_) => None,
    });
    path.unwrap_or_default()
}

enum SignaturePart<'a> {
    Path(Vec<&'a str>),
    Other(&'a Token),
}

/// The tokens of an item, with the segments of each path grouped into one part.
fn group_tokens(item: &PublicItem) -> Vec<SignaturePart<'_>> {
    let mut parts = Vec::new();
    let mut tokens = item.tokens().peekable();
    while let Some(token) = tokens.next() {
        if !matches!(
            token,
            Token::Identifier(_) | Token::Type(_) | Token::Function(_)
        ) {
            parts.push(SignaturePart::Other(token));
            continue;
        }

        let mut segments = vec![token.text()];
        while tokens.next_if(|next| next.text() == "::").is_some() {
            segments.extend(tokens.next().map(Token::text));
        }
        parts.push(SignaturePart::Path(segments));
    }
    parts
}

/// The last segment of a path, after the name of its crate if that is a dependency.
fn shorten_path(segments: &[&str], library: &str) -> String {
    match segments {
        // The standard library has several types with this name.
        [first, module, .., "Error"] if STD_CRATES.contains(first) => format!("{module}::Error"),
        [first, .., last] if *first == library || STD_CRATES.contains(first) => (*last).to_owned(),
        [first, .., last] => format!("{first}::{last}"),
        _ => segments.concat(),
    }
}

/// Returns the index of `name` in `seen`, after appending it if it is new.
fn find_or_insert<'a>(seen: &mut Vec<&'a str>, name: &'a str) -> usize {
    if let Some(index) = seen.iter().position(|existing| *existing == name) {
        return index;
    }
    seen.push(name);
    seen.len() - 1
}

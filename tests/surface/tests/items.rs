//! Tests, with the real rustdoc, which changes to a library fail the check.
//!
//! This file also makes `cargo test` build the package's binary, which cargo does only for packages
//! with an integration test.
//!
//! The check compares a library's public API with the listings that were recorded for earlier
//! releases. An entry is one line of a listing. A shape is an entry with all members of an
//! exhaustive type, or the required ones of a trait.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::Path;
use std::process::Command;

use quorate_needs::Need;
use quorate_surface::{Entries, Kind, Listings, items};

const LIBRARY_SOURCE: &str = "
    mod old {
        #[derive(Clone, Debug)]
        pub struct Key { pub name: String, secret: u8 }
        impl Key {
            pub fn new(name: &str) -> Key { todo!() }
            pub fn with<'a, T: Clone>(&self, value: &'a T) -> std::io::Result<&'a T> { todo!() }
        }
        pub enum Found { One(Key), Nothing }
    }
    pub use old::{Found, Key};
    pub mod keys { pub fn first() -> crate::Key { todo!() } }
";

fn list_with_rustdoc(
    source: &str,
    list: fn(&Path) -> anyhow::Result<Entries>,
) -> anyhow::Result<Entries> {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("sample.rs"), source).unwrap();

    let rustdoc = Command::new("rustdoc")
        .args([
            "--edition=2024",
            "-Zunstable-options",
            "--output-format=json",
            "--out-dir",
        ])
        .args([dir.path(), &dir.path().join("sample.rs")])
        .env("RUSTC_BOOTSTRAP", "1")
        .status();
    assert!(rustdoc.unwrap().success(), "{source}");
    list(&dir.path().join("sample.json"))
}

fn entries(source: &str) -> Entries {
    list_with_rustdoc(source, items::list_items).unwrap()
}

/// If this returns false, the calling test is also reported as skipped.
fn is_rustdoc_format_supported() -> bool {
    let need = Need {
        what: "a format of rustdoc that public-api reads",
        how_to_get: "use the Rust of the job lint in .github/workflows/test.yml",
    };
    // Only the error about an unknown format names the crate `rustdoc-types`.
    let is_unknown = list_with_rustdoc(LIBRARY_SOURCE, items::list_items)
        .is_err_and(|error| error.to_string().contains("rustdoc-types"));
    need.is_met(!is_unknown)
}

fn apply_replacements(source: &str, replacements: &[(&str, &str)]) -> String {
    replacements
        .iter()
        .fold(source.to_owned(), |source, (from, to)| {
            assert!(source.contains(from), "{from}");
            source.replace(from, to)
        })
}

/// The entries that disappear with these replacements in the source.
fn lost_entries(replacements: &[(&str, &str)]) -> Vec<String> {
    let changed = apply_replacements(LIBRARY_SOURCE, replacements);
    entries(LIBRARY_SOURCE)
        .difference(&entries(&changed))
        .cloned()
        .collect()
}

#[test]
fn harmless_changes_lose_nothing() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let lost = lost_entries(&[
        ("old", "moved"),
        ("name: &str) -> Key", "text: &str) -> Self"),
        ("pub fn new", "pub const fn new"),
        ("'a", "'value"),
        ("T", "Value"),
        (
            "secret: u8",
            "secret: std::marker::PhantomPinned, pub added: u8",
        ),
        ("Clone, Debug", "Clone, Debug, Default"),
        (
            "pub mod keys {",
            "pub mod a { pub use crate::Key; } pub mod keys {",
        ),
    ]);
    assert!(lost.is_empty(), "{lost:#?}");
}

#[test]
fn breaking_changes_lose_their_entries() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let lost = lost_entries(&[
        ("name: &str", "name: String"),
        ("pub name", "name"),
        ("Clone, Debug", "Debug"),
        ("secret: u8", "secret: std::cell::Cell<u8>"),
        (", Nothing", ""),
        ("mod keys", "mod renamed"),
    ]);

    let expected = [
        "sample mod keys",
        "sample::Found Nothing",
        "sample::Found implements Sync",
        "sample::Key fn new(&str) -> Key",
        "sample::Key implements Clone",
        "sample::Key implements Sync",
        "sample::Key name: String",
        "sample::keys fn first() -> Key",
    ];
    assert_eq!(lost, expected);
}

#[test]
fn unknown_format_error_names_the_required_version() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), r#"{"format_version": 999}"#).unwrap();
    let error = items::list_items(file.path()).unwrap_err().to_string();
    assert!(error.contains("rustdoc-types 0.999"), "{error}");
}

const TYPES_SOURCE: &str = "
    mod old {
        pub struct Point { pub x: u8, pub y: u8 }
        pub struct Id(pub u16);
        pub struct Marker;
        pub struct Opaque { secret: u8 }
        #[non_exhaustive] pub struct Options { pub wait: bool }
        pub enum Color { Red }
        #[non_exhaustive] pub enum Error { Closed, Code(i32), Late { ms: u64 }, #[non_exhaustive] Other { why: u8 } }
        pub trait Visit { fn visit(&self); }
    }
    pub use old::*;
    // more
";

/// Records the shapes in [`TYPES_SOURCE`] as a release, and checks a changed copy against it.
/// Returns the lines of the error, if any: first the advice, and then one line for each type.
fn shape_errors(replacements: &[(&str, &str)]) -> Vec<String> {
    let shapes = |source: &str| list_with_rustdoc(source, items::list_shapes).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let listings = Listings::new(dir.path());
    listings
        .write_release("1", Kind::Shapes, &shapes(TYPES_SOURCE))
        .unwrap();

    match listings.write_unreleased(
        Kind::Shapes,
        &shapes(&apply_replacements(TYPES_SOURCE, replacements)),
    ) {
        Ok(()) => Vec::new(),
        Err(error) => error
            .to_string()
            .lines()
            .map(|line| line.trim().to_owned())
            .collect(),
    }
}

#[test]
fn types_can_move_and_non_exhaustive_ones_can_grow() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let additions = "
        pub mod again { pub use crate::Point; }
        #[doc(hidden)] pub mod internals { pub enum Internal { A } }
        #[non_exhaustive] pub enum Open { A }
        pub struct Private(pub u8, u8);
    ";
    let errors = shape_errors(&[
        ("old", "compat"),
        ("pub x: u8, pub y: u8", "pub y: u8, pub x: u8"),
        ("secret: u8", "secret: u8, pub added: u8"),
        ("wait: bool", "wait: bool, pub added: u8"),
        ("Closed,", "Closed, Added(u8),"),
        ("why: u8", "why: u8, added: u8"),
        ("fn visit", "const N: u8 = 0; fn added() {} fn visit"),
        ("// more", additions),
    ]);
    assert!(errors.is_empty(), "{errors:#?}");
}

#[test]
fn exhaustive_types_and_traits_cannot_grow() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let errors = shape_errors(&[
        ("Red", "Red, Blue"),
        ("Closed", "Closed { by: u8 }"),
        ("i32", "i32, u8"),
        ("ms: u64", "ms: u64, ns: u64"),
        ("pub u16", "pub u16, pub u8"),
        ("Marker;", "Marker {}"),
        ("pub x", "pub z: u8, pub x"),
        ("fn visit", "const N: u8; type T; fn leave(); fn visit"),
    ]);

    let expected = [
        "sample::Color was enum { Red }, and is enum { Blue, Red }",
        "sample::Error::Closed was variant, and is variant { by }",
        "sample::Error::Code was variant (_), and is variant (_, _)",
        "sample::Error::Late was variant { ms }, and is variant { ms, ns }",
        "sample::Id was struct (_), and is struct (_, _)",
        "sample::Marker was struct, and is struct {}",
        "sample::Point was struct { x, y }, and is struct { x, y, z }",
        "sample::Visit was trait { visit }, and is trait { N, T, leave, visit }",
    ];
    assert_eq!(errors[1..], expected);
}

#[test]
fn exhaustive_types_cannot_become_non_exhaustive_or_hide_a_member() {
    if !is_rustdoc_format_supported() {
        return;
    }

    for (from, to, path) in [
        ("pub x", "z: u8, pub x", "Point"),
        ("pub x", "#[doc(hidden)] pub z: u8, pub x", "Point"),
        ("pub u16", "pub u16, u8", "Id"),
        (
            "pub struct Point",
            "#[non_exhaustive] pub struct Point",
            "Point",
        ),
        (
            "pub enum Color",
            "#[non_exhaustive] pub enum Color",
            "Color",
        ),
        ("Red", "Red, #[doc(hidden)] Blue", "Color"),
        ("Closed", "#[non_exhaustive] Closed", "Error::Closed"),
        ("ms: u64", "ms: u64, #[doc(hidden)] ns: u64", "Error::Late"),
    ] {
        let errors = shape_errors(&[(from, to)]);
        assert_eq!(errors.len(), 2, "{to}: {errors:?}");
        assert!(
            errors[1].starts_with(&format!("sample::{path} ")),
            "{errors:?}"
        );
    }
}

#[test]
fn a_new_exhaustive_type_is_refused_with_advice() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let errors = shape_errors(&[
        ("// more", "pub enum Mode { A } pub struct Size(pub u8);"),
        ("secret", "pub secret"),
    ]);

    assert!(errors[0].contains("mark it #[non_exhaustive]"));
    let expected = [
        "sample::Mode is enum { A }",
        "sample::Opaque is struct { secret }",
        "sample::Size is struct (_)",
    ];
    assert_eq!(errors[1..], expected);
}

#[test]
fn a_library_that_is_never_published_gets_only_hidden_items() {
    if !is_rustdoc_format_supported() {
        return;
    }

    let dir = tempfile::tempdir().unwrap();
    let listings = Listings::new(dir.path());
    listings
        .write_release("1", Kind::Items, &entries(LIBRARY_SOURCE))
        .unwrap();

    let hidden = "#[doc(hidden)] pub mod internals { pub fn added() {} }";
    let current = entries(&format!("{LIBRARY_SOURCE} {hidden}"));
    listings.check_unpublished(&current, &["sample"]).unwrap();

    // Listing the addition suffices only if the library is published.
    let current = entries(&format!("{LIBRARY_SOURCE} pub fn added() {{}}"));
    listings.write_unreleased(Kind::Items, &current).unwrap();
    listings.check_unpublished(&current, &["sam"]).unwrap();

    let result = listings.check_unpublished(&current, &["sample"]);
    let error = result.unwrap_err().to_string();
    assert!(
        error.ends_with("`internals`:\n  sample fn added()"),
        "{error}"
    );
}

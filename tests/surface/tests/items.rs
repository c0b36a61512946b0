//! Which changes to a library make entries disappear, with the real rustdoc.
//!
//! cargo builds the program of a package along with the tests only if the package has a test in this folder.

// A panic fails the test, also in helper functions.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::process::Command;

use quorate_needs::Need;
use quorate_surface::{Entries, items};

const LIBRARY: &str = "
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

fn read(source: &str) -> anyhow::Result<Entries> {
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
    items::of_library(&dir.path().join("sample.json"))
}

fn entries(source: &str) -> Entries {
    read(source).unwrap()
}

fn format_is_known() -> bool {
    let need = Need {
        what: "a format of rustdoc that public-api reads",
        cure: "use the Rust of the job lint in .github/workflows/test.yml",
    };
    let is_unknown = read(LIBRARY).is_err_and(|error| error.to_string().contains("rustdoc-types"));
    need.is_met(!is_unknown)
}

/// The entries that disappear with these replacements in the source.
fn lost_by(replacements: &[(&str, &str)]) -> Vec<String> {
    let changed = replacements
        .iter()
        .fold(LIBRARY.to_owned(), |source, (from, to)| {
            assert!(source.contains(from), "{from}");
            source.replace(from, to)
        });
    entries(LIBRARY).difference(&entries(&changed)).cloned().collect()
}

#[test]
fn harmless_changes_lose_nothing() {
    if !format_is_known() {
        return;
    }
    let lost = lost_by(&[
        ("old", "moved"),
        ("name: &str) -> Key", "text: &str) -> Self"),
        ("pub fn new", "pub const fn new"),
        ("'a", "'value"),
        ("T", "Value"),
        ("secret: u8", "secret: std::marker::PhantomPinned, pub added: u8"),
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
    if !format_is_known() {
        return;
    }
    let lost = lost_by(&[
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
fn an_unknown_format_is_named_with_its_cure() {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(file.path(), r#"{"format_version": 999}"#).unwrap();
    let error = items::of_library(file.path()).unwrap_err().to_string();
    assert!(error.contains("rustdoc-types 0.999"), "{error}");
}

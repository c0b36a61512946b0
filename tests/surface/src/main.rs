//! Compares the public items of the libraries with the listings. Reads the rustdoc JSON that
//! `scripts/lint-rustc` has written during `scripts/test build`.
//!
//! The *listings* are checked-in files with the public items of each release, and the additions
//! since; `check_against_listings` fails if the current entries differ from them. A *shape* is an
//! entry with all members of an exhaustive type, or the required members of a trait.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use clap::Parser;
use quorate_surface::{Entries, Kind, check_against_listings, check_unpublished_libraries, items};
use serde::Deserialize;

/// Crates that replace dependencies of openraft, in this or an earlier release, and are not public
/// API.
const STUB_CRATES: [&str; 2] = ["base2histogram", "chrono_tz"];

/// Compare the public items of the libraries with the listings. Run `scripts/test build` first.
#[derive(Parser)]
struct Args {
    /// The checkout whose libraries are checked
    #[arg(long, value_name = "DIR", default_value = ".")]
    workspace: PathBuf,
    /// The folder with rustdoc's JSON of these libraries
    #[arg(long, value_name = "DIR", default_value = "target/public-items")]
    json: PathBuf,
}

/// The relevant fields in the output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    workspace_root: PathBuf,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    /// The registries that it may be published to; `None` for all.
    publish: Option<Vec<String>>,
    targets: Vec<Target>,
}

#[derive(Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
    src_path: PathBuf,
}

struct Library {
    target: Target,
    is_published: bool,
}

fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let libraries = public_libraries(&args.workspace)?;

    let mut entries = Entries::new();
    let mut shapes = Entries::new();
    for library in &libraries {
        let Target { name, src_path, .. } = &library.target;
        let json = args.json.join(format!("{name}.json"));
        ensure!(
            json.exists(),
            "{} is missing. It is written when the library is compiled: touch {} && scripts/test build",
            json.display(),
            src_path.display()
        );

        let is_public_api = |entry: &String| !is_for_fuzzing(entry, name);
        entries.extend(items::list_items(&json)?.into_iter().filter(is_public_api));
        shapes.extend(items::list_shapes(&json)?.into_iter().filter(is_public_api));
    }

    // Check shapes first, because a new field would otherwise be reported as an addition that only
    // has to be listed.
    check_against_listings(Kind::Shapes, &shapes)?;
    let unpublished = libraries.iter().filter(|library| !library.is_published);
    let unpublished = Vec::from_iter(unpublished.map(|library| library.target.name.as_str()));
    check_unpublished_libraries(&entries, &unpublished)?;
    check_against_listings(Kind::Items, &entries)?;
    println!(
        "{} libraries have all public items of earlier releases, and only the listed additions",
        libraries.len()
    );
    Ok(())
}

/// Whether an entry belongs to a module `fuzz`, which exists only with a feature that tests enable.
fn is_for_fuzzing(entry: &str, library: &str) -> bool {
    let rest = entry.strip_prefix(library).unwrap_or_default();
    rest == " mod fuzz" || rest.starts_with("::fuzz ") || rest.starts_with("::fuzz::")
}

/// The libraries for users. cargo is asked for them, because the JSON of a library remains after it
/// was removed.
fn public_libraries(workspace: &Path) -> anyhow::Result<Vec<Library>> {
    let output = Command::new("cargo")
        .args(["metadata", "--no-deps", "--offline", "--format-version=1"])
        .current_dir(workspace)
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run cargo")?;
    ensure!(output.status.success(), "cargo metadata failed");
    let metadata: Metadata = serde_json::from_slice(&output.stdout)?;

    let targets = metadata.packages.into_iter().flat_map(|package| {
        let is_published = package
            .publish
            .is_none_or(|registries| !registries.is_empty());
        let targets = package.targets.into_iter();
        targets.map(move |target| Library {
            target,
            is_published,
        })
    });
    let libraries = targets.filter(|Library { target, .. }| {
        let path = target.src_path.strip_prefix(&metadata.workspace_root);
        let is_for_tests = path.is_ok_and(|path| path.iter().any(|dir| dir == "tests"));
        target.kind == ["lib"] && !is_for_tests && !STUB_CRATES.contains(&target.name.as_str())
    });
    Ok(libraries.collect())
}

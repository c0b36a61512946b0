//! The listings in `releases/`: reading them, writing them, and comparing them with what exists now.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;

use anyhow::{Context, ensure};

use crate::folding::{Entries, fold, unfold};

/// If this variable is set, [`check`] also writes the listing of the release that it names.
const WRITE: &str = "QUORATE_SURFACE_WRITE";

/// A part of the public surface, which has its own file in a listing.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Commands of `quorate`, and their aliases.
    Commands,
    /// Their flags, arguments and possible values.
    Flags,
    /// Environment variables that set a flag.
    FlagVariables,
    /// All other environment variables that `quorate` reads, or sets for programs that it runs.
    OtherVariables,
    /// The names under which `quorate` acts as another program.
    Links,
    /// Exit codes, each with a case in which it occurs.
    ExitCodes,
    /// Fields in the output of `-w json`.
    CommandFields,
    /// HTTP routes and gRPC methods.
    Routes,
    /// Fields in JSON responses.
    RouteFields,
    /// Fields in the reports about a cluster, which have both a route and a command.
    ReportFields,
    /// Names, types and labels of metrics.
    Metrics,
    /// Public items of the libraries.
    Items,
    /// The command line of the example `shop`.
    Shop,
    /// The command line of the example `library`.
    Library,
}

impl Kind {
    fn file(self) -> &'static str {
        match self {
            Kind::Commands => "commands.txt",
            Kind::Flags => "flags.txt",
            Kind::FlagVariables => "flag-variables.txt",
            Kind::OtherVariables => "other-variables.txt",
            Kind::Links => "links.txt",
            Kind::ExitCodes => "exit-codes.txt",
            Kind::CommandFields => "command-fields.txt",
            Kind::Routes => "routes.txt",
            Kind::RouteFields => "route-fields.txt",
            Kind::ReportFields => "report-fields.txt",
            Kind::Metrics => "metrics.txt",
            Kind::Items => "items.txt",
            Kind::Shop => "example-shop.txt",
            Kind::Library => "example-library.txt",
        }
    }
}

/// Checks that all entries of this kind, in the listings of all releases, are among those that exist now.
///
/// # Errors
/// Names every entry that is missing.
pub fn check(kind: Kind, now: &Entries) -> anyhow::Result<()> {
    let releases = Path::new(env!("CARGO_MANIFEST_DIR")).join("releases");
    if let Some(release) = std::env::var_os(WRITE) {
        write(&releases.join(release), kind, now)?;
    }
    compare(&releases, kind, now)
}

/// Never replaces a file, because that would hide what has disappeared.
fn write(release: &Path, kind: Kind, entries: &Entries) -> anyhow::Result<()> {
    let path = release.join(kind.file());
    fs::create_dir_all(release)
        .and_then(|()| File::create_new(&path))
        .and_then(|mut file| file.write_all(fold(entries).as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn compare(releases: &Path, kind: Kind, now: &Entries) -> anyhow::Result<()> {
    let listings = read(releases, kind).with_context(|| format!("cannot read {}", releases.display()))?;
    ensure!(
        listings.iter().any(|(_, entries)| !entries.is_empty()),
        "no release in {} has entries in {}",
        releases.display(),
        kind.file()
    );
    let mut missing = Vec::new();
    for (name, entries) in &listings {
        missing.extend(entries.difference(now).map(|entry| format!("  {name}: {entry}")));
    }
    ensure!(
        missing.is_empty(),
        "a release offered these, so they must keep working (see tests/surface/README.md):\n{}",
        missing.join("\n")
    );
    Ok(())
}

/// The entries of this kind in each release, with the name of their file.
fn read(releases: &Path, kind: Kind) -> std::io::Result<Vec<(String, Entries)>> {
    let mut listings = Vec::new();
    for release in fs::read_dir(releases)? {
        let name = Path::new(&release?.file_name()).join(kind.file());
        match fs::read_to_string(releases.join(&name)) {
            Ok(text) => listings.push((name.display().to_string(), unfold(&text))),
            // The kind was introduced after that release.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    listings.sort();
    Ok(listings)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(lines: &[&str]) -> Entries {
        lines.iter().map(|line| (*line).to_owned()).collect()
    }

    fn two_releases() -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        write(&dir.path().join("1"), Kind::Flags, &entries(&["--a", "--b"])).unwrap();
        write(&dir.path().join("2"), Kind::Flags, &entries(&["--b", "--c"])).unwrap();
        dir
    }

    #[test]
    fn additions_pass() {
        let now = entries(&["--a", "--b", "--c", "--new"]);
        compare(two_releases().path(), Kind::Flags, &now).unwrap();
    }

    #[test]
    fn what_is_missing_from_any_release_is_named() {
        let now = entries(&["--a-longer-name", "--b"]);
        let error = compare(two_releases().path(), Kind::Flags, &now).unwrap_err();
        let error = error.to_string();
        let named: Vec<&str> = error.lines().skip(1).collect();
        assert_eq!(named, ["  1/flags.txt: --a", "  2/flags.txt: --c"]);
    }

    #[test]
    fn a_kind_without_any_listing_fails() {
        let error = compare(two_releases().path(), Kind::Routes, &entries(&["GET /"])).unwrap_err();
        assert!(error.to_string().starts_with("no release"), "{error}");
    }

    #[test]
    fn a_listing_is_not_replaced() {
        let dir = two_releases();
        write(&dir.path().join("1"), Kind::Flags, &entries(&["--b"])).unwrap_err();
        let kept = fs::read_to_string(dir.path().join("1/flags.txt")).unwrap();
        assert_eq!(kept, "--a\n--b\n");
    }
}

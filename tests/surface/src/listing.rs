//! The listings in `releases/` and `unreleased/`: reading them, writing them, and comparing them
//! with what exists now.
//!
//! A listing names what users can rely on, such as flags, metrics or public items.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::folding::{Entries, format_entries, parse_entries};
use crate::kind::Kind;
use crate::{shapes, unpublished};

/// If this variable is set, [`check_against_listings`] writes the listing that it names:
/// [`UNRELEASED`], or the number of a release.
const WRITE_VARIABLE: &str = "QUORATE_SURFACE_WRITE";
const UNRELEASED: &str = "unreleased";

/// Checks that `current` consists of exactly the entries of all releases and the listed unreleased
/// additions. If `QUORATE_SURFACE_WRITE` is set, writes a listing instead.
///
/// # Errors
/// Names every entry that is missing, or else every one that is not listed.
pub fn check_against_listings(kind: Kind, current: &Entries) -> anyhow::Result<()> {
    let listings = Listings::new(Path::new(env!("CARGO_MANIFEST_DIR")));
    match std::env::var(WRITE_VARIABLE).unwrap_or_default().as_str() {
        "" => listings.compare(kind, current),
        UNRELEASED => listings.write_unreleased(kind, current),
        version => listings.write_release(version, kind, current),
    }
}

/// [`Listings::check_unpublished`] with the listings of this package.
///
/// # Errors
/// As that function.
pub fn check_unpublished_libraries(items: &Entries, libraries: &[&str]) -> anyhow::Result<()> {
    Listings::new(Path::new(env!("CARGO_MANIFEST_DIR"))).check_unpublished(items, libraries)
}

/// The listings of all releases, and that of the additions since.
pub struct Listings {
    releases: PathBuf,
    unreleased: PathBuf,
}

impl Listings {
    /// The listings below `dir`.
    pub fn new(dir: &Path) -> Listings {
        Listings {
            releases: dir.join("releases"),
            unreleased: dir.join(UNRELEASED),
        }
    }

    /// Writes the entries that a release adds, after which nothing of this kind is unreleased.
    /// Without additions the file is empty, so that a later run cannot add to the release.
    ///
    /// # Errors
    /// If the file exists, because replacing it would hide what has disappeared. Otherwise as
    /// [`Listings::write_unreleased`].
    pub fn write_release(
        &self,
        version: &str,
        kind: Kind,
        current: &Entries,
    ) -> anyhow::Result<()> {
        // The first release with entries of this kind has nothing to be compared with.
        let additions = if self.entries_by_release(kind)?.is_empty() {
            current.clone()
        } else {
            self.validated_additions(kind, current)?
        };
        create_listing(&self.releases.join(version), kind, &additions)?;
        self.write_unreleased(kind, current)
    }

    /// Rewrites the unreleased listing of this kind, or removes it if there are no additions.
    ///
    /// # Errors
    /// If what exists now breaks a release, or has a new exhaustive type.
    pub fn write_unreleased(&self, kind: Kind, current: &Entries) -> anyhow::Result<()> {
        let additions = self.validated_additions(kind, current)?;
        let path = self.unreleased.join(kind.file_name());
        if path.exists() {
            fs::remove_file(&path).with_context(|| format!("cannot replace {}", path.display()))?;
        }

        if additions.is_empty() {
            return Ok(());
        }
        create_listing(&self.unreleased, kind, &additions)
    }

    /// Checks that these libraries, which are never published, have only released public items.
    ///
    /// # Errors
    /// Names every other item, even if `unreleased/` lists it.
    pub fn check_unpublished(&self, items: &Entries, libraries: &[&str]) -> anyhow::Result<()> {
        let additions = self.validated_additions(Kind::Items, items)?;
        unpublished::reject_additions(&additions, libraries)
    }

    /// Fails unless the unreleased listing has exactly the additions in `current`.
    fn compare(&self, kind: Kind, current: &Entries) -> anyhow::Result<()> {
        let additions = self.validated_additions(kind, current)?;
        let listed = read_listing(&self.unreleased, kind)?;

        let added = additions
            .difference(&listed)
            .map(|entry| format!("  + {entry}"));
        let removed = listed
            .difference(&additions)
            .map(|entry| format!("  - {entry}"));
        let diff = Vec::from_iter(added.chain(removed));
        ensure!(
            diff.is_empty(),
            "tests/surface/{UNRELEASED}/{} is out of date. If users are meant to rely on these changes, run scripts/surface, or \
             repeat this check with {WRITE_VARIABLE}={UNRELEASED}:\n{}",
            kind.file_name(),
            diff.join("\n")
        );
        Ok(())
    }

    /// The entries that no release has. Fails if a released entry is missing, or if `shapes`
    /// finds an exhaustive type that is new or has changed. Such changes cannot be listed.
    fn validated_additions(&self, kind: Kind, current: &Entries) -> anyhow::Result<Entries> {
        let listings = self.entries_by_release(kind)?;
        let file = kind.file_name();
        ensure!(
            !listings.is_empty(),
            "no release in {} has entries in {file}",
            self.releases.display()
        );

        let released: Entries = listings.values().flatten().cloned().collect();
        // A shape lists all members of an exhaustive type, or the required ones of a trait.
        if matches!(kind, Kind::Shapes) {
            shapes::compare(&released, current)?;
        }

        let mut missing = Vec::new();
        for (version, entries) in &listings {
            missing.extend(
                entries
                    .difference(current)
                    .map(|entry| format!("  {version}/{file}: {entry}")),
            );
        }
        ensure!(
            missing.is_empty(),
            "a release offered these, so they must keep working (see tests/surface/README.md):\n{}",
            missing.join("\n")
        );

        Ok(current - &released)
    }

    /// The entries of this kind that each release added, without the releases that added none.
    fn entries_by_release(&self, kind: Kind) -> anyhow::Result<BTreeMap<String, Entries>> {
        let mut listings = BTreeMap::new();
        if !self.releases.exists() {
            return Ok(listings);
        }

        let context = || format!("cannot read {}", self.releases.display());
        for release in fs::read_dir(&self.releases).with_context(context)? {
            let release = release.with_context(context)?;
            listings.insert(
                release.file_name().display().to_string(),
                read_listing(&release.path(), kind)?,
            );
        }
        listings.retain(|_, entries| !entries.is_empty());
        Ok(listings)
    }
}

fn create_listing(dir: &Path, kind: Kind, entries: &Entries) -> anyhow::Result<()> {
    let path = dir.join(kind.file_name());
    fs::create_dir_all(dir)
        .and_then(|()| File::create_new(&path))
        .and_then(|mut file| file.write_all(format_entries(entries).as_bytes()))
        .with_context(|| format!("cannot write {}", path.display()))
}

fn read_listing(dir: &Path, kind: Kind) -> anyhow::Result<Entries> {
    let path = dir.join(kind.file_name());
    match fs::read_to_string(&path) {
        Ok(text) => Ok(parse_entries(&text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Entries::new()),
        Err(error) => Err(error).with_context(|| format!("cannot read {}", path.display())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(words: &str) -> Entries {
        words.split(' ').map(str::to_owned).collect()
    }

    fn two_releases() -> (tempfile::TempDir, Listings) {
        let dir = tempfile::tempdir().unwrap();
        let listings = Listings::new(dir.path());
        create_listing(
            &listings.releases.join("1"),
            Kind::Flags,
            &entries("--a --b"),
        )
        .unwrap();
        create_listing(
            &listings.releases.join("2"),
            Kind::Flags,
            &entries("--b --c"),
        )
        .unwrap();
        (dir, listings)
    }

    /// The lines of the error message after the first.
    fn error_details(result: anyhow::Result<()>) -> Vec<String> {
        let error = result.unwrap_err().to_string();
        error.lines().skip(1).map(str::to_owned).collect()
    }

    #[test]
    fn an_addition_passes_once_it_is_listed() {
        let (dir, listings) = two_releases();
        let current = entries("--a --b --c --new");
        assert_eq!(
            error_details(listings.compare(Kind::Flags, &current)),
            ["  + --new"]
        );

        listings.write_unreleased(Kind::Flags, &current).unwrap();
        listings.compare(Kind::Flags, &current).unwrap();
        let listed = fs::read_to_string(dir.path().join("unreleased/flags.txt")).unwrap();
        assert_eq!(listed, "--new\n");
    }

    #[test]
    fn an_addition_can_be_withdrawn_until_it_is_released() {
        let (dir, listings) = two_releases();
        let with_addition = entries("--a --b --c --new");
        let without_addition = entries("--a --b --c");
        listings
            .write_unreleased(Kind::Flags, &with_addition)
            .unwrap();
        assert_eq!(
            error_details(listings.compare(Kind::Flags, &without_addition)),
            ["  - --new"]
        );

        listings
            .write_unreleased(Kind::Flags, &without_addition)
            .unwrap();
        listings.compare(Kind::Flags, &without_addition).unwrap();

        listings
            .write_unreleased(Kind::Flags, &with_addition)
            .unwrap();
        listings
            .write_release("3", Kind::Flags, &with_addition)
            .unwrap();
        assert!(!dir.path().join("unreleased/flags.txt").exists());
        assert_eq!(
            error_details(listings.write_unreleased(Kind::Flags, &without_addition)),
            ["  3/flags.txt: --new"]
        );
    }

    #[test]
    fn error_lists_entries_missing_from_any_release() {
        let (dir, listings) = two_releases();
        let current = entries("--a-longer-name --b");
        let expected = ["  1/flags.txt: --a", "  2/flags.txt: --c"];
        assert_eq!(
            error_details(listings.compare(Kind::Flags, &current)),
            expected
        );
        assert_eq!(
            error_details(listings.write_release("3", Kind::Flags, &current)),
            expected
        );
        assert!(!dir.path().join("releases/3").exists());
    }

    #[test]
    fn a_kind_without_any_listing_fails() {
        let (_dir, listings) = two_releases();
        let error = listings.compare(Kind::Routes, &entries("/")).unwrap_err();
        assert!(error.to_string().starts_with("no release"), "{error}");
    }

    #[test]
    fn a_release_stores_only_its_additions() {
        let dir = tempfile::tempdir().unwrap();
        let listings = Listings::new(dir.path());
        let first = "A implements Send\nB\n";
        let second = "A implements Send | Sync\nB\nC\n";

        for (version, offered, stored) in [
            ("1", first, first),
            ("2", second, "A implements Sync\nC\n"),
            ("3", second, ""),
        ] {
            let current = parse_entries(offered);
            listings
                .write_release(version, Kind::Items, &current)
                .unwrap();
            listings.compare(Kind::Items, &current).unwrap();

            let path = listings.releases.join(version).join("items.txt");
            assert_eq!(fs::read_to_string(path).unwrap(), stored);
        }
    }

    #[test]
    fn a_listing_is_not_replaced() {
        let (_dir, listings) = two_releases();
        listings
            .write_release("1", Kind::Flags, &entries("--a --b --c"))
            .unwrap_err();
        let listing_text = fs::read_to_string(listings.releases.join("1/flags.txt")).unwrap();
        assert_eq!(listing_text, "--a\n--b\n");
    }
}

//! The listings in `releases/` and `unreleased/`: reading them, writing them, and comparing them
//! with what exists now.
//!
//! A listing names what users can rely on, such as flags, metrics or public items.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use crate::folding::{Entries, format_entries, parse_entries};
use crate::global_flags::GlobalFlags;
use crate::kind::Kind;
use crate::{shapes, unpublished};

/// If this variable is set, [`check_against_listings`] writes the listing that it names:
/// [`UNRELEASED`], or the number of a release.
const WRITE_VARIABLE: &str = "QUORATE_SURFACE_WRITE";
const UNRELEASED: &str = "unreleased";

/// Released entries that were wrong results, each with the entry that is required in its place.
const CORRECTIONS: [(&str, &str); 1] = [
    // It only grows, and is a counter in etcd and in Prometheus' client libraries. Collectors that
    // go by the type compute no rate for a gauge.
    (
        "node process_cpu_seconds_total gauge",
        "node process_cpu_seconds_total counter",
    ),
];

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
        let released = self.read_releases(kind)?;
        let additions = if released.entries_by_version.is_empty() {
            current.clone()
        } else {
            self.validated_additions(kind, current)?
        };

        let listing = released.global_flags.fold(&additions, current);
        create_listing(&self.releases.join(version), kind, &listing)?;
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
        let global_flags = self.read_releases(kind)?.global_flags;
        create_listing(
            &self.unreleased,
            kind,
            &global_flags.fold(&additions, current),
        )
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
        let listed = self
            .read_releases(kind)?
            .expand(read_listing(&self.unreleased, kind)?);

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
        let Releases {
            entries_by_version: listings,
            entries: released,
            ..
        } = self.read_releases(kind)?;
        let file = kind.file_name();
        ensure!(
            !listings.is_empty(),
            "no release in {} has entries in {file}",
            self.releases.display()
        );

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

    /// Reads the listings of this kind, from the oldest release to the newest.
    fn read_releases(&self, kind: Kind) -> anyhow::Result<Releases> {
        let mut releases = Releases::default();
        for version in self.versions()? {
            let listing = read_listing(&self.releases.join(&version), kind)?;
            let entries = releases.expand(apply_corrections(listing));
            if !entries.is_empty() {
                releases.entries_by_version.push((version, entries));
            }
        }
        Ok(releases)
    }

    /// The numbers of all releases, in ascending order.
    fn versions(&self) -> anyhow::Result<Vec<String>> {
        let mut versions = Vec::new();
        if !self.releases.exists() {
            return Ok(versions);
        }

        let context = || format!("cannot read {}", self.releases.display());
        for release in fs::read_dir(&self.releases).with_context(context)? {
            let name = release.with_context(context)?.file_name();
            versions.push(name.display().to_string());
        }
        versions.sort_by_cached_key(|version| version_order(version));
        Ok(versions)
    }
}

/// What the releases offer of one kind.
#[derive(Default)]
struct Releases {
    /// The entries that each release added, without the releases that added none.
    entries_by_version: Vec<(String, Entries)>,
    entries: Entries,
    global_flags: GlobalFlags,
}

impl Releases {
    /// Takes in the next listing, and returns its entries with each global flag under each command.
    fn expand(&mut self, listing: Entries) -> Entries {
        let entries = self.global_flags.expand(listing, &self.entries);
        self.entries.extend(entries.iter().cloned());
        entries
    }
}

fn apply_corrections(mut listing: Entries) -> Entries {
    for (wrong, correct) in CORRECTIONS {
        if listing.remove(wrong) {
            listing.insert(correct.to_owned());
        }
    }
    listing
}

/// A key that sorts 0.1.9 before 0.1.10, and 0.2.0-rc1 before 0.2.0.
fn version_order(version: &str) -> (Vec<Option<u64>>, bool, String) {
    let (numbers, suffix) = version.split_once('-').unwrap_or((version, ""));
    let numbers = numbers.split('.').map(|number| number.parse().ok());
    (numbers.collect(), suffix.is_empty(), suffix.to_owned())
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
    fn a_corrected_entry_is_required_in_place_of_the_released_one() {
        let [(wrong, correct)] = CORRECTIONS;
        let dir = tempfile::tempdir().unwrap();
        let listings = Listings::new(dir.path());
        let released = Entries::from([wrong.to_owned()]);
        create_listing(&listings.releases.join("1"), Kind::Metrics, &released).unwrap();

        let corrected = Entries::from([correct.to_owned()]);
        listings.compare(Kind::Metrics, &corrected).unwrap();
        assert_eq!(
            error_details(listings.compare(Kind::Metrics, &released)),
            [format!("  1/metrics.txt: {correct}")]
        );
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

    /// These releases were first listed with every global flag under every command. The table has
    /// the number of lines and the FNV-1a hash of those files, and must never change.
    #[test]
    fn folded_releases_expand_to_their_original_listings() {
        let listings = Listings::new(Path::new(env!("CARGO_MANIFEST_DIR")));
        for (kind, version, line_count, expected_hash) in [
            (Kind::Flags, "0.1.1", 1877, 0xa79b_d6ce_352a_5e60),
            (Kind::Flags, "0.1.2", 338, 0x207c_0976_12dd_f10f),
            (Kind::Flags, "0.1.3", 1604, 0x4163_9796_511a_d634),
            (Kind::Flags, "0.1.4", 3, 0x86b3_5deb_5bde_cd24),
            (Kind::Flags, "0.1.5", 560, 0x23d7_bec7_701e_2da1),
            (Kind::FlagVariables, "0.1.1", 964, 0x81d7_0336_e677_8f9a),
            (Kind::FlagVariables, "0.1.2", 161, 0xfd98_9898_46ca_77e3),
            (Kind::FlagVariables, "0.1.3", 948, 0x1eca_edea_abf6_0ee0),
            (Kind::FlagVariables, "0.1.5", 243, 0xe32d_4530_7bda_4bfe),
        ] {
            let releases = listings.read_releases(kind).unwrap().entries_by_version;
            let (_, entries) = releases.iter().find(|(name, _)| name == version).unwrap();
            let bytes = format_entries(entries).into_bytes();
            let hash = bytes
                .into_iter()
                .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
                    (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
                });

            assert_eq!(
                (entries.len(), hash),
                (line_count, expected_hash),
                "{kind:?} {version}"
            );
        }
    }

    #[test]
    fn a_command_that_loses_a_global_flag_fails() {
        let dir = tempfile::tempdir().unwrap();
        let listings = Listings::new(dir.path());
        let first = parse_entries("{client} --a\n{client} includes q get\n");
        create_listing(&listings.releases.join("1"), Kind::Flags, &first).unwrap();

        let current = parse_entries("q get --a\nq get --b\nq put --a\nq put --b\n");
        listings.write_unreleased(Kind::Flags, &current).unwrap();
        listings.compare(Kind::Flags, &current).unwrap();
        listings.write_release("2", Kind::Flags, &current).unwrap();
        let second = fs::read_to_string(listings.releases.join("2/flags.txt")).unwrap();
        assert_eq!(second, "{client} --b\n{client} includes q put\n");

        for entry in &current {
            let version = if entry == "q get --a" { 1 } else { 2 };
            let mut without_entry = current.clone();
            without_entry.remove(entry);
            assert_eq!(
                error_details(listings.compare(Kind::Flags, &without_entry)),
                [format!("  {version}/flags.txt: {entry}")]
            );
        }
    }

    #[test]
    fn versions_are_ordered_by_their_numbers() {
        let versions = ["0.1.9", "0.1.10", "0.2.0-rc1", "0.2.0"];
        assert!(versions.is_sorted_by_key(|version| version_order(version)));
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

//! Selects names by their time and by a pattern, and reads them a page at a time.

use std::collections::HashSet;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use indicatif::ProgressBar;
use kv_client::{Client, internals::RangePages};
use kv_names::{BLOCKED, BY_NAME, StoredEntry, comparison_key};
use kv_process::{errln, time, words::count};
use wildmatch::WildMatchPattern;

use crate::{exit::Failure, rewrite::key_progress_bar, when_text};

/// Maximum number of characters in a pattern.
const PATTERN_CHARS_MAX: usize = 256;

/// Only `*` is special, as in `revert --glob`. No argument can contain the other wildcard.
type Pattern = WildMatchPattern<'*', '\0'>;

// The conditions that a name must all meet.
#[derive(Clone, Debug, clap::Args)]
#[group(id = "selection", multiple = true)]
pub(crate) struct Selection {
    /// Only names registered at or after this time, such as 10m (ago) or '2026-03-01 14:30'
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// Only names registered at or before this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    /// Only names that match this pattern, in any case; * stands for any text
    #[arg(long = "match", value_name = "PATTERN", value_parser = parse_pattern)]
    pattern: Option<Pattern>,
}

/// Reads a time as milliseconds since 1970.
fn parse_time(text: &str) -> Result<u64, String> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
    when_text::parse_time(text, now_ms)
}

fn parse_pattern(text: &str) -> Result<Pattern, String> {
    if text.chars().count() > PATTERN_CHARS_MAX {
        return Err(format!("must have at most {PATTERN_CHARS_MAX} characters"));
    }

    // Names are matched by their comparison keys, so the pattern is folded in the same way.
    match comparison_key(text).as_str() {
        "" => Err("must not be empty; * matches all names".to_owned()),
        folded => Ok(Pattern::new(folded)),
    }
}

impl Selection {
    /// Shows how the times were read, so that a wrong day or zone is noticed.
    pub(super) fn print_times(&self) {
        for (flag, unix_ms) in [("--since", self.since), ("--until", self.until)] {
            if let Some(unix_ms) = unix_ms {
                errln!("note: {flag} is read as {}", time::local(unix_ms));
            }
        }
    }

    /// `key` is the comparison key of the name.
    fn contains(&self, key: &str, stored: &StoredEntry) -> bool {
        let unix_ms = stored.position().unix_ms;
        self.since.is_none_or(|since| unix_ms >= since)
            && self.until.is_none_or(|until| unix_ms <= until)
            && (self.pattern.as_ref()).is_none_or(|pattern| pattern.matches(key))
    }
}

/// A registered name, as it was read.
pub(super) struct Registered {
    pub(super) stored: StoredEntry,
    /// The revision of its primary key, by which a removal notices a later change.
    pub(super) mod_revision: i64,
}

/// Reads the selected names at one revision, in the order of their keys.
pub(super) struct NameScan<'a> {
    selection: &'a Selection,
    pages: RangePages<'a>,
    progress: ProgressBar,
    /// The comparison keys of the names to skip.
    hidden: HashSet<Bytes>,
    /// The revision that is read. Known after the first page.
    pub(super) revision: i64,
    /// The number of all names, selected or not. Known after the last page.
    pub(super) total: u64,
    unreadable: usize,
}

impl<'a> NameScan<'a> {
    /// The revision 0 stands for the current one.
    pub(super) fn new(
        client: &'a Client,
        selection: &'a Selection,
        revision: i64,
    ) -> Result<NameScan<'a>, Failure> {
        if let (Some(since), Some(until)) = (selection.since, selection.until)
            && since > until
        {
            return Err(Failure::usage("--since is later than --until", "swap them"));
        }

        Ok(NameScan {
            selection,
            pages: RangePages::new(client, BY_NAME.as_bytes(), revision),
            progress: ProgressBar::hidden(),
            hidden: HashSet::new(),
            revision,
            total: 0,
            unreadable: 0,
        })
    }

    /// Skips blocked names, as the web app does. An undo or an import can restore their entries.
    pub(super) async fn without_blocked(mut self, client: &Client) -> Result<Self, Failure> {
        let mut pages = RangePages::new(client, BLOCKED.as_bytes(), self.revision);
        while let Some(page) = pages.next().await? {
            let keys = page.kvs.iter().map(|kv| kv.key.slice(BLOCKED.len()..));
            self.hidden.extend(keys);
        }
        Ok(self)
    }

    /// Shows a progress bar in a terminal.
    pub(super) fn with_progress(self, action: &str) -> Self {
        let template = format!("{action} {{wide_bar}} {{human_pos}} of {{human_len}} names");
        let name_count = 0; // Unknown until the first page arrives.
        NameScan {
            progress: key_progress_bar(&template, name_count),
            ..self
        }
    }

    /// The selected names of the next page, which may be none. `None` after the last page.
    pub(super) async fn next(&mut self) -> Result<Option<Vec<Registered>>, Failure> {
        let Some(page) = self.pages.next().await? else {
            self.progress.finish_and_clear();
            return Ok(None);
        };
        self.revision = page.header.map_or(0, |header| header.revision);
        self.progress
            .set_length(self.total + page.count.unsigned_abs());
        self.total += page.kvs.len() as u64;
        self.progress.set_position(self.total);

        let mut names = Vec::new();
        for kv in &page.kvs {
            let Some(stored) = StoredEntry::from_primary_kv(kv) else {
                self.unreadable += 1;
                continue;
            };
            let key = String::from_utf8_lossy(&kv.key[BY_NAME.len()..]);
            if self.selection.contains(&key, &stored) && !self.hidden.contains(key.as_bytes()) {
                let mod_revision = kv.mod_revision;
                names.push(Registered {
                    stored,
                    mod_revision,
                });
            }
        }
        Ok(Some(names))
    }

    /// Reports the keys that were skipped, because the web app has not written their values.
    pub(super) fn warn_of_unreadable_keys(&self) {
        if self.unreadable > 0 {
            errln!(
                "warning: skipped {} under {BY_NAME} that the web app has not written",
                count(self.unreadable, "key")
            );
        }
    }
}

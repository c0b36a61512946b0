//! The report of `quorate salvage`, as text or JSON.
//!
//! A salvage creates a backup from the readable parts of a damaged data directory.

use std::{fmt, io, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use kv_process::{
    output::print,
    plain::{EscapeControls, escape_json_controls},
    shell::shell_quote,
    words::count as format_count,
};
use serde::{Serialize, Serializer};

use super::{attempt::SalvageAttempt, changed_keys::ChangedKeys};

const OTHER_MEMBERS_NOTE: &str =
    "Other members may have later writes, and the last ones here may never have been acknowledged.";

/// The result of a salvage. The serialized fields are the output of `-w json`.
#[derive(Serialize)]
pub(super) struct SalvageReport<'a> {
    #[serde(skip)]
    file: &'a Path,
    /// Whether the data come from a cluster that replicated another one.
    #[serde(skip)]
    is_standby: bool,
    /// Whether nothing is lost.
    whole: bool,
    revision: i64,
    keys: usize,
    /// The path of the key index that was used; `None` if the data come from the log alone.
    source: Option<String>,
    replayed_entries: u64,
    #[serde(serialize_with = "serialize_base64")]
    lost: &'a [Bytes],
    /// Keys that are in the backup, but may be out of date or deleted.
    #[serde(serialize_with = "serialize_base64")]
    doubtful: &'a [Bytes],
    /// Whether further keys are lost, whose names are unknown.
    unnamed_keys: bool,
    /// Revisions in which writes to unknown keys are missing.
    unknown_revisions: Vec<InclusiveRange<i64>>,
    missing_entries: Vec<InclusiveRange<u64>>,
    problems: &'a [String],
    /// The number of members of the cluster.
    members: usize,
    /// Only with `--keys-since`.
    #[serde(flatten)]
    changes: Option<ChangesReport<'a>>,
}

/// The fields of [`ChangedKeys`], under their names in JSON.
#[derive(Serialize)]
struct ChangesReport<'a> {
    keys_since: i64,
    saved_keys: usize,
    leased_keys: usize,
    #[serde(serialize_with = "serialize_base64")]
    deleted: &'a [Bytes],
    deletions_known_from: Option<i64>,
}

#[derive(Serialize)]
struct InclusiveRange<T> {
    first: T,
    last: T,
}

fn serialize_base64<S: Serializer>(keys: &[Bytes], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(keys.iter().map(|key| BASE64_STANDARD.encode(key)))
}

impl<'a> SalvageReport<'a> {
    pub(super) fn new(attempt: &'a SalvageAttempt, file: &'a Path) -> SalvageReport<'a> {
        let losses = &attempt.losses;
        let revisions = losses.unknown_revisions.iter().map(|range| InclusiveRange {
            first: *range.start(),
            last: *range.end(),
        });
        let entries = attempt.missing_entries.iter().map(|range| InclusiveRange {
            first: range.start,
            last: range.end - 1,
        });

        SalvageReport {
            file,
            is_standby: attempt.origin().is_standby,
            whole: losses.is_lossless(),
            revision: attempt.revision(),
            keys: losses.key_count,
            source: attempt
                .index_path
                .as_ref()
                .map(|path| path.display().to_string()),
            replayed_entries: attempt.replayed_entries,
            lost: &losses.lost_keys,
            doubtful: &losses.doubtful_keys,
            unnamed_keys: losses.has_unknown_keys,
            unknown_revisions: revisions.collect(),
            missing_entries: entries.collect(),
            problems: &losses.problems,
            members: attempt.applied_state.membership.nodes().count(),
            changes: None,
        }
    }

    /// With `Some`, the report describes a file of changed keys instead of a backup.
    pub(super) fn with_changed_keys(self, changed: Option<&'a ChangedKeys>) -> SalvageReport<'a> {
        let changes = changed.map(|changed| ChangesReport {
            keys_since: changed.since,
            saved_keys: changed.saved_count,
            leased_keys: changed.leased_count,
            deleted: &changed.deleted,
            deletions_known_from: changed.deletions_known_from,
        });
        SalvageReport { changes, ..self }
    }

    /// The description of the losses that is stored in the backup. `None` if nothing is lost.
    pub(super) fn incomplete_reason(&self) -> Option<String> {
        if self.whole {
            return None;
        }

        let details = self.loss_lines().join("; ");
        Some(format!("`quorate salvage` wrote it with losses; {details}"))
    }

    pub(super) fn print_json(&self) -> io::Result<()> {
        print(escape_json_controls(&serde_json::to_string(self)?) + "\n")
    }

    /// Prints the report as text. The summary comes last, because the lists of keys can be long.
    pub(super) fn print(&self) -> io::Result<()> {
        let deleted = self.changes.as_ref().map(|changes| changes.deleted);
        for (label, keys) in [
            ("deleted", deleted.unwrap_or_default()),
            ("doubtful", self.doubtful),
            ("lost", self.lost),
        ] {
            for key in keys {
                print(format!("{label:8}  {}\n", QuotedKey(key)))?;
            }
        }

        let summary = match &self.changes {
            Some(changes) => self.changes_summary_lines(changes),
            None => self.summary_lines(),
        };
        for line in &summary {
            print(format!("{}\n", EscapeControls(line)))?;
        }
        Ok(())
    }

    fn changes_summary_lines(&self, changes: &ChangesReport<'_>) -> Vec<String> {
        let mut lines = vec![format!(
            "Saved {} in {}, last changed at revision {} or later. The member is at revision {}.",
            format_count(changes.saved_keys, "key"),
            self.file.display(),
            changes.keys_since,
            self.revision
        )];

        if changes.leased_keys > 0 {
            let keys = format_count(changes.leased_keys, "key");
            lines.push(format!("Left out {keys} with a lease."));
        }
        if let Some(compacted) = changes.deletions_known_from {
            lines.push(format!(
                "Deletions before revision {compacted} are compacted, and cannot be listed."
            ));
        }
        if !self.whole {
            lines.push("The member's data is partial:".into());
            lines.extend(self.loss_lines().iter().map(|loss| format!("  - {loss}")));
        }
        if self.members > 1 {
            lines.push(OTHER_MEMBERS_NOTE.into());
        }
        if changes.saved_keys == 0 {
            return lines;
        }

        lines.push("An import overwrites these keys in the cluster, and deletes none.".into());
        lines.push(format!(
            "To use it: quorate import {}",
            shell_quote(self.file)
        ));
        lines
    }

    fn summary_lines(&self) -> Vec<String> {
        let keys = format_count(self.keys, "key");
        let mut lines = vec![format!(
            "Saved {keys} at revision {} in {}.",
            self.revision,
            self.file.display()
        )];

        if self.whole {
            lines.push("The backup is complete: it has everything that this member had.".into());
        } else {
            lines.push("The backup is partial:".into());
            lines.extend(self.loss_lines().iter().map(|loss| format!("  - {loss}")));
        }

        if self.members > 1 {
            lines.push(OTHER_MEMBERS_NOTE.into());
        }
        if self.is_standby {
            lines.push("Its cluster was a standby, or the target of an unfinished migration: the cluster that accepted writes may have later ones.".into());
        }

        let command = self.restore_command();
        if command.ends_with("--mark-compacted") {
            lines.push("The restore discards the history, so earlier changes can no longer be undone or reverted.".into());
        }
        lines.push(format!("To use it: {command}"));
        lines
    }

    /// The command compacts the history if clients may know other writes by its revisions: some are
    /// damaged, or other members may have replaced the last entries of the log.
    fn restore_command(&self) -> String {
        let is_history_certain = self.whole && (self.members <= 1 || self.replayed_entries == 0);
        let compaction = if is_history_certain {
            ""
        } else {
            " --mark-compacted"
        };
        format!(
            "quorate snapshot restore {} --data-dir NEW-DIR{compaction}",
            shell_quote(self.file)
        )
    }

    fn loss_lines(&self) -> Vec<String> {
        let mut lines = vec![
            format!(
                "lost (not in the backup): {}{}",
                format_count(self.lost.len(), "key"),
                if self.unnamed_keys {
                    " by name, and an unknown number whose names are lost as well"
                } else {
                    ""
                }
            ),
            format!(
                "doubtful (in the backup, but may be out of date or deleted): {}",
                format_count(self.doubtful.len(), "key")
            ),
        ];

        for InclusiveRange { first, last } in &self.unknown_revisions {
            let revisions = if first == last {
                format!("revision {first}")
            } else {
                format!("revisions {first} to {last}")
            };
            lines.push(format!(
                "it is not known which keys were written in {revisions}"
            ));
        }

        lines.extend_from_slice(self.problems);
        lines
    }
}

/// Displays a key unambiguously on one line.
struct QuotedKey<'a>(&'a [u8]);

impl fmt::Display for QuotedKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("\"")?;
        for chunk in self.0.utf8_chunks() {
            let text = chunk.valid().replace('\\', "\\\\").replace('"', "\\\"");
            write!(
                f,
                "{}{}",
                EscapeControls(text),
                chunk.invalid().escape_ascii()
            )?;
        }
        f.write_str("\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_command_bumps_the_revision_if_writes_may_be_missing() {
        for (whole, members, is_standby, is_compacted) in [
            (true, 1, false, false),
            (false, 1, false, true),
            (true, 3, false, true),
            (true, 1, true, false),
        ] {
            let report = SalvageReport {
                file: Path::new("salvaged.db"),
                is_standby,
                whole,
                revision: 7,
                keys: 1,
                source: None,
                replayed_entries: 1,
                lost: &[],
                doubtful: &[],
                unnamed_keys: false,
                unknown_revisions: Vec::new(),
                missing_entries: Vec::new(),
                problems: &[],
                members,
                changes: None,
            };

            assert_eq!(
                report.restore_command().contains("--mark-compacted"),
                is_compacted,
                "whole: {whole}, members: {members}, standby: {is_standby}"
            );
        }
    }

    #[test]
    fn quoted_key_escapes_control_characters_and_invalid_utf8() {
        let key = ["ä\n\x1b[2J\u{202e}\"\\".as_bytes(), b"\xff"].concat();
        assert_eq!(QuotedKey(&key).to_string(), r#""ä\n\x1b[2J\u202e\"\\\xff""#);
    }
}

//! `history`: who changed keys, and when.
//!
//! Control characters are escaped in text that clients have chosen.

use bytes::Bytes;
use kv_client::{HistoryRequest, When};
use kv_process::{
    errln,
    plain::escape_controls,
    time,
    words::{count, join_with_and},
};
use kv_proto::{
    history::{History, Revision},
    rewrite::Change,
};

use crate::{
    commands::{CommandResult, Session},
    exit::{Exit, Failure},
    global::WriteOut,
    output::print,
    text, value_diff,
    values::{GroupedDigitsParser, bytes_parser},
    when_text,
};

const HELP: &str = "\
Lists the revisions that wrote the keys, newest first, including deleted keys. The history goes back to the last compaction. \
Only administrators see client addresses. `undo REVISION` reverses a revision.";

/// Revisions that are requested at a time.
const PAGE_REVISIONS: usize = 1000;

/// Show who changed a key, and when
#[derive(Clone, Debug, clap::Parser)]
#[command(name = "history", after_help = HELP)]
pub(crate) struct HistoryArgs {
    /// The key
    #[arg(value_parser = bytes_parser())]
    key: Bytes,
    /// All keys that begin with KEY
    #[arg(long)]
    prefix: bool,
    /// Only from this revision on, or after this time, such as 1h (ago) or 2026-03-01T14:30:00Z
    #[arg(long, value_name = "REVISION|TIME", value_parser = when_text::parse)]
    since: Option<When>,
    /// Only up to this revision or time
    #[arg(long, value_name = "REVISION|TIME", value_parser = when_text::parse)]
    until: Option<When>,
    /// Show how the values have changed
    #[arg(long)]
    diff: bool,
    /// Show at most this many revisions; 0 for all
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = GroupedDigitsParser(clap::value_parser!(u32)))]
    limit: u32,
    /// List at most this many keys of each revision
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = GroupedDigitsParser(clap::value_parser!(u16).range(..=20_000)))]
    keys: u16,
}

impl Session {
    pub(crate) async fn history(&self, args: &HistoryArgs) -> CommandResult {
        // Rejects `-w fields` and `-w protobuf`.
        self.check_report_format()?;
        let history = self.fetch_history(args).await?;

        print(match self.write_out {
            Some(WriteOut::Json) => format!("{}\n", serde_json::json!(history)),
            _ => format_history(&history, args.diff, time::local),
        })?;
        if let Some(next) = history.next {
            errln!(
                "note: there are older revisions; show them with --until {next}, or all with --limit 0"
            );
        }

        // An empty result is an error only for the whole history of a single key.
        let is_whole_history_of_key = !args.prefix && args.since.is_none() && args.until.is_none();
        if !history.revisions.is_empty() || !is_whole_history_of_key {
            for note in incompleteness_notes(args, &history) {
                errln!("note: {note}");
            }
            return Ok(Exit::Ok);
        }

        // `compacted` is the oldest revision that is not compacted, or 0 without a compaction.
        let compaction_note = match history.compacted {
            0 => String::new(),
            oldest => format!("; keys deleted before revision {oldest} have been compacted"),
        };
        Err(Failure::new(
            Exit::NotFound,
            format!("key {:?} has no history", text::format_key(&args.key)),
            format!("add --prefix for all keys that begin with it{compaction_note}"),
        ))
    }

    async fn fetch_history(&self, args: &HistoryArgs) -> Result<History, Failure> {
        let mut request = HistoryRequest::key(args.key.clone());
        request.is_prefix = args.prefix;
        request.since = args.since;
        request.until = args.until;
        request.keys = args.keys.into();
        request.with_values = args.diff;
        let limit = if args.limit == 0 {
            usize::MAX
        } else {
            args.limit as usize
        };

        let mut revisions = Vec::new();
        loop {
            request.limit = PAGE_REVISIONS.min(limit - revisions.len());
            let mut page = self.client.history(&request).await?;
            revisions.append(&mut page.revisions);

            // Pages run from newer to older revisions. `next` starts the following page.
            request.until = page.next.map(When::Revision);
            if page.next.is_none() || revisions.len() >= limit {
                page.revisions = revisions;
                return Ok(page);
            }
        }
    }
}

/// Notes that explain why the list may have fewer revisions than the user expects.
fn incompleteness_notes(args: &HistoryArgs, history: &History) -> Vec<String> {
    let mut notes = Vec::new();
    if history.revisions.is_empty() {
        let prefix_note = if args.prefix {
            ""
        } else {
            "; without --prefix, only one key is matched"
        };
        notes.push(format!(
            "no revision matches; the current one is {}{prefix_note}",
            history.revision
        ));
    }

    // A compaction matters only if the list goes back that far. It does not if `next` names a
    // further page, or if `--since` excludes the compacted revisions.
    let starts_after_compaction =
        matches!(args.since, Some(When::Revision(since)) if since >= history.compacted);
    if history.compacted > 0 && history.next.is_none() && !starts_after_compaction {
        notes.push(format!(
            "the history before revision {} is compacted",
            history.compacted
        ));
    }
    notes
}

/// A table with a row for each revision. If a revision has changed several keys, they are listed
/// below its row.
fn format_history(history: &History, with_diff: bool, format_time: fn(u64) -> String) -> String {
    if history.revisions.is_empty() {
        return String::new();
    }

    // The cells before the CHANGE column, which are padded to a common width.
    let headings = ["REVISION", "TIME", "AUTHOR"].map(str::to_owned);
    let mut rows = Vec::new();
    for entry in &history.revisions {
        let time = entry
            .unix_ms
            .map_or_else(|| "unknown".to_owned(), format_time);
        rows.push([
            entry.revision.to_string(),
            time,
            escape_controls(&entry.author),
        ]);
    }

    let [revision_width, time_width, author_width] = [0, 1, 2].map(|column: usize| {
        let widths = rows
            .iter()
            .chain([&headings])
            .map(|cells| cells[column].chars().count());
        widths.max().unwrap_or(0)
    });
    let format_row = |[revision, time, author]: &[String; 3], change: &str| {
        format!(
            "{revision:>revision_width$}  {time:time_width$}  {author:author_width$}  {change}\n"
        )
    };

    let mut out = format_row(&headings, "CHANGE");
    let indent = " ".repeat(revision_width + 2);
    for (entry, cells) in history.revisions.iter().zip(&rows) {
        let key_count = entry.created + entry.updated + entry.deleted;
        let is_single_change = key_count == 1 && entry.changes.len() == 1;
        let summary = if is_single_change {
            describe_change(&entry.changes[0])
        } else {
            describe_counts(entry)
        };
        let rewrite_note = entry.rewrite.as_ref().map_or(String::new(), |rewrite| {
            format!(" ({})", escape_controls(rewrite))
        });
        out += &format_row(cells, &(summary + &rewrite_note));

        for change in &entry.changes {
            if !is_single_change {
                out += &format!("{indent}{}\n", describe_change(change));
            }
            if with_diff {
                out += &value_diff::format_indented(change, &format!("{indent}  "));
            }
        }

        // With `--keys 0`, no key is listed, and the row already has their number.
        if !entry.changes.is_empty() && key_count > entry.changes.len() {
            out += &format!("{indent}… and {} more\n", key_count - entry.changes.len());
        }
    }
    out
}

fn describe_change(change: &Change) -> String {
    // Names the Kubernetes object in the value, if there is one.
    let object = change
        .object
        .as_ref()
        .map_or(String::new(), |object| format!(": {object}"));
    // The letter d turns `create`, `update` and `delete` into their past tense.
    escape_controls(format!(
        "{}d {}{object}",
        change.action,
        text::format_listed_key(&change.key.0)
    ))
}

/// A summary such as "created 1 key and deleted 3 keys".
fn describe_counts(revision: &Revision) -> String {
    let counts = [
        (revision.created, "created"),
        (revision.updated, "updated"),
        (revision.deleted, "deleted"),
    ];

    let phrases: Vec<_> = counts
        .iter()
        .filter(|(keys, _)| *keys > 0)
        .map(|(keys, verb)| format!("{verb} {}", count(*keys, "key")))
        .collect();
    join_with_and(&phrases)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_a_table_with_control_characters_escaped() {
        let history = serde_json::json!({"revisions": [
            {"revision": 12, "unix_ms": 2000, "author": {"kind": "client", "user": "a\u{1b}da", "address": "10.0.0.9"}, "deleted": 3,
             "changes": [{"action": "delete", "key": "a", "before": "\u{1b}"}]},
            {"revision": 9, "unix_ms": 1000, "author": {"kind": "lease", "lease": "2a"}, "updated": 1,
             "changes": [{"action": "update", "key": "b", "before": "1\n2\n3\n4\n", "after": "1\n2\n3\n5\n"}]},
            {"revision": 2, "author": {"kind": "unknown"}, "updated": 1, "changes": [{"action": "update", "key": "b", "after": "1"}]},
        ]});

        let with_diff = true;
        let output = format_history(
            &serde_json::from_value(history).unwrap(),
            with_diff,
            time::utc,
        );
        let lines: Vec<String> = output
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();

        let expected = [
            "REVISION TIME AUTHOR CHANGE",
            &format!(
                "12 1970-01-01T00:00:02.000Z {} from 10.0.0.9 deleted 3 keys",
                escape_controls("a\u{1b}da")
            ),
            "deleted a",
            "- base64:Gw==",
            "… and 2 more",
            "9 1970-01-01T00:00:01.000Z lease 2a expired updated b",
            "2",
            "3",
            "- 4",
            "+ 5",
            "2 unknown unknown updated b",
            "+ 1",
            "(the previous value is compacted)",
        ];
        assert_eq!(lines, expected);
        assert!(!output.contains('\u{1b}'));
    }
}

//! `history`: who changed keys, and when.

use bytes::Bytes;
use kv_client::{HistoryRequest, When};
use kv_process::{
    errln,
    plain::plain,
    time,
    words::{count, list},
};
use kv_proto::{
    history::{History, Revision},
    rewrite::Change,
};

use crate::{
    commands::{Outcome, Session},
    difference,
    exit::{Exit, Failure},
    global::WriteOut,
    output::print,
    text,
    values::{Grouped, bytes_parser},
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
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = Grouped(clap::value_parser!(u32)))]
    limit: u32,
    /// List at most this many keys of each revision
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = Grouped(clap::value_parser!(u16).range(..=20_000)))]
    keys: u16,
}

impl Session {
    pub(crate) async fn history(&self, args: &HistoryArgs) -> Outcome {
        self.check_report_form()?;
        let history = self.pages(args).await?;
        print(match self.write_out {
            Some(WriteOut::Json) => format!("{}\n", serde_json::json!(history)),
            _ => shown(&history, args.diff, time::local),
        })?;
        if let Some(next) = history.next {
            errln!(
                "note: there are older revisions; show them with --until {next}, or all with --limit 0"
            );
        }
        if !history.revisions.is_empty() || args.prefix || args.since.or(args.until).is_some() {
            for note in notes(args, &history) {
                errln!("note: {note}");
            }
            return Ok(Exit::Ok);
        }
        let compacted = match history.compacted {
            0 => String::new(),
            oldest => format!("; keys deleted before revision {oldest} have been compacted"),
        };
        Err(Failure::new(
            Exit::NotFound,
            format!("key {:?} has no history", text::key(&args.key)),
            format!("add --prefix for all keys that begin with it{compacted}"),
        ))
    }

    async fn pages(&self, args: &HistoryArgs) -> Result<History, Failure> {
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
            request.until = page.next.map(When::Revision);
            if page.next.is_none() || revisions.len() >= limit {
                page.revisions = revisions;
                return Ok(page);
            }
        }
    }
}

/// Why there may be less than the user expects.
fn notes(args: &HistoryArgs, history: &History) -> Vec<String> {
    let mut notes = Vec::new();
    if history.revisions.is_empty() {
        let only = if args.prefix {
            ""
        } else {
            "; without --prefix, only one key is matched"
        };
        notes.push(format!(
            "no revision matches; the current one is {}{only}",
            history.revision
        ));
    }
    let is_later = matches!(args.since, Some(When::Revision(since)) if since >= history.compacted);
    if history.compacted > 0 && history.next.is_none() && !is_later {
        notes.push(format!(
            "the history before revision {} is compacted",
            history.compacted
        ));
    }
    notes
}

/// A table with a row for each revision. Its keys follow, if it has several.
fn shown(history: &History, with_diff: bool, time: fn(u64) -> String) -> String {
    if history.revisions.is_empty() {
        return String::new();
    }
    let head = |one: &Revision| {
        let time = one.unix_ms.map_or_else(|| "unknown".to_owned(), time);
        [one.revision.to_string(), time, plain(&one.author)]
    };
    let title = ["REVISION", "TIME", "AUTHOR"].map(str::to_owned);
    let heads: Vec<[String; 3]> = history.revisions.iter().map(head).collect();
    let width = |column: usize| {
        heads
            .iter()
            .chain([&title])
            .map(|head| head[column].chars().count())
            .max()
    };
    let [a, b, c] = [0, 1, 2].map(|column| width(column).unwrap_or(0));
    let row = |[revision, time, author]: &[String; 3], change: &str| {
        format!("{revision:>a$}  {time:b$}  {author:c$}  {change}\n")
    };
    let mut out = row(&title, "CHANGE");
    let indent = " ".repeat(a + 2);
    for (one, head) in history.revisions.iter().zip(&heads) {
        let keys = one.created + one.updated + one.deleted;
        let is_single = keys == 1 && one.changes.len() == 1;
        let what = if is_single {
            named(&one.changes[0])
        } else {
            counted(one)
        };
        let mark = one
            .rewrite
            .as_ref()
            .map_or(String::new(), |mark| format!(" ({})", plain(mark)));
        out += &row(head, &(what + &mark));
        for change in &one.changes {
            if !is_single {
                out += &format!("{indent}{}\n", named(change));
            }
            if with_diff {
                out += &difference::indented(change, &format!("{indent}  "));
            }
        }
        if !one.changes.is_empty() && keys > one.changes.len() {
            out += &format!("{indent}… and {} more\n", keys - one.changes.len());
        }
    }
    out
}

fn named(change: &Change) -> String {
    let object = change
        .object
        .as_ref()
        .map_or(String::new(), |object| format!(": {object}"));
    plain(format!(
        "{}d {}{object}",
        change.action,
        text::key(&change.key.0)
    ))
}

fn counted(revision: &Revision) -> String {
    let kinds = [
        (revision.created, "created"),
        (revision.updated, "updated"),
        (revision.deleted, "deleted"),
    ];
    let parts = kinds.iter().filter(|(keys, _)| *keys > 0);
    list(
        &parts
            .map(|(keys, verb)| format!("{verb} {}", count(*keys, "key")))
            .collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revisions_are_rows_and_nothing_controls_the_terminal() {
        let history = serde_json::json!({"revisions": [
            {"revision": 12, "unix_ms": 2000, "author": {"kind": "client", "user": "a\u{1b}da", "address": "10.0.0.9"}, "deleted": 3,
             "changes": [{"action": "delete", "key": "a", "before": "\u{1b}"}]},
            {"revision": 9, "unix_ms": 1000, "author": {"kind": "lease", "lease": "2a"}, "updated": 1,
             "changes": [{"action": "update", "key": "b", "before": "1\n2\n3\n4\n", "after": "1\n2\n3\n5\n"}]},
            {"revision": 2, "author": {"kind": "unknown"}, "updated": 1, "changes": [{"action": "update", "key": "b", "after": "1"}]},
        ]});
        let shown = shown(&serde_json::from_value(history).unwrap(), true, time::utc);
        let words: Vec<String> = shown
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        let expected = [
            "REVISION TIME AUTHOR CHANGE",
            &format!(
                "12 1970-01-01T00:00:02.000Z {} from 10.0.0.9 deleted 3 keys",
                plain("a\u{1b}da")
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
        assert_eq!(words, expected);
        assert!(!shown.contains('\u{1b}'));
    }
}

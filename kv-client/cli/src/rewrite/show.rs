//! The report of a rewrite as text.

use kv_process::words::{count, list};
use kv_proto::rewrite::{Change, Report};

use crate::text;

/// How much of a value is shown, in bytes …
const SHOWN_BYTES_MAX: usize = 60;
/// … and how much of that comes before the first difference.
const CONTEXT_BYTES: usize = 15;

/// A line for each listed key.
pub(super) fn changes(report: &Report) -> String {
    let mut lines: String = report.changes.iter().map(line).collect();
    let unlisted = (report.changed() + report.left_out).saturating_sub(report.changes.len());
    if unlisted > 0 {
        lines += &format!("… and {unlisted} more\n");
    }
    lines
}

fn line(change: &Change) -> String {
    let key = text::key(&change.key.0);
    match (&change.before, &change.after) {
        _ if change.action == "leave_out" => format!("! {key}: left out, because its lease has ended\n"),
        (None, Some(after)) => format!("+ {key} = {}\n", part(&after.0, 0)),
        (Some(before), Some(after)) if before == after => match change.cut {
            true => format!("~ {key}: a long value, whose beginning stays the same\n"),
            false => format!("~ {key}: only its lease changes\n"),
        },
        (Some(before), Some(after)) => {
            let same = before.0.iter().zip(&after.0).take_while(|(a, b)| a == b).count();
            let is_long = before.0.len().max(after.0.len()) > SHOWN_BYTES_MAX;
            let start = if is_long {
                same.saturating_sub(CONTEXT_BYTES)
            } else {
                0
            };
            format!(
                "~ {key}: {} -> {}\n",
                part(&before.0, start),
                part(&after.0, start)
            )
        }
        (_, None) => format!("- {key}\n"),
    }
}

/// A part of a value, in quotes, that does not begin or end within a character.
fn part(value: &[u8], start: usize) -> String {
    let is_boundary = |at: &usize| value.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let boundary = |at: usize| (at.saturating_sub(3)..=at).rfind(is_boundary).unwrap_or(at);
    let (start, end) = (
        boundary(start),
        boundary(value.len().min(start + SHOWN_BYTES_MAX)),
    );
    let dots = |is_cut| if is_cut { "…" } else { "" };
    format!(
        "{}{}{}",
        dots(start > 0),
        text::quoted(&value[start..end]),
        dots(end < value.len())
    )
}

/// One line with the numbers.
pub(super) fn summary(report: &Report) -> String {
    let kinds = [
        (report.created, "created"),
        (report.updated, "updated"),
        (report.deleted, "deleted"),
    ];
    let would = if report.applied { "" } else { "would be " };
    let parts = kinds.iter().filter(|(keys, _)| *keys > 0);
    let parts: Vec<String> = parts
        .map(|(keys, verb)| format!("{} {would}{verb}", count(*keys, "key")))
        .collect();
    let left_out = match report.left_out {
        0 => String::new(),
        keys => format!("; {} left out", count(keys, "key")),
    };
    match (report.changed(), report.applied) {
        (0, _) => format!("nothing to change{left_out}\n"),
        (_, true) => format!("{} in revision {}{left_out}\n", list(&parts), report.revision),
        (_, false) => format!("{}{left_out}\n", list(&parts)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_where_values_differ_and_no_control_characters() {
        let long = |middle| format!("{}{middle}{}", "ä".repeat(50), "z".repeat(50));
        let report = serde_json::json!({
            "revision": 9, "applied": false, "created": 2, "updated": 1, "deleted": 1, "left_out": 1,
            "changes": [
                {"action": "create", "key": "a", "after": "\u{1b}[2J"},
                {"action": "update", "key": "b", "before": long("old"), "after": long("new")},
                {"action": "delete", "key": "c\n", "before": "1"},
                {"action": "leave_out", "key": "d"},
            ],
        });
        let report: Report = serde_json::from_value(report).unwrap();
        let (before, after) = ("ä".repeat(8), "z".repeat(42));
        let expected = format!(
            "+ a = \"\\x1b[2J\"\n~ b: …\"{before}old{after}\"… -> …\"{before}new{after}\"…\n- base64:Ywo=\n\
             ! d: left out, because its lease has ended\n… and 1 more\n"
        );
        assert_eq!(changes(&report), expected);
        let expected =
            "2 keys would be created, 1 key would be updated and 1 key would be deleted; 1 key left out\n";
        assert_eq!(summary(&report), expected);
    }
}

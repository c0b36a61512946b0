//! The report of a rewrite, or of all its parts, as text.

use kv_process::{
    errln,
    plain::escape_controls,
    words::{count, join_with_and},
};
use kv_proto::rewrite::{Change, Report};
use serde::Serialize;

use crate::{text, value_diff};

/// How much of a value is shown on the line of its key, in bytes.
const SHOWN_BYTES_MAX: usize = 60;
/// Keys that are listed, as many as in the report of a node.
const LISTED_KEYS_MAX: usize = 100;

/// The reports of all parts together.
#[derive(Debug, Default, Serialize)]
pub(super) struct JobReport {
    /// The report's revision is the last one that was written, or else the first one that was read.
    #[serde(flatten)]
    pub(super) report: Report,
    /// `None` unless the job runs in parts and has written at least one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) revisions: Option<WrittenRevisions>,
    /// Parts that were sent again, although they may have been written.
    #[serde(skip)]
    pub(super) parts_with_lost_response: usize,
}

/// The revisions that the parts have written. Those of other clients lie between them.
#[derive(Debug, Serialize)]
pub(super) struct WrittenRevisions {
    pub(super) first: i64,
    pub(super) last: i64,
    pub(super) count: usize,
}

impl From<Report> for JobReport {
    fn from(report: Report) -> JobReport {
        JobReport {
            report,
            ..JobReport::default()
        }
    }
}

impl JobReport {
    pub(super) fn add(&mut self, mut part: Report) {
        let combined = &mut self.report;
        let revision = part.revision;
        if part.applied {
            let written = self.revisions.get_or_insert(WrittenRevisions {
                first: revision,
                last: revision,
                count: 0,
            });
            written.last = revision;
            written.count += 1;
        }

        let is_first_part = combined.revision == 0;
        if part.applied || is_first_part {
            combined.revision = revision;
            combined.applied = part.applied;
        }

        combined.created += part.created;
        combined.updated += part.updated;
        combined.deleted += part.deleted;
        combined.left_out += part.left_out;
        combined.kept += part.kept;
        combined.kept_leased += part.kept_leased;
        combined.overwritten += part.overwritten;
        combined.bytes += part.bytes;
        // Set if the undone revision is one part of a rewrite whose other parts are not undone.
        combined.leaves_other_parts |= part.leaves_other_parts;

        // Keys that were written again after the undone revision (`later`) come first, so that the
        // truncation keeps them.
        combined.changes.append(&mut part.changes);
        combined
            .changes
            .sort_by_key(|change| change.later.is_none());
        truncate_list(&mut combined.changes);
    }

    /// How many more keys it would list, if need be in place of new keys.
    pub(super) fn remaining_list_capacity(&self) -> usize {
        let changes = self.report.changes.iter();
        LISTED_KEYS_MAX - changes.filter(|change| !is_harmless(change)).count()
    }
}

/// Omits new keys first, as a node does, so that a preview shows the values that would be lost.
fn truncate_list(changes: &mut Vec<Change>) {
    while changes.len() > LISTED_KEYS_MAX {
        let last_harmless = changes.iter().rposition(is_harmless);
        changes.remove(last_harmless.unwrap_or(changes.len() - 1));
    }
}

/// Whether it creates a key, and reverses no later deletion.
fn is_harmless(change: &Change) -> bool {
    change.action == "create" && change.later.is_none()
}

pub(super) fn warn_of_leased_keys(key_count: usize) {
    if key_count > 0 {
        errln!("note: {} with a lease left out", count(key_count, "key"));
    }
}

/// A line for each listed key, and below it the difference of long values.
pub(super) fn format_changes(report: &Report) -> String {
    let mut lines: String = report.changes.iter().map(format_change).collect();
    // Keys are skipped if their lease has ended, or to keep a later change.
    let skipped_keys = report.left_out + report.kept;
    let unlisted = (report.changed() + skipped_keys).saturating_sub(report.changes.len());
    if unlisted > 0 {
        lines += &format!("… and {unlisted} more\n");
    }
    lines
}

fn format_change(change: &Change) -> String {
    let key = escape_controls(text::format_listed_key(&change.key.0));
    // In an undo, this is a revision after the undone one that also wrote the key.
    let later_revision = change.later;
    let is_truncated = change.cut;
    let overwrite_note = later_revision.map_or(String::new(), |revision| {
        format!(" (overwrites the change of revision {revision})")
    });
    let kubernetes_object = change.object.as_ref().map(escape_controls);
    let object_note = kubernetes_object
        .as_ref()
        .map_or(String::new(), |object| format!(": {object}"));
    let is_short =
        |value: &[u8]| value.len() <= SHOWN_BYTES_MAX && !value.trim_ascii_end().contains(&b'\n');

    match (change.action.as_str(), &change.before, &change.after) {
        ("leave_out", ..) => format!("! {key}: left out, because its lease has ended\n"),
        ("keep", ..) => format!(
            "= {key}: keeps the change of revision {}\n",
            later_revision.unwrap_or(0)
        ),
        (_, _, None) => format!("- {key}{object_note}{overwrite_note}\n"),
        (_, None, Some(after)) => format!(
            "+ {key} = {}{overwrite_note}\n",
            kubernetes_object.unwrap_or_else(|| quote_truncated(&after.0))
        ),
        (_, before, after) if before == after && !is_truncated => {
            format!("~ {key}: only its lease changes{overwrite_note}\n")
        }
        (_, Some(before), Some(after)) if is_short(&before.0) && is_short(&after.0) => {
            format!(
                "~ {key}: {} -> {}{overwrite_note}\n",
                text::quoted(&before.0),
                text::quoted(&after.0)
            )
        }
        _ => format!(
            "~ {key}{object_note}{overwrite_note}\n{}",
            value_diff::format_indented(change, "    ")
        ),
    }
}

/// The beginning of a value, in quotes, that does not end within a character.
fn quote_truncated(value: &[u8]) -> String {
    let longest = value.len().min(SHOWN_BYTES_MAX);
    // A character of UTF-8 has at most three continuation bytes, of the form 0b10xxxxxx.
    let end = (longest.saturating_sub(3)..=longest)
        .rfind(|index| value.get(*index).is_none_or(|byte| byte & 0xc0 != 0x80))
        .unwrap_or(longest);
    text::quoted(&value[..end]) + if end < value.len() { "…" } else { "" }
}

/// One line with the numbers.
pub(super) fn format_summary(
    JobReport {
        report, revisions, ..
    }: &JobReport,
) -> String {
    let counts_by_verb = [
        (report.created, "created"),
        (report.updated, "updated"),
        (report.deleted, "deleted"),
    ];
    let verb_prefix = if report.applied { "" } else { "would be " };
    let phrases = counts_by_verb
        .iter()
        .filter(|(key_count, _)| *key_count > 0);
    let phrases: Vec<String> = phrases
        .map(|(key_count, verb)| format!("{} {verb_prefix}{verb}", count(*key_count, "key")))
        .collect();

    let remarks = [
        (
            report.overwritten,
            "later change",
            format!("{verb_prefix}overwritten"),
        ),
        (report.kept, "later change", "kept".to_owned()),
        (report.kept_leased, "key", "with a lease kept".to_owned()),
        (report.left_out, "key", "left out".to_owned()),
    ];
    let remarks = remarks.iter().filter(|(key_count, ..)| *key_count > 0);
    let remarks: String = remarks
        .map(|(key_count, noun, action)| format!("; {} {action}", count(*key_count, noun)))
        .collect();

    let revision_note = match revisions {
        Some(WrittenRevisions {
            first,
            last,
            count: count @ 2..,
        }) => format!(" in {count} revisions from {first} to {last}"),
        _ if report.applied => format!(" in revision {}", report.revision),
        _ => String::new(),
    };

    match report.changed() {
        0 => format!("nothing to change{remarks}\n"),
        _ => format!("{}{revision_note}{remarks}\n", join_with_and(&phrases)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn report_with(fields: serde_json::Value) -> Report {
        let mut report = json!(Report::default());
        report
            .as_object_mut()
            .unwrap()
            .extend(fields.as_object().unwrap().clone());
        serde_json::from_value(report).unwrap()
    }

    #[test]
    fn a_line_shows_where_values_differ_and_no_control_characters() {
        let report = report_with(json!({
            "created": 2, "updated": 1, "deleted": 1, "left_out": 1,
            "changes": [
                {"action": "create", "key": "a\u{202e}", "after": "\u{1b}[2J"},
                {"action": "update", "key": "b", "before": "1\r\nold\r\n", "after": "1\r\nnew\r\n"},
                {"action": "delete", "key": "c\n", "before": "1"},
                {"action": "leave_out", "key": "d"},
            ],
        }));

        let expected = "+ a\\u202e = \"\\x1b[2J\"\n~ b\n      1\n    - old\n    + new\n- base64:Ywo=\n\
             ! d: left out, because its lease has ended\n… and 1 more\n";
        assert_eq!(format_changes(&report), expected);

        let expected = "2 keys would be created, 1 key would be updated and 1 key would be deleted; 1 key left out\n";
        assert_eq!(format_summary(&report.into()), expected);
    }

    #[test]
    fn an_update_in_a_later_part_takes_the_place_of_a_new_key() {
        let mut total = JobReport::default();
        let created = vec![json!({"action": "create", "key": "a", "after": "1"}); LISTED_KEYS_MAX];
        total.add(report_with(json!({"created": 100, "changes": created})));
        assert_eq!(total.remaining_list_capacity(), LISTED_KEYS_MAX);

        let updated = json!({"action": "update", "key": "z", "before": "2", "after": "1"});
        total.add(report_with(json!({"updated": 1, "changes": [updated]})));

        let listed = format_changes(&total.report);
        let expected_end = "+ a = \"1\"\n~ z: \"2\" -> \"1\"\n… and 1 more\n";
        assert!(listed.ends_with(expected_end), "{listed}");
        assert_eq!(total.remaining_list_capacity(), LISTED_KEYS_MAX - 1);
    }

    #[test]
    fn overwritten_changes_of_a_later_part_are_listed_first() {
        let mut total = JobReport::default();
        let created = vec![json!({"action": "create", "key": "a", "after": "1"}); LISTED_KEYS_MAX];
        total.add(report_with(
            json!({"revision": 7, "applied": true, "created": 100, "changes": created}),
        ));
        let overwritten =
            json!({"action": "update", "key": "z", "before": "2", "after": "1", "later": 5});
        total.add(report_with(
            json!({"revision": 9, "applied": true, "updated": 1, "overwritten": 1, "changes": [overwritten]}),
        ));

        assert!(
            format_changes(&total.report)
                .starts_with("~ z: \"2\" -> \"1\" (overwrites the change of revision 5)\n+ a")
        );
        let expected = "100 keys created and 1 key updated in 2 revisions from 7 to 9; 1 later change overwritten\n";
        assert_eq!(format_summary(&total), expected);
    }
}

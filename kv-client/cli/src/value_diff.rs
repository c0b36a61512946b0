//! How a value has changed, for `history --diff` and previews.

use kv_process::plain::escape_controls;
use kv_proto::rewrite::{Change, Data};

/// A line diff of the old and new value, with each line prefixed by `indent`.
pub(crate) fn format_indented(change: &Change, indent: &str) -> String {
    fn bytes(value: &Option<Data>) -> Option<&[u8]> {
        value.as_ref().map(|value| &value.0[..])
    }

    let is_truncated = change.cut;
    // `change.diff` is the node's comparison of the whole values. Without it, only what was sent
    // can be compared, and two truncated values may look equal.
    let mut diff = match (&change.diff, is_truncated) {
        (Some(diff), _) => diff.clone(),
        (None, true) if change.before == change.after => String::new(),
        (None, _) => kv_values::diff(bytes(&change.before), bytes(&change.after)),
    };

    if is_truncated && change.diff.is_none() {
        diff += "(too long: at most the beginning is compared)\n";
    } else if change.action != "create" && change.before.is_none() {
        diff += "(the previous value is compacted)\n";
    }

    diff.lines()
        .map(|line| format!("{indent}{}\n", escape_except_tabs(line)))
        .collect()
}

/// Escapes terminal control characters other than tabs.
fn escape_except_tabs(line: &str) -> String {
    line.split('\t')
        .map(escape_controls)
        .collect::<Vec<_>>()
        .join("\t")
}

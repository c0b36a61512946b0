//! docs/reference/etcd-flags.md: the flags that a node accepts only because etcd has them.

use std::collections::BTreeMap;

use kv_node::reference::{ETCD_FLAGS, ValuePolicy};

use super::markdown::{code_list, inline_text, table};
use super::template;

pub(super) fn render_page() -> String {
    template::render("etcd-flags.md", |placeholder| {
        render_table(placeholder.strip_prefix("table ")?)
    })
}

/// The flags whose policy is `NoEffect` or `Refused`. Flags share a row if they have the same
/// reason, and the same values that a node supports anyway.
fn render_table(selected_policy: &str) -> Option<String> {
    let mut names_by_cells: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for flag in ETCD_FLAGS {
        let (policy, reason) = match flag.on_other_value {
            ValuePolicy::NoEffect(reason) => ("NoEffect", reason),
            ValuePolicy::Refused(reason) => ("Refused", reason),
        };
        if policy != selected_policy {
            continue;
        }

        let mut values = flag.supported_values.to_vec();
        values.retain(|value| !value.is_empty());
        let cells = (inline_text(reason), code_list(&values, ", "));
        names_by_cells
            .entry(cells)
            .or_default()
            .push(format!("--{}", flag.name));
    }

    let mut rows = Vec::new();
    for ((reason, values), mut names) in names_by_cells {
        names.sort();
        rows.push([code_list(&names, "<br>"), reason, values]);
    }
    rows.sort();
    (!rows.is_empty()).then(|| table(["flags", "reason", "except with"], &rows))
}

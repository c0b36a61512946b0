//! The part of `top` that shows which clients and prefixes use the store most.

use std::{cmp::Reverse, collections::BTreeMap};

use kv_process::plain::escape_controls;
use kv_proto::usage::{PrefixQuota, Rate, Usage};
use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::Stylize,
    text::Line,
    widgets::Paragraph,
};

use crate::text::format_binary_size;

/// The lines of one list: a title, four entries and a blank line.
const LIST_HEIGHT: u16 = 6;

/// The height at which each list shows four entries. `usage` is `None` before the first response.
pub(super) fn height(usage: Option<&Result<Usage, String>>) -> u16 {
    // Each row has two lists side by side. Watches, leases and quotas need a third row.
    let rows = match usage {
        Some(Ok(usage)) if has_watches_leases_or_quotas(usage) => 3,
        _ => 2,
    };
    // The last row needs no blank line.
    rows * LIST_HEIGHT - 1
}

fn has_watches_leases_or_quotas(usage: &Usage) -> bool {
    !(usage.watch_holders.is_empty() && usage.lease_holders.is_empty() && usage.quotas.is_empty())
}

/// Draws the lists in two columns, or why there are none.
pub(super) fn draw(frame: &mut Frame<'_>, usage: Option<&Result<Usage, String>>, area: Rect) {
    let usage = match usage {
        Some(Ok(usage)) => usage,
        Some(Err(error)) => {
            return frame.render_widget(format!("Top clients: {error}").dim(), area);
        }
        None => return frame.render_widget("Top clients: counting …".dim(), area),
    };

    let mut lists = vec![
        rate_lines("USER", "anonymous", &usage.users),
        rate_lines("ADDRESS", "unknown", &usage.addresses),
        rate_lines("PREFIX", "", &usage.prefixes),
        size_lines(usage),
    ];
    if has_watches_leases_or_quotas(usage) {
        lists.extend([watch_and_lease_lines(usage), quota_lines(&usage.quotas)]);
    }

    let rows = Layout::vertical(vec![Constraint::Fill(1); lists.len() / 2])
        .spacing(1)
        .split(area);
    let columns = Layout::horizontal([Constraint::Fill(6), Constraint::Fill(7)]).spacing(2);
    let cells = rows.iter().flat_map(|row| columns.areas::<2>(*row));
    for (list, cell) in lists.into_iter().zip(cells) {
        frame.render_widget(Paragraph::new(list), cell);
    }
}

/// The largest prefixes, with the leases ranked among them.
fn size_lines(usage: &Usage) -> Vec<Line<'static>> {
    let mut entries = Vec::new();
    for size in &usage.largest {
        // Releases before 0.1.5 report neither the total nor the history.
        let history_percent = size
            .history_bytes
            .saturating_mul(100)
            .checked_div(size.total_bytes);
        let history = history_percent.map_or_else(String::new, |percent| format!("{percent}%"));
        let text = format!(
            "{history:>4} {:>7}  {}",
            size.keys,
            escape_controls(&size.prefix)
        );
        entries.push((size.total_bytes.max(size.bytes), text));
    }
    if usage.leases.count > 0 {
        entries.push((
            usage.leases.bytes,
            format!("{:>12}  (leases)", usage.leases.count),
        ));
    }
    entries.sort_by_key(|(bytes, _)| Reverse(*bytes));

    let mut lines = vec![Line::from("    SIZE HIST    KEYS  LARGEST").bold()];
    for (bytes, text) in entries {
        lines.push(Line::from(format!(
            "{:>8} {text}",
            format_binary_size(bytes)
        )));
    }
    lines
}

/// The watches and leases of each client, beginning with the client that holds most of either.
fn watch_and_lease_lines(usage: &Usage) -> Vec<Line<'static>> {
    /// A count is `None` if the server's list for it does not include the client.
    #[derive(Default)]
    struct Counts {
        watches: Option<u64>,
        leases: Option<u64>,
    }

    let mut counts_by_client: BTreeMap<_, Counts> = BTreeMap::new();
    for holder in &usage.watch_holders {
        let client = (&holder.kind, &holder.name);
        counts_by_client.entry(client).or_default().watches = Some(holder.count);
    }
    for holder in &usage.lease_holders {
        let client = (&holder.kind, &holder.name);
        counts_by_client.entry(client).or_default().leases = Some(holder.count);
    }
    let mut clients = Vec::from_iter(counts_by_client);
    clients.sort_by_key(|(_, counts)| Reverse(counts.watches.max(counts.leases)));

    let mut lines = vec![Line::from(" WATCHES  LEASES  CLIENT").bold()];
    for ((kind, name), counts) in clients {
        let [watches, leases] = [counts.watches, counts.leases]
            .map(|count| count.map_or_else(String::new, |count| count.to_string()));
        // Only a client of the kind `unknown` has no name.
        let name = escape_controls(if name.is_empty() { kind } else { name });
        lines.push(Line::from(format!("{watches:>8} {leases:>7}  {name}")));
    }
    lines
}

fn quota_lines(quotas: &[PrefixQuota]) -> Vec<Line<'static>> {
    let mut lines = vec![Line::from("    SIZE USED    KEYS  PREFIX QUOTA").bold()];
    for quota in quotas {
        lines.push(Line::from(format!(
            "{:>8} {:>3}% {:>7}  {}",
            format_binary_size(quota.bytes),
            quota.percent,
            quota.keys,
            escape_controls(&quota.prefix)
        )));
    }
    lines
}

fn rate_lines(title: &str, default_name: &str, rates: &[Rate]) -> Vec<Line<'static>> {
    let mut lines = vec![Line::from(format!("WRITES/S READS/S  {title}")).bold()];
    for rate in rates {
        let name = if rate.name.is_empty() {
            default_name
        } else {
            &rate.name
        };
        lines.push(Line::from(format!(
            "{:>8.0} {:>7.0}  {}",
            rate.writes_per_s,
            rate.reads_per_s,
            escape_controls(name)
        )));
    }
    lines
}

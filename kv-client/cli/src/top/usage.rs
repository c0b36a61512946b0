//! The part of `top` that shows who loads the store.
//!
//! Clients choose names and prefixes, so `plain` escapes their control characters.

use kv_process::plain::plain;
use kv_proto::usage::{Rate, Usage};
use ratatui::{
    Frame,
    layout::{Constraint, Layout, Rect},
    style::Stylize,
    text::Line,
    widgets::Paragraph,
};

use crate::text::format_binary_size;

/// The height at which each list shows four entries.
pub(super) const HEIGHT: u16 = 11;

/// Draws four lists in two rows, or why there are none.
pub(super) fn draw(frame: &mut Frame<'_>, usage: Option<&Result<Usage, String>>, area: Rect) {
    let usage = match usage {
        Some(Ok(usage)) => usage,
        Some(Err(error)) => {
            return frame.render_widget(format!("Top clients: {error}").dim(), area);
        }
        None => return frame.render_widget("Top clients: counting …".dim(), area),
    };

    let sizes = usage.largest.iter().map(|size| {
        let bytes = format_binary_size(size.bytes);
        let prefix = plain(&size.prefix);
        Line::from(format!("{bytes:>8} {:>8}  {prefix}", size.keys))
    });
    let lists = [
        rate_lines("USER", "anonymous", &usage.users),
        rate_lines("ADDRESS", "unknown", &usage.addresses),
        rate_lines("PREFIX", "", &usage.prefixes),
        [Line::from("    SIZE     KEYS  LARGEST").bold()]
            .into_iter()
            .chain(sizes)
            .collect(),
    ];

    let halves = [Constraint::Fill(1); 2];
    let rows: [Rect; 2] = Layout::vertical(halves).spacing(1).areas(area);
    let cells = rows
        .into_iter()
        .flat_map(|row| Layout::horizontal(halves).spacing(2).areas::<2>(row));
    for (list, cell) in lists.into_iter().zip(cells) {
        frame.render_widget(Paragraph::new(list), cell);
    }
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
            plain(name)
        )));
    }
    lines
}

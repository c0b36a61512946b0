//! The HTML report: the verdict, a chart and two tables, in one file without scripts.
//!
//! Visitors are simulated users of the web app. A fault's diagnosis is the list of problems that
//! `quorate status` reported during it.

use std::fmt::Write as _;

use quorate_checkers::Verdict;
use quorate_checkers::history::Record;

use super::escape::escape;
use super::{Conclusion, RunSummary, chart, describe_checked_items, label_and_detail};
use crate::fault::InjectedFault;
use crate::visitors::VisitorImpact;

/// The style sheet. Light or dark mode follows the system's setting. The class `n` marks table
/// cells with numbers, and `soft` marks secondary text.
const STYLE: &str = include_str!("style.css");
/// The console's icon.
const ICON: &str = include_str!("icon.svg");

/// The whole page.
pub(super) fn render_page(summary: &RunSummary, history: &[Record]) -> String {
    let mut sections = [
        section("Timeline", &chart::draw(summary, history)),
        section("Faults", &fault_table(summary)),
        section("Checks", &check_table(summary)),
    ];
    // If the run did not pass, the checks come first, because they show the reason.
    if summary.conclusion() != Conclusion::Passed {
        sections.rotate_right(1);
    }

    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content='width=device-width'>\
         <title>{title}</title><style>{STYLE}</style>\
         <header class=bar><span class=brand>{ICON} Quorate</span><code>{title}</code></header>\
         <main>{verdict_section}{details_paragraph}{sections}</main></html>\n",
        title = escape(&summary.title),
        verdict_section = verdict_section(summary),
        details_paragraph = details_paragraph(summary),
        sections = sections.concat(),
    )
}

fn section(heading: &str, content: &str) -> String {
    format!("<section class=card><h2>{heading}</h2>{content}</section>")
}

fn verdict_section(summary: &RunSummary) -> String {
    let class = match summary.conclusion() {
        Conclusion::Passed => "good",
        Conclusion::Violated => "bad",
        Conclusion::Undecided => "warn",
    };
    format!(
        "<section class='card verdict {class}'><h1>{}</h1><p>{}</p></section>",
        summary.conclusion_line(),
        escape(&summary.describe_visits())
    )
}

fn details_paragraph(summary: &RunSummary) -> String {
    let RunSummary {
        seconds,
        nodes,
        seed,
        ..
    } = summary;
    let started = summary.started.format("%Y-%m-%d %H:%M:%S UTC");

    let mut sentences = vec![
        format!("{started}, {seconds:.0} s, {nodes} nodes, seed {seed}"),
        summary.describe_operations(),
    ];
    if let Some((p50, max)) = summary.gap_p50_and_max_ms {
        sentences.push(format!(
            "Longest time without an acknowledged write around a fault: p50 {p50:.0} ms, max {max:.0} ms"
        ));
    }
    // A run on a busy machine also reports its elections and latencies.
    sentences.extend(
        summary
            .stability
            .iter()
            .map(|stats| escape(&stats.to_string())),
    );

    format!("<p class=soft>{}.</p>", sentences.join(".<br>"))
}

fn fault_table(summary: &RunSummary) -> String {
    let mut table =
        "<div class=scroll tabindex=0><table class=faults><tr><th class=n>Start<th>Fault"
            .to_owned();
    if summary.visitors.is_some() {
        table += "<th class=n>Longest wait<th class=n>Site closed<th class=n>Error pages";
    }
    table += "<th class=n>Longest time without a write<th class=n>Recovered after<th>What the status said";

    for (index, (fault, gap)) in summary.faults.iter().zip(&summary.gaps_ms).enumerate() {
        let _ = write!(
            table,
            "<tr id=fault-{index}><td class=n>{:.1} s<td>{}{}<td class=n>{}<td class=n>{:.1} s<td>{}",
            fault.start_ns as f64 / 1e9,
            escape(&fault.description),
            summary
                .visitor_impacts()
                .get(index)
                .map(impact_cells)
                .unwrap_or_default(),
            gap.map_or_else(|| "—".to_owned(), |ms| format!("{ms:.0} ms")),
            (fault.end_ns - fault.start_ns) as f64 / 1e9,
            diagnosis_cell(fault),
        );
    }
    table + "</table></div>"
}

/// What visitors noticed of a fault: remarks that continue the cell with the fault's description,
/// followed by the cells for the longest wait, the downtime and the error pages.
fn impact_cells(impact: &VisitorImpact) -> String {
    format!(
        "<div class=soft>{}</div><td class=n>{}<td class=n>{}<td class='{}'>{}",
        escape(&impact.describe_retries().join("; ")),
        impact.format_longest_wait(),
        impact.format_downtime(),
        if impact.error_pages > 0 { "n bad" } else { "n" },
        impact.error_pages,
    )
}

fn diagnosis_cell(fault: &InjectedFault) -> String {
    if fault.diagnosis.is_empty() {
        return "—".to_owned();
    }

    let mut cell = String::new();
    for finding in &fault.diagnosis {
        let after_s = (finding.at_ns - fault.start_ns) as f64 / 1e9;
        let _ = write!(
            cell,
            "<div><b>{}</b> after {after_s:.0} s: {}</div>",
            escape(&finding.code),
            escape(&finding.text)
        );
    }
    cell
}

fn check_table(summary: &RunSummary) -> String {
    let mut checks: Vec<_> = summary.checks.iter().collect();
    // The checks that did not pass come first.
    checks.sort_by_key(|check| check.verdict == Verdict::Ok);

    let mut table = "<table class=checks>".to_owned();
    for check in checks {
        let (label, detail) = label_and_detail(&check.verdict);
        let class = match check.verdict {
            Verdict::Ok => "good",
            Verdict::Violation { .. } => "bad",
            Verdict::Undecided { .. } => "warn",
        };
        let _ = write!(
            table,
            "<tr><td class={class}>{label}<td>{} <span class=soft>({})</span><pre>{}</pre>",
            escape(&check.checker),
            escape(&describe_checked_items(check)),
            escape(detail),
        );
    }
    table + "</table>"
}

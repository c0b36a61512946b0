//! The HTML report: the verdict, a chart and two tables, in one file without scripts. The
//! markup is in `crates/chaos/templates`, where askama escapes all text.
//!
//! Visitors are simulated users of the web app. A fault's diagnosis is the list of problems that
//! `quorate status` reported during it.

use askama::Template;
use quorate_checkers::history::Record;
use quorate_checkers::{Check, Verdict};

use super::chart::{self, Chart, Shape};
use super::{Conclusion, RunSummary, describe_checked_items, label_and_detail};
use crate::fault::{InjectedFault, StatusFinding};
use crate::visitors::VisitorImpact;

/// The style sheet. Light or dark mode follows the system's setting. The class `n` marks table
/// cells with numbers, and `soft` marks secondary text.
const STYLE: &str = include_str!("style.css");
/// The console's icon.
const ICON: &str = include_str!("icon.svg");

/// The whole page.
pub(super) fn render_page(summary: &RunSummary, history: &[Record]) -> askama::Result<String> {
    let page = ReportPage {
        summary,
        chart: chart::draw(summary, history),
        faults: fault_rows(summary),
        checks: check_rows(summary),
    };
    page.render()
}

#[derive(Template)]
#[template(path = "report.html")]
struct ReportPage<'a> {
    summary: &'a RunSummary,
    chart: Chart,
    faults: Vec<FaultRow<'a>>,
    checks: Vec<CheckRow<'a>>,
}

impl ReportPage<'_> {
    fn verdict_class(&self) -> &'static str {
        match self.summary.conclusion() {
            Conclusion::Passed => "good",
            Conclusion::Violated => "bad",
            Conclusion::Undecided => "warn",
        }
    }

    /// The sentences below the verdict, without their full stops.
    fn details(&self) -> Vec<String> {
        let RunSummary {
            seconds,
            nodes,
            seed,
            ..
        } = self.summary;
        let started = self.summary.started.strftime("%Y-%m-%d %H:%M:%S UTC");

        let mut sentences = vec![
            format!("{started}, {seconds:.0} s, {nodes} nodes, seed {seed}"),
            self.summary.describe_operations(),
        ];
        if let Some((p50, max)) = self.summary.gap_p50_and_max_ms {
            sentences.push(format!(
                "Longest time without an acknowledged write around a fault: p50 {p50:.0} ms, max {max:.0} ms"
            ));
        }
        // A run on a busy machine also reports its elections and latencies.
        sentences.extend(self.summary.stability.iter().map(ToString::to_string));
        sentences
    }
}

struct FaultRow<'a> {
    fault: &'a InjectedFault,
    /// `None` if the run had no visitors.
    impact: Option<&'a VisitorImpact>,
    /// The longest time without an acknowledged write.
    gap_ms: Option<f64>,
}

impl FaultRow<'_> {
    fn start_s(&self) -> f64 {
        self.fault.start_ns as f64 / 1e9
    }

    fn duration_s(&self) -> f64 {
        (self.fault.end_ns - self.fault.start_ns) as f64 / 1e9
    }

    /// How long after the start of the fault `quorate status` reported a finding.
    fn delay_s(&self, finding: &StatusFinding) -> f64 {
        (finding.at_ns - self.fault.start_ns) as f64 / 1e9
    }
}

fn fault_rows(summary: &RunSummary) -> Vec<FaultRow<'_>> {
    let faults = summary.faults.iter().zip(&summary.gaps_ms).enumerate();
    faults
        .map(|(index, (fault, gap_ms))| FaultRow {
            fault,
            impact: summary.visitor_impacts().get(index),
            gap_ms: *gap_ms,
        })
        .collect()
}

struct CheckRow<'a> {
    class: &'static str,
    label: &'static str,
    checker: &'a str,
    checked_items: String,
    detail: &'a str,
}

impl CheckRow<'_> {
    fn new(check: &Check) -> CheckRow<'_> {
        let (label, detail) = label_and_detail(&check.verdict);
        CheckRow {
            class: match check.verdict {
                Verdict::Ok => "good",
                Verdict::Violation { .. } => "bad",
                Verdict::Undecided { .. } => "warn",
            },
            label,
            checker: &check.checker,
            checked_items: describe_checked_items(check),
            detail,
        }
    }
}

/// The checks that did not pass come first.
fn check_rows(summary: &RunSummary) -> Vec<CheckRow<'_>> {
    let mut checks: Vec<_> = summary.checks.iter().collect();
    checks.sort_by_key(|check| check.verdict == Verdict::Ok);
    checks.into_iter().map(CheckRow::new).collect()
}

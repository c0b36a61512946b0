//! Writes the results of a run: the history, the faults, the verdict, and an HTML report.
//!
//! *Visitors* are simulated users who register names through the *form* of the example web app, the
//! *site*.

mod chart;
mod html;
mod timeline;

use std::fs::File;
use std::io::{BufWriter, ErrorKind, Write};
use std::path::Path;

use anyhow::Context;
use kv_process::{outln, words};
use quorate_checkers::{
    BALANCER_ENDPOINT, OutsideWrites,
    history::{self, Record},
};
use quorate_checkers::{Check, Report, Settings, Verdict};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::fault::InjectedFault;
use crate::gaps::{self, WriteGap};
use crate::leader_observer::LeaderPeriod;
use crate::stability::StabilityStats;
use crate::visitors::{SiteHistory, VisitorImpact, VisitorStats};
use crate::workload::OutcomeCounts;

/// The file with the history.
pub(crate) const HISTORY_FILE: &str = "history.jsonl";
/// The file with the settings of the checkers.
pub(crate) const SETTINGS_FILE: &str = "settings.json";
/// The file with what visitors observed, if the run had any.
pub(crate) const VISITORS_FILE: &str = "visitors.json";
/// The file with the revisions that the web apps created. Releases up to 0.1.4 do not write it.
pub(crate) const OUTSIDE_WRITES_FILE: &str = "outside-writes.json";

/// The results of a run.
#[derive(Debug, Serialize)]
pub(crate) struct RunSummary {
    /// The title of the run.
    pub(crate) title: String,
    /// When the run began.
    #[serde(serialize_with = "kv_process::time::serialize")]
    pub(crate) started: jiff::Timestamp,
    /// The duration in seconds.
    pub(crate) seconds: f64,
    /// The seed of all random choices.
    pub(crate) seed: u64,
    /// The initial number of nodes.
    pub(crate) nodes: usize,
    /// The number of operations, by outcome.
    pub(crate) operations: OutcomeCounts,
    /// The results of all checks of the cluster and the history.
    pub(crate) checks: Vec<Check>,
    /// The longest time without an acknowledged write for each fault, in milliseconds; `None` if no
    /// write was acknowledged before the next fault or the end of the load.
    pub(crate) gaps_ms: Vec<Option<f64>>,
    /// The median and the maximum of these times.
    pub(crate) gap_p50_and_max_ms: Option<(f64, f64)>,
    /// The leaders during the run.
    #[serde(rename = "reigns")]
    pub(crate) leader_periods: Vec<LeaderPeriod>,
    /// The elections and latencies on a busy machine, including those of etcd for comparison.
    #[serde(rename = "steadiness", skip_serializing_if = "Vec::is_empty")]
    pub(crate) stability: Vec<StabilityStats>,
    /// What visitors experienced, if the run had any.
    visitors: Option<VisitorStats>,
    /// Why the run had no visitors.
    #[serde(skip)]
    no_form_reason: Option<String>,
    /// The observations from which `visitors` is computed.
    #[serde(skip)]
    site: Option<SiteHistory>,
    /// The number of operations that were answered through the balancer.
    #[serde(skip)]
    through_balancer: usize,
    /// When the clients stopped, in nanoseconds since the run began.
    #[serde(skip)]
    load_ended_ns: u64,
    /// The start and end of each time in `gaps_ms`.
    #[serde(skip)]
    gaps: Vec<Option<WriteGap>>,
    #[serde(skip)]
    faults: Vec<InjectedFault>,
}

/// The overall result, which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Conclusion {
    /// All checks passed.
    Passed,
    /// A guarantee was violated.
    Violated,
    /// The run was inconclusive.
    Undecided,
}

impl Conclusion {
    /// The overall result of these checks.
    pub(crate) fn from_checks(checks: &[Check]) -> Conclusion {
        let any_verdict =
            |predicate: fn(&Verdict) -> bool| checks.iter().any(|check| predicate(&check.verdict));
        if any_verdict(|verdict| matches!(verdict, Verdict::Violation { .. })) {
            Conclusion::Violated
        } else if any_verdict(|verdict| matches!(verdict, Verdict::Undecided { .. })) {
            Conclusion::Undecided
        } else {
            Conclusion::Passed
        }
    }

    /// The exit code.
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Conclusion::Passed => 0,
            Conclusion::Violated => 1,
            Conclusion::Undecided => 2,
        }
    }
}

/// The data of a run for its [`RunSummary`].
pub(crate) struct RunInfo {
    pub(crate) title: String,
    pub(crate) started: jiff::Timestamp,
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    /// When the clients stopped, in nanoseconds since the run began.
    pub(crate) load_ended_ns: u64,
    pub(crate) faults: Vec<InjectedFault>,
    pub(crate) leader_periods: Vec<LeaderPeriod>,
    pub(crate) stability: Vec<StabilityStats>,
    /// The results of the checks on the cluster itself, as opposed to its history.
    pub(crate) harness_checks: Vec<Check>,
    /// What visitors observed; `None` if the run had none.
    pub(crate) site: Option<SiteHistory>,
    /// Why the run had no visitors.
    pub(crate) no_form_reason: Option<String>,
}

impl RunSummary {
    /// Summarizes a run.
    pub(crate) fn new(info: RunInfo, history: &[Record], report: Report) -> RunSummary {
        let mut operations = OutcomeCounts::default();
        for record in history {
            operations.add(&record.outcome);
        }
        let end_ns = history
            .iter()
            .map(|record| record.end_ns)
            .max()
            .unwrap_or(0);

        let ack_times_ns = gaps::acknowledgement_times(history);
        let fault_starts_ns: Vec<u64> = info.faults.iter().map(|fault| fault.start_ns).collect();
        let gaps = gaps::longest_per_fault(&fault_starts_ns, &ack_times_ns, info.load_ended_ns);
        let gaps_ms: Vec<Option<f64>> = gaps
            .iter()
            .map(|gap| gap.map(WriteGap::duration_ms))
            .collect();
        let measured_gaps_ms: Vec<f64> = gaps_ms.iter().flatten().copied().collect();
        let balancer_records = history
            .iter()
            .filter(|record| record.endpoint == BALANCER_ENDPOINT);

        RunSummary {
            title: info.title,
            started: info.started,
            seconds: end_ns as f64 / 1e9,
            seed: info.seed,
            nodes: info.nodes,
            operations,
            checks: info
                .harness_checks
                .into_iter()
                .chain(report.checks)
                .collect(),
            gap_p50_and_max_ms: gaps::median_and_max(&measured_gaps_ms),
            gaps_ms,
            leader_periods: info.leader_periods,
            stability: info.stability,
            visitors: info
                .site
                .as_ref()
                .map(|site| VisitorStats::new(site, &fault_starts_ns)),
            no_form_reason: info.no_form_reason,
            site: info.site,
            through_balancer: balancer_records.filter_map(Record::answer).count(),
            load_ended_ns: info.load_ended_ns,
            gaps,
            faults: info.faults,
        }
    }

    /// The overall result.
    pub(crate) fn conclusion(&self) -> Conclusion {
        Conclusion::from_checks(&self.checks)
    }

    /// The overall result in one line.
    pub(crate) fn conclusion_line(&self) -> &'static str {
        match self.conclusion() {
            Conclusion::Passed => "PASSED: all checks succeeded.",
            Conclusion::Violated => {
                "FAILED: a guarantee was violated; see the lines marked VIOLATION."
            }
            Conclusion::Undecided => {
                "UNDECIDED: the run was inconclusive; see the lines marked UNDECIDED."
            }
        }
    }

    /// What visitors experienced, or why there were none.
    fn describe_visits(&self) -> String {
        match (&self.visitors, &self.no_form_reason) {
            (Some(stats), _) => stats.to_string(),
            (None, Some(reason)) => format!("The form was not tested: {reason}."),
            (None, None) => "The form was not tested.".to_owned(),
        }
    }

    /// What visitors noticed of each fault. Empty if there were none.
    fn visitor_impacts(&self) -> &[VisitorImpact] {
        self.visitors.as_ref().map_or(&[], |stats| &stats.faults)
    }

    fn describe_operations(&self) -> String {
        let OutcomeCounts {
            ok,
            failed,
            unknown,
        } = self.operations;
        let total = self.operations.total();
        let counts = format!(
            "{total} operations: {ok} answered, {failed} failed, {unknown} with an unknown outcome"
        );

        match self.through_balancer {
            0 => counts,
            answered => format!("{counts}; {answered} answered through the balancer"),
        }
    }

    /// Prints the results.
    pub(crate) fn print(&self) {
        outln!("\n{}", self.describe_visits());
        for (fault, impact) in self.faults.iter().zip(self.visitor_impacts()) {
            outln!(
                "{:>7.1} s  {}: {impact}",
                fault.start_ns as f64 / 1e9,
                fault.fault.label()
            );
        }

        outln!(
            "\n{}: {} in {:.0} s",
            self.title,
            words::count(self.faults.len(), "fault"),
            self.seconds
        );
        outln!("  {}", self.describe_operations());
        if let Some((p50, max)) = self.gap_p50_and_max_ms {
            outln!(
                "  longest time without an acknowledged write around a fault: p50 {p50:.0} ms, max {max:.0} ms"
            );
        }
        for stats in &self.stability {
            outln!("  {stats}");
        }

        for line in summarize_checks(&self.checks) {
            outln!("  {line}");
        }
        outln!("{}", self.conclusion_line());
    }
}

/// The lines that count the passed checks, and describe the others. The report lists all of them.
fn summarize_checks(checks: &[Check]) -> Vec<String> {
    let not_passed: Vec<&Check> = checks
        .iter()
        .filter(|check| check.verdict != Verdict::Ok)
        .collect();
    let total = words::count(checks.len(), "check");
    if not_passed.is_empty() {
        return vec![format!("{total} passed")];
    }

    let passed_count = checks.len() - not_passed.len();
    let mut lines = vec![format!("{passed_count} of {total} passed")];
    for check in not_passed {
        let (label, detail) = label_and_detail(&check.verdict);
        let items = describe_checked_items(check);
        lines.push(format!("{label:<9}  {} ({items})", check.checker));
        lines.extend(detail.lines().map(|line| format!("             {line}")));
    }
    lines
}

/// The number and kind of items that a check covered, such as `1 fault` or `2 faults`.
fn describe_checked_items(check: &Check) -> String {
    // `check.of` is a plural noun, which needs the singular for a count of 1.
    let noun = match (check.checked, check.of.as_str()) {
        (1, "hashes") => "hash",
        (1, noun) => noun.strip_suffix('s').unwrap_or(noun),
        (_, noun) => noun,
    };
    format!("{} {noun}", check.checked)
}

/// A verdict in one word, and its explanation.
fn label_and_detail(verdict: &Verdict) -> (&'static str, &str) {
    match verdict {
        Verdict::Ok => ("ok", ""),
        Verdict::Violation { explanation } => ("VIOLATION", explanation),
        Verdict::Undecided { why } => ("UNDECIDED", why),
    }
}

/// Reads a JSON file that not every run has.
pub(crate) fn read_if_present<T: DeserializeOwned>(
    dir: &Path,
    name: &str,
) -> anyhow::Result<Option<T>> {
    let path = dir.join(name);
    match std::fs::read(&path) {
        Ok(json) => serde_json::from_slice(&json).with_context(|| format!("cannot parse {name}")),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error).with_context(|| format!("cannot open {}", path.display())),
    }
}

/// Writes all result files of a run.
pub(crate) fn write(
    dir: &Path,
    summary: &RunSummary,
    settings: &Settings,
    history: &[Record],
    outside_writes: &OutsideWrites,
) -> anyhow::Result<()> {
    let create = |name: &str| {
        let path = dir.join(name);
        let file =
            File::create(&path).with_context(|| format!("cannot create {}", path.display()))?;
        anyhow::Ok(BufWriter::new(file))
    };

    let mut file = create(SETTINGS_FILE)?;
    serde_json::to_writer(&mut file, settings)?;
    file.flush()?;

    let mut file = create(HISTORY_FILE)?;
    for record in history {
        history::write(&mut file, record)?;
    }
    file.flush()?;

    // Written as `null` without visitors, to replace the file of an earlier run in the same
    // directory.
    let mut file = create(VISITORS_FILE)?;
    serde_json::to_writer(&mut file, &summary.site)?;
    file.flush()?;

    let mut file = create(OUTSIDE_WRITES_FILE)?;
    serde_json::to_writer(&mut file, outside_writes)?;
    file.flush()?;

    let mut file = create("faults.jsonl")?;
    for fault in &summary.faults {
        serde_json::to_writer(&mut file, fault)?;
        file.write_all(b"\n")?;
    }
    file.flush()?;

    let mut file = create("verdict.json")?;
    let verdict = serde_json::json!({ "conclusion": summary.conclusion(), "summary": summary });
    serde_json::to_writer_pretty(&mut file, &verdict)?;
    file.flush()?;

    let mut file = create("report.html")?;
    writeln!(file, "{}", html::render_page(summary, history)?)?;
    Ok(file.flush()?)
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;
    use crate::harness_check::check_from_result;

    #[test]
    fn only_checks_that_did_not_pass_are_named() {
        let passed = || check_from_result("keys are kept", 1, "keys", Ok(()));
        let violated = check_from_result("names are kept", 3, "names", Err(anyhow!("ann is lost")));

        assert_eq!(summarize_checks(&[passed(), passed()]), ["2 checks passed"]);
        assert_eq!(
            summarize_checks(&[passed(), violated]),
            [
                "1 of 2 checks passed",
                "VIOLATION  names are kept (3 names)",
                "             ann is lost",
            ]
        );
    }

    #[test]
    fn one_checked_item_is_in_the_singular() {
        let describe =
            |count, noun| describe_checked_items(&check_from_result("", count, noun, Ok(())));
        assert_eq!(describe(0, "faults"), "0 faults");
        assert_eq!(describe(1, "faults"), "1 fault");
        assert_eq!(describe(2, "faults"), "2 faults");
        assert_eq!(describe(1, "hashes"), "1 hash");
        assert_eq!(describe(1, "leases"), "1 lease");
        assert_eq!(describe(1, "cluster"), "1 cluster");
    }
}

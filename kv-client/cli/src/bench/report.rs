//! Results of a load as a table, as lines, and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use serde::Serialize;

use super::args::BenchArgs;
use super::load::{Latencies, LoadResults};
use crate::{WriteOut, new_table};

/// The settings and results of a load of single-key reads and writes.
#[derive(Serialize)]
pub(super) struct KvReport {
    /// The name of the subcommand, such as `put`.
    load: &'static str,
    consistency: &'static str,
    clients: u32,
    conns: u32,
    key_count: u64,
    key_size: u32,
    value_size: u32,
    seconds: f64,
    rows: Vec<ReportRow>,
    /// Reads of keys that do not exist; they count as successes.
    not_found: u64,
    errors: BTreeMap<String, u64>,
}

/// The results of one kind of request, or of all.
#[derive(Serialize)]
pub(super) struct ReportRow {
    name: &'static str,
    ops: u64,
    ops_per_s: f64,
    mean_ms: f64,
    p50_ms: f64,
    p90_ms: f64,
    p99_ms: f64,
    p999_ms: f64,
    max_ms: f64,
}

impl KvReport {
    pub(super) fn new(
        load: &'static str,
        serializable: bool,
        args: &BenchArgs,
        elapsed: Duration,
        results: &LoadResults,
    ) -> KvReport {
        let mut all = results.writes.clone();
        all.merge(&results.reads);
        let latencies_by_row: &[(&'static str, &Latencies)] = match load {
            "mixed" => &[
                ("put", &results.writes),
                ("range", &results.reads),
                ("all", &all),
            ],
            _ => &[(load, &all)],
        };

        KvReport {
            load,
            consistency: if serializable {
                "serializable"
            } else {
                "linearizable"
            },
            clients: args.clients,
            conns: args.conns,
            key_count: args.key_count,
            key_size: args.key_size,
            value_size: args.value_size,
            seconds: elapsed.as_secs_f64(),
            rows: latencies_by_row
                .iter()
                .map(|(name, latencies)| summarize_latencies(name, latencies, elapsed))
                .collect(),
            not_found: results.not_found,
            errors: results.errors.clone(),
        }
    }

    /// Whether requests were sent and none succeeded.
    pub(super) fn is_total_failure(&self) -> bool {
        !self.errors.is_empty() && self.rows.iter().all(|row| row.ops == 0)
    }

    /// One line of JSON.
    pub(super) fn to_json(&self) -> String {
        format_json(self)
    }

    pub(super) fn to_table(&self) -> String {
        format!(
            "{}\n{}{}",
            self.heading(),
            format_table(&self.rows),
            self.error_summary()
        )
    }

    pub(super) fn to_lines(&self) -> String {
        format!(
            "{}\n{}{}",
            self.heading(),
            format_lines(&self.rows),
            self.error_summary()
        )
    }

    fn heading(&self) -> String {
        let KvReport {
            load,
            consistency,
            clients,
            conns,
            key_count,
            value_size,
            seconds,
            ..
        } = self;
        // These loads have no plain reads, to which the consistency would apply.
        let consistency_note = if ["put", "create"].contains(load) {
            String::new()
        } else {
            format!(", {consistency}")
        };

        format!(
            "{load}{consistency_note}: {clients} clients, {conns} connections, {key_count} keys, values of {value_size} B, {seconds:.2} s"
        )
    }

    fn error_summary(&self) -> String {
        let mut out = String::new();
        if self.not_found > 0 {
            let _ = writeln!(
                out,
                "not found: {} (write the keys first with --fill)",
                self.not_found
            );
        }
        out + &format_errors(&self.errors)
    }
}

/// The results of the other loads, such as `watch` and `lease`, which have their own settings.
#[derive(Serialize)]
pub(super) struct BenchReport {
    load: &'static str,
    #[serde(flatten)]
    settings: BTreeMap<&'static str, u64>,
    seconds: f64,
    rows: Vec<ReportRow>,
    errors: BTreeMap<String, u64>,
}

impl BenchReport {
    pub(super) fn new(
        load: &'static str,
        settings: impl IntoIterator<Item = (&'static str, u64)>,
        elapsed: Duration,
        rows: Vec<ReportRow>,
        errors: &BTreeMap<String, u64>,
    ) -> BenchReport {
        BenchReport {
            load,
            settings: settings.into_iter().collect(),
            seconds: elapsed.as_secs_f64(),
            rows,
            errors: errors.clone(),
        }
    }

    /// Whether nothing succeeded.
    pub(super) fn is_total_failure(&self) -> bool {
        self.rows.iter().all(|row| row.ops == 0)
    }

    pub(super) fn render(&self, write_out: WriteOut) -> String {
        let settings: Vec<String> = self
            .settings
            .iter()
            .map(|(name, value)| format!("{value} {}", name.replace('_', " ")))
            .collect();
        let heading = format!(
            "{}: {}, {:.2} s\n",
            self.load,
            settings.join(", "),
            self.seconds
        );
        let errors = format_errors(&self.errors);

        match write_out {
            WriteOut::Json => format_json(self),
            WriteOut::Table => heading + &format_table(&self.rows) + &errors,
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => {
                heading + &format_lines(&self.rows) + &errors
            }
        }
    }
}

fn format_json(report: &impl Serialize) -> String {
    // Fails only if a map has keys that are not strings. There are no such maps here.
    let mut line =
        serde_json::to_string(report).unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"));
    line.push('\n');
    line
}

fn format_table(rows: &[ReportRow]) -> String {
    let mut table = new_table([
        "LOAD", "OPS", "OPS/S", "MEAN MS", "P50 MS", "P90 MS", "P99 MS", "P99.9 MS", "MAX MS",
    ]);
    for row in rows {
        table.add_row(row.cells());
    }
    format!("{table}\n")
}

fn format_lines(rows: &[ReportRow]) -> String {
    let mut out = String::new();
    for row in rows {
        let [name, ops, rate, mean, p50, p90, p99, p999, max] = row.cells();
        let _ = writeln!(
            out,
            "{name}: {ops} ops, {rate} ops/s, mean {mean} p50 {p50} p90 {p90} p99 {p99} p99.9 {p999} max {max} ms"
        );
    }
    out
}

fn format_errors(errors: &BTreeMap<String, u64>) -> String {
    errors
        .iter()
        .map(|(kind, count)| format!("errors: {count} × {kind}\n"))
        .collect()
}

/// Computes the results of one kind of request.
pub(super) fn summarize_latencies(
    name: &'static str,
    latencies: &Latencies,
    elapsed: Duration,
) -> ReportRow {
    let ops = latencies.histogram.len();
    // The histogram rounds up, so a quantile could otherwise exceed the exact maximum.
    let quantile = |q| {
        us_to_ms(
            latencies
                .histogram
                .value_at_quantile(q)
                .min(latencies.max_us),
        )
    };

    ReportRow {
        name,
        ops,
        ops_per_s: ops as f64 / elapsed.as_secs_f64(),
        mean_ms: latencies.histogram.mean() / 1e3,
        p50_ms: quantile(0.5),
        p90_ms: quantile(0.9),
        p99_ms: quantile(0.99),
        p999_ms: quantile(0.999),
        max_ms: us_to_ms(latencies.max_us),
    }
}

impl ReportRow {
    fn cells(&self) -> [String; 9] {
        let times = [
            self.mean_ms,
            self.p50_ms,
            self.p90_ms,
            self.p99_ms,
            self.p999_ms,
            self.max_ms,
        ];
        let [mean, p50, p90, p99, p999, max] = times.map(|ms| {
            if ms < 10.0 {
                format!("{ms:.2}")
            } else {
                format!("{ms:.1}")
            }
        });

        [
            self.name.to_owned(),
            self.ops.to_string(),
            format!("{:.0}", self.ops_per_s),
            mean,
            p50,
            p90,
            p99,
            p999,
            max,
        ]
    }
}

fn us_to_ms(us: u64) -> f64 {
    us as f64 / 1e3
}

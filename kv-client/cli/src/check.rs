//! `check perf`: checks whether the cluster can sustain a load.

use std::time::Duration;

use clap::{Subcommand, ValueEnum};
use kv_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};

use super::{
    commands::{CommandResult, Session},
    endpoints::EndpointArgs,
    exit::{Exit, Failure},
    global::{Global, WriteOut},
    interrupts::Interrupts,
    json,
    output::{new_table, print},
    values::parse_duration,
};
use crate::bench::{self, WorkloadResults, WriteWorkload};
use kv_client::prefix_end;

/// Kinds of checks.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Write at a steady rate for a minute, and evaluate the result
    #[command(after_help = PERF_HELP)]
    Perf(PerfArgs),
}

const PERF_HELP: &str = "\
Passes if at least 90% of the rate was reached, no write took longer than 0.5 s, and the standard deviation of the \
latency is at most 0.1 s; loads and limits are the same as in etcdctl. Otherwise, the exit code is 1. There must be no keys \
with the prefix beforehand; they are deleted afterwards.";

/// Arguments of `check perf`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PerfArgs {
    /// Writes per second: s is 150 from 50 clients, m 1000 from 200, l 8000 from 500, xl 15000 from
    /// 1000
    #[arg(long, default_value = "s")]
    pub load: LoadSize,
    /// Prefix of the keys
    #[arg(long, default_value = "/etcdctl-check-perf/")]
    pub prefix: String,
    /// Duration of the load
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Compact the history afterwards
    #[arg(long)]
    pub auto_compact: bool,
    /// Defragment the endpoints afterwards
    #[arg(long)]
    pub auto_defrag: bool,
}

/// A load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum LoadSize {
    /// Small
    #[value(name = "s", alias = "small")]
    Small,
    /// Medium
    #[value(name = "m", alias = "medium")]
    Medium,
    /// Large
    #[value(name = "l", alias = "large")]
    Large,
    /// Very large
    #[value(name = "xl", aliases = ["xlarge", "xLarge"])]
    XLarge,
}

impl LoadSize {
    fn workload(self, args: &PerfArgs) -> WriteWorkload {
        let (clients, rate) = match self {
            LoadSize::Small => (50, 150),
            LoadSize::Medium => (200, 1_000),
            LoadSize::Large => (500, 8_000),
            LoadSize::XLarge => (1_000, 15_000),
        };
        WriteWorkload {
            clients,
            rate,
            prefix: args.prefix.clone(),
            duration: args.duration,
        }
    }
}

/// The fraction of the rate that must be reached.
const RATE_FRACTION_MIN: f64 = 0.9;
/// The longest time that a write may take.
const LATENCY_MAX: Duration = Duration::from_millis(500);
/// The largest acceptable standard deviation of the latency.
const LATENCY_STDDEV_MAX: Duration = Duration::from_millis(100);

pub(super) async fn run(global: &Global, command: &CheckCommand) -> CommandResult {
    let CheckCommand::Perf(args) = command;
    let session = Session::new(global)?;

    let key = args.prefix.clone();
    let range_end = prefix_end(args.prefix.as_bytes());
    let count_request = RangeRequest {
        key: key.clone().into(),
        range_end: range_end.clone(),
        count_only: true,
        ..Default::default()
    };
    if session.client.range(count_request).await?.count > 0 {
        return Err(Failure::usage(
            format!("there are already keys with the prefix {key}"),
            "delete them, or choose another --prefix",
        ));
    }

    let workload = args.load.workload(args);
    let results = bench::run_workload(global, &workload).await;

    // Clean up, even if the load has failed or was interrupted.
    let delete = DeleteRangeRequest {
        key: key.into(),
        range_end,
        prev_kv: false,
    };
    let deleted = session.client.delete_range(delete).await?;

    let interrupted = || {
        Failure::new(
            Exit::Other,
            "interrupted",
            "the keys of the check were deleted",
        )
    };
    // An interruption ends the command here. A failure of the load is reported after the space has
    // been reclaimed.
    let results = results.transpose().ok_or_else(interrupted)?;

    // The load has installed signal handlers, so Ctrl-C must now be handled explicitly.
    let mut interrupts = Interrupts::listen()?;
    let revision = deleted.header.as_ref().map_or(0, |header| header.revision);
    tokio::select! {
        result = Box::pin(reclaim_space(&session, args, revision)) => result?,
        () = interrupts.next() => return Err(interrupted()),
    }

    session.show_perf_result(&workload, &results?)
}

/// Compacts up to `revision` and defragments, if the arguments ask for it.
async fn reclaim_space(session: &Session, args: &PerfArgs, revision: i64) -> Result<(), Failure> {
    if args.auto_compact {
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        session.client.compact(request).await?;
    }
    if args.auto_defrag {
        let erase_log = false;
        session
            .defrag(EndpointArgs { cluster: false }, erase_log)
            .await?;
    }
    Ok(())
}

impl Session {
    fn show_perf_result(
        &self,
        workload: &WriteWorkload,
        results: &WorkloadResults,
    ) -> CommandResult {
        let criteria = evaluate_criteria(workload, results);
        let passed = criteria.iter().all(|criterion| criterion.passed);
        let label = |passed: bool| if passed { "PASS" } else { "FAIL" };

        match self.write_out.unwrap_or(WriteOut::Simple) {
            WriteOut::Json => {
                let entries = criteria.iter().map(Criterion::to_json).collect();
                print(json::to_line(&json::object([
                    ("passed", passed.into()),
                    ("verdicts", entries),
                ])))?;
            }
            WriteOut::Table => {
                let mut table = new_table(["VERDICT", "WHY"]);
                for Criterion { passed, text } in &criteria {
                    table.add_row([label(*passed), text]);
                }
                print(format!("{table}\n{}\n", label(passed)))?;
            }
            WriteOut::Simple | WriteOut::Fields | WriteOut::Protobuf => {
                let lines = criteria
                    .iter()
                    .map(|Criterion { passed, text }| format!("{}: {text}\n", label(*passed)));
                print(format!("{}{}\n", lines.collect::<String>(), label(passed)))?;
            }
        }

        Ok(if passed { Exit::Ok } else { Exit::Other })
    }
}

/// One requirement of the check, and whether it was met.
struct Criterion {
    passed: bool,
    text: String,
}

impl Criterion {
    fn to_json(&self) -> json::Json {
        json::object([
            ("passed", self.passed.into()),
            ("text", self.text.as_str().into()),
        ])
    }
}

fn evaluate_criteria(workload: &WriteWorkload, results: &WorkloadResults) -> Vec<Criterion> {
    let rate = results.writes_per_s;
    let seconds = |duration: Duration| format!("{:.3} s", duration.as_secs_f64());

    let mut criteria = vec![
        Criterion {
            passed: rate >= RATE_FRACTION_MIN * workload.rate as f64,
            text: format!("throughput {rate:.0} of {} writes/s", workload.rate),
        },
        Criterion {
            passed: results.max_latency <= LATENCY_MAX,
            text: format!(
                "slowest write {}, at most {}",
                seconds(results.max_latency),
                seconds(LATENCY_MAX)
            ),
        },
        Criterion {
            passed: results.latency_stddev <= LATENCY_STDDEV_MAX,
            text: format!(
                "standard deviation {}, at most {}",
                seconds(results.latency_stddev),
                seconds(LATENCY_STDDEV_MAX)
            ),
        },
    ];

    if results.errors > 0 {
        criteria.push(Criterion {
            passed: false,
            text: format!("{} writes failed", results.errors),
        });
    }
    criteria
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::evaluate_criteria;
    use crate::bench::{WorkloadResults, WriteWorkload};

    #[test]
    fn check_fails_on_low_rate_high_latency_or_errors() {
        let workload = WriteWorkload {
            clients: 50,
            rate: 150,
            prefix: String::new(),
            duration: Duration::from_secs(60),
        };
        let good = WorkloadResults {
            writes_per_s: 149.0,
            max_latency: Duration::from_millis(80),
            latency_stddev: Duration::from_millis(3),
            errors: 0,
        };
        let passes = |results: &WorkloadResults| {
            evaluate_criteria(&workload, results)
                .iter()
                .all(|criterion| criterion.passed)
        };

        assert!(passes(&good));
        assert!(!passes(&WorkloadResults {
            writes_per_s: 134.0,
            ..good
        }));
        assert!(!passes(&WorkloadResults {
            max_latency: Duration::from_millis(501),
            ..good
        }));
        assert!(!passes(&WorkloadResults {
            latency_stddev: Duration::from_millis(101),
            ..good
        }));
        assert!(!passes(&WorkloadResults { errors: 1, ..good }));
    }
}

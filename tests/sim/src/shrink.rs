//! Minimizes a failing `Plan`, the description of a simulated run, by removing chunks of its
//! faults. The chunk size is halved after each pass.

use std::{fs, path::Path};

use anyhow::ensure;

use crate::{plan::Plan, process::ChildRun};

/// Removes faults from a plan as long as it still fails, and writes the result to `out`.
///
/// # Errors
/// If the plan does not fail, or a run cannot be started.
pub(crate) fn shrink(mut plan: Plan, out: &Path) -> anyhow::Result<Plan> {
    ensure!(
        reproduces_failure(&plan, out)?,
        "seed {} does not fail",
        plan.seed
    );

    let mut chunk_len = plan.faults.len().div_ceil(2);
    while chunk_len > 0 {
        let mut chunk_start = 0;
        while chunk_start < plan.faults.len() {
            let mut shorter = plan.clone();
            let chunk_end = (chunk_start + chunk_len).min(shorter.faults.len());
            shorter.faults.drain(chunk_start..chunk_end);
            shorter.end_after_last_fault();
            if reproduces_failure(&shorter, out)? {
                plan = shorter;
            } else {
                chunk_start += chunk_len;
            }
        }
        chunk_len /= 2;
    }

    fs::write(out, plan.to_json()?)?;
    Ok(plan)
}

/// Writes the plan to `path` and runs it in a child process. Any violation counts, not only the
/// original one.
fn reproduces_failure(plan: &Plan, path: &Path) -> anyhow::Result<bool> {
    fs::write(path, plan.to_json()?)?;
    let outcome = ChildRun::spawn_plan(path)?.wait_for_outcome()?;
    Ok(!outcome.violations.is_empty())
}

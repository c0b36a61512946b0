//! Finds a short schedule that still fails, by removing first many and then few faults at a time.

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
        let mut from = 0;
        while from < plan.faults.len() {
            let mut shorter = plan.clone();
            let to = (from + chunk_len).min(shorter.faults.len());
            shorter.faults.drain(from..to);
            shorter.end_after_last_fault();
            if reproduces_failure(&shorter, out)? {
                plan = shorter;
            } else {
                from += chunk_len;
            }
        }
        chunk_len /= 2;
    }

    fs::write(out, plan.to_json()?)?;
    Ok(plan)
}

/// Writes the plan to `path` and runs it. Any violation counts, not only the original one.
fn reproduces_failure(plan: &Plan, path: &Path) -> anyhow::Result<bool> {
    fs::write(path, plan.to_json()?)?;
    Ok(!ChildRun::spawn_plan(path)?
        .wait_for_outcome()?
        .violations
        .is_empty())
}

//! Measures how soon the simulation finds the planted mistakes. tests/support/planted lists them.
//!
//! A planted mistake is a deliberate bug in the product's code, which a test build can enable by
//! name.

use std::{process::ExitCode, time::Instant};

use anyhow::Context;
use quorate_planted::{MISTAKES, Mistake, flag_for};

use crate::process::ChildRun;

/// Looks up a mistake.
///
/// # Errors
/// If there is no mistake with this name.
pub(crate) fn find_mistake(name: &str) -> anyhow::Result<Mistake> {
    // The multi-site mistakes are in the archive and in failover, and need several clusters.
    let mut all = MISTAKES
        .into_iter()
        .chain(quorate_planted::MULTI_SITE_MISTAKES);
    all.find(|mistake| mistake.name == name)
        .with_context(|| format!("there is no mistake {name}"))
}

/// Enables a planted mistake in this process.
///
/// # Errors
/// If there is no mistake with this name.
pub(crate) fn plant(name: &str) -> anyhow::Result<()> {
    quorate_planted::plant(find_mistake(name)?);
    Ok(())
}

/// For each mistake in `names`, or for all if that is empty, runs seeds until one fails with the
/// mistake and succeeds without it. Prints the results as a table. The exit code is a failure if a
/// mistake is not found.
///
/// # Errors
/// If a run cannot be started.
pub(crate) fn measure_detection(
    names: &[String],
    first_seed: u64,
    seed_count: u64,
    seconds: u64,
) -> anyhow::Result<ExitCode> {
    println!("| mistake | description | similar to | found by | runs | seconds | seed |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");

    let mut undetected_count = 0;
    let selected = MISTAKES
        .iter()
        .filter(|mistake| names.is_empty() || names.iter().any(|name| name == mistake.name));
    for Mistake {
        name,
        description,
        similar_issues,
    } in selected
    {
        let started_at = Instant::now();
        let detection = (first_seed..first_seed + seed_count)
            .find_map(|seed| find_violation(seed, seconds, name).transpose());
        let elapsed_s = started_at.elapsed().as_secs_f64();

        match detection.transpose()? {
            Some((seed, violation)) => {
                let runs = seed - first_seed + 1;
                let violation = abbreviate(&violation);
                println!(
                    "| `{name}` | {description} | {similar_issues} | {violation} | {runs} | {elapsed_s:.1} | {seed} |"
                );
            }
            None => {
                undetected_count += 1;
                println!(
                    "| `{name}` | {description} | {similar_issues} | **nothing** | {seed_count} | {elapsed_s:.1} | |"
                );
            }
        }
    }

    Ok(if undetected_count == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The seed and the first violation of a run with a mistake, if the same run without it has none.
fn find_violation(seed: u64, seconds: u64, mistake: &str) -> anyhow::Result<Option<(u64, String)>> {
    let mut flags = vec![format!("--seconds={seconds}")];
    // Some bugs only have an effect in a special kind of run.
    flags.extend(flag_for(mistake).map(str::to_owned));
    let mut planted_flags = flags.clone();
    planted_flags.push(format!("--plant={mistake}"));

    let outcome = ChildRun::spawn_seed(seed, &planted_flags)?.wait_for_outcome()?;
    let Some(first_violation) = outcome.violations.into_iter().next() else {
        return Ok(None);
    };

    let baseline = ChildRun::spawn_seed(seed, &flags)?.wait_for_outcome()?;
    Ok(baseline
        .violations
        .is_empty()
        .then_some((seed, first_violation)))
}

/// The first line, shortened for the table.
fn abbreviate(violation: &str) -> String {
    const CHARS_MAX: usize = 90;

    let line = violation
        .lines()
        .next()
        .unwrap_or_default()
        .replace('|', "/");
    match line.char_indices().nth(CHARS_MAX) {
        Some((offset, _)) => format!("{}…", &line[..offset]),
        None => line,
    }
}

//! Measures how soon the simulation finds the planted mistakes. tests/planted lists them.

use std::{process::ExitCode, time::Instant};

use anyhow::Context;
use quorate_planted::{MISTAKES, Mistake, flag_for};

use crate::process::ChildRun;

/// Looks up a mistake.
///
/// # Errors
/// If there is no mistake with this name.
pub(crate) fn named(name: &str) -> anyhow::Result<Mistake> {
    let mut all = MISTAKES.into_iter().chain(quorate_planted::OF_SITES);
    all.find(|mistake| mistake.name == name)
        .with_context(|| format!("there is no mistake {name}"))
}

/// Enables a planted mistake in this process.
///
/// # Errors
/// If there is no mistake with this name.
pub(crate) fn plant(name: &str) -> anyhow::Result<()> {
    quorate_planted::plant(named(name)?);
    Ok(())
}

/// Runs seeds with each mistake until one fails that succeeds without it, and prints the table. The
/// exit code is a failure if a mistake is not found.
///
/// # Errors
/// If a run cannot be started.
pub(crate) fn find(
    names: &[String],
    from: u64,
    seeds: u64,
    seconds: u64,
) -> anyhow::Result<ExitCode> {
    println!("| mistake | description | similar to | found by | runs | seconds | seed |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    let mut missed = 0;
    let asked =
        |mistake: &&Mistake| names.is_empty() || names.iter().any(|name| name == mistake.name);
    for Mistake { name, what, like } in MISTAKES.iter().filter(asked) {
        let began = Instant::now();
        let found =
            (from..from + seeds).find_map(|seed| violation(seed, seconds, name).transpose());
        let took_s = began.elapsed().as_secs_f64();
        match found.transpose()? {
            Some((seed, by)) => {
                let runs = seed - from + 1;
                let by = short(&by);
                println!("| `{name}` | {what} | {like} | {by} | {runs} | {took_s:.1} | {seed} |");
            }
            None => {
                missed += 1;
                println!("| `{name}` | {what} | {like} | **nothing** | {seeds} | {took_s:.1} | |");
            }
        }
    }
    Ok(if missed == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The first violation in a run with a mistake, if the same run without it has none.
fn violation(seed: u64, seconds: u64, mistake: &str) -> anyhow::Result<Option<(u64, String)>> {
    let mut flags = vec![format!("--seconds={seconds}")];
    flags.extend(flag_for(mistake).map(str::to_owned));
    let mut planted = flags.clone();
    planted.push(format!("--plant={mistake}"));
    let outcome = ChildRun::of_seed(seed, &planted)?.outcome()?;
    let Some(first) = outcome.violations.into_iter().next() else {
        return Ok(None);
    };
    let without = ChildRun::of_seed(seed, &flags)?.outcome()?;
    Ok(without.violations.is_empty().then_some((seed, first)))
}

/// The first line, shortened for the table.
fn short(violation: &str) -> String {
    let line = violation
        .lines()
        .next()
        .unwrap_or_default()
        .replace('|', "/");
    match line.char_indices().nth(90) {
        Some((at, _)) => format!("{}…", &line[..at]),
        None => line,
    }
}

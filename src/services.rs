//! `quorate announce` and `quorate services`: the `loadbalancer` crate implements them, and this
//! module gives them the same flags, tables and error messages as the client's commands.
//!
//! A service can *reserve* URL paths, which then belong to it even while it has no instance.

use std::process::ExitCode;

use anyhow::{Context, anyhow};
use kv_cli::{Global, WriteOut, format_table};
use kv_process::{errln, output::print, plain::escape_json_controls};
use loadbalancer::commands::announce::{self, Announcer, Failure};
use loadbalancer::commands::services::{self, KEYS_MAX, Listing, Problem, Service};
use loadbalancer::commands::{Probe, ProbeArgs};

use crate::usage::UsageError;

pub(crate) const ANNOUNCE_HELP: &str = "\
Starts COMMAND, and announces it once it passes the balancer's health check. The announcement is restored whenever it is lost, and \
withdrawn when the command ends. Without COMMAND, announces a server that is already running, until interrupted.

On SIGTERM or Ctrl-C, withdraws the announcement, lets requests finish, and then passes the signal on. SIGHUP, SIGQUIT, SIGUSR1, \
SIGUSR2 and SIGWINCH are forwarded immediately.

Exits with the command's exit code, or 128 plus the signal that ended it. Otherwise 1 if the store rejects the announcement, 2 for \
invalid flags, and 126 or 127 if the command cannot be run.

Example:
  quorate announce shop --address http://127.0.0.1:8000 --path / -- gunicorn shop:app";

pub(crate) const SERVICES_HELP: &str = "\
Checks each instance from this machine, with the balancer's health check. Prints a table, or JSON with -w json. The exit code is 0 even if \
instances are down; other exit codes are the same as for client commands.";

/// The arguments of a command, with the flags that the client's commands have.
#[derive(Debug, clap::Args)]
pub(crate) struct WithClientFlags<A: clap::Args> {
    #[command(flatten)]
    args: A,
    #[command(flatten)]
    global: Global,
}

/// Runs `quorate announce`.
pub(crate) async fn announce(
    WithClientFlags {
        args,
        global: mut client_flags,
    }: WithClientFlags<announce::Args>,
) -> anyhow::Result<ExitCode> {
    let announcer = Announcer::new(args).map_err(|error| UsageError(error.into()))?;
    let client = match client_flags.client().await {
        Ok(client) => client,
        // The error has already been printed.
        Err(exit_code) => return Ok(exit_code.into()),
    };

    match Box::pin(announcer.run(client)).await {
        Ok(code) => Ok(code.into()),
        // `report` prints the error and returns its exit code.
        Err(Failure::Refused(error)) => Ok(client_flags.report(error).into()),
        Err(failure) => Err(failure.into()),
    }
}

/// Runs `quorate services`.
pub(crate) async fn list(
    WithClientFlags {
        args,
        global: mut client_flags,
    }: WithClientFlags<ProbeArgs>,
) -> anyhow::Result<ExitCode> {
    if matches!(
        client_flags.write_out,
        Some(WriteOut::Fields | WriteOut::Protobuf)
    ) {
        return Err(
            UsageError(anyhow!("--write-out: this command supports table and json")).into(),
        );
    }

    let probe = Probe::new(args).map_err(|error| UsageError(error.into()))?;
    let client = match client_flags.client().await {
        Ok(client) => client,
        // The error has already been printed.
        Err(exit_code) => return Ok(exit_code.into()),
    };
    let listing = match Box::pin(services::list(&client, &probe)).await {
        Ok(listing) => listing,
        Err(error) => return Ok(client_flags.report(error).into()),
    };

    let text = match client_flags.write_out {
        Some(WriteOut::Json) => escape_json_controls(&serde_json::to_string(&listing)?) + "\n",
        _ => format_listing(&listing),
    };
    print(text).context("cannot write to standard output")?;
    let is_truncated = listing.more;
    if is_truncated {
        errln!("warning: only the first {KEYS_MAX} keys below services/ are listed");
    }
    Ok(ExitCode::SUCCESS)
}

fn format_listing(listing: &Listing) -> String {
    let mut text = if listing.services.is_empty() {
        "no services are announced\n".to_owned()
    } else {
        format_table(
            ["SERVICE", "INSTANCE", "ADDRESS", "PATHS", "HEALTH", "CHECK"],
            listing.services.iter().flat_map(service_rows),
        )
    };

    let row =
        |problem: &Problem, prefix| [problem.key.clone(), format!("{prefix}{}", problem.reason)];
    let rejected = listing
        .rejected
        .iter()
        .map(|problem| row(problem, "rejected: "));
    let warnings = listing.warnings.iter().map(|problem| row(problem, ""));
    let problems: Vec<_> = rejected.chain(warnings).collect();
    if !problems.is_empty() {
        text = text + "\n" + &format_table(["KEY", "PROBLEM"], problems);
    }
    text
}

fn service_rows(service: &Service) -> Vec<[String; 6]> {
    let mut rows = Vec::new();
    // A service without instances gets this row even without paths, so that it is still listed.
    if !service.reserved.is_empty() || service.instances.is_empty() {
        let paths = format_paths(service.reserved.iter());
        rows.push([&service.name, "(reserved)", "", &paths, "", ""].map(str::to_owned));
    }

    for instance in &service.instances {
        let name = service.name.as_str();
        let paths = format_paths(instance.paths.iter());
        let health = if instance.healthy { "up" } else { "down" };
        rows.push(
            [
                name,
                &instance.name,
                &instance.address,
                &paths,
                health,
                &instance.check,
            ]
            .map(str::to_owned),
        );
    }
    rows
}

/// The first few paths, and the number of the others. A long list would widen every row of the
/// table.
fn format_paths<'a>(all_paths: impl ExactSizeIterator<Item = &'a String>) -> String {
    const SHOWN_MAX: usize = 6;
    let omitted = all_paths.len().saturating_sub(SHOWN_MAX);
    let mut words: Vec<String> = all_paths.take(SHOWN_MAX).cloned().collect();
    if omitted > 0 {
        words.push(format!("and {omitted} more"));
    }
    words.join(" ")
}

//! The `quorate` binary: node, balancer, web app, client, demo and fault injection in one program.
//!
//! Everything but the demo, certificates and health checks is implemented in other crates.

// `println!` and `eprintln!` panic if their output is closed: use `outln!` and `errln!`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

#[cfg_attr(not(feature = "demo"), allow(dead_code))] // The demo makes certificates, too.
mod certs;
mod cli;
#[cfg(feature = "demo")]
mod demo;
mod health;
mod http_get;
mod image_scripts;
mod logging;
#[cfg(test)]
mod reference;
mod services;
mod usage;
mod variables;
mod version;

use std::{convert::identity, process::ExitCode};

use anyhow::Context;
use kv_cli::internals::BUILD_WARNING;
use kv_node::cli::LogArgs;
use kv_process::{
    child::EXIT_WITH_PARENT, errln, internals::configured_threads, lifeline, log, log_level,
};
use tracing_subscriber::filter::LevelFilter;

use cli::{Invocation, OwnCommand, Server};
use usage::Usage;

fn main() -> ExitCode {
    if let Some(code) = loadbalancer::commands::announce::run_helper() {
        return code;
    }
    if let Some(code) = image_scripts::print_if_requested() {
        return code;
    }
    let mut invocation = cli::parse();
    let threads = match &mut invocation {
        Invocation::Own(command, warnings) => worker_threads(command, warnings),
        Invocation::Client(_) => None,
    };
    let outcome = kv_process::run(threads, execute(invocation));
    quorate_trace::shutdown();
    logging::flush();
    outcome
        .context("cannot start the runtime")
        .flatten()
        .unwrap_or_else(|error| usage::report(&cli::command(), &error))
}

/// The worker threads of a program, if it does not have one per core. Programs that share their
/// machine with others have fewer, because more would mostly wake each other up.
fn worker_threads(command: &OwnCommand, warnings: &mut Vec<String>) -> Option<usize> {
    // Nodes and balancers up to 0.1.3 ignore the variable, so an invalid value must not prevent
    // their start.
    if matches!(command, OwnCommand::Node(_) | OwnCommand::Balancer(_))
        && let Err(invalid) = configured_threads()
    {
        warnings.push(invalid.warning());
    }
    match command {
        OwnCommand::Node(_) => Some(kv_node::worker_threads()),
        // Nothing in the balancer blocks, so the main thread can replace a single worker thread.
        OwnCommand::Balancer(_) => match kv_node::worker_threads() {
            1 => Some(0),
            threads => Some(threads),
        },
        // An announcer runs beside every instance of a service, and it mostly waits.
        OwnCommand::Announce(_) => Some(0),
        _ => None,
    }
}

async fn execute(invocation: Invocation) -> anyhow::Result<ExitCode> {
    match invocation {
        Invocation::Client(line) => {
            log(kv_process::log_filter_of_env(line.log_level()));
            Ok(if cli::is_etcdctl() {
                line.run_as_etcdctl().await
            } else {
                line.run().await
            })
        }
        Invocation::Own(command, warnings) => Box::pin(run(*command, warnings)).await,
    }
}

async fn run(command: OwnCommand, warnings: Vec<String>) -> anyhow::Result<ExitCode> {
    // Catch signals first, so that none is lost, except in commands that can prompt for a
    // confirmation or a password: Ctrl-C must end those.
    let caught = match command {
        OwnCommand::Recover(_) | OwnCommand::Announce(_) | OwnCommand::Services(_) => None,
        // Salvage never yields, and is safe to interrupt at any point.
        OwnCommand::Salvage(_) => None,
        _ => Some(lifeline::shutdown()?),
    };
    let shutdown = async move {
        match caught {
            Some(asked) => asked.await,
            None => std::future::pending().await,
        }
    };
    if !matches!(
        command,
        OwnCommand::Node(_)
            | OwnCommand::Balancer(_)
            | OwnCommand::Web(_)
            | OwnCommand::Announce(_)
    ) {
        warnings
            .iter()
            .for_each(|warning| errln!("warning: {warning}"));
    }
    match command {
        #[cfg(feature = "demo")]
        OwnCommand::Demo(args) => {
            if let Some(warning) = BUILD_WARNING {
                errln!("note: {warning}");
            }
            return demo::run(args, or_unread(shutdown)).await;
        }
        OwnCommand::Node(args) => {
            let filter = |_| args.log_filter();
            start_log(&args.log_level, filter, &args.log, warnings)?;
            // The demo prints the warning once for all its children.
            if let Some(warning) = BUILD_WARNING
                && std::env::var_os(EXIT_WITH_PARENT).is_none()
            {
                tracing::warn!("{warning}");
            }
            quorate_trace::export_from_env("quorate-node")?;
            kv_node::run(args, shutdown).await?;
        }
        OwnCommand::Recover(args) => kv_node::recover::run(&args)?,
        OwnCommand::Salvage(args) => return Ok(kv_node::internals::salvage(&args)?),
        OwnCommand::Balancer(Server { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            quorate_trace::export_from_env("quorate-balancer")?;
            args.run(Box::pin(shutdown)).await?;
        }
        OwnCommand::Web(Server { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            quorate_trace::export_from_env("quorate-web")?;
            webapp::cli::run(args, Box::pin(shutdown)).await?;
        }
        OwnCommand::Announce(Server { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            return services::announce(args).await;
        }
        OwnCommand::Services(args) => return services::list(args).await,
        OwnCommand::Certs(args) => certs::run(&args)?,
        #[cfg(feature = "demo")]
        OwnCommand::Chaos(args) => {
            return Ok(quorate_chaos::cli::run(args, Box::pin(or_unread(shutdown))).await);
        }
        OwnCommand::Health(args) => return Ok(health::run(args).await),
        OwnCommand::Completion { shell } => {
            let script = kv_cli::internals::completion(shell, cli::for_completion());
            kv_process::output::print(script).context("cannot write to standard output")?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Starts the log of a server with the `warnings` about its command line. `adapt` may change the
/// filter that follows from `level`.
fn start_log(
    level: &str,
    adapt: impl FnOnce(String) -> String,
    flags: &LogArgs,
    mut warnings: Vec<String>,
) -> anyhow::Result<()> {
    let mut warn = |warning| warnings.push(format!("--log-level: {warning}"));
    let filter = adapt(log_level::normalize(level, LevelFilter::INFO, &mut warn));
    let filter = filter.parse().context("--log-level").map_err(Usage)?;
    logging::start(filter, flags).context("cannot start the log")?;
    if !warnings.is_empty() {
        // In one line, because the log limits how often a warning repeats.
        tracing::warn!("{}", warnings.join(". "));
    }
    Ok(())
}

/// Completes when this process is asked to stop, or when its output is closed.
#[cfg(feature = "demo")]
async fn or_unread(shutdown: impl Future<Output = ()>) {
    tokio::select! { () = shutdown => {}, () = kv_process::output::closed() => {} }
}

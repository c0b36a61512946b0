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
mod http_client;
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
use kv_cli::{BUILD_WARNING, few_worker_threads};
use kv_node::cli::LogArgs;
use kv_process::{
    child::EXIT_WITH_PARENT, configured_threads, errln, lifeline::shutdown as shutdown_signal,
    log as start_client_log, log_level,
};
use loadbalancer::commands::announce::run_helper as run_announce_helper_if_requested;
use tracing_subscriber::filter::LevelFilter;

use cli::{Invocation, MainCommand, ServerArgs};
use usage::UsageError;

/// The number of worker threads with which the runtime runs all tasks on the main thread.
const MAIN_THREAD_ONLY: usize = 0;

fn main() -> ExitCode {
    // Two internal modes bypass the parser: the helper processes that `quorate announce` starts,
    // and the scripts for the container image.
    if let Some(code) = run_announce_helper_if_requested() {
        return code;
    }
    if let Some(code) = image_scripts::print_if_requested() {
        return code;
    }

    let mut invocation = cli::parse();
    let threads = match &mut invocation {
        Invocation::Main(command, warnings) => worker_threads(command, warnings),
        Invocation::Client(client) => client.worker_threads(),
    };

    let result = kv_process::run(threads, execute(invocation));
    quorate_trace::shutdown();
    logging::flush();

    result
        .context("cannot start the runtime")
        .flatten()
        .unwrap_or_else(|error| usage::report_error(&cli::current_command(), &error))
}

/// The number of worker threads for a command, or `None` for the default of one per core. Programs
/// that share their machine with others have fewer, because more would mostly wake each other up.
fn worker_threads(command: &MainCommand, warnings: &mut Vec<String>) -> Option<usize> {
    // Nodes and balancers up to 0.1.3 ignore `TOKIO_WORKER_THREADS`, so an invalid value must not
    // prevent their start.
    if matches!(command, MainCommand::Node(_) | MainCommand::Balancer(_))
        && let Err(invalid) = configured_threads()
    {
        warnings.push(invalid.warning());
    }

    match command {
        MainCommand::Node(_) => Some(kv_node::worker_threads()),
        MainCommand::Balancer(_) => Some(non_blocking_worker_threads()),
        // `None` lets the runtime report an invalid variable.
        MainCommand::Web(_) => configured_threads()
            .is_ok()
            .then(non_blocking_worker_threads),
        // `quorate announce` runs beside every instance of a service, and it mostly waits.
        MainCommand::Announce(_) => Some(MAIN_THREAD_ONLY),
        // A chaos run generates load.
        #[cfg(feature = "demo")]
        MainCommand::Chaos(_) => None,
        _ => few_worker_threads(),
    }
}

/// The number of worker threads for a server in which nothing blocks, so that the main thread can
/// replace a single worker.
fn non_blocking_worker_threads() -> usize {
    match kv_node::worker_threads() {
        1 => MAIN_THREAD_ONLY,
        threads => threads,
    }
}

/// Runs a parsed command line.
async fn execute(invocation: Invocation) -> anyhow::Result<ExitCode> {
    match invocation {
        Invocation::Client(client) => {
            start_client_log(kv_process::log_filter_of_env(client.log_level()));
            Ok(if cli::is_etcdctl() {
                client.run_as_etcdctl().await
            } else {
                client.run().await
            })
        }
        Invocation::Main(command, warnings) => Box::pin(run_command(*command, warnings)).await,
    }
}

/// Runs a server or a tool. The `warnings` are about its command line.
async fn run_command(command: MainCommand, warnings: Vec<String>) -> anyhow::Result<ExitCode> {
    // Catch signals first, so that none is lost.
    let signal = if should_catch_signals(&command) {
        Some(shutdown_signal()?)
    } else {
        None
    };
    let shutdown = async move {
        match signal {
            Some(signal) => signal.await,
            None => std::future::pending().await,
        }
    };

    // Servers write the warnings to their log instead.
    if !is_server(&command) {
        for warning in &warnings {
            errln!("warning: {warning}");
        }
    }

    match command {
        #[cfg(feature = "demo")]
        MainCommand::Demo(args) => {
            if let Some(warning) = BUILD_WARNING {
                errln!("note: {warning}");
            }
            return demo::run(args, shutdown_or_output_closed(shutdown)).await;
        }
        MainCommand::Node(args) => {
            start_node_log(&args, warnings)?;
            quorate_trace::export_from_env("quorate-node")?;
            kv_node::run(args, shutdown).await?;
        }
        MainCommand::Recover(args) => kv_node::recover::run(&args)?,
        MainCommand::Salvage(args) => return Ok(kv_node::salvage::run(&args)?),
        MainCommand::Balancer(ServerArgs { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            quorate_trace::export_from_env("quorate-balancer")?;
            loadbalancer::run(args, Box::pin(shutdown)).await?;
        }
        MainCommand::Web(ServerArgs { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            quorate_trace::export_from_env("quorate-web")?;
            webapp::run(args, Box::pin(shutdown)).await?;
        }
        MainCommand::Announce(ServerArgs { args, log_level }) => {
            start_log(&log_level, identity, &LogArgs::default(), warnings)?;
            return services::announce(args).await;
        }
        MainCommand::Services(args) => return services::list(args).await,
        MainCommand::Certs(args) => certs::run(&args)?,
        #[cfg(feature = "demo")]
        MainCommand::Chaos(args) => {
            let shutdown = Box::pin(shutdown_or_output_closed(shutdown));
            return Ok(quorate_chaos::cli::run(args, shutdown).await);
        }
        MainCommand::Health(args) => return Ok(health::run(args).await),
        MainCommand::Completion { shell } => {
            let script = kv_cli::completion(shell, cli::completion_parser());
            kv_process::output::print(script).context("cannot write to standard output")?;
        }
    }

    Ok(ExitCode::SUCCESS)
}

/// Whether a command catches the signals that would otherwise end the process at once.
fn should_catch_signals(command: &MainCommand) -> bool {
    match command {
        // These can prompt for a confirmation or a password, and Ctrl-C must end the prompt.
        MainCommand::Recover(_) | MainCommand::Announce(_) | MainCommand::Services(_) => false,
        // Salvage blocks without awaiting, so it would never notice a caught signal. It is safe to
        // interrupt.
        MainCommand::Salvage(_) => false,
        _ => true,
    }
}

fn is_server(command: &MainCommand) -> bool {
    matches!(
        command,
        MainCommand::Node(_)
            | MainCommand::Balancer(_)
            | MainCommand::Web(_)
            | MainCommand::Announce(_)
    )
}

/// Starts the log of a node, which has its own filter and flags for the format and the outputs.
fn start_node_log(args: &kv_node::cli::Args, warnings: Vec<String>) -> anyhow::Result<()> {
    start_log(&args.log_level, |_| args.log_filter(), &args.log, warnings)?;

    // The demo sets this variable for its children, and prints the warning once for all of them.
    if let Some(warning) = BUILD_WARNING
        && std::env::var_os(EXIT_WITH_PARENT).is_none()
    {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Starts the log of a server with the `warnings` about its command line. `adapt_filter` may change
/// the filter that follows from `level`.
fn start_log(
    level: &str,
    adapt_filter: impl FnOnce(String) -> String,
    flags: &LogArgs,
    mut warnings: Vec<String>,
) -> anyhow::Result<()> {
    let filter = log_level::normalize(level, LevelFilter::INFO, &mut |warning| {
        warnings.push(format!("--log-level: {warning}"));
    });
    let filter = adapt_filter(filter);
    let filter = filter.parse().context("--log-level").map_err(UsageError)?;
    logging::start(filter, flags).context("cannot start the log")?;

    if !warnings.is_empty() {
        // In one line, because the log limits how often a warning repeats.
        tracing::warn!("{}", warnings.join(". "));
    }
    Ok(())
}

/// Completes when this process is asked to stop, or when its output is closed.
#[cfg(feature = "demo")]
async fn shutdown_or_output_closed(shutdown: impl Future<Output = ()>) {
    tokio::select! {
        () = shutdown => {}
        () = kv_process::output::closed() => {}
    }
}

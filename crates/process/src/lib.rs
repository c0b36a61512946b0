//! What all programs of Quorate share: runtime, logging, output, signals and panics.
//!
//! | module | contents |
//! | --- | --- |
//! | [`panics`] | makes panics end the process, unless they are contained |
//! | [`duration`] | parses durations in flags |
//! | [`time`] | reads and prints points in time |
//! | [`line_log`] | access and audit logs, which never delay a request |
//! | [`settings`] | parses flags and environment variables |
//! | [`log_level`] | normalizes user-supplied log levels |
//! | [`child`] | runs servers as child processes |
//! | [`lifeline`] | when a server stops: on a signal, or when its parent has ended |
//! | [`output`] | standard output and error, without a panic if they are closed or the disk is full |
//! | [`numbers`] | reads numbers and IDs in the forms in which our programs print them |
//! | [`plain`] | escapes control characters in untrusted text |
//! | [`shell`] | quotes arguments for commands that users paste into a shell |
//! | [`ports`] | reserves ports for servers in tests |
//! | [`stop`] | stop signals, and a deadline for stopping |
//! | [`private`] | creates files that other users of the machine cannot read |
//! | [`words`] | counts, lists and errors in messages |

#![warn(clippy::print_stdout, clippy::print_stderr)]

pub mod child;
pub mod durable;
pub mod duration;
mod event_fields;
pub mod lifeline;
pub mod line_log;
mod line_queue;
pub mod log_level;
pub mod numbers;
pub mod output;
pub mod panics;
pub mod plain;
pub mod ports;
pub mod private;
pub mod settings;
pub mod shell;
mod srv;
pub mod stop;
mod threads;
pub mod time;
pub mod words;

use std::{
    io::{self, IsTerminal},
    pin::Pin,
    time::Duration,
};

use tokio::task::JoinHandle;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::{filter::Targets, layer::SubscriberExt, util::SubscriberInitExt};

pub use event_fields::event_fields;
pub use line_queue::LineQueue;
pub use srv::srv_urls;
pub use threads::{InvalidThreads, configured_threads, runtime};

/// The allocator of every program. It is defined here because the binary crates are compiled
/// without optimization.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How long to wait for remaining tasks when a program ends, so that an unresponsive disk or name
/// server cannot block it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Runs a program on a new runtime. If `worker_threads` is `None`, it has as many threads as
/// `TOKIO_WORKER_THREADS` says, or else one per core. With `Some(0)`, everything runs on the thread
/// that calls this. A panic ends the process.
///
/// # Errors
/// If the runtime cannot be created, for example because the variable is invalid.
pub fn run<T>(worker_threads: Option<usize>, program: impl Future<Output = T>) -> io::Result<T> {
    panics::end_the_process();
    let runtime = threads::runtime(worker_threads)?;
    let output = runtime.block_on(program);
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    Ok(output)
}

/// Like `tokio::spawn`, for tasks that are rarely started. tokio's code for a task is large, and
/// this compiles it once instead of for each type of task.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    fn spawn_boxed(task: Pin<Box<dyn Future<Output = ()> + Send>>) -> JoinHandle<()> {
        tokio::spawn(task)
    }
    spawn_boxed(Box::pin(task))
}

/// Starts logging to standard error. Lines that cannot be written, for example because the disk is
/// full, are dropped.
pub fn log(filter: Targets) {
    tracing_subscriber::fmt()
        // Lift the default limit of INFO, so that only `filter` decides.
        .with_max_level(LevelFilter::TRACE)
        .fmt_fields(plain::LogFields)
        .with_writer(io::stderr)
        .with_ansi(io::stderr().is_terminal())
        // Otherwise a failed write would be reported to standard error, with a panic if that fails,
        // too.
        .log_internal_errors(false)
        .finish()
        .with(filter)
        .init();
}

/// The log filter for programs that have no flag for it: the value of `RUST_LOG`, such as `debug`
/// or `kv_node=debug,info`, or else `default`.
pub fn log_filter_of_env(default: LevelFilter) -> Targets {
    let mut warn = |warning| errln!("warning: RUST_LOG: {warning}");
    let value = std::env::var("RUST_LOG").unwrap_or_default();
    let filter = log_level::normalize(&value, default, &mut warn).parse();
    filter.unwrap_or_else(|error| {
        warn(format!("it has no effect: {error}"));
        Targets::new().with_default(default)
    })
}

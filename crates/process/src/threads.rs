//! The number of worker threads, which `TOKIO_WORKER_THREADS` sets.
//!
//! tokio reads this variable only if it is given no number, and panics on an invalid value. Every
//! runtime is therefore given a number.

use std::{env, ffi::OsStr, fmt, io, num::NonZero, thread, time::Duration};

use tokio::runtime::{Builder, Runtime};

use crate::{
    errln,
    settings::{parse_integer, trim_and_unquote},
};

const THREADS_VARIABLE: &str = "TOKIO_WORKER_THREADS";
/// A larger number is a mistake, and could exhaust the threads or the memory of the machine.
const THREADS_MAX: usize = 1024;
/// The maximum number of characters of an invalid value that an error message quotes.
const QUOTED_CHARS_MAX: usize = 40;
/// A thread for blocking work ends when it has been idle for this long. The threads take turns, so
/// with tokio's 10 s, the periodic work of an idle node would keep all those alive that its largest
/// burst has started, each with megabytes in the allocator.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(1);

/// A value of `TOKIO_WORKER_THREADS` that cannot be used.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidThreads {
    value: String,
    /// Whether the value is a number above `THREADS_MAX`, which only causes a warning.
    is_too_large: bool,
}

impl InvalidThreads {
    /// The message for a program that continues with its default.
    #[must_use]
    pub fn warning(&self) -> String {
        format!("{self}: using the default")
    }
}

impl fmt::Display for InvalidThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = &self.value;
        write!(
            f,
            "{THREADS_VARIABLE} must be a whole number from 1 to {THREADS_MAX}, but is {value:?}"
        )
    }
}

impl std::error::Error for InvalidThreads {}

/// The number in `TOKIO_WORKER_THREADS`, or `None` if the variable is missing or empty.
///
/// # Errors
/// If the value is not a number in the accepted range.
pub fn configured_threads() -> Result<Option<usize>, InvalidThreads> {
    parse(&env::var_os(THREADS_VARIABLE).unwrap_or_default())
}

fn parse(raw: &OsStr) -> Result<Option<usize>, InvalidThreads> {
    let raw = raw.to_string_lossy();
    let value = trim_and_unquote(&raw);
    if value.is_empty() {
        return Ok(None);
    }

    match parse_integer(value).and_then(|number| usize::try_from(number).ok()) {
        Some(threads @ 1..=THREADS_MAX) => Ok(Some(threads)),
        number => Err(InvalidThreads {
            value: value.chars().take(QUOTED_CHARS_MAX).collect(),
            is_too_large: number > Some(THREADS_MAX),
        }),
    }
}

/// Creates a runtime. With `Some(0)`, it has no worker threads, and runs everything on the thread
/// that calls `block_on`. With `None`, it has as many as `TOKIO_WORKER_THREADS` says, or else one
/// per core.
///
/// # Errors
/// If the variable is needed and invalid, or if the runtime cannot be created.
pub fn runtime(worker_threads: Option<usize>) -> io::Result<Runtime> {
    let threads = worker_threads.map_or_else(default_threads, Ok)?;
    if threads == 0 {
        return Builder::new_current_thread().enable_all().build();
    }

    let mut builder = Builder::new_multi_thread();
    builder.thread_keep_alive(IDLE_THREAD_LIFETIME);
    builder.worker_threads(threads).enable_all().build()
}

fn default_threads() -> io::Result<usize> {
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    match configured_threads() {
        Ok(threads) => Ok(threads.unwrap_or(cores)),
        // Releases up to 0.1.3 accept any positive number, so a large one must not prevent a start.
        Err(error) if error.is_too_large => {
            errln!("warning: {}", error.warning());
            Ok(cores)
        }
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidInput, error)),
    }
}

#[cfg(test)]
mod tests {
    use std::{
        cell::Cell,
        os::unix::ffi::OsStrExt,
        sync::{Arc, Barrier},
        time::Instant,
    };

    use super::*;

    #[test]
    fn periodic_work_does_not_keep_the_threads_of_a_burst_alive() {
        const BURST_THREADS: usize = 16;
        // Taking turns, each thread works every 3.2 s.
        const WORK_INTERVAL: Duration = Duration::from_millis(200);
        thread_local! {
            /// Dropped when its thread ends.
            static TOKEN: Cell<Option<Arc<()>>> = const { Cell::new(None) };
        }

        let runtime = runtime(Some(1)).unwrap();
        let token = Arc::new(());
        let all_running = Arc::new(Barrier::new(BURST_THREADS + 1));
        for _ in 0..BURST_THREADS {
            let (token, all_running) = (token.clone(), all_running.clone());
            runtime.spawn_blocking(move || {
                TOKEN.set(Some(token));
                all_running.wait();
            });
        }
        all_running.wait();

        let deadline = Instant::now() + Duration::from_secs(60);
        while Arc::strong_count(&token) > BURST_THREADS / 2 {
            assert!(Instant::now() < deadline, "the threads do not end");
            runtime.spawn_blocking(|| {});
            thread::sleep(WORK_INTERVAL);
        }
    }

    #[test]
    fn parse_ignores_surrounding_spaces_and_quotes() {
        for (raw, threads) in [
            ("1", Some(1)),
            ("1024", Some(1024)),
            ("+4", Some(4)),
            (" 4\r\n", Some(4)),
            ("\"4\"", Some(4)),
            ("", None),
            (" \r", None),
            ("''", None),
        ] {
            assert_eq!(parse(raw.as_ref()), Ok(threads), "{raw:?}");
        }
    }

    #[test]
    fn an_invalid_value_is_reported_with_the_variable_and_the_range() {
        let long = "9".repeat(10_000);
        for raw in ["0", "-1", "four", "2.5", "4 4", "1025", long.as_str()] {
            let error = parse(raw.as_ref()).unwrap_err();
            assert_eq!(error.is_too_large, raw == "1025", "{raw}");
            let quoted = &raw[..raw.len().min(QUOTED_CHARS_MAX)];
            assert_eq!(
                error.to_string(),
                format!(
                    "TOKIO_WORKER_THREADS must be a whole number from 1 to 1024, but is \"{quoted}\""
                )
            );
        }

        assert!(parse(OsStr::from_bytes(b"4\xff")).is_err());
    }
}

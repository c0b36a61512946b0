//! The log of a server: its format, its outputs, and a limit on repeated warnings.

mod file;
mod json;
mod limit;

use std::{
    io::{self, IsTerminal, Write},
    path::Path,
    sync::{Arc, OnceLock},
    time::Duration,
};

use kv_node::cli::LogArgs;
use kv_process::{LineQueue, plain::LogFields};
use tracing::{Level, Metadata};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    fmt::{self, MakeWriter},
    layer::SubscriberExt,
    util::SubscriberInitExt,
};

use file::{LogFile, Rotation};

/// Maximum size of the queued lines. Further ones are dropped.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// How long a thread waits for its line to be written. Short, so that a stalled output cannot cause
/// an election.
const WRITE_TIMEOUT: Duration = Duration::from_millis(10);
/// The write timeout for an error, which may be the last line of the process.
const ERROR_WRITE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long the process waits for queued lines when it exits.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Set once the log has started.
static LOG: OnceLock<LogOutputs> = OnceLock::new();
static QUEUE: OnceLock<Arc<LineQueue>> = OnceLock::new();

/// The format of the log, and where its lines go.
struct LogOutputs {
    is_json: bool,
    to_stderr: bool,
    to_stdout: bool,
    files: Vec<LogFile>,
}

/// Starts the log. An invalid flag causes a warning, and the default applies.
pub(crate) fn start(filter: Targets, flags: &LogArgs) -> io::Result<()> {
    let mut warnings = Vec::new();
    let log = LOG.get_or_init(|| LogOutputs::open(flags, &mut warnings));

    // A background thread writes the queued lines. The second callback reports dropped ones.
    let queue = LineQueue::start(
        QUEUED_BYTES_MAX,
        |line| log.write(line),
        |lines| {
            tracing::warn!(
                lines,
                "lines were dropped from this log: its output was too slow"
            )
        },
    )?;
    let writer = QueueWriter {
        queue: QUEUE.get_or_init(|| queue),
        timeout: WRITE_TIMEOUT,
    };

    // With `log_internal_errors`, a failed write would be reported to standard error, which panics
    // if that fails as well.
    let layer = fmt::layer().with_writer(writer).log_internal_errors(false);
    let layer = if log.is_json {
        layer.event_format(json::JsonFormat).boxed()
    } else {
        layer
            // `LogFields` escapes control characters.
            .fmt_fields(LogFields)
            .with_ansi(log.are_all_terminals())
            .boxed()
    };
    let limit = limit::RateLimitLayer::default();
    tracing_subscriber::registry()
        .with(layer)
        .with(limit)
        .with(filter)
        .init();

    for warning in warnings {
        tracing::warn!("{warning}");
    }
    Ok(())
}

/// Waits for the last lines, unless the output hangs.
pub(crate) fn flush() {
    if let Some(queue) = QUEUE.get() {
        queue.flush(FLUSH_TIMEOUT);
    }
}

/// Logs why the server exits. Returns whether that has written the reason to standard error. If
/// not, the caller must print it there.
///
/// Does nothing if the log has not started, or is only plain text on standard error, where the
/// caller's message is enough.
pub(crate) fn log_exit_reason(reason: &str) -> bool {
    let Some(log) = LOG.get().filter(|log| !log.is_plain_stderr()) else {
        return false;
    };

    tracing::error!("{reason}");
    flush();
    log.to_stderr && tracing::enabled!(Level::ERROR)
}

impl LogOutputs {
    fn open(flags: &LogArgs, warnings: &mut Vec<String>) -> LogOutputs {
        let format = flags.log_format.as_deref().map(str::to_ascii_lowercase);
        let is_json = match format.as_deref() {
            Some("json") => true,
            Some("console") => false,
            Some(other) => {
                warnings.push(format!(
                    "--log-format {other} has no effect: use json or console"
                ));
                false
            }
            // In etcd, `--logger zap` selects JSON lines.
            None => flags.logger.as_deref() == Some("zap"),
        };

        let config = flags.log_rotation_config_json.as_deref().unwrap_or("{}");
        let rotation = flags
            .enable_log_rotation
            .then(|| Rotation::parse(config, warnings));

        let mut log = LogOutputs {
            is_json,
            to_stderr: false,
            to_stdout: false,
            files: Vec::new(),
        };
        for output in &flags.log_outputs {
            match output.trim() {
                // systemd passes standard error on to the journal.
                "" | "default" | "stderr" | "systemd/journal" => log.to_stderr = true,
                "stdout" => log.to_stdout = true,
                path => match LogFile::open(Path::new(path), rotation) {
                    Ok(file) => log.files.push(file),
                    Err(error) => {
                        warnings.push(format!(
                            "--log-outputs {path}: logging to standard error instead: {error}"
                        ));
                        log.to_stderr = true;
                    }
                },
            }
        }
        log.to_stderr |= flags.log_outputs.is_empty();
        log
    }

    fn is_plain_stderr(&self) -> bool {
        !self.is_json && self.to_stderr && !self.to_stdout && self.files.is_empty()
    }

    /// Whether all outputs are terminals, so that lines may contain color codes.
    fn are_all_terminals(&self) -> bool {
        self.files.is_empty()
            && (!self.to_stderr || io::stderr().is_terminal())
            && (!self.to_stdout || io::stdout().is_terminal())
    }

    /// Writes a line. An output that fails, for example because the disk is full, loses it.
    fn write(&self, line: &[u8]) {
        if self.to_stderr {
            let _ = io::stderr().write_all(line);
        }
        if self.to_stdout {
            let _ = io::stdout().write_all(line);
        }
        for file in &self.files {
            let _ = file.append(line);
        }
    }
}

/// Adds lines to the queue, and waits for each up to the given timeout.
struct QueueWriter {
    queue: &'static LineQueue,
    timeout: Duration,
}

impl MakeWriter<'_> for QueueWriter {
    type Writer = QueueWriter;

    fn make_writer(&self) -> QueueWriter {
        QueueWriter {
            queue: self.queue,
            timeout: self.timeout,
        }
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> QueueWriter {
        let mut writer = self.make_writer();
        if *event.level() == Level::ERROR {
            writer.timeout = ERROR_WRITE_TIMEOUT;
        }
        writer
    }
}

impl Write for QueueWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.push(line, self.timeout);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

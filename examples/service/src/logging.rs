//! The log: text for people, or JSON lines for programs that collect the logs of all services.

use std::fmt;
use std::io;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use chrono::{SecondsFormat, Utc};
use kv_process::{errln, event_fields, plain};
use serde::Serialize;
use serde_json::{Map, Value};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, format::Writer};
use tracing_subscriber::{layer::SubscriberExt, registry::LookupSpan, util::SubscriberInitExt};

use crate::RequestId;

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Flags for the log.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub struct LogArgs {
    /// Format of the log on standard error
    #[arg(
        long,
        global = true,
        env = "LOG_FORMAT",
        value_name = "FORMAT",
        value_enum,
        ignore_case = true,
        default_value = "text"
    )]
    log_format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// For people
    Text,
    /// One object per line, and a line for each request
    Json,
}

impl LogArgs {
    /// Initializes logging in the chosen format. JSON lines name the host, so that the logs of all
    /// instances can be merged.
    pub fn start(&self, host: &str) {
        if self.log_format == Format::Text {
            return log();
        }

        IS_JSON.store(true, Relaxed);
        let host = host.to_owned();
        let json_layer = tracing_subscriber::fmt::layer()
            .with_writer(io::stderr)
            .log_internal_errors(false)
            .event_format(JsonLines { host });

        let filter = kv_process::log_filter_of_env(LevelFilter::INFO);
        tracing_subscriber::registry()
            .with(json_layer)
            .with(filter)
            .init();
    }

    /// Call this last in `main`: it exports the buffered trace spans, reports an error in the
    /// chosen format, and returns the exit code.
    pub fn finish(&self, outcome: anyhow::Result<()>) -> ExitCode {
        quorate_trace::shutdown();

        let Err(error) = outcome else {
            return ExitCode::SUCCESS;
        };
        match self.log_format {
            Format::Text => errln!("Error: {error:?}"),
            Format::Json => tracing::error!("{error:#}"),
        }
        ExitCode::FAILURE
    }
}

/// Initializes text logging to standard error, at the level INFO unless `RUST_LOG` overrides it.
pub fn log() {
    kv_process::log(kv_process::log_filter_of_env(LevelFilter::INFO));
}

/// Whether to log each request. Text logs omit requests, which would drown out other messages.
pub(crate) fn should_log_requests() -> bool {
    IS_JSON.load(Relaxed)
}

struct JsonLines {
    host: String,
}

/// The field names match those in the JSON logs of the nodes and the balancer.
#[derive(Serialize)]
struct LogLine<'a> {
    ts: String,
    level: String,
    host: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<RequestId>,
    msg: Option<Value>,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl<S, N> FormatEvent<S, N> for JsonLines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = Map::new();
        for (name, value) in event_fields::<Value>(event) {
            fields.insert(name.to_owned(), value);
        }

        // Rename the event's fields that would collide with those of `LogLine`.
        for name in ["ts", "level", "host", "request_id", "msg"] {
            if let Some(value) = fields.remove(name) {
                fields.insert(format!("event_{name}"), value);
            }
        }

        let use_z_suffix = true;
        let line = LogLine {
            ts: Utc::now().to_rfc3339_opts(SecondsFormat::Micros, use_z_suffix),
            level: event.metadata().level().as_str().to_lowercase(),
            host: &self.host,
            request_id: RequestId::current(),
            msg: fields.remove("message"),
            fields,
        };
        let json = serde_json::to_string(&line).map_err(|_| fmt::Error)?;
        // `plain::escape_json_controls` escapes the control characters that JSON allows in strings.
        writeln!(out, "{}", plain::escape_json_controls(&json))
    }
}

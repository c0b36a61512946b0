//! Log lines as JSON objects with etcd's fields: `level`, `ts`, `caller` and `msg`, followed by
//! those of the event.

use std::fmt;

use jiff::Timestamp;
use kv_process::event_fields;
use serde_json::Value;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::{
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    registry::LookupSpan,
};

pub(super) struct JsonFormat;

impl<S, N> FormatEvent<S, N> for JsonFormat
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
        let metadata = event.metadata();
        let mut fields = EventFields {
            message: "".into(),
            file: metadata.file().into(),
            line: metadata.line().into(),
            extra: Vec::new(),
        };
        for (name, value) in event_fields::<Value>(event) {
            fields.add(name, value);
        }

        let level = match *metadata.level() {
            Level::ERROR => "error",
            Level::WARN => "warn",
            Level::INFO => "info",
            _ => "debug",
        };
        let ts = Timestamp::now();
        let caller = Value::from(fields.caller());
        let msg = &fields.message;

        write!(
            out,
            r#"{{"level":"{level}","ts":"{ts:.6}","caller":{caller},"msg":{msg}"#
        )?;
        for (name, value) in &fields.extra {
            write!(out, ",{}:{value}", Value::from(*name))?;
        }
        writeln!(out, "}}")
    }
}

/// The fields of an event.
struct EventFields {
    message: Value,
    file: Value,
    line: Value,
    extra: Vec<(&'static str, Value)>,
}

impl EventFields {
    fn add(&mut self, name: &'static str, value: Value) {
        match name {
            "message" => self.message = value,
            // Events of libraries that use the crate `log` have their origin in fields.
            "log.file" => self.file = value,
            "log.line" => self.line = value,
            "log.target" | "log.module_path" => {}
            name => self.extra.push((name, value)),
        }
    }

    /// The last two components of the source path and the line, such as `logging/json.rs:42`, as in
    /// etcd.
    fn caller(&self) -> String {
        let path = self.file.as_str().unwrap_or_default();
        let start = path
            .rmatch_indices('/')
            .nth(1)
            .map_or(0, |(slash, _)| slash + 1);
        format!("{}:{}", &path[start..], self.line)
    }
}

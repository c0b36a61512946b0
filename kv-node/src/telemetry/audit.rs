//! The audit log: a line of JSON for each audited request. `api::request::accounting` decides which
//! requests are audited.
//!
//! The audit log is not replicated. A separate thread writes it (`kv_process::line_log`), so a slow
//! disk drops lines instead of delaying requests.

use std::{
    io,
    net::IpAddr,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_process::{line_log::LineLog, time};
use kv_proto::rewrite::Data;
use serde::Serialize;

use super::catalog;

/// Keys and names are truncated to this many bytes.
const TEXT_BYTES_MAX: usize = 1 << 10;
/// Initial buffer size, which suffices for most lines.
const LINE_CAPACITY_BYTES: usize = 256;

/// Sets initial values, so that `/metrics` shows these series before their first event.
pub(crate) fn register_metrics() {
    catalog::AUDIT_DROPPED_LINES.handle().increment(0);
}

/// `--audit-log` and `--audit-reads`.
#[derive(Debug, Clone)]
pub struct AuditOptions {
    pub(crate) path: PathBuf,
    pub(crate) logs_reads: bool,
}

impl AuditOptions {
    /// Opens the log.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub(crate) fn open(&self) -> io::Result<AuditLog> {
        let dropped = Arc::new(AtomicU64::new(0));
        let drop_counter = dropped.clone();
        let lines = LineLog::open(&self.path, "audit log", move |dropped_count| {
            drop_counter.fetch_add(dropped_count, Ordering::Relaxed);
            catalog::AUDIT_DROPPED_LINES
                .handle()
                .increment(dropped_count);
        })?;

        Ok(AuditLog {
            lines: Arc::new(lines),
            dropped,
            logs_reads: self.logs_reads,
        })
    }
}

/// An open audit log. Clones share it.
#[derive(Clone)]
pub(crate) struct AuditLog {
    lines: Arc<LineLog>,
    /// Lines lost since the start.
    dropped: Arc<AtomicU64>,
    logs_reads: bool,
}

/// The fields of an audit record. None of them can hold a value, a password or a token.
#[derive(Default, Serialize)]
pub(crate) struct AuditRecord<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<IpAddr>,
    /// The proxy through which the request arrived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) through: Option<IpAddr>,
    pub(crate) action: &'a str,
    #[serde(flatten)]
    pub(crate) keys: Option<AuditKeys>,
    /// The first writes of a transaction.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) operations: Vec<AuditOperation>,
    /// The number of further writes, which are not in `operations`.
    #[serde(skip_serializing_if = "is_zero")]
    pub(crate) more: u64,
    /// What was changed, in words, if it is not a key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) detail: Option<String>,
    /// `ok`, `refused`, `unknown`, or `allowed` for a call whose result is not logged.
    pub(crate) outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) error: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) revision: Option<i64>,
    /// The number of deleted keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) deleted: Option<i64>,
}

/// A key or a range of keys.
#[derive(Serialize)]
pub(crate) struct AuditKeys {
    key: Data,
    #[serde(skip_serializing_if = "Option::is_none")]
    range_end: Option<Data>,
}

impl AuditKeys {
    pub(crate) fn new(key: &[u8], range_end: &[u8]) -> AuditKeys {
        let to_truncated_data = |bytes: &[u8]| {
            Data(Bytes::copy_from_slice(
                &bytes[..bytes.len().min(TEXT_BYTES_MAX)],
            ))
        };
        AuditKeys {
            key: to_truncated_data(key),
            range_end: (!range_end.is_empty()).then(|| to_truncated_data(range_end)),
        }
    }

    /// Extends `bounds` to a range that also contains these keys. `None` is the empty range.
    pub(crate) fn extend_to_cover(bounds: &mut Option<AuditKeys>, key: &[u8], range_end: &[u8]) {
        let start = &key[..key.len().min(TEXT_BYTES_MAX)];
        let last = key.max(range_end);
        // As in etcd, the range end `\0` means that there is no upper bound. Otherwise the range
        // ends after all keys with the prefix `last`, so that it still covers a key that is
        // truncated.
        let end = match range_end {
            [0] => Bytes::from_static(&[0]),
            _ => kv_core::prefix_end(&last[..last.len().min(TEXT_BYTES_MAX)]),
        };

        let bounds = bounds.get_or_insert_with(|| AuditKeys::new(start, &end));
        if start < bounds.key.0 {
            bounds.key = Data(Bytes::copy_from_slice(start));
        }
        let is_unbounded = |range_end: &[u8]| range_end == [0];
        let extends_end = bounds.range_end.as_ref().is_none_or(|current_end| {
            !is_unbounded(&current_end.0[..]) && (is_unbounded(&end[..]) || end > current_end.0)
        });
        if extends_end {
            bounds.range_end = Some(Data(end));
        }
    }
}

/// An operation of a transaction.
#[derive(Serialize)]
pub(crate) struct AuditOperation {
    pub(crate) action: &'static str,
    #[serde(flatten)]
    pub(crate) keys: AuditKeys,
}

#[derive(Serialize)]
struct TimestampedRecord<'a> {
    time: String,
    #[serde(flatten)]
    line: AuditRecord<'a>,
    /// The number of lines lost so far. It is cumulative, so that losing this line does not matter.
    #[serde(skip_serializing_if = "is_zero")]
    dropped: u64,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// Truncates text from a client to at most `TEXT_BYTES_MAX` bytes, at a character boundary.
pub(crate) fn truncate_text(text: &str) -> &str {
    let end = (0..=text.len().min(TEXT_BYTES_MAX)).rfind(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or(0)]
}

impl AuditLog {
    /// Whether reads are logged, even if they succeed.
    pub(crate) fn should_log_reads(&self) -> bool {
        self.logs_reads
    }

    /// Adds a line. Never waits for the disk.
    pub(crate) fn log(&self, unix_ms: u64, mut line: AuditRecord<'_>) {
        line.user = line.user.map(truncate_text);
        if let Some(detail) = &mut line.detail {
            detail.truncate(truncate_text(detail).len());
        }

        let record = TimestampedRecord {
            time: time::utc(unix_ms),
            line,
            dropped: self.dropped.load(Ordering::Relaxed),
        };
        let mut bytes = Vec::with_capacity(LINE_CAPACITY_BYTES);
        serde_json::to_writer(&mut bytes, &record).expect("a line has only texts and numbers");
        bytes.push(b'\n');
        self.lines.push(&bytes);
    }
}

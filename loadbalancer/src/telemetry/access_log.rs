//! The access log: one line per request, written when its response has ended.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use http::header::{HeaderName, REFERER, USER_AGENT};
use http::{HeaderMap, Method, Request, Response};
use http_body::{Body, Frame, SizeHint};
use jiff::Timestamp;
use kv_process::line_log::LineLog;

/// The status of a request whose client disconnected before the response began, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Format of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// The combined format of Apache and nginx, followed by seconds, backend, retries and request
    /// id
    Combined,
    /// One JSON object
    Json,
}

/// The last backend that got the request, and the number of failed attempts before it. Stored in
/// the extensions of the response, even if all attempts failed and the balancer generated it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LastAttempt {
    /// The backend.
    pub backend: SocketAddr,
    /// Attempts after the first one.
    pub retries: u32,
}

/// An access log.
#[derive(Debug)]
pub struct AccessLog {
    format: Format,
    lines: LineLog,
}

impl AccessLog {
    /// Appends to a file, or to standard output if that is `-`.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(path: &Path, format: Format) -> io::Result<AccessLog> {
        let ignore_lost_lines = |_count: u64| {};
        let lines = LineLog::open(path, "access log", ignore_lost_lines)?;
        Ok(AccessLog { format, lines })
    }

    fn log(&self, entry: &LogLine) {
        let line = match self.format {
            Format::Combined => entry.to_combined(),
            Format::Json => entry.to_json(),
        };
        self.lines.push(line.as_bytes());
    }
}

// Release 0.1.1 implements `Drop`, and programs can depend on that.
impl Drop for AccessLog {
    /// Does nothing: the `LineLog` writes its queued lines when it is dropped.
    fn drop(&mut self) {}
}

/// A request in progress. Its line is written when this is dropped.
#[derive(Debug)]
pub(crate) struct PendingLine {
    log: Arc<AccessLog>,
    started: Instant,
    entry: LogLine,
}

#[derive(Debug, serde::Serialize)]
struct LogLine {
    #[serde(serialize_with = "kv_process::time::serialize")]
    time: Timestamp,
    client: IpAddr,
    method: String,
    path: String,
    protocol: String,
    status: u16,
    /// Bytes of the response body that were sent.
    bytes: u64,
    duration_ms: f64,
    backend: Option<SocketAddr>,
    retries: u32,
    request_id: String,
    referer: Option<String>,
    user_agent: Option<String>,
    /// Whether the whole response was sent.
    complete: bool,
}

impl PendingLine {
    /// Records a request.
    #[must_use]
    pub(crate) fn new<B>(
        log: Arc<AccessLog>,
        request: &Request<B>,
        client: IpAddr,
        request_id: &str,
    ) -> PendingLine {
        let target = request.uri().path_and_query();
        let entry = LogLine {
            time: Timestamp::now(),
            client: client.to_canonical(),
            method: request.method().to_string(),
            path: target.map_or("/", |target| target.as_str()).to_owned(),
            protocol: format!("{:?}", request.version()),
            // Replaced by the actual status once there is a response.
            status: CLIENT_CLOSED_REQUEST,
            bytes: 0,
            duration_ms: 0.0,
            backend: None,
            retries: 0,
            request_id: request_id.to_owned(),
            referer: header_text(request.headers(), &REFERER),
            user_agent: header_text(request.headers(), &USER_AGENT),
            complete: false,
        };

        PendingLine {
            log,
            started: Instant::now(),
            entry,
        }
    }

    /// Records the status of the response, and returns the response with a body that is logged when
    /// it ends.
    pub(crate) fn wrap_response<B: Body>(
        mut self: Box<PendingLine>,
        response: Response<B>,
    ) -> Response<LoggedBody<B>> {
        self.entry.status = response.status().as_u16();
        // An empty body, or one in response to HEAD, is never polled, so it is complete already.
        self.entry.complete =
            self.entry.method == Method::HEAD.as_str() || response.body().is_end_stream();
        if let Some(last_attempt) = response.extensions().get::<LastAttempt>() {
            self.entry.backend = Some(last_attempt.backend);
            self.entry.retries = last_attempt.retries;
        }

        response.map(|body| LoggedBody {
            body,
            pending_line: Some(self),
        })
    }
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        self.entry.duration_ms = self.started.elapsed().as_micros() as f64 / 1000.0;
        self.log.log(&self.entry);
    }
}

fn header_text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let value = headers.get(name)?;
    Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
}

impl LogLine {
    fn to_json(&self) -> String {
        let mut line = serde_json::to_string(self).unwrap_or_default();
        line.push('\n');
        line
    }

    fn to_combined(&self) -> String {
        let escape_or_dash = |text: &Option<String>| text.as_deref().map_or("-".to_owned(), escape);
        let backend = self
            .backend
            .map_or("-".to_owned(), |backend| backend.to_string());

        format!(
            "{} - - [{}] \"{} {} {}\" {} {} \"{}\" \"{}\" {:.3} {backend} {} {}\n",
            self.client,
            self.time.strftime("%d/%b/%Y:%H:%M:%S %z"),
            self.method,
            escape(&self.path),
            self.protocol,
            self.status,
            self.bytes,
            escape_or_dash(&self.referer),
            escape_or_dash(&self.user_agent),
            self.duration_ms / 1000.0,
            self.retries,
            self.request_id,
        )
    }
}

/// Escapes text from clients like nginx, so that it cannot end a field or a line.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            // Quotes, backslashes, control characters and non-ASCII bytes.
            b'"' | b'\\' | 0..=31 | 127.. => out.push_str(&format!("\\x{byte:02X}")),
            _ => out.push(char::from(byte)),
        }
    }
    out
}

/// A response body. When it ends, its request is logged.
#[derive(Debug)]
pub(crate) struct LoggedBody<B> {
    body: B,
    /// `None` if there is no log.
    pending_line: Option<Box<PendingLine>>,
}

impl<B> LoggedBody<B> {
    /// A body whose request is not logged.
    pub(crate) fn passthrough(body: B) -> LoggedBody<B> {
        LoggedBody {
            body,
            pending_line: None,
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for LoggedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = Pin::new(&mut this.body).poll_frame(context);

        if let (Poll::Ready(frame), Some(line)) = (&frame, &mut this.pending_line) {
            let data = frame
                .as_ref()
                .and_then(|frame| frame.as_ref().ok()?.data_ref());
            line.entry.bytes += data.map_or(0, |data| data.len() as u64);
            line.entry.complete = frame.is_none() || this.body.is_end_stream();
        }

        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn combined_format_has_all_fields_and_escapes_client_text() {
        let entry = LogLine {
            time: Timestamp::constant(971_211_336, 0),
            client: IpAddr::from([127, 0, 0, 1]),
            method: "GET".into(),
            path: "/a".into(),
            protocol: "HTTP/1.1".into(),
            status: 200,
            bytes: 2326,
            duration_ms: 12.3,
            backend: Some(([10, 0, 0, 7], 3000).into()),
            retries: 1,
            request_id: "4bf9".into(),
            referer: None,
            user_agent: Some("A \"quoted\"\nname: \u{e9}".into()),
            complete: true,
        };

        assert_eq!(
            entry.to_combined(),
            "127.0.0.1 - - [10/Oct/2000:20:55:36 +0000] \"GET /a HTTP/1.1\" 200 2326 \"-\" \
             \"A \\x22quoted\\x22\\x0Aname: \\xC3\\xA9\" 0.012 10.0.0.7:3000 1 4bf9\n"
        );
    }
}

//! The access log: one line per request, written when its response has ended.
//!
//! A dedicated thread writes the lines, so requests never wait for the disk. If it cannot keep up, lines are
//! dropped, and a warning reports their number.

use std::fs::File;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::task::{Context, Poll};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use http::header::{HeaderName, REFERER, USER_AGENT};
use http::{HeaderMap, Method, Request, Response};
use http_body::{Body, Frame, SizeHint};

/// Maximum number of lines waiting to be written.
const LINES_MAX: usize = 10_000;
/// Maximum size of these lines. They contain client headers, which can be megabytes long.
const WAITING_BYTES_MAX: usize = 32 << 20;
/// Waiting lines are combined into one write until it has this many bytes.
const BATCH_BYTES_MAX: usize = 64 << 10;
/// Interval between checks whether the file has been moved away.
const ROTATION_INTERVAL: Duration = Duration::from_secs(1);

/// The status of a request whose client disconnected before the response began, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Format of a line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// The combined format of Apache and nginx, followed by seconds, backend, retries and request id
    Combined,
    /// One JSON object
    Json,
}

/// The last backend that got the request, and the number of failed attempts before it. Stored in the extensions of a
/// response, which is the balancer's own if that backend failed as well.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Served {
    /// The backend.
    pub backend: SocketAddr,
    /// Attempts after the first one.
    pub retries: u32,
}

/// An access log.
#[derive(Debug)]
pub struct AccessLog {
    format: Format,
    /// `None` once it is being dropped.
    lines: Option<SyncSender<String>>,
    backlog: Arc<Backlog>,
    writer: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Backlog {
    /// Size of the lines that are waiting to be written.
    bytes: AtomicUsize,
    /// Lines dropped since the last warning.
    dropped: AtomicU64,
}

impl AccessLog {
    /// Appends to a file, or to standard output if that is `-`.
    ///
    /// # Errors
    /// If the file cannot be opened.
    pub fn open(path: &Path, format: Format) -> io::Result<AccessLog> {
        let output = Output::open(path)?;
        let (lines, waiting) = sync_channel(LINES_MAX);
        let backlog = Arc::<Backlog>::default();
        let shared = Arc::clone(&backlog);
        let writer = std::thread::Builder::new()
            .name("access-log".into())
            .spawn(move || write(output, &waiting, &shared))?;
        Ok(AccessLog {
            format,
            lines: Some(lines),
            backlog,
            writer: Some(writer),
        })
    }

    fn log(&self, entry: &LogLine) {
        let line = match self.format {
            Format::Combined => entry.combined(),
            Format::Json => entry.json(),
        };
        let Some(lines) = &self.lines else { return };
        let size = line.len();
        let has_room = self.backlog.bytes.fetch_add(size, Relaxed) < WAITING_BYTES_MAX;
        if !has_room || lines.try_send(line).is_err() {
            self.backlog.bytes.fetch_sub(size, Relaxed);
            self.backlog.dropped.fetch_add(1, Relaxed);
        }
    }
}

impl Drop for AccessLog {
    /// Writes the waiting lines.
    fn drop(&mut self) {
        self.lines = None;
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, the panic hook has reported it.
            let _ = writer.join();
        }
    }
}

fn write(mut output: Output, waiting: &Receiver<String>, backlog: &Backlog) {
    let mut is_failing = false;
    while let Ok(mut batch) = waiting.recv() {
        while batch.len() < BATCH_BYTES_MAX
            && let Ok(line) = waiting.try_recv()
        {
            batch.push_str(&line);
        }
        match output.write(batch.as_bytes()) {
            Ok(()) => is_failing = false,
            Err(error) if !is_failing => {
                is_failing = true;
                tracing::warn!(%error, "cannot write the access log");
            }
            Err(_) => {}
        }
        backlog.bytes.fetch_sub(batch.len(), Relaxed);
        let lines = backlog.dropped.swap(0, Relaxed);
        if lines > 0 {
            tracing::warn!(lines, "lines dropped from the access log: writing it is too slow");
        }
    }
}

enum Output {
    Stdout,
    File {
        path: PathBuf,
        file: File,
        looked: Instant,
    },
}

impl Output {
    fn open(path: &Path) -> io::Result<Output> {
        if path.as_os_str() == "-" {
            return Ok(Output::Stdout);
        }
        Ok(Output::File {
            path: path.to_owned(),
            file: append_to(path)?,
            looked: Instant::now(),
        })
    }

    fn write(&mut self, lines: &[u8]) -> io::Result<()> {
        match self {
            Output::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(lines)?;
                stdout.flush()
            }
            Output::File { path, file, looked } => {
                if looked.elapsed() >= ROTATION_INTERVAL {
                    *looked = Instant::now();
                    if has_moved(path, file)? {
                        *file = append_to(path)?;
                    }
                }
                file.write_all(lines)
            }
        }
    }
}

fn append_to(path: &Path) -> io::Result<File> {
    File::options().append(true).create(true).open(path)
}

/// Whether the path now refers to another file or to none, as after a rotation.
fn has_moved(path: &Path, file: &File) -> io::Result<bool> {
    let own = file.metadata()?;
    Ok(match std::fs::metadata(path) {
        Ok(found) => (found.dev(), found.ino()) != (own.dev(), own.ino()),
        Err(_) => true,
    })
}

/// A request in progress. Its line is written when this is dropped.
#[derive(Debug)]
pub(crate) struct Begun {
    log: Arc<AccessLog>,
    started: Instant,
    entry: LogLine,
}

#[derive(Debug, serde::Serialize)]
struct LogLine {
    time: DateTime<Utc>,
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

impl Begun {
    /// Records a request.
    #[must_use]
    pub(crate) fn new<B>(
        log: Arc<AccessLog>,
        request: &Request<B>,
        client: IpAddr,
        request_id: &str,
    ) -> Begun {
        let target = request.uri().path_and_query();
        let entry = LogLine {
            time: Utc::now(),
            client: client.to_canonical(),
            method: request.method().to_string(),
            path: target.map_or("/", |target| target.as_str()).to_owned(),
            protocol: format!("{:?}", request.version()),
            status: CLIENT_CLOSED_REQUEST,
            bytes: 0,
            duration_ms: 0.0,
            backend: None,
            retries: 0,
            request_id: request_id.to_owned(),
            referer: text(request.headers(), &REFERER),
            user_agent: text(request.headers(), &USER_AGENT),
            complete: false,
        };
        Begun {
            log,
            started: Instant::now(),
            entry,
        }
    }

    /// Records the status of the response, and returns the response with a body that is logged when it ends.
    pub(crate) fn answered<B: Body>(mut self: Box<Begun>, response: Response<B>) -> Response<Logged<B>> {
        self.entry.status = response.status().as_u16();
        // The body of such a response is never polled.
        self.entry.complete = self.entry.method == Method::HEAD.as_str() || response.body().is_end_stream();
        if let Some(served) = response.extensions().get::<Served>() {
            self.entry.backend = Some(served.backend);
            self.entry.retries = served.retries;
        }
        response.map(|body| Logged {
            body,
            begun: Some(self),
        })
    }
}

impl Drop for Begun {
    fn drop(&mut self) {
        self.entry.duration_ms = self.started.elapsed().as_micros() as f64 / 1000.0;
        self.log.log(&self.entry);
    }
}

fn text(headers: &HeaderMap, name: &HeaderName) -> Option<String> {
    let value = headers.get(name)?;
    Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
}

impl LogLine {
    fn json(&self) -> String {
        let mut line = serde_json::to_string(self).unwrap_or_default();
        line.push('\n');
        line
    }

    fn combined(&self) -> String {
        let text = |text: &Option<String>| text.as_deref().map_or("-".to_owned(), escaped);
        let backend = self.backend.map_or("-".to_owned(), |backend| backend.to_string());
        format!(
            "{} - - [{}] \"{} {} {}\" {} {} \"{}\" \"{}\" {:.3} {backend} {} {}\n",
            self.client,
            self.time.format("%d/%b/%Y:%H:%M:%S %z"),
            self.method,
            escaped(&self.path),
            self.protocol,
            self.status,
            self.bytes,
            text(&self.referer),
            text(&self.user_agent),
            self.duration_ms / 1000.0,
            self.retries,
            self.request_id,
        )
    }
}

/// Escapes text from clients like nginx, so that it cannot end a field or a line.
fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'"' | b'\\' | 0..=31 | 127.. => out.push_str(&format!("\\x{byte:02X}")),
            _ => out.push(char::from(byte)),
        }
    }
    out
}

/// A response body. When it ends, its request is logged.
#[derive(Debug)]
pub(crate) struct Logged<B> {
    body: B,
    /// `None` if there is no log.
    begun: Option<Box<Begun>>,
}

impl<B> Logged<B> {
    /// A body whose request is not logged.
    pub(crate) fn not(body: B) -> Logged<B> {
        Logged { body, begun: None }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for Logged<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let frame = Pin::new(&mut this.body).poll_frame(context);
        if let (Poll::Ready(frame), Some(begun)) = (&frame, &mut this.begun) {
            let data = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref());
            begun.entry.bytes += data.map_or(0, |data| data.len() as u64);
            begun.entry.complete = frame.is_none() || this.body.is_end_stream();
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
    fn a_line_in_the_combined_format() {
        let entry = LogLine {
            time: DateTime::from_timestamp(971_211_336, 0).unwrap(),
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
            entry.combined(),
            "127.0.0.1 - - [10/Oct/2000:20:55:36 +0000] \"GET /a HTTP/1.1\" 200 2326 \"-\" \
             \"A \\x22quoted\\x22\\x0Aname: \\xC3\\xA9\" 0.012 10.0.0.7:3000 1 4bf9\n"
        );
    }
}

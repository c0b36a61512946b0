//! Sends spans to a collector, as JSON over HTTP (<https://opentelemetry.io/docs/specs/otlp/#otlphttp>).
//!
//! OpenTelemetry's own crates do the same, but would make the first build of Quorate longer.

use std::env;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use http::header::CONTENT_TYPE;
use http::{Request, Uri};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use kv_tls::{Allowed, Alpn, ClientFiles, ClientTls, Connector, Flags, secrets::hide_in_url};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::span::Record;

/// Spans that wait to be sent. Further ones are dropped: a request must not wait for the collector.
const QUEUE_MAX: usize = 4096;
/// Spans in one request to the collector.
const BATCH_MAX: usize = 512;
/// Time between two requests to the collector, unless there are more spans than fit into one.
const INTERVAL: Duration = Duration::from_secs(1);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

/// Spans that were dropped because the queue was full.
static DROPPED: AtomicU64 = AtomicU64::new(0);
static QUEUE: OnceLock<mpsc::Sender<Record>> = OnceLock::new();

/// Why spans cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    /// The endpoint is not a URL.
    #[error("{0:?} is not a URL such as http://127.0.0.1:4318/v1/traces")]
    Url(String),
    /// Certificates cannot be loaded.
    #[error(transparent)]
    Tls(#[from] kv_tls::TlsError),
}

pub(crate) fn is_enabled() -> bool {
    QUEUE.get().is_some()
}

pub(crate) fn send(record: Record) {
    if let Some(queue) = QUEUE.get()
        && queue.try_send(record).is_err()
    {
        DROPPED.fetch_add(1, Relaxed);
    }
}

/// Exports spans if OpenTelemetry's variables name a collector: `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT`, or `OTEL_EXPORTER_OTLP_ENDPOINT` without the
/// path. `OTEL_SERVICE_NAME` replaces the name of the service. Must be called inside a tokio runtime.
///
/// # Errors
/// See [`ExportError`].
pub fn export_from_env(service: &str) -> Result<(), ExportError> {
    let variable = |name| env::var(name).ok().filter(|value| !value.is_empty());
    let base = || {
        let base = variable("OTEL_EXPORTER_OTLP_ENDPOINT")?;
        Some(format!("{}/v1/traces", base.trim_end_matches('/')))
    };
    match variable("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT").or_else(base) {
        Some(url) => export(
            &url,
            &variable("OTEL_SERVICE_NAME").unwrap_or_else(|| service.to_owned()),
        ),
        None => Ok(()),
    }
}

/// Exports spans to the collector at this URL, from now on. Further calls have no effect.
///
/// # Errors
/// See [`ExportError`].
pub fn export(url: &str, service: &str) -> Result<(), ExportError> {
    let is_web = |uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https"));
    let uri = url.parse().ok().filter(is_web);
    let uri = uri.ok_or_else(|| ExportError::Url(hide_in_url(url)))?;
    let tls = (uri.scheme_str() == Some("https")).then(system_tls).transpose()?;
    let (queue, spans) = mpsc::channel(QUEUE_MAX);
    if QUEUE.set(queue).is_ok() {
        tracing::info!(url = hide_in_url(url), service, "exporting traces");
        tokio::spawn(run(uri, tls, service.to_owned(), spans));
    }
    Ok(())
}

fn system_tls() -> Result<ClientTls, kv_tls::TlsError> {
    ClientTls::load(ClientFiles {
        ca: None,
        allowed: Allowed::default(),
        cert: None,
        key: None,
        insecure_skip_verify: false,
        flags: Flags {
            cert: "",
            key: "",
            ca: "",
            client_auth: "",
        },
    })
}

async fn run(uri: Uri, tls: Option<ClientTls>, service: String, mut spans: mpsc::Receiver<Record>) {
    let connector = Connector {
        tls,
        alpn: Alpn::Http1,
        server_name: None,
    };
    let client = Client::builder(TokioExecutor::new()).build::<_, Full<bytes::Bytes>>(connector);
    let mut batch = Vec::new();
    let mut is_reported = false;
    while spans.recv_many(&mut batch, BATCH_MAX).await > 0 {
        let is_full = batch.len() == BATCH_MAX;
        let body = document(&service, &batch).to_string();
        batch.clear();
        let request = Request::post(uri.clone())
            .header(CONTENT_TYPE, "application/json")
            .body(Full::from(body));
        let Ok(request) = request else { return };
        let problem = match timeout(SEND_TIMEOUT, client.request(request)).await {
            Ok(Ok(response)) if response.status().is_success() => None,
            Ok(Ok(response)) => Some(response.status().to_string()),
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some("no response".to_owned()),
        };
        match &problem {
            Some(problem) if !is_reported => {
                tracing::warn!(uri = %hide_in_url(&uri.to_string()), problem, "cannot export traces")
            }
            _ => {}
        }
        is_reported = problem.is_some();
        let dropped = DROPPED.swap(0, Relaxed);
        if dropped > 0 {
            tracing::warn!(dropped, "dropping spans: the collector cannot keep up");
        }
        if !is_full || is_reported {
            sleep(INTERVAL).await;
        }
    }
}

fn document(service: &str, spans: &[Record]) -> Value {
    let attribute = |name: &str, value: &str| json!({"key": name, "value": {"stringValue": value}});
    let span = |span: &Record| {
        let attributes = span.attributes.iter().map(|(name, value)| attribute(name, value));
        json!({
            "traceId": span.context.trace_id(),
            "spanId": format!("{:016x}", span.context.span),
            "parentSpanId": span.parent.map(|parent| format!("{parent:016x}")).unwrap_or_default(),
            "name": span.name,
            // A server.
            "kind": 2,
            "startTimeUnixNano": nanoseconds(span.started),
            "endTimeUnixNano": nanoseconds(span.ended),
            "attributes": attributes.collect::<Vec<_>>(),
            "status": {"code": if span.is_error { 2 } else { 0 }},
        })
    };
    json!({"resourceSpans": [{
        "resource": {"attributes": [attribute("service.name", service)]},
        "scopeSpans": [{
            "scope": {"name": "quorate", "version": env!("CARGO_PKG_VERSION")},
            "spans": spans.iter().map(span).collect::<Vec<_>>(),
        }],
    }]})
}

/// As text, because JSON numbers are not exact enough.
fn nanoseconds(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    since.as_nanos().to_string()
}

//! Runs OpenTelemetry's exporter over `kv_tls`, the TLS connector that all programs use.
//!
//! The exporter adds the headers from the `OTEL_…` environment variables verbatim, after any that
//! it is given. So the normalized ones in `CollectorSettings` replace them just before sending.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, USER_AGENT};
use kv_tls::{Alpn, ClientTls, Connector};
use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    Compression, ExporterBuildError, Protocol, SpanExporter, WithExportConfig, WithHttpConfig,
    WithTonicConfig,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkError;
use opentelemetry_sdk::trace::{SpanData, SpanExporter as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tonic::metadata::MetadataMap;
use tonic::transport::Endpoint;

use super::settings::CollectorSettings;

/// Why the last HTTP request got no response. The exporter only reports that there was none.
type LastHttpError = Arc<Mutex<Option<String>>>;

#[derive(Debug)]
pub(super) struct OtlpExporter {
    otlp: SpanExporter,
    runtime: Handle,
    timeout: Duration,
    last_http_error: LastHttpError,
}

impl OtlpExporter {
    pub(super) fn new(
        collector: &CollectorSettings,
        tls: Option<ClientTls>,
        runtime: &Handle,
    ) -> Result<OtlpExporter, ExporterBuildError> {
        // The gRPC channel spawns its background task on the current runtime.
        let _entered = runtime.enter();
        let last_http_error = LastHttpError::default();
        let connector = |alpn| Connector {
            tls,
            alpn,
            server_name: None,
        };
        let otlp = match collector.protocol {
            Protocol::Grpc => build_grpc_exporter(collector, connector(Alpn::Http2)),
            _ => build_http_exporter(collector, connector(Alpn::Http1), last_http_error.clone()),
        };

        Ok(OtlpExporter {
            otlp: otlp?,
            runtime: runtime.clone(),
            timeout: collector.timeout,
            last_http_error,
        })
    }

    pub(super) fn set_resource(&mut self, resource: &Resource) {
        self.otlp.set_resource(resource);
    }

    /// Sends the spans, and blocks until the collector confirms them. Returns a message on failure.
    pub(super) fn send(&self, spans: Vec<SpanData>) -> Result<(), String> {
        let export = async { tokio::time::timeout(self.timeout, self.otlp.export(spans)).await };
        let result = self.runtime.block_on(export);
        let last_http_error = self.last_http_error.lock().take();

        match result {
            Ok(Ok(())) => Ok(()),
            Ok(Err(OTelSdkError::InternalFailure(message))) => {
                Err(last_http_error.unwrap_or(message))
            }
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err(format!(
                "no response within {} ms",
                self.timeout.as_millis()
            )),
        }
    }
}

fn build_grpc_exporter(
    collector: &CollectorSettings,
    connector: Connector,
) -> Result<SpanExporter, ExporterBuildError> {
    let channel = Endpoint::from(collector.url.clone())
        .connect_timeout(collector.timeout)
        // A connection to a machine that has vanished would otherwise be used until TCP gives up.
        // By default, gRPC servers allow at most one ping every five minutes.
        .http2_keep_alive_interval(Duration::from_secs(300))
        .connect_with_connector_lazy(connector);

    let metadata = MetadataMap::from_headers(collector.headers.clone());
    let mut builder = SpanExporter::builder()
        .with_tonic()
        .with_channel(channel)
        .with_timeout(collector.timeout)
        .with_interceptor(move |mut request: tonic::Request<()>| {
            *request.metadata_mut() = metadata.clone();
            Ok(request)
        });
    if collector.is_compressed {
        builder = builder.with_compression(Compression::Gzip);
    }
    builder.build()
}

fn build_http_exporter(
    collector: &CollectorSettings,
    connector: Connector,
    last_http_error: LastHttpError,
) -> Result<SpanExporter, ExporterBuildError> {
    let authorization = None;
    let client = CollectorClient {
        // No timeout here: `OtlpExporter::send` enforces one that also covers retries.
        hyper: HyperClient::new(connector, Duration::MAX, authorization),
        headers: collector.headers.clone(),
        last_http_error,
    };

    let mut builder = SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_protocol(collector.protocol)
        .with_endpoint(collector.url.to_string())
        .with_timeout(collector.timeout);
    if collector.is_compressed {
        builder = builder.with_compression(Compression::Gzip);
    }
    builder.build()
}

/// The exporter's HTTP client. It replaces the exporter's headers with the configured ones, except
/// for those that describe the body and the sender, and remembers why a request failed.
#[derive(Debug)]
struct CollectorClient {
    hyper: HyperClient<Connector>,
    headers: HeaderMap,
    last_http_error: LastHttpError,
}

#[async_trait::async_trait]
impl HttpClient for CollectorClient {
    async fn send_bytes(&self, mut request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let exporter_headers = std::mem::replace(request.headers_mut(), self.headers.clone());
        for name in [CONTENT_TYPE, CONTENT_ENCODING, USER_AGENT] {
            if let Some(value) = exporter_headers.get(&name) {
                request
                    .headers_mut()
                    .entry(name)
                    .or_insert_with(|| value.clone());
            }
        }

        let response = self.hyper.send_bytes(request).await;
        *self.last_http_error.lock() = response
            .as_ref()
            .err()
            .map(|error| root_cause(error.as_ref()));
        response
    }
}

fn root_cause(error: &(dyn Error + 'static)) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

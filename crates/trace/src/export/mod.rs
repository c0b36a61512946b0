//! Sends spans to a collector, with OpenTelemetry's SDK and its exporter for OTLP.
//!
//! | module | contents |
//! | --- | --- |
//! | `variables` | reading and cleaning up the values of `OTEL_*` |
//! | `settings` | the settings that those values select |
//! | `transport` | the connection to the collector |
//! | `queue` | the queue of spans, and warnings about lost ones |
//!
//! The export runs on threads of its own, over our TLS connector. JSON is the default protocol,
//! because collectors that work with earlier releases may accept nothing else.

mod queue;
mod settings;
mod transport;
mod variables;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_tls::{ClientTls, secrets::hide_in_url};
use opentelemetry::InstrumentationScope;
use opentelemetry::trace::TracerProvider;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkError;
use opentelemetry_sdk::resource::TelemetryResourceDetector;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use tokio::runtime::{Builder, Runtime};

use queue::{ExportStatus, SpanQueue};
use settings::ExportSettings;
use variables::EnvReader;

/// How long a program that ends waits for the collector.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Holds `None` if the export could not be started.
static PIPELINE: OnceLock<Option<ExportPipeline>> = OnceLock::new();

/// The tracer, and everything that delivers its spans to the collector.
pub(crate) struct ExportPipeline {
    pub(crate) tracer: SdkTracer,
    /// The length to which the values of attributes are truncated.
    pub(crate) value_chars_max: usize,
    provider: SdkTracerProvider,
    status: Arc<ExportStatus>,
    /// Drives the connection to the collector. On the program's own runtime, the export would delay
    /// requests, and that runtime may end while spans are being sent.
    _runtime: Runtime,
}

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

/// The running export. `None` if none was requested or it could not be started.
pub(crate) fn pipeline() -> Option<&'static ExportPipeline> {
    PIPELINE.get()?.as_ref()
}

/// Exports spans if OpenTelemetry's variables ask for it: `OTEL_EXPORTER_OTLP_ENDPOINT`,
/// `OTEL_EXPORTER_OTLP_TRACES_ENDPOINT` or `OTEL_TRACES_EXPORTER=otlp`. The other variables of its
/// SDKs apply, but the default protocol is `http/json`. `service` is the default of
/// `OTEL_SERVICE_NAME`. Further calls have no effect.
///
/// # Errors
/// Never. Problems are logged as warnings, because they must not keep the program from running.
pub fn export_from_env(service: &str) -> Result<(), ExportError> {
    if let Err(error) = start_export(service, &|name| std::env::var_os(name)) {
        tracing::warn!("not exporting traces: {error}");
    }
    Ok(())
}

/// Exports spans as JSON to the collector at this URL, from now on. OpenTelemetry's variables set
/// everything but the URL, the protocol and the name of the service. Further calls have no effect.
///
/// # Errors
/// See [`ExportError`].
pub fn export(url: &str, service: &str) -> Result<(), ExportError> {
    if !url.contains("://") {
        return Err(ExportError::Url(hide_in_url(url)));
    }

    start_export(service, &|name| match name {
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT" => Some(url.into()),
        "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL" => Some("http/json".into()),
        "OTEL_SERVICE_NAME" => Some(service.into()),
        _ => std::env::var_os(name),
    })
}

/// Sends the queued spans, and ends the export. Call it when the program ends. It blocks for up to
/// two seconds, but returns immediately if the last batch has failed.
pub fn shutdown() {
    if let Some(pipeline) = pipeline()
        && !pipeline.status.is_failing()
        && let Err(OTelSdkError::InternalFailure(_)) =
            pipeline.provider.shutdown_with_timeout(SHUTDOWN_TIMEOUT)
    {
        tracing::warn!("the last spans may be lost: the collector did not respond in time");
    }
}

/// Starts the export if the environment variables request it, and `PIPELINE` is not set yet.
/// `lookup` returns the value of a variable.
fn start_export(service: &str, lookup: variables::EnvLookup<'_>) -> Result<(), ExportError> {
    let mut variables = EnvReader::new(lookup);
    let settings = ExportSettings::read(&mut variables, service);
    if !variables.warnings.is_empty() {
        // In one line, because a log may limit how often a warning repeats.
        tracing::warn!("{}", variables.warnings.join(". "));
    }
    let Some(settings) = settings? else {
        return Ok(());
    };

    let tls = settings
        .collector
        .tls
        .clone()
        .map(ClientTls::load)
        .transpose()?;
    PIPELINE.get_or_init(|| {
        let started = ExportPipeline::start(settings, tls);
        started
            .inspect_err(|error| tracing::warn!("not exporting traces: {error}"))
            .ok()
    });
    Ok(())
}

impl ExportPipeline {
    fn start(
        settings: ExportSettings,
        tls: Option<ClientTls>,
    ) -> Result<ExportPipeline, Box<dyn std::error::Error>> {
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime
            .worker_threads(1)
            .thread_name("traces")
            .enable_all()
            .build()?;
        let exporter =
            match transport::OtlpExporter::new(&settings.collector, tls, runtime.handle()) {
                Ok(exporter) => exporter,
                Err(error) => {
                    // Dropping the runtime would block, which panics inside an async task.
                    runtime.shutdown_background();
                    return Err(error.into());
                }
            };

        let url = settings.collector.redacted_url();
        let protocol = settings.collector.protocol_name();
        tracing::info!(
            url,
            protocol,
            service = settings.service,
            "exporting traces"
        );

        let resource = Resource::builder_empty()
            .with_detector(Box::new(TelemetryResourceDetector))
            .with_attributes(settings.resource)
            .with_service_name(settings.service);
        let status = Arc::new(ExportStatus::new(url));
        let provider = SdkTracerProvider::builder()
            .with_span_processor(SpanQueue::new(exporter, &settings.batches, status.clone()))
            .with_sampler(settings.sampler)
            .with_max_attributes_per_span(settings.attributes_max)
            .with_resource(resource.build())
            .build();

        let scope =
            InstrumentationScope::builder("quorate").with_version(env!("CARGO_PKG_VERSION"));
        Ok(ExportPipeline {
            tracer: provider.tracer_with_scope(scope.build()),
            value_chars_max: settings.value_chars_max,
            provider,
            status,
            _runtime: runtime,
        })
    }
}

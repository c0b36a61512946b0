//! Spans that wait for the collector. The SDK sends them in batches from a thread of its own, so a
//! request never waits for that.
//!
//! The SDK's logging is disabled, because it writes two lines for every failed batch, and quotes
//! URLs and responses that may hold secrets. This module warns instead, once for each outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use parking_lot::Mutex;

use super::settings::BatchSettings;
use super::transport::OtlpExporter;

/// An outage is over once no span has been lost for this long.
const OUTAGE_END_DELAY: Duration = Duration::from_secs(60);

/// Counts queued and lost spans, and tracks whether exporting currently fails.
#[derive(Debug)]
pub(super) struct ExportStatus {
    url: String,
    queued_spans: AtomicUsize,
    /// Spans that found the queue full, since the last batch.
    dropped_spans: AtomicUsize,
    /// Whether the last batch failed.
    is_failing: AtomicBool,
    outage: Mutex<Option<Outage>>,
}

/// A period in which spans are lost, because batches fail or the queue is full.
#[derive(Debug)]
struct Outage {
    lost_spans: usize,
    last_loss_at: Instant,
}

impl ExportStatus {
    pub(super) fn new(url: String) -> ExportStatus {
        ExportStatus {
            url,
            queued_spans: AtomicUsize::new(0),
            dropped_spans: AtomicUsize::new(0),
            is_failing: AtomicBool::new(false),
            outage: Mutex::new(None),
        }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Relaxed)
    }

    /// Records the result of sending a batch, where `error` is `None` for success. Logs the start
    /// and the end of an outage.
    fn record_batch(&self, span_count: usize, error: Option<&str>) {
        self.is_failing.store(error.is_some(), Relaxed);
        let failed_spans = if error.is_some() { span_count } else { 0 };
        let newly_lost_spans = self.dropped_spans.swap(0, Relaxed) + failed_spans;

        let url = &self.url;
        let mut outage = self.outage.lock();
        if newly_lost_spans > 0 {
            if outage.is_none() {
                let error = error
                    .unwrap_or("the queue is full: sample fewer, or raise OTEL_BSP_MAX_QUEUE_SIZE");
                tracing::warn!(url, problem = error, "cannot export traces");
            }
            *outage = Some(Outage {
                lost_spans: newly_lost_spans
                    + outage.as_ref().map_or(0, |outage| outage.lost_spans),
                last_loss_at: Instant::now(),
            });
        } else if let Some(ended) =
            outage.take_if(|outage| outage.last_loss_at.elapsed() >= OUTAGE_END_DELAY)
        {
            tracing::info!(
                url,
                lost_spans = ended.lost_spans,
                "exporting all traces again"
            );
        }
    }
}

/// The SDK's queue, and a count of the spans that do not fit into it.
#[derive(Debug)]
pub(super) struct SpanQueue {
    processor: BatchSpanProcessor,
    spans_max: usize,
    status: Arc<ExportStatus>,
}

impl SpanQueue {
    pub(super) fn new(
        exporter: OtlpExporter,
        settings: &BatchSettings,
        status: Arc<ExportStatus>,
    ) -> SpanQueue {
        let config = BatchConfigBuilder::default()
            .with_max_queue_size(settings.queue_max)
            .with_max_export_batch_size(settings.batch_max)
            .with_scheduled_delay(settings.interval);
        let sender = BatchSender {
            exporter,
            status: status.clone(),
        };

        SpanQueue {
            processor: BatchSpanProcessor::new(sender, config.build()),
            spans_max: settings.queue_max,
            status,
        }
    }
}

impl SpanProcessor for SpanQueue {
    fn on_start(&self, span: &mut Span, context: &opentelemetry::Context) {
        self.processor.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        // Reserve a place in the queue, and release it again if the queue is full.
        if self.status.queued_spans.fetch_add(1, Relaxed) < self.spans_max {
            self.processor.on_end(span);
        } else {
            self.status.queued_spans.fetch_sub(1, Relaxed);
            self.status.dropped_spans.fetch_add(1, Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.processor.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.processor.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.processor.set_resource(resource);
    }
}

/// The consumer of the queue, which exports the batches.
#[derive(Debug)]
struct BatchSender {
    exporter: OtlpExporter,
    status: Arc<ExportStatus>,
}

impl SpanExporter for BatchSender {
    /// This method may block, because the SDK's thread does nothing else.
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        let count = spans.len();
        self.status.queued_spans.fetch_sub(count, Relaxed);

        let result = self.exporter.send(spans);
        self.status
            .record_batch(count, result.as_ref().err().map(String::as_str));
        result.map_err(OTelSdkError::InternalFailure)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

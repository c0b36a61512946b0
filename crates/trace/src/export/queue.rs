//! Spans that wait for the collector. The SDK sends them in batches from a thread of its own, so a
//! request never waits for that.
//!
//! The SDK's own log is not compiled in: it has two lines for every failed batch, and repeats URLs
//! and responses with their secrets. This module warns instead, once for each outage.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::{
    BatchConfigBuilder, BatchSpanProcessor, Span, SpanData, SpanExporter, SpanProcessor,
};
use parking_lot::Mutex;

use super::settings::Batches;
use super::transport::Exporter;

/// An outage is over once no span has been lost for this long.
const CALM: Duration = Duration::from_secs(60);

/// How the collector keeps up.
#[derive(Debug)]
pub(super) struct Backlog {
    url: String,
    waiting: AtomicUsize,
    /// Spans that found the queue full, since the last batch.
    dropped: AtomicUsize,
    /// Whether the last batch failed.
    is_failing: AtomicBool,
    outage: Mutex<Option<Outage>>,
}

#[derive(Debug)]
struct Outage {
    lost: usize,
    last_loss: Instant,
}

impl Backlog {
    pub(super) fn new(url: String) -> Backlog {
        Backlog {
            url,
            waiting: AtomicUsize::new(0),
            dropped: AtomicUsize::new(0),
            is_failing: AtomicBool::new(false),
            outage: Mutex::new(None),
        }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Relaxed)
    }

    /// Takes note of a batch with this many spans.
    fn sent(&self, spans: usize, problem: Option<&str>) {
        self.is_failing.store(problem.is_some(), Relaxed);
        let lost = self.dropped.swap(0, Relaxed) + problem.map_or(0, |_| spans);
        let url = &self.url;
        let mut outage = self.outage.lock();
        if lost > 0 {
            if outage.is_none() {
                let problem = problem
                    .unwrap_or("the queue is full: sample fewer, or raise OTEL_BSP_MAX_QUEUE_SIZE");
                tracing::warn!(url, problem, "cannot export traces");
            }
            *outage = Some(Outage {
                lost: lost + outage.as_ref().map_or(0, |outage| outage.lost),
                last_loss: Instant::now(),
            });
        } else if let Some(past) = outage.take_if(|outage| outage.last_loss.elapsed() >= CALM) {
            tracing::info!(url, lost_spans = past.lost, "exporting all traces again");
        }
    }
}

/// The SDK's queue, and a count of the spans that do not fit into it.
#[derive(Debug)]
pub(super) struct Queue {
    batches: BatchSpanProcessor,
    spans_max: usize,
    backlog: Arc<Backlog>,
}

impl Queue {
    pub(super) fn new(exporter: Exporter, settings: &Batches, backlog: Arc<Backlog>) -> Queue {
        let config = BatchConfigBuilder::default()
            .with_max_queue_size(settings.queue_max)
            .with_max_export_batch_size(settings.batch_max)
            .with_scheduled_delay(settings.interval);
        let sender = Sender {
            exporter,
            backlog: backlog.clone(),
        };
        Queue {
            batches: BatchSpanProcessor::new(sender, config.build()),
            spans_max: settings.queue_max,
            backlog,
        }
    }
}

impl SpanProcessor for Queue {
    fn on_start(&self, span: &mut Span, context: &opentelemetry::Context) {
        self.batches.on_start(span, context);
    }

    fn on_end(&self, span: SpanData) {
        if self.backlog.waiting.fetch_add(1, Relaxed) < self.spans_max {
            self.batches.on_end(span);
        } else {
            self.backlog.waiting.fetch_sub(1, Relaxed);
            self.backlog.dropped.fetch_add(1, Relaxed);
        }
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.batches.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.batches.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.batches.set_resource(resource);
    }
}

/// The consumer of the queue, which exports the batches.
#[derive(Debug)]
struct Sender {
    exporter: Exporter,
    backlog: Arc<Backlog>,
}

impl SpanExporter for Sender {
    /// This method may block, because the SDK's thread does nothing else.
    async fn export(&self, spans: Vec<SpanData>) -> OTelSdkResult {
        let count = spans.len();
        self.backlog.waiting.fetch_sub(count, Relaxed);
        let outcome = self.exporter.send(spans);
        self.backlog
            .sent(count, outcome.as_ref().err().map(String::as_str));
        outcome.map_err(OTelSdkError::InternalFailure)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

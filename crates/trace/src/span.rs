//! Spans: what one program did for a request.

use http::HeaderMap;
use opentelemetry::trace::{
    Span as _, SpanContext, SpanKind, Status, TraceContextExt, TraceFlags, TraceState, Tracer,
};
use opentelemetry::{KeyValue, Value};

use crate::context::{Context, TRACESTATE};
use crate::export;

/// Every program must accept a `tracestate` of this length. A longer one is passed on, but not
/// recorded.
const TRACE_STATE_BYTES_MAX: usize = 512;

/// The time that a program spends on a request. It ends when it is dropped.
#[derive(Debug)]
pub struct Span {
    context: Context,
    has_parent: bool,
    /// None if nothing is exported, or the sampler has dropped the span.
    recorded: Option<Box<RecordedSpan>>,
}

#[derive(Debug)]
struct RecordedSpan {
    span: opentelemetry_sdk::trace::Span,
    value_chars_max: usize,
}

impl Span {
    /// Starts a span, as part of the trace of a request, or of a new one.
    #[must_use]
    pub fn start(name: &str, parent: Option<Context>) -> Span {
        Span::start_with_state(name, parent, TraceState::default)
    }

    /// Starts the span of a request with these headers.
    pub(crate) fn start_from_headers(name: &str, headers: &HeaderMap) -> Span {
        Span::start_with_state(name, Context::of(headers), || {
            parse_trace_state(headers).unwrap_or_default()
        })
    }

    /// `trace_state` returns the parent's `tracestate`. It is called only if spans are exported.
    fn start_with_state(
        name: &str,
        parent: Option<Context>,
        trace_state: impl FnOnce() -> TraceState,
    ) -> Span {
        let has_parent = parent.is_some();
        let unrecorded_span = |context| Span {
            context,
            has_parent,
            recorded: None,
        };
        let Some(pipeline) = export::pipeline() else {
            return unrecorded_span(parent.unwrap_or_default());
        };

        let mut parent_context = opentelemetry::Context::new();
        if let Some(Context {
            trace_id,
            span_id,
            flags,
        }) = parent
        {
            let is_remote = true;
            let remote = SpanContext::new(
                trace_id.into(),
                span_id.into(),
                TraceFlags::new(flags),
                is_remote,
                trace_state(),
            );
            parent_context = parent_context.with_remote_span_context(remote);
        }

        let builder = pipeline.tracer.span_builder(name.to_owned());
        let span = builder
            .with_kind(SpanKind::Server)
            .start_with_context(&pipeline.tracer, &parent_context);
        if !span.is_recording() {
            // A span that is never exported must not be the parent of others, so the context of the
            // request is kept. Without one, a new trace is used, with the sampled flag cleared.
            return unrecorded_span(parent.unwrap_or_else(|| Context {
                flags: 0,
                ..Context::new()
            }));
        }

        let span_context = span.span_context();
        Span {
            context: Context {
                trace_id: u128::from_be_bytes(span_context.trace_id().to_bytes()),
                span_id: u64::from_be_bytes(span_context.span_id().to_bytes()),
                flags: span_context.trace_flags().to_u8(),
            },
            has_parent,
            recorded: Some(Box::new(RecordedSpan {
                span,
                value_chars_max: pipeline.value_chars_max,
            })),
        }
    }

    /// The context for everything that is done during this span. If the request has no trace and
    /// none is recorded, its IDs are random and belong to no exported span: see
    /// [`Span::passed_on`].
    #[must_use]
    pub fn context(&self) -> Context {
        self.context
    }

    /// The context to pass on in outgoing requests. Like [`Span::context`], but `None` if the
    /// request has no trace and none is recorded. Receivers obey the sampled flag of a context, so
    /// a generated one would overrule their own samplers.
    #[must_use]
    pub fn passed_on(&self) -> Option<Context> {
        (self.has_parent || self.is_recorded()).then_some(self.context)
    }

    /// Whether the span will be exported.
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.recorded.is_some()
    }

    /// Adds an attribute. Names come from OpenTelemetry's semantic conventions. A long value is cut
    /// off.
    pub fn set(&mut self, name: &'static str, value: impl ToString) {
        if let Some(recorded) = &mut self.recorded {
            let value: String = value
                .to_string()
                .chars()
                .take(recorded.value_chars_max)
                .collect();
            recorded.span.set_attribute(KeyValue::new(name, value));
        }
    }

    pub(crate) fn set_number(&mut self, name: &'static str, value: u16) {
        if let Some(recorded) = &mut self.recorded {
            recorded
                .span
                .set_attribute(KeyValue::new(name, Value::I64(value.into())));
        }
    }

    /// Marks the span as failed, with the status of the response as the type of the error.
    pub(crate) fn mark_failed(&mut self, status: &str) {
        self.set("error.type", status);
        if let Some(recorded) = &mut self.recorded {
            recorded.span.set_status(Status::error(""));
        }
    }
}

impl Drop for Span {
    fn drop(&mut self) {
        if let Some(recorded) = &mut self.recorded {
            recorded.span.end();
        }
    }
}

fn parse_trace_state(headers: &HeaderMap) -> Option<TraceState> {
    let lines = headers
        .get_all(TRACESTATE)
        .iter()
        .map(|line| line.to_str().ok());
    let state = lines.collect::<Option<Vec<_>>>()?.join(",");
    if state.len() > TRACE_STATE_BYTES_MAX {
        return None;
    }
    state.parse().ok()
}

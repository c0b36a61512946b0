//! The span and the ID of a request on the web listener.

use http::{HeaderName, HeaderValue, Request, Response};
use quorate_trace::{Context, Span};

use crate::visitor::Visitor;

/// Response header with the request id, which users can quote when they report a problem.
const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// A request that has not been answered yet.
pub(crate) struct Traced {
    span: Span,
    id: String,
}

impl Traced {
    /// Starts the span, and writes its context into the request for the backend.
    pub(crate) fn start<B>(request: &mut Request<B>, _visitor: &Visitor) -> Traced {
        let mut span = Span::start(request.method().as_str(), Context::of(request.headers()));
        span.set("url.path", request.uri().path());
        span.context().write(request.headers_mut());
        let id = span.context().trace_id();
        Traced { span, id }
    }

    /// The request ID.
    pub(crate) fn id(&self) -> &str {
        &self.id
    }

    /// Ends the span, and tells the client the ID.
    pub(crate) fn answered<B>(mut self, response: &mut Response<B>) {
        self.span.answered(response.status());
        if let Ok(id) = HeaderValue::try_from(self.id) {
            response.headers_mut().insert(REQUEST_ID, id);
        }
    }
}

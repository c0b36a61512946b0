//! The span and the ID of a request on the web listener.
//!
//! `traceparent` is written only for spans that are recorded. Backends follow its `sampled` flag,
//! so a made-up header would overrule their own sampling.

use http::header::CONNECTION;
use http::{HeaderMap, HeaderValue, Request, Response};
use quorate_trace::{REQUEST_ID, Span, request_id};

use crate::request::client_info::ClientInfo;

/// A request that has not been answered yet.
pub(crate) struct RequestTrace {
    span: Span,
    id: HeaderValue,
}

impl RequestTrace {
    /// Starts the span, and writes the ID into the request for the backend.
    ///
    /// The ID that a request already has is kept, so that it is the same in the logs of a proxy in
    /// front and of all services that call each other. Backends follow `traceparent` in whether
    /// they record a trace, so it is only touched if this span is recorded.
    pub(crate) fn start<B>(request: &mut Request<B>, client: &ClientInfo) -> RequestTrace {
        let mut span = Span::http(request, client.is_secure);
        let headers = request.headers_mut();
        let id = request_id(headers).map_or_else(|| span.context().trace_id(), str::to_owned);

        if span.is_recorded() {
            span.set("client.address", client.ip.to_canonical());
            span.set("quorate.request_id", &id);
            // This sets `traceparent`.
            span.context().write(headers);
        }

        let id = HeaderValue::try_from(id).expect("visible characters");
        headers.insert(REQUEST_ID, id.clone());
        remove_id_from_connection_header(headers);
        RequestTrace { span, id }
    }

    /// The request ID.
    pub(crate) fn id(&self) -> &str {
        self.id.to_str().expect("visible characters")
    }

    /// Ends the span, and tells the client the ID, which users can quote when they report a
    /// problem.
    pub(crate) fn finish<B>(mut self, response: &mut Response<B>) {
        // The span records the status here, and ends when it is dropped.
        self.span.answered(response.status());
        response.headers_mut().insert(REQUEST_ID, self.id);
    }
}

/// Takes the ID off the list in `Connection`, with which a client could have it removed on the way
/// to the backend.
fn remove_id_from_connection_header(headers: &mut HeaderMap) {
    let http::header::Entry::Occupied(mut values) = headers.entry(CONNECTION) else {
        return;
    };

    let is_request_id = |name: &&[u8]| name.trim_ascii().eq_ignore_ascii_case(b"x-request-id");
    for value in values.iter_mut() {
        let names = value.as_bytes().split(|byte| *byte == b',');
        if names.clone().any(|name| is_request_id(&name)) {
            let others: Vec<_> = names.filter(|name| !is_request_id(name)).collect();
            *value = HeaderValue::from_bytes(others.join(&b',').trim_ascii())
                .expect("parts of a header");
        }
    }
}

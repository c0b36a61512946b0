//! The tracing span of a request. A node only continues the traces of its clients. It starts none,
//! because most of its requests are heartbeats, probes and lease renewals.

use http::{Request, Response};
use kv_proto::{Kind, Method};
use kv_serve::Sender;
use quorate_trace::{Context, Span};

/// A recorded request whose response has not begun yet.
pub(super) struct RequestSpan {
    span: Span,
    protocol: Protocol,
}

enum Protocol {
    Http,
    Grpc { is_unary: bool },
}

impl RequestSpan {
    /// Starts the span, if the request belongs to a trace that is recorded.
    pub(super) fn start<B>(
        request: &Request<B>,
        is_grpc: bool,
        sender: &Sender,
    ) -> Option<RequestSpan> {
        // Requests without a valid trace context get no span.
        Context::of(request.headers())?;
        let (mut span, protocol) = if is_grpc {
            let method = Method::of_path(request.uri().path());
            let is_unary = method.is_some_and(|method| method.kind() == Kind::Unary);
            let is_known_method = method.is_some();
            let span = Span::grpc(request, sender.is_secure, is_known_method);
            (span, Protocol::Grpc { is_unary })
        } else {
            (Span::http(request, sender.is_secure), Protocol::Http)
        };

        span.set("client.address", sender.address.ip().to_canonical());
        span.is_recorded().then_some(RequestSpan { span, protocol })
    }

    /// Records the status of the response, with `Span::answered` or `Span::answered_grpc`, and ends
    /// the span. The span of a stream only covers its opening, because a watch can last for months.
    pub(super) fn finish<B>(mut self, response: &Response<B>) {
        let Protocol::Grpc { is_unary } = self.protocol else {
            return self.span.answered(response.status());
        };

        // A call that fails before its first message has its status in the headers. A unary call
        // without a status there has therefore succeeded. The status of a stream is not known yet.
        let status = response.headers().get("grpc-status");
        let code = status.and_then(|code| code.to_str().ok()?.parse().ok());
        match code {
            Some(code) => {
                self.span.answered_grpc(code);
            }
            None if is_unary => {
                let ok_code = 0;
                self.span.answered_grpc(ok_code);
            }
            None => {}
        }
    }
}

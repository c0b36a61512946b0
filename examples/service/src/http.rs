//! Requests to other services.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::body::Bytes;
use http::header::CONTENT_TYPE;
use http::request::Builder;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use kv_tls::{Alpn, Connector};

use crate::RequestId;

/// The largest response in bytes.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Sends requests to a server, such as the balancer. Clones share their connections.
#[derive(Clone, Debug)]
pub struct Http {
    client: Arc<Client<Connector, Full<Bytes>>>,
    url: String,
    timeout: Duration,
}

impl Http {
    /// A client of the server at `url`, which waits up to `timeout` for each complete response.
    pub fn new(url: &str, timeout: Duration) -> Http {
        let connector = Connector {
            tls: None,
            alpn: Alpn::Http1,
            server_name: None,
        };
        Http {
            client: Arc::new(Client::builder(TokioExecutor::new()).build(connector)),
            url: url.trim_end_matches('/').to_owned(),
            timeout,
        }
    }

    /// Begins a request. The path starts with a slash.
    pub fn request(&self, method: Method, path: &str) -> Builder {
        let url = format!("{}{path}", self.url);
        Request::builder().method(method).uri(url)
    }

    /// Sends a request whose body is JSON or empty. Its headers carry the trace context and the ID
    /// of the incoming request that this task is handling.
    ///
    /// # Errors
    /// If there is no complete response in time. The server may or may not have executed the
    /// request. The message starts with the URL of the server.
    pub async fn send(&self, request: Builder, body: Vec<u8>) -> anyhow::Result<Response<Bytes>> {
        let request = request.header(CONTENT_TYPE, "application/json");
        let mut request = request.body(Full::from(body))?;
        if let Some(trace) = quorate_trace::current() {
            trace.write(request.headers_mut());
        }
        if let Some(id) = RequestId::current() {
            id.write_header(request.headers_mut());
        }

        let response = async {
            let (head, body) = self.client.request(request).await?.into_parts();
            let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
            let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
            anyhow::Ok(Response::from_parts(head, body))
        };

        let response = tokio::time::timeout(self.timeout, response).await;
        let response = response
            .with_context(|| format!("no response within {} s", self.timeout.as_secs()))
            .flatten();
        response.map_err(|error| anyhow::anyhow!("{}: {error:#}", self.url))
    }
}

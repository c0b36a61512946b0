//! Forwards a registration from the web console to the sample web app, in which users register
//! their names. The console cannot send the request itself, because the web app has another origin.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use http::{Request, header};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;

/// Maximum size of a request and of its response, each of which contains one name.
pub(super) const BYTES_MAX: usize = 16 << 10;
/// This exceeds the web app's timeout for the store, so that the user sees the web app's error.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends JSON to `POST /api/names` of the site at `web_url`, and returns the response.
pub(super) async fn register(web_url: &str, json: String) -> anyhow::Result<Response> {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let request = Request::post(format!("{web_url}/api/names"))
        .header(header::CONTENT_TYPE, "application/json")
        .body(json)?;

    let exchange = async {
        let (head, body) = client.request(request).await?.into_parts();
        let body = to_bytes(Body::new(body), BYTES_MAX).await?;
        Ok(Response::builder().status(head.status).body(body.into())?)
    };
    tokio::time::timeout(REQUEST_TIMEOUT, exchange).await?
}

//! A single HTTP request, for example to check whether a program is ready.

use std::time::Duration;

use anyhow::Context;
use http::{StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use kv_tls::{Alpn, ClientTls, Connector};

/// The maximum size of a response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Requests a page, with `tls` for https. Returns the status and text of the response.
///
/// # Errors
/// If the URL is invalid, or the complete response does not arrive in time.
pub(crate) async fn get(
    url: &str,
    tls: Option<ClientTls>,
    timeout: Duration,
) -> anyhow::Result<(StatusCode, String)> {
    let uri = parse_http_url(url).context("not a URL such as http://127.0.0.1:2379/readyz")?;
    let connector = Connector {
        tls,
        alpn: Alpn::Http1,
        server_name: None,
    };
    let client = Client::builder(TokioExecutor::new()).build::<_, String>(connector);

    let exchange = async {
        let response = client.get(uri).await?;
        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX)
            .collect()
            .await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes();
        Ok((status, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::time::timeout(timeout, exchange)
        .await
        .with_context(|| format!("no response within {} s", timeout.as_secs()))?
}

/// Sends a value as JSON with PUT, without TLS.
///
/// # Errors
/// If the URL is invalid, or there is no response in time that reports success.
#[cfg(feature = "demo")]
pub(crate) async fn put_json(
    url: &str,
    value: &impl serde::Serialize,
    timeout: Duration,
) -> anyhow::Result<()> {
    let client = Client::builder(TokioExecutor::new()).build_http::<String>();
    let request = http::Request::put(url)
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(serde_json::to_string(value)?)?;

    let response = tokio::time::timeout(timeout, client.request(request)).await??;
    anyhow::ensure!(
        response.status().is_success(),
        "{url} responded with {}",
        response.status()
    );
    Ok(())
}

/// Parses an http or https URL. The parser would also accept `localhost:2379`, with `localhost` as
/// the scheme.
fn parse_http_url(text: &str) -> Option<Uri> {
    text.parse()
        .ok()
        .filter(|uri: &Uri| matches!(uri.scheme_str(), Some("http" | "https")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_http_and_https_urls_are_accepted() {
        assert!(parse_http_url("http://127.0.0.1:2379/readyz").is_some());
        assert!(parse_http_url("https://localhost:2379/readyz").is_some());
        for text in ["127.0.0.1:2379", "localhost:2379", "/readyz", "", "http://"] {
            assert!(parse_http_url(text).is_none(), "{text}");
        }
    }
}

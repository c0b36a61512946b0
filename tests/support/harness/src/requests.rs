//! HTTP clients for the servers of a test. They ignore proxies in the environment, which could not
//! reach those servers.

use std::time::Duration;

use reqwest::redirect::Policy;
use reqwest::{Client, ClientBuilder, IntoUrl, Response};

/// The settings of [`http_client`], for a test that needs to add others.
pub fn http_client_builder() -> ClientBuilder {
    Client::builder().no_proxy()
}

/// A client that follows redirects, and has no timeout.
pub fn http_client() -> Client {
    http_client_builder().build().unwrap()
}

/// Like [`http_client`], with a time limit for each request, including the body of its response.
pub fn http_client_with_timeout(timeout: Duration) -> Client {
    http_client_builder().timeout(timeout).build().unwrap()
}

/// Like [`http_client`], but returns a redirect instead of following it.
pub fn http_client_without_redirects() -> Client {
    let builder = http_client_builder().redirect(Policy::none());
    builder.build().unwrap()
}

/// Sends a GET request with a new [`http_client`]. A response with any status is a success.
pub async fn get(url: impl IntoUrl) -> reqwest::Result<Response> {
    http_client().get(url).send().await
}

//! Prefix quotas. etcd has no such calls, so these use plain HTTP.

use bytes::Bytes;
use http::Method;
use kv_proto::internals::quotas::{QuotaEntry, QuotaLimits, QuotaList};

use crate::{
    Client, Error,
    autopilot::{decode_json, make_retryable_if_not_executed, request_text},
    connection::Channel,
    failover,
    rewrite::percent_encode,
};

/// The quotas of the prefixes that the user can read.
///
/// # Errors
/// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`].
pub async fn list_quotas(client: &Client) -> Result<QuotaList, Error> {
    let fetch = async |channel: Channel| {
        decode_json(&request_text(channel, Method::GET, "v1/quotas", Bytes::new()).await?)
    };
    failover::read(client.pool(), client.timeouts(), fetch).await
}

/// Adds a quota, or replaces both of its limits. Returns it with its usage.
///
/// # Errors
/// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
pub async fn set_quota(
    client: &Client,
    prefix: &str,
    limits: QuotaLimits,
) -> Result<QuotaEntry, Error> {
    let body = Bytes::from(serde_json::json!(limits).to_string());
    let json = send_quota_change(client, &Method::PUT, prefix, &body).await?;

    decode_json(&json).map_err(|status| Error::OutcomeUnknown {
        message: status.message().to_owned(),
    })
}

/// Removes a quota.
///
/// # Errors
/// As [`set_quota`].
pub async fn remove_quota(client: &Client, prefix: &str) -> Result<(), Error> {
    send_quota_change(client, &Method::DELETE, prefix, &Bytes::new())
        .await
        .map(drop)
}

/// Sends a request that changes a quota, and returns the response body. Retries only if the request
/// was certainly not executed, because a repeated change could overwrite a later one.
async fn send_quota_change(
    client: &Client,
    method: &Method,
    prefix: &str,
    body: &Bytes,
) -> Result<String, Error> {
    let path = &format!("v1/quotas?prefix={}", percent_encode(prefix.as_bytes()));
    let call = async |channel: Channel| {
        request_text(channel, method.clone(), path, body.clone())
            .await
            .map_err(make_retryable_if_not_executed)
    };
    failover::write(client.pool(), client.timeouts(), call).await
}

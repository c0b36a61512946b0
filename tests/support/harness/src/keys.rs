//! Writes keys through the client library.

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::PutRequest;

use super::eventually;

/// A put without a lease or options, for transactions and raw calls.
pub fn put_request(key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> PutRequest {
    PutRequest {
        key: key.into().into(),
        value: value.into().into(),
        ..PutRequest::default()
    }
}

/// Writes a key, and returns the revision of the write.
pub async fn put(
    client: &Client,
    key: impl Into<Vec<u8>>,
    value: impl Into<Vec<u8>>,
) -> Result<i64, Error> {
    let response = client.put(put_request(key, value)).await?;
    Ok(response.header.unwrap().revision)
}

/// Retries [`put`] until it is acknowledged, for a cluster that may be starting or electing a
/// leader.
pub async fn put_eventually(client: &Client, key: &str, value: &str) -> i64 {
    eventually(&format!("a write of {key}"), || async {
        put(client, key, value)
            .await
            .map_err(|error| error.to_string())
    })
    .await
}

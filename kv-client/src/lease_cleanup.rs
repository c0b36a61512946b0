//! Calls that keep unused leases from accumulating.

use bytes::Bytes;
use http::Method;
use kv_proto::etcdserverpb::{PutRequest, PutResponse};
use kv_proto::internals::lease_prune::{PruneReport, PruneRequest};
use tonic::Code;

use crate::autopilot::{decode_json, make_retryable_if_not_executed, request_text};
use crate::connection::Channel;
use crate::lease::TTL_MAX_S;
use crate::{Client, Error, failover};

/// With this lease ID plus a TTL in seconds, a put asks Quorate to create its lease. Must equal the
/// constant of this name in `kv_core`, which this published crate cannot depend on.
const TTL_REQUEST_BASE: i64 = -(0x54_54_4c << 36);

impl Client {
    /// Writes one key that expires after `ttl_s` seconds. The key is attached to a new lease
    /// instead of the one in the request. Quorate ends the lease when the key is overwritten or
    /// deleted, unless other keys are attached.
    ///
    /// # Errors
    /// Those of [`Client::put`].
    pub async fn put_with_ttl(
        &self,
        request: PutRequest,
        ttl_s: i64,
    ) -> Result<PutResponse, Error> {
        let put = |lease| {
            self.put(PutRequest {
                lease,
                ..request.clone()
            })
        };
        write_with_ttl(self, &request.key, ttl_s, put, |_| true).await
    }
}

/// Calls `write` with a lease ID that gives `key` a TTL. `is_written` tells from a response whether
/// the key was written.
///
/// Quorate creates the lease with the write. etcd, and a cluster with a member before release
/// 0.2.0, reject that write, so it is repeated with a lease that is granted first.
///
/// # Errors
/// Those of `write`, and of [`Client::lease_grant`].
pub async fn write_with_ttl<T, F: Future<Output = Result<T, Error>>>(
    client: &Client,
    key: &[u8],
    ttl_s: i64,
    write: impl Fn(i64) -> F,
    is_written: impl Fn(&T) -> bool,
) -> Result<T, Error> {
    // The server's error for a longer TTL comes from the grant.
    if ttl_s <= TTL_MAX_S.cast_signed() {
        match write(TTL_REQUEST_BASE + ttl_s.max(0)).await {
            Err(Error::Rejected {
                code: Code::NotFound,
                ..
            }) => {}
            result => return result,
        }
    }

    let lease = grant_implicit_lease(client, key, ttl_s).await?;
    let result = write(lease).await;

    // After an unknown outcome, revoking the lease could delete the key.
    let is_unused = match &result {
        Ok(response) => !is_written(response),
        Err(error) => matches!(error, Error::Rejected { .. }),
    };
    if is_unused {
        // If this fails too, the lease still expires.
        let _ = client.lease_revoke(lease).await;
    }
    result
}

/// Grants a lease that only provides the TTL for one put of `key`, and returns its ID. Quorate
/// recognizes such a lease by its ID, and ends it when the key is overwritten or deleted.
async fn grant_implicit_lease(client: &Client, key: &[u8], ttl_s: i64) -> Result<i64, Error> {
    let mut is_retry = false;
    loop {
        let nonce = rand::random_range(1..=i32::MAX);
        let id = implicit_lease_id(key, nonce);
        match client.lease_grant(ttl_s, id).await {
            // The random ID may be in use, so try once more with another one.
            Err(Error::Rejected {
                code: Code::FailedPrecondition,
                ..
            }) if !is_retry => is_retry = true,
            result => return Ok(result?.id),
        }
    }
}

/// The ID by which Quorate recognizes a lease for a single put: `nonce` in the upper half, and a
/// hash of it and the key in the lower half. Must equal the function of this name in `kv_core`,
/// which this published crate cannot depend on.
fn implicit_lease_id(key: &[u8], nonce: i32) -> i64 {
    const FNV_1A_OFFSET_BASIS: u32 = 0x811c_9dc5;
    const FNV_1A_PRIME: u32 = 0x0100_0193;

    let mut hash = FNV_1A_OFFSET_BASIS;
    for byte in nonce.to_be_bytes().iter().chain(key) {
        hash = (hash ^ u32::from(*byte)).wrapping_mul(FNV_1A_PRIME);
    }
    (i64::from(nonce) << 32) | i64::from(hash)
}

/// Previews or revokes one page of unused leases.
///
/// # Errors
/// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`], [`Error::OutcomeUnknown`].
pub async fn prune_leases(client: &Client, request: &PruneRequest) -> Result<PruneReport, Error> {
    let body = &Bytes::from(serde_json::to_vec(request).expect("requests are valid JSON"));
    let call = |channel: Channel| async move {
        let response = request_text(channel, Method::POST, "v1/leases/prune", body.clone()).await;
        decode_json(&response.map_err(make_retryable_if_not_executed)?)
    };

    let is_preview = request.revoke.is_none();
    if is_preview {
        failover::read(client.pool(), client.timeouts(), call).await
    } else {
        failover::write(client.pool(), client.timeouts(), call).await
    }
}

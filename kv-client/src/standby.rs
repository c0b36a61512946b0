//! Calls for standbys, which copy another cluster until they are promoted. `quorate migrate` and
//! nodes use them.
//!
//! The history of a cluster here means the ID and ancestry of its sequence of revisions.

use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use kv_proto::{cluster::Standby, copies::HISTORY_HEADER};

use crate::autopilot::{
    decode_json, make_retryable_if_not_executed, read_body, request_bytes, request_text,
    send_request,
};
use crate::connection::Channel;
use crate::{Client, Error, failover};

/// The path at which the state of a standby is read and changed.
const STANDBY_PATH: &str = "v1/cluster/standby";

impl Client {
    /// Returns how far the cluster has copied another one.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the server is not Quorate, [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn standby(&self) -> Result<Standby, Error> {
        let call = async |channel: Channel| {
            decode_json(&request_text(channel, Method::GET, STANDBY_PATH, Bytes::new()).await?)
        };
        failover::read(self.pool(), self.timeouts(), call).await
    }

    /// The encoded changes of the cluster, for a standby of the same release: those of keys after
    /// `revision`, and those of leases, users and roles after the log index `index` (all of them if
    /// it is 0). Empty if some of them are compacted.
    ///
    /// # Errors
    /// As [`Client::standby`].
    pub async fn changes(&self, revision: i64, index: u64) -> Result<Bytes, Error> {
        let path = &format!("v1/cluster/changes?revision={revision}&index={index}");
        let call = |channel: Channel| async move {
            request_bytes(channel, Method::GET, path, Bytes::new())
                .await
                .map_err(make_retryable_if_not_executed)
        };
        failover::read(self.pool(), self.timeouts(), call).await
    }

    /// Like [`Client::standby`], but also returns the JSON of the cluster's history, or `None` if
    /// the response has none, as when that history has no ID yet.
    #[doc(hidden)]
    pub async fn standby_and_history(&self) -> Result<(Option<Vec<u8>>, Standby), Error> {
        let call = async |channel: Channel| {
            let response = send_request(channel, Method::GET, STANDBY_PATH, Bytes::new()).await?;
            let history_json = history_json_from_header(&response);
            let body = read_body(response.into_body()).await?;
            let standby = decode_json(&String::from_utf8_lossy(&body))?;
            Ok((history_json, standby))
        };
        failover::read(self.pool(), self.timeouts(), call).await
    }

    /// Like [`Client::changes`], but also returns the JSON of the cluster's history. One revision
    /// can have any size, so the timeout applies to each part of the response. `on_progress` is
    /// called with the size of each part.
    #[doc(hidden)]
    pub async fn changes_and_history(
        &self,
        revision: i64,
        index: u64,
        on_progress: &(dyn Fn(usize) + Sync),
    ) -> Result<(Option<Vec<u8>>, Vec<u8>), Error> {
        let path = &format!("v1/cluster/changes?revision={revision}&index={index}");
        let call = |channel: Channel| async move {
            send_request(channel, Method::GET, path, Bytes::new())
                .await
                .map_err(make_retryable_if_not_executed)
        };
        let response = failover::read(self.pool(), self.timeouts(), call).await?;
        let history_json = history_json_from_header(&response);

        let mut body = response.into_body();
        let mut bytes = Vec::new();
        loop {
            match tokio::time::timeout(self.timeouts().request, body.frame()).await {
                Ok(None) => return Ok((history_json, bytes)),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    on_progress(data.len());
                    bytes.extend_from_slice(&data);
                }
                Ok(Some(Err(_))) | Err(_) => {
                    let message = format!(
                        "the changes have stopped arriving after {} bytes",
                        bytes.len()
                    );
                    return Err(Error::Timeout { message });
                }
            }
        }
    }

    /// Sends an encoded command to a standby, such as copied data or its promotion. It can be sent
    /// again if the outcome is unknown.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn change_standby(&self, change: Bytes) -> Result<Standby, Error> {
        self.change_standby_in_epoch(change, None).await
    }

    /// Like [`Client::change_standby`]. `primary_epoch` is a history ID and a number of promotions.
    /// If it is given, a change that fences a primary (stops its writes before a failover) applies
    /// only if both match those of the cluster.
    #[doc(hidden)]
    pub async fn change_standby_in_epoch(
        &self,
        change: Bytes,
        primary_epoch: Option<(u64, u64)>,
    ) -> Result<Standby, Error> {
        let path = &match primary_epoch {
            Some((history_id, promotions)) => {
                format!("{STANDBY_PATH}?history={history_id}&promotions={promotions}")
            }
            None => STANDBY_PATH.to_owned(),
        };

        let call = |channel: Channel| {
            let change = change.clone();
            async move {
                let json = request_text(channel, Method::POST, path, change)
                    .await
                    .map_err(make_retryable_if_not_executed)?;
                decode_json(&json)
            }
        };
        failover::write(self.pool(), self.timeouts(), call).await
    }
}

fn history_json_from_header<B>(response: &http::Response<B>) -> Option<Vec<u8>> {
    response
        .headers()
        .get(HISTORY_HEADER)
        .map(|json| json.as_bytes().to_vec())
}

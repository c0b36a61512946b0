//! Calls for standbys, which copy another cluster until they are promoted. `quorate migrate` and
//! nodes use them.

use bytes::Bytes;
use http::Method;
use http_body_util::BodyExt;
use kv_proto::{cluster::Standby, copies::HISTORY_HEADER};

use crate::autopilot::{begin, decode, exchange, move_on, send, whole};
use crate::connection::Channel;
use crate::{Client, Error, failover};

/// The path of both calls.
const PATH: &str = "v1/cluster/standby";

impl Client {
    /// Returns how far the cluster has copied another one.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the server is not Quorate, [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn standby(&self) -> Result<Standby, Error> {
        let call =
            async |channel: Channel| decode(&send(channel, Method::GET, PATH, Bytes::new()).await?);
        failover::read(self.pool(), self.limits(), call).await
    }

    /// The encoded changes of the cluster after a position, for a standby of the same release.
    /// Empty if some of them are compacted.
    ///
    /// # Errors
    /// As [`Client::standby`].
    pub async fn changes(&self, revision: i64, index: u64) -> Result<Bytes, Error> {
        let path = &format!("v1/cluster/changes?revision={revision}&index={index}");
        let call = |channel: Channel| async move {
            exchange(channel, Method::GET, path, Bytes::new())
                .await
                .map_err(move_on)
        };
        failover::read(self.pool(), self.limits(), call).await
    }

    /// Like [`Client::standby`], but also returns the JSON of the cluster's history.
    #[doc(hidden)]
    pub async fn standby_and_history(&self) -> Result<(Option<Vec<u8>>, Standby), Error> {
        let call = async |channel: Channel| {
            let response = begin(channel, Method::GET, PATH, Bytes::new()).await?;
            let history = history_in(&response);
            Ok((
                history,
                decode(&String::from_utf8_lossy(
                    &whole(response.into_body()).await?,
                ))?,
            ))
        };
        failover::read(self.pool(), self.limits(), call).await
    }

    /// Like [`Client::changes`], but also returns the JSON of the cluster's history. One revision
    /// can have any size, so the timeout applies to each part of the answer, whose size `progress`
    /// gets.
    #[doc(hidden)]
    pub async fn changes_and_history(
        &self,
        revision: i64,
        index: u64,
        progress: &(dyn Fn(usize) + Sync),
    ) -> Result<(Option<Vec<u8>>, Vec<u8>), Error> {
        let path = &format!("v1/cluster/changes?revision={revision}&index={index}");
        let call = |channel: Channel| async move {
            begin(channel, Method::GET, path, Bytes::new())
                .await
                .map_err(move_on)
        };
        let response = failover::read(self.pool(), self.limits(), call).await?;
        let history = history_in(&response);
        let mut body = response.into_body();
        let mut bytes = Vec::new();
        loop {
            match tokio::time::timeout(self.limits().request, body.frame()).await {
                Ok(None) => return Ok((history, bytes)),
                Ok(Some(Ok(frame))) => {
                    let data = frame.into_data().unwrap_or_default();
                    progress(data.len());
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

    /// Sends an encoded change to a standby. It can be sent again if the outcome is unknown.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn change_standby(&self, change: Bytes) -> Result<Standby, Error> {
        self.change_standby_in(change, None).await
    }

    /// Like [`Client::change_standby`]. A fence applies only if the cluster has this history and
    /// number of promotions.
    #[doc(hidden)]
    pub async fn change_standby_in(
        &self,
        change: Bytes,
        primary_epoch: Option<(u64, u64)>,
    ) -> Result<Standby, Error> {
        let path = &primary_epoch.map_or(PATH.to_owned(), |(history, promotions)| {
            format!("{PATH}?history={history}&promotions={promotions}")
        });
        let call = |channel: Channel| {
            let change = change.clone();
            async move {
                decode(
                    &send(channel, Method::POST, path, change)
                        .await
                        .map_err(move_on)?,
                )
            }
        };
        failover::write(self.pool(), self.limits(), call).await
    }
}

fn history_in<B>(response: &http::Response<B>) -> Option<Vec<u8>> {
    response
        .headers()
        .get(HISTORY_HEADER)
        .map(|json| json.as_bytes().to_vec())
}

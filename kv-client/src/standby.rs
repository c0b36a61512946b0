//! Calls for standbys, which copy another cluster until they are promoted. `quorate migrate` and nodes use them.

use bytes::Bytes;
use http::Method;
use kv_proto::cluster::Standby;

use crate::autopilot::{decode, exchange, move_on, send};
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
        let call = async |channel: Channel| decode(&send(channel, Method::GET, PATH, Bytes::new()).await?);
        failover::read(self.pool(), self.limits(), call).await
    }

    /// The encoded changes of the cluster after a position, for a standby of the same release. Empty if some of them are compacted.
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

    /// Sends an encoded change to a standby. It can be sent again if the outcome is unknown.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn change_standby(&self, change: Bytes) -> Result<Standby, Error> {
        let call = |channel: Channel| {
            let change = change.clone();
            async move { decode(&send(channel, Method::POST, PATH, change).await.map_err(move_on)?) }
        };
        failover::write(self.pool(), self.limits(), call).await
    }
}

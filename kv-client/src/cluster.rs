//! Calls for cluster membership and maintenance.
//!
//! Membership changes are retried like other writes. Maintenance of a single member is sent only to
//! that member's endpoint.

use kv_proto::etcdserverpb::alarm_request::AlarmAction;
use kv_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kv_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, DefragmentRequest, DefragmentResponse, HashKvRequest,
    HashKvResponse, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, MoveLeaderRequest, MoveLeaderResponse,
    SnapshotRequest, SnapshotResponse, StatusRequest, StatusResponse,
};
use kv_proto::internals::erase_log::{ENABLED, ERASE_LOG_HEADER, LOG_ERASED_HEADER};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status, Streaming};

use crate::classify::Failure;
use crate::connection::Channel;
use crate::failover::{self, Timeouts};
use crate::{Client, Error};

impl Client {
    /// Lists the members: with `linearizable` as confirmed by a quorum, otherwise as known to a
    /// single member.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn member_list(&self, linearizable: bool) -> Result<MemberListResponse, Error> {
        let needs_leader = linearizable;
        self.read(&MemberListRequest { linearizable }, needs_leader)
            .await
    }

    /// Adds a member, as a voter or a learner. Start it afterwards.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn member_add(&self, request: MemberAddRequest) -> Result<MemberAddResponse, Error> {
        self.write(&request).await
    }

    /// Removes a member.
    ///
    /// # Errors
    /// As [`Client::member_add`].
    pub async fn member_remove(&self, id: u64) -> Result<MemberRemoveResponse, Error> {
        self.write(&MemberRemoveRequest { id }).await
    }

    /// Changes the peer URLs of a member.
    ///
    /// # Errors
    /// As [`Client::member_add`].
    pub async fn member_update(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Error> {
        self.write(&request).await
    }

    /// Makes a learner a voter.
    ///
    /// # Errors
    /// As [`Client::member_add`].
    pub async fn member_promote(&self, id: u64) -> Result<MemberPromoteResponse, Error> {
        self.write(&MemberPromoteRequest { id }).await
    }

    /// Lists alarms, raises one, or clears one.
    ///
    /// # Errors
    /// Those of [`Client::range`] or [`Client::put`].
    pub async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Error> {
        if request.action() == AlarmAction::Get {
            let needs_leader = true;
            self.read(&request, needs_leader).await
        } else {
            self.write(&request).await
        }
    }

    /// Returns the status of one endpoint, which need not be in the configuration.
    ///
    /// # Errors
    /// [`Error::InvalidEndpoint`], [`Error::NoQuorum`] if it cannot be reached, [`Error::Timeout`],
    /// [`Error::Rejected`].
    pub async fn status(&self, endpoint: &str) -> Result<StatusResponse, Error> {
        self.call_single_endpoint(endpoint, &StatusRequest {}).await
    }

    /// Returns the hash of all keys at a revision (0: the current one) from one endpoint. For the
    /// same revision, all members must return the same hash.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn hash_kv(&self, endpoint: &str, revision: i64) -> Result<HashKvResponse, Error> {
        self.call_single_endpoint(endpoint, &HashKvRequest { revision })
            .await
    }

    /// Frees unused disk space of the member at one endpoint. An etcd member serves no other
    /// requests meanwhile, which can take a long time.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn defragment(&self, endpoint: &str) -> Result<DefragmentResponse, Error> {
        self.call_single_endpoint(endpoint, &DefragmentRequest {})
            .await
    }

    /// Transfers leadership to another member. `endpoint` must be that of the current leader.
    ///
    /// # Errors
    /// As [`Client::status`], but [`Error::OutcomeUnknown`] instead of a timeout.
    pub async fn move_leader(
        &self,
        endpoint: &str,
        target_id: u64,
    ) -> Result<MoveLeaderResponse, Error> {
        let result = self
            .call_single_endpoint(endpoint, &MoveLeaderRequest { target_id })
            .await;
        result.map_err(|error| match error {
            Error::Timeout { message } => Error::OutcomeUnknown { message },
            other => other,
        })
    }

    /// Starts to download a snapshot from one endpoint. The request timeout covers only the start.
    ///
    /// # Errors
    /// As [`Client::status`].
    pub async fn snapshot(&self, endpoint: &str) -> Result<Snapshot, Error> {
        let connection = self.connection_to(endpoint)?;
        let parts = failover::read_from_endpoint(
            self.pool(),
            &connection,
            self.timeouts(),
            open_snapshot_stream,
        )
        .await?;
        Ok(Snapshot { parts })
    }

    pub(crate) fn timeouts_with_request_timeout(&self, request: std::time::Duration) -> Timeouts {
        Timeouts {
            request,
            ..self.timeouts()
        }
    }
}

/// A snapshot that is being downloaded in parts. Dropping it cancels the download.
pub struct Snapshot {
    parts: Streaming<SnapshotResponse>,
}

impl Snapshot {
    /// The next part, or `None` after the last one.
    ///
    /// # Errors
    /// [`Error::Timeout`] if the connection was lost, [`Error::Rejected`] if the server reported an
    /// error. The snapshot is then incomplete.
    pub async fn part(&mut self) -> Result<Option<SnapshotResponse>, Error> {
        let part = self.parts.message().await;
        part.map_err(|status| failover::single_endpoint_error(Failure::from(status)))
    }
}

async fn open_snapshot_stream(channel: Channel) -> Result<Streaming<SnapshotResponse>, Status> {
    let origin = channel.origin.clone();
    let mut service =
        MaintenanceClient::with_origin(channel, origin).max_decoding_message_size(usize::MAX);
    Ok(service.snapshot(SnapshotRequest {}).await?.into_inner())
}

/// Like [`Client::defragment`], and also erases the entries in the member's log.
///
/// # Errors
/// As [`Client::status`]. [`Error::Rejected`] also if the server has only defragmented.
pub async fn defragment_and_erase_log(client: &Client, endpoint: &str) -> Result<(), Error> {
    let connection = client.connection_to(endpoint)?;
    failover::read_from_endpoint(
        client.pool(),
        &connection,
        client.timeouts(),
        request_log_erasure,
    )
    .await
}

async fn request_log_erasure(channel: Channel) -> Result<(), Status> {
    let mut request = Request::new(DefragmentRequest {});
    let enabled = MetadataValue::from_static(ENABLED);
    request.metadata_mut().insert(ERASE_LOG_HEADER, enabled);

    let origin = channel.origin.clone();
    let mut service = MaintenanceClient::with_origin(channel, origin);
    let response = service.defragment(request).await?;
    if !response.metadata().contains_key(LOG_ERASED_HEADER) {
        return Err(Status::unimplemented(
            "this server has defragmented, but not erased its log: it runs etcd or an older release",
        ));
    }
    Ok(())
}

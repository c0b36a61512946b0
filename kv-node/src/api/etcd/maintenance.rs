//! etcd's Maintenance service: status, alarms, hashes, backups and leadership transfers.
//!
//! Hashes, backups and defragmentation must also work on a full disk. They first call
//! `release_reserve_if_disk_full`, which then releases the disk space that the node has set aside,
//! and waits until the store writes again.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use kv_core::{AccessRequest, Alarm, AlarmChange, AlarmKind, Command};
use kv_process::words::format_with_causes;
use kv_proto::{
    Method,
    etcdserverpb::{self as pb, maintenance_server::Maintenance},
    internals::erase_log::{ENABLED, ERASE_LOG_HEADER, LOG_ERASED_HEADER},
    internals::hold::Client as ClientKind,
};
use kv_store::{Store, StoreFault};
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status, metadata::MetadataValue};

use crate::{
    api::{
        errors::{ApiError, MaintenanceError, transport},
        request::{calls::Api, session::Session},
    },
    format::types::ProposeError,
    node::maintenance::{backup, erase_log},
    runtime::blocking::spawn_blocking,
    telemetry::instruments::{Limit, TimelineEventKind},
};

/// Compacted values cannot be erased while a snapshot is being read or received. These attempts
/// make a defragmentation wait three seconds for that to end.
const ERASE_ATTEMPTS_MAX: u32 = 30;
const ERASE_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How long a defragmentation waits for committed entries to be applied on this node.
const CATCH_UP_WAIT_MAX: Duration = Duration::from_secs(1);

/// The service.
pub(super) struct MaintenanceService {
    pub(super) api: Api,
}

impl MaintenanceService {
    fn status(&self) -> pb::StatusResponse {
        let status = self.api.node().status();
        // Never 0, because etcdctl 3.6 divides by it.
        let db_size = saturating_i64(status.etcd_db_size_bytes().max(1));
        let mut errors = status.errors;
        if status.leader.is_none() && errors.is_empty() {
            errors.push("etcdserver: no leader".into());
        }

        pb::StatusResponse {
            header: Some(self.api.header(status.revision)),
            version: self.api.version().server_version().into(),
            db_size,
            leader: status.leader.unwrap_or(0),
            raft_index: status.last_log_index,
            raft_term: status.term,
            raft_applied_index: status.applied_index,
            errors,
            db_size_in_use: saturating_i64(status.db_used_bytes),
            is_learner: status.is_learner,
            storage_version: self.api.version().cluster_version(),
            db_size_quota: saturating_i64(status.quota_bytes),
            downgrade_info: Some(pb::DowngradeInfo::default()),
        }
    }

    async fn alarm(
        &self,
        session: &Session,
        request: &pb::AlarmRequest,
    ) -> Result<pb::AlarmResponse, ApiError> {
        use pb::alarm_request::AlarmAction;

        let kind = match pb::AlarmType::try_from(request.alarm) {
            Ok(pb::AlarmType::Nospace) => Some(AlarmKind::NoSpace),
            Ok(pb::AlarmType::Corrupt) => Some(AlarmKind::Corrupt),
            Ok(pb::AlarmType::None) | Err(_) => None,
        };
        let action =
            AlarmAction::try_from(request.action).map_err(|_| MaintenanceError::UnknownAction)?;
        if action != AlarmAction::Get {
            session.authorize(AccessRequest::Admin).await?;
        }

        let alarms = match (action, kind) {
            (AlarmAction::Get, kind) => {
                session
                    .retry_while_leaderless(|| self.api.read_barrier())
                    .await?;
                let mut alarms = self.api.node().alarms();
                alarms.retain(|alarm| kind.is_none_or(|kind| alarm.kind == kind));
                alarms
            }
            // As in etcd, nothing happens without a valid kind of alarm.
            (AlarmAction::Activate | AlarmAction::Deactivate, None) => Vec::new(),
            (action, Some(kind)) => {
                let alarm = Alarm {
                    member_id: request.member_id,
                    kind,
                    // Not raised automatically, so it stays until a client clears it.
                    by_itself: false,
                };
                let raise = action == AlarmAction::Activate;
                let change = Command::Alarm(AlarmChange { alarm, raise });
                match session.propose(change).await? {
                    (_, kv_core::Response::Alarm { alarm }) => alarm.into_iter().collect(),
                    _ => return Err(ApiError::UnexpectedResponse),
                }
            }
        };

        Ok(pb::AlarmResponse {
            header: Some(self.api.header(self.api.node().store().revision())),
            alarms: alarms.into_iter().map(alarm_to_proto).collect(),
        })
    }

    /// Reads every record up to the revision, and therefore runs on a separate thread. A revision
    /// of 0 or less means the current one.
    async fn hash_kv(&self, request: pb::HashKvRequest) -> Result<pb::HashKvResponse, ApiError> {
        self.api
            .node()
            .inner
            .space
            .release_reserve_if_disk_full()
            .await;
        let store = self.api.node().store().clone();
        let kv_hash = spawn_blocking(move || store.hash_kv(request.revision.max(0)))
            .await
            .map_err(|error| ApiError::Store(error.to_string()))??;

        Ok(pb::HashKvResponse {
            header: Some(self.api.header(self.api.node().store().revision())),
            hash: kv_hash.hash,
            compact_revision: kv_hash.compacted,
            hash_revision: kv_hash.revision,
        })
    }
}

impl MaintenanceService {
    /// Erases compacted values from all files, and returns their space to the disk. Requests are
    /// served in the meantime.
    async fn defragment(&self, client: ClientKind) -> Result<pb::DefragmentResponse, ApiError> {
        let _in_flight = self.api.metrics().start_defragmentation();
        self.api
            .node()
            .inner
            .space
            .release_reserve_if_disk_full()
            .await;

        // A follower may not have applied the compaction that the client has just requested, so
        // catch up first. Without a quorum, the node only erases what it has already compacted.
        if self.api.node().status().leader.is_some() {
            let _ = tokio::time::timeout(CATCH_UP_WAIT_MAX, self.api.read_barrier()).await;
        }
        // Compacted revisions may still be on their way to the archive.
        crate::node::archiver::unarchived::wait_for_upload(self.api.node().store()).await;

        let erase_result = self.erase_compacted().await;
        // Operators' scripts typically disarm the NOSPACE alarm next, and then write at once. The
        // quota check must already know the new size by then.
        self.api.node().inner.space.check_disk_usage_against_quota();
        erase_result?;

        Ok(pb::DefragmentResponse {
            header: self.header_for_quorate_client(client, self.api.node().store().revision()),
        })
    }

    /// Defragments, and then erases the log. The store comes first: if that finds damage, the
    /// repair may need the log.
    async fn defragment_and_erase_log(
        &self,
        client: ClientKind,
    ) -> Result<pb::DefragmentResponse, ApiError> {
        // A member that is behind would receive the values after it has reported their erasure.
        self.api.read_barrier().await?;
        let node = self.api.node();
        let applied_index = node.inner.read_index.applied_index();
        if !erase_log::wait_for_followers(node, applied_index).await {
            return Err(MaintenanceError::LogNeeded.into());
        }

        let response = self.defragment(client).await?;
        if let Err(error) = erase_log::erase(node).await {
            tracing::warn!(error = format_with_causes(&error), "cannot erase the log");
            return Err(MaintenanceError::LogNotErased.into());
        }
        Ok(response)
    }

    /// A header for a response that has none in etcd. Only Quorate's client library gets it,
    /// because programs that use the library may read the header.
    fn header_for_quorate_client(
        &self,
        client: ClientKind,
        revision: i64,
    ) -> Option<pb::ResponseHeader> {
        (client == ClientKind::Quorate).then(|| self.api.header(revision))
    }

    /// Erases compacted values. Frees as much space as possible even on failure.
    async fn erase_compacted(&self) -> Result<(), ApiError> {
        for _ in 0..ERASE_ATTEMPTS_MAX {
            let is_erased = self.run_blocking_on_store(Store::erase).await?;
            if is_erased {
                return Ok(());
            }
            tokio::time::sleep(ERASE_RETRY_INTERVAL).await;
        }

        // A snapshot in progress still prevents the erasure, so only free the space that is already
        // unused.
        self.run_blocking_on_store(Store::reclaim_disk_space)
            .await?;
        Err(MaintenanceError::SnapshotInProgress.into())
    }

    async fn run_blocking_on_store<T: Send + 'static>(
        &self,
        work: fn(&Store) -> Result<T, StoreFault>,
    ) -> Result<T, ApiError> {
        let store = self.api.node().store().clone();
        let result = spawn_blocking(move || work(&store)).await;
        Ok(result.map_err(|error| ApiError::Store(error.to_string()))??)
    }

    async fn hash(&self) -> Result<pb::HashResponse, ApiError> {
        let kv_hash = self.hash_kv(pb::HashKvRequest::default()).await?;
        Ok(pb::HashResponse {
            header: kv_hash.header,
            hash: kv_hash.hash,
        })
    }

    async fn move_leader(
        &self,
        client: ClientKind,
        request: pb::MoveLeaderRequest,
    ) -> Result<pb::MoveLeaderResponse, ApiError> {
        let node = self.api.node();
        let local_id = node.identity().member_id;
        if node.status().leader != Some(local_id) {
            return Err(MaintenanceError::NotLeader.into());
        }
        if !node.is_voter(request.target_id) {
            return Err(MaintenanceError::BadTransferee.into());
        }

        if request.target_id != local_id
            && !node
                .transfer_leader(request.target_id, self.api.deadline())
                .await
        {
            return Err(MaintenanceError::TransferTimedOut.into());
        }

        let no_revision = 0;
        Ok(pb::MoveLeaderResponse {
            header: self.header_for_quorate_client(client, no_revision),
        })
    }

    /// No release of Quorate implements an older version of etcd's protocol, so there is nothing to
    /// downgrade to.
    fn downgrade(&self, request: &pb::DowngradeRequest) -> Result<pb::DowngradeResponse, ApiError> {
        use pb::downgrade_request::DowngradeAction;

        let action = DowngradeAction::try_from(request.action)
            .map_err(|_| MaintenanceError::UnknownAction)?;

        let error = match action {
            DowngradeAction::Cancel => MaintenanceError::NoDowngrade,
            DowngradeAction::Validate | DowngradeAction::Enable if is_version(&request.version) => {
                MaintenanceError::InvalidDowngradeTarget
            }
            DowngradeAction::Validate | DowngradeAction::Enable => {
                MaintenanceError::MalformedDowngradeVersion
            }
        };
        Err(error.into())
    }
}

fn alarm_to_proto(alarm: Alarm) -> pb::AlarmMember {
    let kind = match alarm.kind {
        AlarmKind::NoSpace => pb::AlarmType::Nospace,
        AlarmKind::Corrupt => pb::AlarmType::Corrupt,
    };
    pb::AlarmMember {
        member_id: alarm.member_id,
        alarm: kind.into(),
    }
}

/// Limits how many snapshots are sent at the same time. Each keeps on disk what has been compacted
/// since it began.
static SNAPSHOT_PERMITS: Semaphore = Semaphore::const_new(SNAPSHOTS_MAX);
const SNAPSHOTS_MAX: usize = 8;

impl MaintenanceService {
    /// Streams a backup, see [`backup`]. The metrics count the call as completed when the stream
    /// begins.
    async fn snapshot(
        &self,
        session: &Session,
    ) -> Result<BoxStream<'static, Result<pb::SnapshotResponse, Status>>, ApiError> {
        let Ok(permit) = SNAPSHOT_PERMITS.try_acquire() else {
            session.record_rejection(Limit::Backups);
            return Err(ProposeError::TooManyRequests.into());
        };
        self.api
            .node()
            .inner
            .space
            .release_reserve_if_disk_full()
            .await;

        let header = self.api.header(self.api.node().store().revision());
        let node = self.api.node().clone();
        let version = self.api.version();
        // A standby cluster is seeding until it has copied a full backup of its source.
        let was_seeding = node.is_seeding();
        let is_complete = Arc::new(AtomicBool::new(false));
        let is_complete_for_chunks = is_complete.clone();

        let (_position, chunks) = backup::stream_from_node(self.api.node()).await;
        let chunks = chunks.map(move |chunk| {
            // Moves the permit into the stream, which holds it until it is dropped.
            let _permit = &permit;
            let backup::BackupChunk {
                bytes,
                remaining_bytes,
            } = chunk.map_err(ApiError::from)?;
            if remaining_bytes == 0 {
                is_complete_for_chunks.store(true, Ordering::Relaxed);
                let text = format!("A backup of revision {} was taken", header.revision);
                node.instruments()
                    .timeline()
                    .record(TimelineEventKind::Backup, text);
            }

            Ok(pb::SnapshotResponse {
                header: Some(header),
                remaining_bytes,
                blob: bytes,
                version: version.cluster_version(),
            })
        });

        // The stream is cut off if the client stops reading for too long. End it with an error,
        // because not all clients detect a truncated backup.
        let truncation_error = stream::once(async move {
            if is_complete.load(Ordering::Relaxed) {
                return None;
            }
            Some(Err(Status::from(transport::BACKUP_INCOMPLETE)))
        });
        let chunks = chunks
            .chain(truncation_error.filter_map(std::future::ready))
            .boxed();

        // A member that is joining may have learned only now that authentication is enabled, so
        // authorize the call again: the backup contains all users.
        session.authorize(AccessRequest::Admin).await?;
        // A backup of a standby that is still being seeded would appear complete, but lack keys.
        if was_seeding || self.api.node().is_seeding() {
            return Err(ApiError::not_promoted());
        }

        // The caller can lose its permission while it reads.
        let session = session.clone();
        let chunks = chunks.and_then(move |chunk| {
            let session = session.clone();
            async move {
                let permission = session.check_permission(AccessRequest::Admin).await;
                permission.map(|()| chunk).map_err(Status::from)
            }
        });
        Ok(chunks.boxed())
    }
}

/// Whether this is a version: two or three numbers separated by dots.
fn is_version(text: &str) -> bool {
    let parts: Vec<&str> = text.split('.').collect();
    (2..=3).contains(&parts.len()) && parts.iter().all(|part| part.parse::<u32>().is_ok())
}

/// etcd's sizes are signed.
fn saturating_i64(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

#[tonic::async_trait]
impl Maintenance for MaintenanceService {
    async fn status(
        &self,
        _request: Request<pb::StatusRequest>,
    ) -> Result<Response<pb::StatusResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Status);
        call.end(Ok(self.status()))
    }

    async fn alarm(
        &self,
        request: Request<pb::AlarmRequest>,
    ) -> Result<Response<pb::AlarmResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Alarm);
        let session = self.api.session(&request);
        call.end(self.alarm(&session, &request.into_inner()).await)
    }

    async fn hash_kv(
        &self,
        request: Request<pb::HashKvRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        let call = self.api.metrics().start_call(Method::HashKV);
        call.end(self.hash_kv(request.into_inner()).await)
    }

    type SnapshotStream = BoxStream<'static, Result<pb::SnapshotResponse, Status>>;

    async fn snapshot(
        &self,
        request: Request<pb::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let call = self.api.metrics().start_call(Method::Snapshot);
        let session = self.api.session(&request);
        call.end(MaintenanceService::snapshot(self, &session).await)
    }

    async fn defragment(
        &self,
        request: Request<pb::DefragmentRequest>,
    ) -> Result<Response<pb::DefragmentResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Defragment);
        let client = self.api.session(&request).client();
        let header = request.metadata().get(ERASE_LOG_HEADER);
        let erases_log = header.is_some_and(|value| value == ENABLED);
        if !erases_log {
            return call.end(self.defragment(client).await);
        }

        let mut response = call.end(self.defragment_and_erase_log(client).await)?;
        let enabled = MetadataValue::from_static(ENABLED);
        response.metadata_mut().insert(LOG_ERASED_HEADER, enabled);
        Ok(response)
    }

    async fn hash(
        &self,
        _request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Hash);
        call.end(self.hash().await)
    }

    async fn move_leader(
        &self,
        request: Request<pb::MoveLeaderRequest>,
    ) -> Result<Response<pb::MoveLeaderResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MoveLeader);
        let client = self.api.session(&request).client();
        call.end(self.move_leader(client, request.into_inner()).await)
    }

    async fn downgrade(
        &self,
        request: Request<pb::DowngradeRequest>,
    ) -> Result<Response<pb::DowngradeResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Downgrade);
        call.end(self.downgrade(request.get_ref()))
    }
}

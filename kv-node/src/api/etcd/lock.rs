//! etcd's Lock service. The owner of the oldest key under a lock's name holds the lock, see
//! `lock_queue`.
//!
//! A `Session` is one request's access to the node, with the permissions of its caller.
//! `map_to_lock_service_error` drops the gRPC code of a refusal, as etcd's Lock service does.

use bytes::Bytes;
use kv_core::{Command, DeleteRange};
use kv_proto::{
    Method,
    v3lockpb::{self as pb, lock_server::Lock},
};
use tonic::{Request, Response, Status};

use super::lock_queue::{LockQueue, map_to_lock_service_error};
use crate::api::{
    errors::ApiError,
    request::{calls::Api, session::Session},
};

/// The service.
pub(super) struct LockService {
    pub(super) api: Api,
}

impl LockService {
    /// Returns when the caller holds the lock.
    async fn lock(
        &self,
        session: &Session,
        request: pb::LockRequest,
    ) -> Result<pb::LockResponse, ApiError> {
        let queue = LockQueue::new(&request.name);
        let value = Bytes::new();
        let joined = queue.join(session, request.lease, value).await?;
        test_only_bug!("lock-not-waited-for" => return Ok(self.lock_response(joined.entry.key)));
        queue.wait_until_first(session, &joined.entry).await?;
        Ok(self.lock_response(joined.entry.key))
    }

    fn lock_response(&self, key: Bytes) -> pb::LockResponse {
        pb::LockResponse {
            header: Some(self.api.header(self.api.node().store().revision())),
            key,
        }
    }

    async fn unlock(
        &self,
        session: &Session,
        request: pb::UnlockRequest,
    ) -> Result<pb::UnlockResponse, ApiError> {
        let delete = DeleteRange {
            key: request.key,
            ..DeleteRange::default()
        };
        let (revision, _) = session.propose(Command::DeleteRange(delete)).await?;
        Ok(pb::UnlockResponse {
            header: Some(self.api.header(revision)),
        })
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(
        &self,
        request: Request<pb::LockRequest>,
    ) -> Result<Response<pb::LockResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Lock);
        let session = self.api.session(&request);
        call.end(map_to_lock_service_error(
            self.lock(&session, request.into_inner()).await,
        ))
    }

    async fn unlock(
        &self,
        request: Request<pb::UnlockRequest>,
    ) -> Result<Response<pb::UnlockResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Unlock);
        let session = self.api.session(&request);
        call.end(map_to_lock_service_error(
            self.unlock(&session, request.into_inner()).await,
        ))
    }
}

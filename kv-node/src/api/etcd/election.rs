//! etcd's Election service. The leader is the owner of the oldest key under the election's name
//! (see `lock_queue`), and the value of that key is what the leader proclaims.
//!
//! A `Session` is one request's access to the node, with the permissions of its caller. It is not
//! the session of etcd's concurrency package, which `SessionExpired` refers to.

use std::pin::Pin;

use futures::{Stream, stream};
use kv_core::{Caller, KeyValue, Op, Put, Txn};
use kv_proto::{
    Method,
    v3electionpb::{self as pb, election_server::Election},
};
use tonic::{Request, Response, Status};

use super::{
    convert,
    lock_queue::{
        LockQueue, QueueEntry, TxnOutcome, compare_create_revision, is_still_subscribed,
        map_to_lock_service_error, propose_txn, remove_entry_txn,
    },
};
use crate::{
    api::{
        errors::ApiError,
        large_responses::admission::MemoryClaim,
        metrics::count_stream,
        request::{
            calls::{Api, Consistency, not_primary},
            session::Session,
            watch_permit::{AuthChanges, WatchPermit},
        },
    },
    format::types::ProposeError,
    watch::{Interest, Subscription},
};

/// The service.
pub(super) struct ElectionService {
    pub(super) api: Api,
}

impl ElectionService {
    /// Returns when the caller is the leader. If the caller is already a candidate with another
    /// value, its value is replaced.
    async fn campaign(
        &self,
        session: &Session,
        request: pb::CampaignRequest,
    ) -> Result<pb::CampaignResponse, ApiError> {
        let queue = LockQueue::new(&request.name);
        let joined = queue
            .join(session, request.lease, request.value.clone())
            .await?;
        let QueueEntry {
            key,
            create_revision,
            lease,
            ..
        } = joined.entry.clone();

        if joined
            .previous_value
            .is_some_and(|previous| previous != request.value)
        {
            let put = Put {
                key: key.clone(),
                value: request.value,
                lease,
                ..Put::default()
            };
            let outcome = put_if_created_at(session, put, create_revision).await?;
            if !outcome.succeeded {
                return Err(ApiError::SessionExpired);
            }
        }

        queue.wait_until_first(session, &joined.entry).await?;
        Ok(pb::CampaignResponse {
            header: Some(self.api.header(joined.header_revision)),
            leader: Some(pb::LeaderKey {
                name: request.name,
                key,
                rev: create_revision,
                lease,
            }),
        })
    }

    async fn proclaim(
        &self,
        session: &Session,
        request: pb::ProclaimRequest,
    ) -> Result<pb::ProclaimResponse, ApiError> {
        let leader = request.leader.ok_or(ApiError::NoLeaderKey)?;
        let put = Put {
            key: leader.key,
            value: request.value,
            lease: leader.lease,
            ..Put::default()
        };

        let outcome = put_if_created_at(session, put, leader.rev).await?;
        if !outcome.succeeded {
            return Err(ApiError::NotElected);
        }
        Ok(pb::ProclaimResponse {
            header: Some(self.api.header(outcome.revision)),
        })
    }

    async fn leader(
        &self,
        session: &Session,
        request: pb::LeaderRequest,
    ) -> Result<pb::LeaderResponse, ApiError> {
        let (revision, leader) = LockQueue::new(&request.name)
            .oldest_entry(session, Consistency::Linearizable)
            .await?;
        let leader = leader.ok_or(ApiError::NoLeaderElected)?;
        Ok(pb::LeaderResponse {
            header: Some(self.api.header(revision)),
            kv: Some(convert::key_value_to_proto(leader)),
        })
    }

    /// Succeeds even if the caller is no longer a candidate.
    async fn resign(
        &self,
        session: &Session,
        request: pb::ResignRequest,
    ) -> Result<pb::ResignResponse, ApiError> {
        let leader = request.leader.ok_or(ApiError::NoLeaderKey)?;
        let outcome = propose_txn(session, remove_entry_txn(&leader.key, leader.rev)).await?;
        Ok(pb::ResignResponse {
            header: Some(self.api.header(outcome.revision)),
        })
    }
}

/// Changes the value of a key if it is still the one created at `revision`.
async fn put_if_created_at(
    session: &Session,
    put: Put,
    revision: i64,
) -> Result<TxnOutcome, ApiError> {
    let txn = Txn {
        compare: vec![compare_create_revision(&put.key, revision)],
        success: vec![Op::Put(put)],
        failure: Vec::new(),
    };
    propose_txn(session, txn).await
}

/// Follows the leader and its value. A slow reader can miss intermediate values, but never the
/// latest one.
struct LeaderObserver {
    session: Session,
    queue: LockQueue,
    /// The caller's permission to watch the election; `None` before the first read.
    permit: Option<WatchPermit>,
    auth_changes: AuthChanges,
    /// `None` at first, and after a compaction.
    subscription: Option<Subscription>,
    /// The revision of the last leader or value that was sent.
    last_sent_revision: i64,
}

impl LeaderObserver {
    /// The revision of the store and the current leader, if the caller may still see it.
    async fn read_leader(&mut self) -> Result<(i64, Option<KeyValue>), ApiError> {
        let session = &self.session;
        let range = self.queue.oldest_entry_range();
        let Some(permit) = &mut self.permit else {
            // The first read is linearizable, and is authorized with the caller's token.
            let revision_and_leader = self
                .queue
                .oldest_entry(session, Consistency::Linearizable)
                .await?;
            let interest = Interest {
                key: range.key,
                range_end: range.range_end,
            };
            self.permit = Some(WatchPermit::authorize(session, &interest).await?);
            return Ok(revision_and_leader);
        };

        // This node has applied the changes that it is notified of, so it needs no quorum. The
        // permit decides whether the caller may see them.
        let (revision, mut result) = session
            .range_as_caller(&mut MemoryClaim::exempt(), &Caller::Node, &range)
            .await?;
        // If users or roles have changed, the caller may have lost its permission.
        if self.auth_changes.changed_before(Some(revision)).await {
            permit.recheck(session).await?;
        }
        // Resolving the caller extends the life of its token, which it needs when it reconnects.
        session.caller().await?;
        Ok((revision, result.kvs.pop()))
    }

    async fn next(&mut self) -> Result<pb::LeaderResponse, ApiError> {
        loop {
            if let Some(subscription) = &mut self.subscription {
                let is_subscribed = tokio::select! {
                    change = subscription.next() => is_still_subscribed(change)?,
                    () = self.auth_changes.wait() => true,
                };
                if !is_subscribed {
                    self.subscription = None;
                }
            }

            let (revision, leader) = self.read_leader().await?;
            if self.subscription.is_none() {
                self.subscription = Some(self.queue.subscribe(&self.session, revision)?);
            }

            if let Some(leader) =
                leader.filter(|leader| leader.mod_revision != self.last_sent_revision)
            {
                self.last_sent_revision = leader.mod_revision;
                return Ok(pb::LeaderResponse {
                    header: Some(self.session.header(revision)),
                    kv: Some(convert::key_value_to_proto(leader)),
                });
            }
        }
    }
}

/// Streams each leader and value, until the first error, until the node stops, or until another
/// cluster takes over.
fn observe_leaders(
    session: Session,
    queue: LockQueue,
) -> impl Stream<Item = Result<pb::LeaderResponse, Status>> {
    let node = session.node().clone();
    let observer = LeaderObserver {
        permit: None,
        auth_changes: AuthChanges::new(&session),
        session,
        queue,
        subscription: None,
        last_sent_revision: 0,
    };

    stream::unfold(Some(observer), move |observer| {
        let node = node.clone();
        let stop = node.shutdown_token();
        async move {
            let mut observer = observer?;
            let result = tokio::select! {
                result = observer.next() => map_to_lock_service_error(result),
                () = stop.cancelled() => Err(ProposeError::Stopped.into()),
                // Another cluster has become the primary, so answer as a standby does.
                () = node.wait_until_superseded() => Err(not_primary(&node)),
            };
            match result {
                Ok(leader) => Some((Ok(leader), Some(observer))),
                Err(error) => Some((Err(error.into()), None)),
            }
        }
    })
}

type LeaderStream = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Election for ElectionService {
    type ObserveStream = LeaderStream;

    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Campaign);
        let session = self.api.session(&request);
        // In etcd, the errors of the Lock and Election services lose their gRPC code. Do the same.
        call.end(map_to_lock_service_error(
            self.campaign(&session, request.into_inner()).await,
        ))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Proclaim);
        let session = self.api.session(&request);
        call.end(map_to_lock_service_error(
            self.proclaim(&session, request.into_inner()).await,
        ))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Leader);
        let session = self.api.session(&request);
        call.end(map_to_lock_service_error(
            self.leader(&session, request.into_inner()).await,
        ))
    }

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<LeaderStream>, Status> {
        let session = self.api.session(&request);
        let leaders = observe_leaders(session, LockQueue::new(&request.get_ref().name));
        Ok(Response::new(Box::pin(count_stream(
            &self.api,
            Method::Observe,
            leaders,
        ))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let call = self.api.metrics().start_call(Method::Resign);
        let session = self.api.session(&request);
        call.end(map_to_lock_service_error(
            self.resign(&session, request.into_inner()).await,
        ))
    }
}

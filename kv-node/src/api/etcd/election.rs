//! etcd's Election service. The leader is the owner of the oldest key under the election's name
//! (see `lock_queue`), and the value of that key is what the leader proclaims.

use std::pin::Pin;

use futures::{Stream, stream};
use kv_core::{Op, Put, Txn};
use kv_proto::{
    Method,
    v3electionpb::{self as pb, election_server::Election},
};
use tonic::{Request, Response, Status};

use super::{
    convert,
    lock_queue::{LockQueue, QueueEntry, created, give_up, in_service, is_still_subscribed, run},
};
use crate::{
    api::{
        errors::ApiError,
        metrics::counted,
        request::{
            calls::{Api, Consistency},
            session::Session,
        },
    },
    format::types::ProposeError,
    watch::Subscription,
};

/// The service.
pub(super) struct ElectionService(pub(super) Api);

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
            revision,
            lease,
            ..
        } = joined.entry.clone();
        if joined.held.is_some_and(|held| held != request.value) {
            let put = Put {
                key: key.clone(),
                value: request.value,
                lease,
                ..Put::default()
            };
            if !proclaim(session, put, revision).await?.1 {
                return Err(ApiError::SessionExpired);
            }
        }
        queue.wait(session, &joined.entry).await?;
        Ok(pb::CampaignResponse {
            header: Some(self.0.header(joined.header_revision)),
            leader: Some(pb::LeaderKey {
                name: request.name,
                key,
                rev: revision,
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
        match proclaim(session, put, leader.rev).await? {
            (revision, true) => Ok(pb::ProclaimResponse {
                header: Some(self.0.header(revision)),
            }),
            (_, false) => Err(ApiError::NotElected),
        }
    }

    async fn leader(
        &self,
        session: &Session,
        request: pb::LeaderRequest,
    ) -> Result<pb::LeaderResponse, ApiError> {
        let (revision, leader) = LockQueue::new(&request.name)
            .first(session, Consistency::Linearizable)
            .await?;
        let leader = leader.ok_or(ApiError::NoLeaderElected)?;
        Ok(pb::LeaderResponse {
            header: Some(self.0.header(revision)),
            kv: Some(convert::key_value(leader)),
        })
    }

    /// Succeeds even if the caller is no longer a candidate.
    async fn resign(
        &self,
        session: &Session,
        request: pb::ResignRequest,
    ) -> Result<pb::ResignResponse, ApiError> {
        let leader = request.leader.ok_or(ApiError::NoLeaderKey)?;
        let (revision, _, _) = run(session, give_up(&leader.key, leader.rev)).await?;
        Ok(pb::ResignResponse {
            header: Some(self.0.header(revision)),
        })
    }
}

/// Changes the value of a key if it is still the one created at `revision`. Returns the revision of
/// the store, and whether the value was changed.
async fn proclaim(session: &Session, put: Put, revision: i64) -> Result<(i64, bool), ApiError> {
    let txn = Txn {
        compare: vec![created(&put.key, revision)],
        success: vec![Op::Put(put)],
        failure: Vec::new(),
    };
    let (revision, succeeded, _) = run(session, txn).await?;
    Ok((revision, succeeded))
}

/// Follows the leader and its value. A slow reader can miss intermediate values, but never the
/// latest one.
struct Observer {
    session: Session,
    queue: LockQueue,
    /// `None` at first, and after a compaction.
    change: Option<Subscription>,
    /// The revision of the last leader or value that was sent.
    reported: i64,
}

impl Observer {
    async fn next(&mut self) -> Result<pb::LeaderResponse, ApiError> {
        loop {
            // This node has already applied the changes that it is notified of. Only the first read
            // needs a quorum.
            if let Some(change) = &mut self.change
                && !is_still_subscribed(change.next().await)?
            {
                self.change = None;
            }
            let consistency = Consistency::of(self.change.is_some());
            let (revision, leader) = self.queue.first(&self.session, consistency).await?;
            if self.change.is_none() {
                self.change = Some(self.queue.follow(&self.session, revision)?);
            }
            if let Some(leader) = leader.filter(|leader| leader.mod_revision != self.reported) {
                self.reported = leader.mod_revision;
                return Ok(pb::LeaderResponse {
                    header: Some(self.session.header(revision)),
                    kv: Some(convert::key_value(leader)),
                });
            }
        }
    }
}

/// Streams each leader and value, until the first error, until the node stops, or until another
/// cluster takes over.
fn observe(
    session: Session,
    queue: LockQueue,
) -> impl Stream<Item = Result<pb::LeaderResponse, Status>> {
    let node = session.node().clone();
    let observer = Observer {
        session,
        queue,
        change: None,
        reported: 0,
    };
    stream::unfold(Some(observer), move |observer| {
        let node = node.clone();
        let stop = node.stopping();
        async move {
            let mut observer = observer?;
            let seen = tokio::select! {
                seen = observer.next() => in_service(seen),
                () = stop.cancelled() => Err(ProposeError::Stopped.into()),
                () = node.superseded() => Err(ApiError::not_promoted()),
            };
            match seen {
                Ok(leader) => Some((Ok(leader), Some(observer))),
                Err(error) => Some((Err(error.into()), None)),
            }
        }
    })
}

type Leaders = Pin<Box<dyn Stream<Item = Result<pb::LeaderResponse, Status>> + Send>>;

#[tonic::async_trait]
impl Election for ElectionService {
    type ObserveStream = Leaders;

    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let call = self.0.metrics().call(Method::Campaign);
        let session = self.0.session(&request);
        call.end(in_service(
            self.campaign(&session, request.into_inner()).await,
        ))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let call = self.0.metrics().call(Method::Proclaim);
        let session = self.0.session(&request);
        call.end(in_service(
            self.proclaim(&session, request.into_inner()).await,
        ))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let call = self.0.metrics().call(Method::Leader);
        let session = self.0.session(&request);
        call.end(in_service(
            self.leader(&session, request.into_inner()).await,
        ))
    }

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Leaders>, Status> {
        let session = self.0.session(&request);
        let leaders = observe(session, LockQueue::new(&request.get_ref().name));
        Ok(Response::new(Box::pin(counted(
            &self.0,
            Method::Observe,
            leaders,
        ))))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let call = self.0.metrics().call(Method::Resign);
        let session = self.0.session(&request);
        call.end(in_service(
            self.resign(&session, request.into_inner()).await,
        ))
    }
}

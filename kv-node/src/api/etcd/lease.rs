//! etcd's Lease service. `kv_core` implements leases, and `crate::cluster::lease` their renewals
//! and expiry.

use std::{pin::Pin, time::Duration};

use futures::{Stream, StreamExt, stream};
use kv_core::{Command, Error, LeaseGrant, LeaseRevoke, Request as Asked, Response as Answer};
use kv_proto::{
    Method,
    etcdserverpb::{self as pb, lease_server::Lease},
};
use tonic::{Request, Response, Status, Streaming};

use super::watch::needs_leader;
use crate::{
    api::{
        errors::ApiError,
        metrics::counted,
        request::{calls::Api, session::Session},
    },
    format::types::ProposeError,
};

/// How many more random IDs are tried if one is already in use.
const ID_TRIES: usize = 10;
/// Concurrent renewals per stream. Further requests are not read before earlier ones have been
/// answered.
const RENEWALS_MAX: usize = 256;

/// The service.
pub(super) struct LeaseService(pub(super) Api);

/// Grants a lease, with a random ID if `id` is 0. Returns the revision, the ID and the TTL in
/// seconds.
pub(in crate::api) async fn grant(
    session: &Session,
    id: i64,
    ttl_s: i64,
) -> Result<(i64, i64, i64), ApiError> {
    let mut tries = 0..ID_TRIES;
    loop {
        let chosen = if id == 0 {
            rand::random_range(1..=i64::MAX)
        } else {
            id
        };
        let grant = LeaseGrant {
            id: chosen,
            ttl_s: ttl_s.max(session.node().lease_ttl_s_min()),
            now_ms: 0,
        };
        match session.propose(Command::LeaseGrant(grant)).await {
            Ok((revision, Answer::LeaseGrant { id, ttl_s })) => return Ok((revision, id, ttl_s)),
            Ok(_) => return Err(ApiError::WrongAnswer),
            Err(ApiError::Refused(Error::LeaseExists)) if id == 0 && tries.next().is_some() => {}
            Err(error) => return Err(error),
        }
    }
}

impl LeaseService {
    async fn grant(
        &self,
        session: &Session,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, ApiError> {
        let (revision, id, ttl) = grant(session, request.id, request.ttl).await?;
        Ok(pb::LeaseGrantResponse {
            header: Some(self.0.header(revision)),
            id,
            ttl,
            error: String::new(),
        })
    }

    async fn revoke(
        &self,
        session: &Session,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, ApiError> {
        let command = Command::LeaseRevoke(LeaseRevoke { id: request.id });
        let (revision, _) = session.propose(command).await?;
        Ok(pb::LeaseRevokeResponse {
            header: Some(self.0.header(revision)),
        })
    }

    async fn time_to_live(
        &self,
        session: &Session,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, ApiError> {
        let ids = [request.id];
        let left_ms = session
            .with_leader(|| self.0.node().leases_left_ms(&ids))
            .await?[0];
        self.0.require_primary()?;
        if request.keys {
            session.allow(Asked::LeaseKeys(request.id)).await?;
        }
        let (revision, found) = self.0.node().store().with_state(|state| {
            let keys = |id| {
                let keys = state.lease_keys(id).filter(|_| request.keys);
                keys.map(|key| key.to_vec().into()).collect()
            };
            let lease = state.lease(request.id).map(|term| (term, keys(request.id)));
            (state.revision(), lease)
        });
        let answer = pb::LeaseTimeToLiveResponse {
            header: Some(self.0.header(revision)),
            id: request.id,
            ttl: -1,
            ..pb::LeaseTimeToLiveResponse::default()
        };
        let (Some((term, keys)), Some(left_ms)) = (found, left_ms) else {
            return Ok(answer);
        };
        Ok(pb::LeaseTimeToLiveResponse {
            ttl: (left_ms / 1000).cast_signed().min(term.ttl_s),
            granted_ttl: term.ttl_s,
            keys,
            ..answer
        })
    }

    async fn leases(&self, session: &Session) -> Result<pb::LeaseLeasesResponse, ApiError> {
        let (revision, ids) = session.leases().await?;
        Ok(pb::LeaseLeasesResponse {
            header: Some(self.0.header(revision)),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        })
    }
}

/// Renews a lease. The TTL in the response is 0 if the lease does not exist.
async fn keep_alive(
    session: Session,
    request: Result<pb::LeaseKeepAliveRequest, Status>,
) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let id = request?.id;
    session.allow(Asked::LeaseRenew(id)).await?;
    let ttl = session
        .with_leader(|| session.node().renew_lease(id))
        .await?;
    // Only the primary decides when the lease ends. Checked afterwards, because the cluster may
    // have been fenced meanwhile.
    session.require_primary()?;
    Ok(pb::LeaseKeepAliveResponse {
        header: Some(session.header(session.node().store().revision())),
        id,
        ttl,
    })
}

/// Resolves to the reason why streams must end: the node stops or, if `needs_leader` is set, is cut
/// off.
async fn end(api: Api, needs_leader: bool) -> ApiError {
    let stopping = api.node().stopping();
    tokio::select! {
        () = stopping.cancelled() => ProposeError::Stopped.into(),
        why = api.cut_off(Duration::ZERO), if needs_leader => why,
    }
}

#[tonic::async_trait]
impl Lease for LeaseService {
    type LeaseKeepAliveStream =
        Pin<Box<dyn Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> + Send>>;

    async fn lease_grant(
        &self,
        request: Request<pb::LeaseGrantRequest>,
    ) -> Result<Response<pb::LeaseGrantResponse>, Status> {
        let call = self.0.metrics().call(Method::LeaseGrant);
        let session = self.0.session(&request);
        call.end(self.grant(&session, request.into_inner()).await)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let call = self.0.metrics().call(Method::LeaseRevoke);
        let session = self.0.session(&request);
        call.end(self.revoke(&session, request.into_inner()).await)
    }

    /// Responds in the order of the requests. The stream ends with the requests, at the first
    /// error, or when the node stops; with [`needs_leader`] also when the leader is lost.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let session = self.0.session(&request);
        let needs_leader = needs_leader(request.metadata());
        if needs_leader {
            self.0.require_leader().await?;
        }
        let answers = request
            .into_inner()
            .map(move |request| keep_alive(session.clone(), request))
            .buffered(RENEWALS_MAX);
        let end = end(self.0.clone(), needs_leader);
        let under_way = Some((Box::pin(answers), Box::pin(end)));
        let answers = stream::unfold(under_way, async |under_way| {
            let (mut answers, mut end) = under_way?;
            tokio::select! {
                answer = answers.next() => Some((answer?, Some((answers, end)))),
                why = &mut end => Some((Err(why.into()), None)),
            }
        });
        let answers = counted(&self.0, Method::LeaseKeepAlive, answers);
        Ok(Response::new(Box::pin(answers)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let call = self.0.metrics().call(Method::LeaseTimeToLive);
        let session = self.0.session(&request);
        call.end(self.time_to_live(&session, request.into_inner()).await)
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let call = self.0.metrics().call(Method::LeaseLeases);
        call.end(self.leases(&self.0.session(&request)).await)
    }
}

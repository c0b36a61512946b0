//! etcd's Lease service. `kv_core` implements leases, and `crate::cluster::lease` their renewals
//! and expiry.
//!
//! `require_primary` fails on a standby and on a fenced cluster.

use std::{pin::Pin, time::Duration};

use futures::{Stream, StreamExt, stream};
use kv_core::{
    AccessRequest, Command, Error, LeaseGrant, LeaseRevoke, Response as CommandResponse,
    implicit_lease_id,
};
use kv_proto::{
    Method,
    etcdserverpb::{self as pb, lease_server::Lease},
};
use tonic::{Request, Response, Status, Streaming};

use super::{keep_alive, watch::needs_leader};
use crate::{
    api::{
        errors::ApiError,
        metrics::count_stream,
        request::{calls::Api, session::Session},
    },
    format::types::ProposeError,
    telemetry::instruments::Limit,
};

/// How many more random IDs are tried if one is already in use.
const ID_RETRIES_MAX: usize = 10;

/// The service.
pub(super) struct LeaseService {
    pub(super) api: Api,
}

/// A lease that has just been granted.
pub(in crate::api) struct GrantedLease {
    /// The revision of the store at the time of the grant.
    revision: i64,
    pub(super) id: i64,
    ttl_s: i64,
}

/// Grants a lease, with a random ID if `id` is 0.
pub(in crate::api) async fn grant_lease(
    session: &Session,
    id: i64,
    ttl_s: i64,
) -> Result<GrantedLease, ApiError> {
    let choice = if id == 0 {
        IdChoice::Random
    } else {
        IdChoice::Given(id)
    };
    propose_grant(session, choice, ttl_s).await
}

/// Grants an implicit lease, which serves a single put of `key`, and returns its ID. It ends
/// with the write that takes the key from it.
pub(in crate::api) async fn grant_implicit_lease(
    session: &Session,
    key: &[u8],
    ttl_s: i64,
) -> Result<i64, ApiError> {
    let lease = propose_grant(session, IdChoice::ForKey(key), ttl_s).await?;
    Ok(lease.id)
}

/// How the ID of a new lease is chosen.
#[derive(Clone, Copy)]
enum IdChoice<'a> {
    Given(i64),
    Random,
    /// A random ID that includes a hash of the key, which marks the lease as implicit.
    ForKey(&'a [u8]),
}

/// Fails if the client has used up its share of the limit on leases without keys.
async fn check_lease_limit(session: &Session) -> Result<(), ApiError> {
    let node = session.node();
    let caller = session.caller().await?;
    if node.admits_lease(&caller, &session.source().to_address()) {
        return Ok(());
    }

    let error = ApiError::TooManyLeases;
    node.instruments()
        .rejections()
        .record(Limit::Leases, session.client_id());
    session
        .audit_context()
        .log("lease_grant", Some(&error), |_| {});
    Err(error)
}

/// Grants a lease. If a random ID is already in use, tries another one.
async fn propose_grant(
    session: &Session,
    choice: IdChoice<'_>,
    ttl_s: i64,
) -> Result<GrantedLease, ApiError> {
    let node = session.node();
    let is_refresh = || matches!(choice, IdChoice::ForKey(key) if node.replaces_lease(key));
    if node.is_at_lease_limit() && !is_refresh() {
        Box::pin(check_lease_limit(session)).await?;
    }

    let is_random = !matches!(choice, IdChoice::Given(_));
    let mut retries = 0;
    loop {
        let lease_id = match choice {
            IdChoice::Given(id) => id,
            IdChoice::Random => rand::random_range(1..=i64::MAX),
            IdChoice::ForKey(key) => implicit_lease_id(key, rand::random_range(1..=i32::MAX)),
        };
        let grant = LeaseGrant {
            id: lease_id,
            ttl_s: ttl_s.max(session.node().lease_ttl_s_min()),
            // Set by the leader.
            now_ms: 0,
        };

        match session.propose(Command::LeaseGrant(grant)).await {
            Ok((revision, CommandResponse::LeaseGrant { id, ttl_s })) => {
                return Ok(GrantedLease {
                    revision,
                    id,
                    ttl_s,
                });
            }
            Ok(_) => return Err(ApiError::UnexpectedResponse),
            Err(ApiError::Refused(Error::LeaseExists)) if is_random && retries < ID_RETRIES_MAX => {
                retries += 1;
            }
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
        let lease = grant_lease(session, request.id, request.ttl).await?;
        Ok(pb::LeaseGrantResponse {
            header: Some(self.api.header(lease.revision)),
            id: lease.id,
            ttl: lease.ttl_s,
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
            header: Some(self.api.header(revision)),
        })
    }

    async fn time_to_live(
        &self,
        session: &Session,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, ApiError> {
        let ids = [request.id];
        let remaining_ms = session
            .retry_while_leaderless(|| self.api.node().leases_left_ms(&ids))
            .await?[0];
        self.api.require_primary()?;
        if request.keys {
            session
                .authorize(AccessRequest::LeaseKeys(request.id))
                .await?;
        }

        let (revision, lease_and_keys) = self.api.node().store().with_state(|state| {
            let lease = state.lease(request.id).map(|lifetime| {
                let keys = state.lease_keys(request.id).filter(|_| request.keys);
                (lifetime, keys.map(|key| key.to_vec().into()).collect())
            });
            (state.revision(), lease)
        });

        // As in etcd, a TTL of -1 means that the lease does not exist.
        let not_found_response = pb::LeaseTimeToLiveResponse {
            header: Some(self.api.header(revision)),
            id: request.id,
            ttl: -1,
            ..pb::LeaseTimeToLiveResponse::default()
        };
        let (Some((lifetime, keys)), Some(remaining_ms)) = (lease_and_keys, remaining_ms) else {
            return Ok(not_found_response);
        };
        Ok(pb::LeaseTimeToLiveResponse {
            ttl: (remaining_ms / 1000).cast_signed().min(lifetime.ttl_s),
            granted_ttl: lifetime.ttl_s,
            keys,
            ..not_found_response
        })
    }

    async fn leases(&self, session: &Session) -> Result<pb::LeaseLeasesResponse, ApiError> {
        let (revision, ids) = session.leases().await?;
        Ok(pb::LeaseLeasesResponse {
            header: Some(self.api.header(revision)),
            leases: ids.into_iter().map(|id| pb::LeaseStatus { id }).collect(),
        })
    }
}

/// Resolves to the reason why a stream must end: the node stops or, if `needs_leader` is set, it
/// has lost its leader or another cluster has taken over.
async fn wait_for_stream_end(api: Api, needs_leader: bool) -> ApiError {
    let grace_period = Duration::ZERO;
    let shutdown = api.node().shutdown_token();
    tokio::select! {
        () = shutdown.cancelled() => ProposeError::Stopped.into(),
        error = api.wait_until_leaderless_or_superseded(grace_period), if needs_leader => error,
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
        let call = self.api.metrics().start_call(Method::LeaseGrant);
        let session = self.api.session(&request);
        call.end(self.grant(&session, request.into_inner()).await)
    }

    async fn lease_revoke(
        &self,
        request: Request<pb::LeaseRevokeRequest>,
    ) -> Result<Response<pb::LeaseRevokeResponse>, Status> {
        let call = self.api.metrics().start_call(Method::LeaseRevoke);
        let session = self.api.session(&request);
        call.end(self.revoke(&session, request.into_inner()).await)
    }

    /// The stream ends with the requests, at the first error, or when the node stops; with
    /// [`needs_leader`] also when the leader is lost.
    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let session = self.api.session(&request);
        // Whether the client uses etcd's `WithRequireLeader`.
        let needs_leader = needs_leader(request.metadata());
        if needs_leader && let Err(error) = self.api.require_leader().await {
            return Err(self
                .api
                .metrics()
                .count_refusal(Method::LeaseKeepAlive, error));
        }

        let responses = keep_alive::respond(session, request.into_inner());
        let stream_end = wait_for_stream_end(self.api.clone(), needs_leader);
        // The state becomes `None` after the error from `stream_end`, which ends the stream.
        let state = Some((Box::pin(responses), Box::pin(stream_end)));
        let responses = stream::unfold(state, async |state| {
            let (mut responses, mut stream_end) = state?;
            tokio::select! {
                response = responses.next() => Some((response?, Some((responses, stream_end)))),
                error = &mut stream_end => Some((Err(error.into()), None)),
            }
        });

        let responses = count_stream(&self.api, Method::LeaseKeepAlive, responses);
        Ok(Response::new(Box::pin(responses)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let call = self.api.metrics().start_call(Method::LeaseTimeToLive);
        let session = self.api.session(&request);
        call.end(self.time_to_live(&session, request.into_inner()).await)
    }

    async fn lease_leases(
        &self,
        request: Request<pb::LeaseLeasesRequest>,
    ) -> Result<Response<pb::LeaseLeasesResponse>, Status> {
        let call = self.api.metrics().start_call(Method::LeaseLeases);
        call.end(self.leases(&self.api.session(&request)).await)
    }
}

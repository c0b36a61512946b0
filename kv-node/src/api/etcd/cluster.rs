//! etcd's Cluster service: lists and changes the members. The leader decides which changes are
//! allowed, see [`crate::cluster::membership::rules`].

use kv_proto::{
    Method,
    etcdserverpb::{self as pb, cluster_server::Cluster},
};
use tonic::{Request, Response, Status};

use super::balancer_report;
use crate::{
    api::{
        errors::ApiError,
        request::{calls::Api, session::Session},
    },
    cluster::{
        membership::rules::{Change, Changed},
        status::MemberInfo,
    },
};

/// The service.
pub(super) struct ClusterService {
    pub(super) api: Api,
}

fn member_to_proto(member: MemberInfo) -> pb::Member {
    pb::Member {
        id: member.id,
        name: member.name,
        peer_ur_ls: member.peer_urls,
        client_ur_ls: member.client_urls,
        is_learner: member.is_learner,
    }
}

fn members_to_proto(members: Vec<MemberInfo>) -> Vec<pb::Member> {
    members.into_iter().map(member_to_proto).collect()
}

impl ClusterService {
    /// etcd leaves the revision out of this service's headers.
    fn header(&self) -> Option<pb::ResponseHeader> {
        let no_revision = 0;
        Some(self.api.header(no_revision))
    }

    async fn member_list(
        &self,
        session: Session,
        request: pb::MemberListRequest,
    ) -> Result<pb::MemberListResponse, ApiError> {
        // `members_barrier` waits until the local member list has all acknowledged changes.
        if request.linearizable {
            session
                .retry_while_leaderless(|| self.api.node().members_barrier(self.api.deadline()))
                .await?;
        }

        Ok(pb::MemberListResponse {
            header: self.header(),
            members: members_to_proto(self.api.node().members()),
        })
    }

    async fn change_membership(
        &self,
        session: Session,
        method: Method,
        change: Change,
    ) -> Result<Changed, ApiError> {
        let detail = match &change {
            Change::Add { peer_urls, .. } => peer_urls.join(","),
            Change::Update { id, peer_urls } => format!("member {id:x} at {}", peer_urls.join(",")),
            // `Leave` is a removal in which a learner, if there is one, takes the member's place.
            Change::Remove { id } | Change::Promote { id } | Change::Leave { id, .. } => {
                format!("member {id:x}")
            }
        };

        // Resolve the caller's name for the audit log. The call is already authorized.
        let _ = session.caller().await;

        let result = session
            .retry_while_leaderless(|| {
                self.api
                    .node()
                    .change_members(change.clone(), self.api.deadline())
            })
            .await;

        session
            .audit_context()
            .log(method.name(), result.as_ref().err(), |line| {
                line.detail = Some(kv_tls::internals::redact_secrets(&detail).to_string());
            });
        result
    }

    async fn member_add(
        &self,
        session: Session,
        request: pb::MemberAddRequest,
    ) -> Result<pb::MemberAddResponse, ApiError> {
        let add = Change::Add {
            peer_urls: request.peer_ur_ls,
            is_learner: request.is_learner,
        };
        let Changed { id, members } = self
            .change_membership(session, Method::MemberAdd, add)
            .await?;

        let members = members_to_proto(members);
        Ok(pb::MemberAddResponse {
            header: self.header(),
            member: members.iter().find(|member| member.id == id).cloned(),
            members,
        })
    }

    async fn member_remove(
        &self,
        session: Session,
        request: pb::MemberRemoveRequest,
    ) -> Result<pb::MemberRemoveResponse, ApiError> {
        let Changed { members, .. } = self
            .change_membership(
                session,
                Method::MemberRemove,
                Change::Remove { id: request.id },
            )
            .await?;
        Ok(pb::MemberRemoveResponse {
            header: self.header(),
            members: members_to_proto(members),
        })
    }

    async fn member_update(
        &self,
        session: Session,
        request: pb::MemberUpdateRequest,
    ) -> Result<pb::MemberUpdateResponse, ApiError> {
        let update = Change::Update {
            id: request.id,
            peer_urls: request.peer_ur_ls,
        };
        let Changed { members, .. } = self
            .change_membership(session, Method::MemberUpdate, update)
            .await?;
        Ok(pb::MemberUpdateResponse {
            header: self.header(),
            members: members_to_proto(members),
        })
    }

    async fn member_promote(
        &self,
        session: Session,
        request: pb::MemberPromoteRequest,
    ) -> Result<pb::MemberPromoteResponse, ApiError> {
        let Changed { members, .. } = self
            .change_membership(
                session,
                Method::MemberPromote,
                Change::Promote { id: request.id },
            )
            .await?;
        Ok(pb::MemberPromoteResponse {
            header: self.header(),
            members: members_to_proto(members),
        })
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MemberList);
        let session = self.api.session(&request);
        let metadata = balancer_report::accept(&session, request.metadata()).await;

        let mut response = call.end(self.member_list(session, request.into_inner()).await)?;
        *response.metadata_mut() = metadata;
        Ok(response)
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MemberAdd);
        call.end(
            self.member_add(self.api.session(&request), request.into_inner())
                .await,
        )
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MemberRemove);
        call.end(
            self.member_remove(self.api.session(&request), request.into_inner())
                .await,
        )
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MemberUpdate);
        call.end(
            self.member_update(self.api.session(&request), request.into_inner())
                .await,
        )
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let call = self.api.metrics().start_call(Method::MemberPromote);
        call.end(
            self.member_promote(self.api.session(&request), request.into_inner())
                .await,
        )
    }
}

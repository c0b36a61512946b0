//! The methods of etcd's services: names, messages, and paths of the JSON gateway.
//!
//! Metrics, the gateway, the client and the tests all use this one table.

use prost::Message;

use crate::{etcdserverpb as pb, v3electionpb as election, v3lockpb as lock};

/// The request of a unary method, with the method and the type of the response.
pub trait Call: Message + Default + 'static {
    /// The method.
    const METHOD: Method;
    /// The response.
    type Response: Message + Default + 'static;
}

/// Which sides of a method send a stream. The names are those of gRPC's metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request, one response.
    Unary,
    /// One request, a stream of responses.
    ServerStream,
    /// Two streams.
    BidiStream,
}

impl Kind {
    /// The kind's name in gRPC metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Unary => "unary",
            Kind::ServerStream => "server_stream",
            Kind::BidiStream => "bidi_stream",
        }
    }
}

// Generates `Service`, `Method` and the implementations of `Call` from the table below. A row has
// the name of a method, its `Kind`, the request and response if it is unary, and its gateway paths.
macro_rules! methods {
    ($($variant:ident $service_name:literal { $($method:ident $kind:ident $(($request:path) -> $response:path)?, [$($gateway_path:literal)*])* })*) => {
        /// One of etcd's services.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "etcd's names")]
        pub enum Service { $($variant),* }

        impl Service {
            /// The service that a gRPC request with this path is for, even if it has no such
            /// method.
            pub fn of_path(path: &str) -> Option<Service> {
                [$(Service::$variant),*].into_iter().find(|service| path.starts_with(service.prefix()))
            }

            /// The common prefix of the paths of its gRPC requests.
            pub const fn prefix(self) -> &'static str {
                match self { $(Service::$variant => concat!("/", $service_name, "/")),* }
            }
        }

        /// A method of etcd's services.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        #[allow(missing_docs, reason = "etcd's names")]
        pub enum Method { $($($method),*),* }

        impl Method {
            /// All methods, in the order of their numbers.
            pub const ALL: &'static [Method] = &[$($(Method::$method),*),*];

            /// The method that a gRPC request with this path calls.
            pub fn of_path(path: &str) -> Option<Method> {
                Method::ALL.iter().copied().find(|method| method.path() == path)
            }

            /// The full name of its service.
            pub const fn service(self) -> &'static str {
                match self { $($(Method::$method => $service_name),*),* }
            }

            /// The method's name within its service.
            pub const fn name(self) -> &'static str {
                match self { $($(Method::$method => stringify!($method)),*),* }
            }

            /// The path of its gRPC requests.
            pub const fn path(self) -> &'static str {
                match self { $($(Method::$method => concat!("/", $service_name, "/", stringify!($method))),*),* }
            }

            /// Which sides send a stream.
            pub const fn kind(self) -> Kind {
                match self { $($(Method::$method => Kind::$kind),*),* }
            }

            /// The method's paths in the JSON gateway, after `/v3/`. The first is the one that etcd
            /// documents.
            pub const fn gateway_paths(self) -> &'static [&'static str] {
                match self { $($(Method::$method => &[$($gateway_path),*]),*),* }
            }
        }

        $($($(
            impl Call for $request {
                const METHOD: Method = Method::$method;
                type Response = $response;
            }
        )?)*)*
    };
}

// The paths are those of etcd 3.5, and `hashkv` of its later versions.
methods! {
    Kv "etcdserverpb.KV" {
        Range Unary (pb::RangeRequest) -> pb::RangeResponse, ["kv/range"]
        Put Unary (pb::PutRequest) -> pb::PutResponse, ["kv/put"]
        DeleteRange Unary (pb::DeleteRangeRequest) -> pb::DeleteRangeResponse, ["kv/deleterange"]
        Txn Unary (pb::TxnRequest) -> pb::TxnResponse, ["kv/txn"]
        Compact Unary (pb::CompactionRequest) -> pb::CompactionResponse, ["kv/compaction"]
        RangeStream ServerStream, []
    }
    Watch "etcdserverpb.Watch" {
        Watch BidiStream, ["watch"]
    }
    Lease "etcdserverpb.Lease" {
        LeaseGrant Unary (pb::LeaseGrantRequest) -> pb::LeaseGrantResponse, ["lease/grant"]
        LeaseRevoke Unary (pb::LeaseRevokeRequest) -> pb::LeaseRevokeResponse, ["lease/revoke" "kv/lease/revoke"]
        LeaseKeepAlive BidiStream, ["lease/keepalive"]
        LeaseTimeToLive Unary (pb::LeaseTimeToLiveRequest) -> pb::LeaseTimeToLiveResponse, ["lease/timetolive" "kv/lease/timetolive"]
        LeaseLeases Unary (pb::LeaseLeasesRequest) -> pb::LeaseLeasesResponse, ["lease/leases" "kv/lease/leases"]
    }
    Cluster "etcdserverpb.Cluster" {
        MemberAdd Unary (pb::MemberAddRequest) -> pb::MemberAddResponse, ["cluster/member/add"]
        MemberRemove Unary (pb::MemberRemoveRequest) -> pb::MemberRemoveResponse, ["cluster/member/remove"]
        MemberUpdate Unary (pb::MemberUpdateRequest) -> pb::MemberUpdateResponse, ["cluster/member/update"]
        MemberList Unary (pb::MemberListRequest) -> pb::MemberListResponse, ["cluster/member/list"]
        MemberPromote Unary (pb::MemberPromoteRequest) -> pb::MemberPromoteResponse, ["cluster/member/promote"]
    }
    Maintenance "etcdserverpb.Maintenance" {
        Alarm Unary (pb::AlarmRequest) -> pb::AlarmResponse, ["maintenance/alarm"]
        Status Unary (pb::StatusRequest) -> pb::StatusResponse, ["maintenance/status"]
        Defragment Unary (pb::DefragmentRequest) -> pb::DefragmentResponse, ["maintenance/defragment"]
        Hash Unary (pb::HashRequest) -> pb::HashResponse, ["maintenance/hash"]
        HashKV Unary (pb::HashKvRequest) -> pb::HashKvResponse, ["maintenance/hashkv"]
        Snapshot ServerStream, ["maintenance/snapshot"]
        MoveLeader Unary (pb::MoveLeaderRequest) -> pb::MoveLeaderResponse, ["maintenance/transfer-leadership"]
        Downgrade Unary (pb::DowngradeRequest) -> pb::DowngradeResponse, ["maintenance/downgrade"]
    }
    Auth "etcdserverpb.Auth" {
        AuthEnable Unary (pb::AuthEnableRequest) -> pb::AuthEnableResponse, ["auth/enable"]
        AuthDisable Unary (pb::AuthDisableRequest) -> pb::AuthDisableResponse, ["auth/disable"]
        AuthStatus Unary (pb::AuthStatusRequest) -> pb::AuthStatusResponse, ["auth/status"]
        Authenticate Unary (pb::AuthenticateRequest) -> pb::AuthenticateResponse, ["auth/authenticate"]
        UserAdd Unary (pb::AuthUserAddRequest) -> pb::AuthUserAddResponse, ["auth/user/add"]
        UserGet Unary (pb::AuthUserGetRequest) -> pb::AuthUserGetResponse, ["auth/user/get"]
        UserList Unary (pb::AuthUserListRequest) -> pb::AuthUserListResponse, ["auth/user/list"]
        UserDelete Unary (pb::AuthUserDeleteRequest) -> pb::AuthUserDeleteResponse, ["auth/user/delete"]
        UserChangePassword Unary (pb::AuthUserChangePasswordRequest) -> pb::AuthUserChangePasswordResponse, ["auth/user/changepw"]
        UserGrantRole Unary (pb::AuthUserGrantRoleRequest) -> pb::AuthUserGrantRoleResponse, ["auth/user/grant"]
        UserRevokeRole Unary (pb::AuthUserRevokeRoleRequest) -> pb::AuthUserRevokeRoleResponse, ["auth/user/revoke"]
        RoleAdd Unary (pb::AuthRoleAddRequest) -> pb::AuthRoleAddResponse, ["auth/role/add"]
        RoleGet Unary (pb::AuthRoleGetRequest) -> pb::AuthRoleGetResponse, ["auth/role/get"]
        RoleList Unary (pb::AuthRoleListRequest) -> pb::AuthRoleListResponse, ["auth/role/list"]
        RoleDelete Unary (pb::AuthRoleDeleteRequest) -> pb::AuthRoleDeleteResponse, ["auth/role/delete"]
        RoleGrantPermission Unary (pb::AuthRoleGrantPermissionRequest) -> pb::AuthRoleGrantPermissionResponse, ["auth/role/grant"]
        RoleRevokePermission Unary (pb::AuthRoleRevokePermissionRequest) -> pb::AuthRoleRevokePermissionResponse, ["auth/role/revoke"]
    }
    Lock "v3lockpb.Lock" {
        Lock Unary (lock::LockRequest) -> lock::LockResponse, ["lock/lock"]
        Unlock Unary (lock::UnlockRequest) -> lock::UnlockResponse, ["lock/unlock"]
    }
    Election "v3electionpb.Election" {
        Campaign Unary (election::CampaignRequest) -> election::CampaignResponse, ["election/campaign"]
        Proclaim Unary (election::ProclaimRequest) -> election::ProclaimResponse, ["election/proclaim"]
        Leader Unary (election::LeaderRequest) -> election::LeaderResponse, ["election/leader"]
        Observe ServerStream, ["election/observe"]
        Resign Unary (election::ResignRequest) -> election::ResignResponse, ["election/resign"]
    }
}

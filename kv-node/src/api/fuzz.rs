//! The fuzz targets for what peers and clients send. The one for protobuf messages is defined here.
//! Ordinary tests run them, too.

mod node_json;

use kv_core::{Command, KeyRange, LeaseGrant, LeaseRevoke, State};
use kv_proto::{authpb, etcdserverpb as pb, peer, v3electionpb as election, v3lockpb as lock};
use prost::Message;
use tonic::Status;

use super::{
    errors::ApiError,
    etcd::{auth, convert},
};
use crate::format::{fuzz::check_proposal, samples};

pub use self::node_json::{node_json, node_json_seeds};
pub use super::{
    gateway::fuzz::{json, json_seeds},
    rest::fuzz::{rest, rest_seeds},
};
pub use crate::consensus::raft::fuzz::{frame, frame_seeds};

/// The name of a message, and the function that tests its encoding. It returns `false` if the bytes
/// cannot be decoded.
type MessageCheck = (&'static str, fn(&[u8]) -> bool);

macro_rules! requests {
    ($($name:literal $message:ty, $process:expr;)*) => {
        &[$(($name, |bytes| check_round_trip::<$message>(bytes, $process))),*]
    };
}

/// The requests of all services, and the messages between nodes. Each entry has a name, a type and
/// a function that checks the decoded message, or `drop` if only the encoding is tested.
///
/// `check_proposal` asserts that a valid command can be encoded and applied, and that an invalid
/// one has an error message.
const REQUESTS: &[MessageCheck] = requests! {
    "etcdserverpb.RangeRequest" pb::RangeRequest, check_range;
    "etcdserverpb.PutRequest" pb::PutRequest, |put| check_proposal(&Command::Put(convert::put_from_proto(put)));
    "etcdserverpb.DeleteRangeRequest" pb::DeleteRangeRequest,
        |delete| check_proposal(&Command::DeleteRange(convert::delete_range_from_proto(delete)));
    "etcdserverpb.TxnRequest" pb::TxnRequest, check_txn;
    "etcdserverpb.CompactionRequest" pb::CompactionRequest, |request| check_proposal(&convert::compact_from_proto(request));
    "etcdserverpb.WatchRequest" pb::WatchRequest, check_watch;
    "etcdserverpb.LeaseGrantRequest" pb::LeaseGrantRequest, |request| {
        check_proposal(&Command::LeaseGrant(LeaseGrant { id: request.id, ttl_s: request.ttl, now_ms: 9 }));
    };
    "etcdserverpb.LeaseRevokeRequest" pb::LeaseRevokeRequest,
        |request| check_proposal(&Command::LeaseRevoke(LeaseRevoke { id: request.id }));
    "etcdserverpb.LeaseKeepAliveRequest" pb::LeaseKeepAliveRequest, drop;
    "etcdserverpb.LeaseTimeToLiveRequest" pb::LeaseTimeToLiveRequest, drop;
    "etcdserverpb.LeaseLeasesRequest" pb::LeaseLeasesRequest, drop;
    "etcdserverpb.MemberAddRequest" pb::MemberAddRequest, drop;
    "etcdserverpb.MemberRemoveRequest" pb::MemberRemoveRequest, drop;
    "etcdserverpb.MemberUpdateRequest" pb::MemberUpdateRequest, drop;
    "etcdserverpb.MemberListRequest" pb::MemberListRequest, drop;
    "etcdserverpb.MemberPromoteRequest" pb::MemberPromoteRequest, drop;
    "etcdserverpb.AlarmRequest" pb::AlarmRequest, drop;
    "etcdserverpb.StatusRequest" pb::StatusRequest, drop;
    "etcdserverpb.DefragmentRequest" pb::DefragmentRequest, drop;
    "etcdserverpb.HashRequest" pb::HashRequest, drop;
    "etcdserverpb.HashKVRequest" pb::HashKvRequest, drop;
    "etcdserverpb.SnapshotRequest" pb::SnapshotRequest, drop;
    "etcdserverpb.MoveLeaderRequest" pb::MoveLeaderRequest, drop;
    "etcdserverpb.DowngradeRequest" pb::DowngradeRequest, drop;
    "etcdserverpb.AuthEnableRequest" pb::AuthEnableRequest, drop;
    "etcdserverpb.AuthDisableRequest" pb::AuthDisableRequest, drop;
    "etcdserverpb.AuthStatusRequest" pb::AuthStatusRequest, drop;
    "etcdserverpb.AuthenticateRequest" pb::AuthenticateRequest, drop;
    "etcdserverpb.AuthUserAddRequest" pb::AuthUserAddRequest, drop;
    "etcdserverpb.AuthUserGetRequest" pb::AuthUserGetRequest, drop;
    "etcdserverpb.AuthUserListRequest" pb::AuthUserListRequest, drop;
    "etcdserverpb.AuthUserDeleteRequest" pb::AuthUserDeleteRequest, drop;
    "etcdserverpb.AuthUserChangePasswordRequest" pb::AuthUserChangePasswordRequest, drop;
    "etcdserverpb.AuthUserGrantRoleRequest" pb::AuthUserGrantRoleRequest, drop;
    "etcdserverpb.AuthUserRevokeRoleRequest" pb::AuthUserRevokeRoleRequest, drop;
    "etcdserverpb.AuthRoleAddRequest" pb::AuthRoleAddRequest, drop;
    "etcdserverpb.AuthRoleGetRequest" pb::AuthRoleGetRequest, drop;
    "etcdserverpb.AuthRoleListRequest" pb::AuthRoleListRequest, drop;
    "etcdserverpb.AuthRoleDeleteRequest" pb::AuthRoleDeleteRequest, drop;
    "etcdserverpb.AuthRoleGrantPermissionRequest" pb::AuthRoleGrantPermissionRequest, check_grant_permission;
    "etcdserverpb.AuthRoleRevokePermissionRequest" pb::AuthRoleRevokePermissionRequest, drop;
    "v3lockpb.LockRequest" lock::LockRequest, drop;
    "v3lockpb.UnlockRequest" lock::UnlockRequest, drop;
    "v3electionpb.CampaignRequest" election::CampaignRequest, drop;
    "v3electionpb.ProclaimRequest" election::ProclaimRequest, drop;
    "v3electionpb.LeaderRequest" election::LeaderRequest, drop;
    "v3electionpb.ResignRequest" election::ResignRequest, drop;
    "quorate.peer.v1.ControlRequest" peer::ControlRequest, drop;
    "quorate.peer.v1.ControlResponse" peer::ControlResponse, drop;
    "quorate.peer.v1.Frame" peer::Frame, drop;
    "quorate.peer.v1.FetchSnapshotRequest" peer::FetchSnapshotRequest, drop;
    "quorate.peer.v1.ProposeRequest" peer::ProposeRequest, drop;
    "quorate.peer.v1.ProposeResponse" peer::ProposeResponse, drop;
    "quorate.peer.v1.ReadIndexRequest" peer::ReadIndexRequest, drop;
    "quorate.peer.v1.ReadIndexResponse" peer::ReadIndexResponse, drop;
};

/// Decodes the input as a message. The first byte is the index of the message in the table, the
/// rest its encoding.
///
/// # Panics
/// If a message changes when it is encoded and decoded again, or if it leads to a command that the
/// log or the state cannot process.
pub fn request(input: &[u8]) {
    let Some((index, bytes)) = input.split_first() else {
        return;
    };
    let (_, check) = REQUESTS[usize::from(*index) % REQUESTS.len()];
    check(bytes);
}

/// Messages that contain keys, values or other messages.
pub fn request_seeds() -> Vec<Vec<u8>> {
    let put = pb::PutRequest {
        key: "a".into(),
        value: "1".into(),
        prev_kv: true,
        ..Default::default()
    };
    let range = pb::RangeRequest {
        key: "a".into(),
        range_end: "\0".into(),
        limit: 3,
        sort_order: pb::range_request::SortOrder::Descend.into(),
        sort_target: pb::range_request::SortTarget::Value.into(),
        max_mod_revision: 9,
        ..Default::default()
    };

    let op = |request| pb::RequestOp {
        request: Some(request),
    };
    use pb::request_op::Request as Op;
    let inner = pb::TxnRequest {
        compare: vec![pb::Compare {
            result: pb::compare::CompareResult::Greater.into(),
            target: pb::compare::CompareTarget::Value.into(),
            key: "b".into(),
            range_end: "c".into(),
            target_union: Some(pb::compare::TargetUnion::Value("0".into())),
        }],
        success: vec![
            op(Op::RequestPut(put.clone())),
            op(Op::RequestRange(range.clone())),
        ],
        failure: vec![op(Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        }))],
    };
    let outer = pb::TxnRequest {
        success: vec![op(Op::RequestTxn(inner.clone()))],
        failure: vec![
            op(Op::RequestTxn(inner.clone())),
            op(Op::RequestRange(range.clone())),
        ],
        ..Default::default()
    };

    let watch = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(
            pb::WatchCreateRequest {
                key: "a".into(),
                range_end: "b".into(),
                start_revision: 2,
                filters: vec![pb::watch_create_request::FilterType::Nodelete.into()],
                ..Default::default()
            },
        )),
    };

    let permission = authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: "a".into(),
        range_end: "b".into(),
    };
    let grant = pb::AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: Some(permission),
    };

    let proposals = samples::commands()
        .into_iter()
        .filter_map(|(_, command)| crate::format::encode(&command).ok());
    let forwarded = peer::ProposeRequest {
        commands: proposals.collect(),
    };

    vec![
        encode_seed("etcdserverpb.RangeRequest", &range),
        encode_seed("etcdserverpb.PutRequest", &put),
        encode_seed("etcdserverpb.TxnRequest", &outer),
        encode_seed("etcdserverpb.TxnRequest", &inner),
        encode_seed(
            "etcdserverpb.CompactionRequest",
            &pb::CompactionRequest {
                revision: 2,
                physical: true,
            },
        ),
        encode_seed("etcdserverpb.WatchRequest", &watch),
        encode_seed(
            "etcdserverpb.LeaseGrantRequest",
            &pb::LeaseGrantRequest { ttl: 60, id: 8 },
        ),
        encode_seed(
            "etcdserverpb.LeaseRevokeRequest",
            &pb::LeaseRevokeRequest { id: 7 },
        ),
        encode_seed("etcdserverpb.AuthRoleGrantPermissionRequest", &grant),
        encode_seed("quorate.peer.v1.ProposeRequest", &forwarded),
    ]
}

/// An input for [`request`]: the index of the message in the table, then its encoding.
fn encode_seed(name: &str, message: &impl Message) -> Vec<u8> {
    let index = REQUESTS
        .iter()
        .position(|(entry_name, _)| *entry_name == name);
    let index = index.and_then(|index| u8::try_from(index).ok());
    [
        &[index.expect("the message is in the table")],
        &message.encode_to_vec()[..],
    ]
    .concat()
}

/// Tests the encoding of a message that the JSON gateway created.
pub(super) fn check_named_message(name: &str, bytes: &[u8]) {
    let request = REQUESTS.iter().find(|(entry_name, _)| *entry_name == name);
    let (_, check) = request.unwrap_or_else(|| panic!("{name} is not in the table"));
    assert!(check(bytes), "{name} cannot be read");
}

/// Asserts that a message survives encoding and decoding, and passes it to `process`. Returns
/// `false` if the bytes are not such a message.
fn check_round_trip<M: Message + Default + PartialEq + std::fmt::Debug>(
    bytes: &[u8],
    process: fn(M),
) -> bool {
    let message = match M::decode(bytes) {
        Ok(message) => message,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return false;
        }
    };

    assert_eq!(
        M::decode(message.encode_to_vec().as_slice()).as_ref(),
        Ok(&message)
    );
    process(message);
    true
}

/// Every error must have a text.
fn assert_has_message(error: ApiError) {
    assert!(!Status::from(error).message().is_empty());
}

fn check_range(request: pb::RangeRequest) {
    match convert::range_from_proto(request) {
        Ok(range) => plan_read(&range),
        Err(error) => assert_has_message(error),
    }
}

/// Plans a read in an empty store.
pub(super) fn plan_read(range: &kv_core::Range) {
    if range.validate().is_ok() {
        // Errors are fine, too: clients receive them.
        let _ = State::new().plan(range);
    }
}

fn check_txn(request: pb::TxnRequest) {
    // Any result is fine, as long as the call does not panic.
    convert::is_serializable(&request);
    match convert::txn_from_proto(request) {
        Ok(txn) => check_proposal(&Command::Txn(txn)),
        Err(error) => assert_has_message(error),
    }
}

/// Checks that matching a key against the range of a watch does not panic.
fn check_watch(request: pb::WatchRequest) {
    if let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = request.request_union {
        KeyRange::new(&create.key, &create.range_end).contains(b"a");
    }
}

fn check_grant_permission(request: pb::AuthRoleGrantPermissionRequest) {
    match request.perm.map(auth::permission_from_proto).transpose() {
        Ok(permission) => check_proposal(&Command::Auth(kv_core::AuthCommand::RoleGrant {
            role: request.name,
            permission,
        })),
        Err(error) => assert_has_message(error),
    }
}

#[cfg(test)]
mod tests {
    use quorate_fuzzing::run_as_property_test;

    /// Frames that a release has written must be readable, not just harmless.
    #[test]
    fn stored_and_seed_frames_are_valid() {
        let stored_frames = quorate_fuzzing::valid_encodings("frame");
        assert!(!stored_frames.is_empty());
        for input in stored_frames.into_iter().chain(super::frame_seeds()) {
            assert!(
                crate::consensus::raft::fuzz::is_valid(&input),
                "{input:02x?}"
            );
        }
    }

    // `scripts/fuzz` finds the following tests by the names of their fuzz targets.
    #[test]
    fn frame() {
        run_as_property_test("frame", super::frame_seeds(), super::frame);
    }

    #[test]
    fn request() {
        run_as_property_test("request", super::request_seeds(), super::request);
    }

    #[test]
    fn json() {
        run_as_property_test("json", super::json_seeds(), super::json);
    }

    #[test]
    fn node_json() {
        run_as_property_test("node-json", super::node_json_seeds(), super::node_json);
    }

    #[test]
    fn rest() {
        run_as_property_test("rest", super::rest_seeds(), super::rest);
    }
}

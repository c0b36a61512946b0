//! etcd's KV service and general properties of its gRPC API.

use bytes::Bytes;
use kv_proto::etcdserverpb::{
    self as pb, CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest,
    RequestOp, ResponseHeader, TxnRequest, compare::TargetUnion, request_op::Request,
    response_op::Response,
};
use tonic::{Code, Status, codec::CompressionEncoding};

use crate::api_server::harness::{MAX_REQUEST_BYTES, TestServer};

const UNKNOWN_ENUM_VALUE: i32 = 9;

fn put(key: &'static str, value: &'static str) -> PutRequest {
    PutRequest {
        key: key.into(),
        value: value.into(),
        ..Default::default()
    }
}

fn range(key: &'static str) -> RangeRequest {
    RangeRequest {
        key: key.into(),
        ..Default::default()
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp {
        request: Some(request),
    }
}

fn error_code<T: std::fmt::Debug>(result: Result<T, Status>) -> Code {
    result.unwrap_err().code()
}

fn grpc_error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

#[tokio::test]
async fn writes_and_reads_with_full_headers() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    let identity = server.node.identity();
    let header = |revision| ResponseHeader {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        revision,
        raft_term: server.node.status().term,
    };

    // Revision 2 was written by the harness.
    let first = kv.put(put("a", "1")).await.unwrap().into_inner();
    assert_eq!((first.header, first.prev_kv), (Some(header(3)), None));
    assert!(header(3).raft_term > 0);

    let second = kv
        .put(PutRequest {
            prev_kv: true,
            ..put("a", "2")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (second.header, second.prev_kv.unwrap().value),
        (Some(header(4)), Bytes::from("1"))
    );

    for serializable in [false, true] {
        let read = kv
            .range(RangeRequest {
                serializable,
                ..range("a")
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (read.header, read.count, read.more),
            (Some(header(4)), 1, false)
        );
        let record = &read.kvs[0];
        assert_eq!((&record.key[..], &record.value[..]), (&b"a"[..], &b"2"[..]));
        assert_eq!(
            (record.create_revision, record.mod_revision, record.version),
            (3, 4, 2)
        );
    }

    let old_read = kv
        .range(RangeRequest {
            revision: 3,
            ..range("a")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(
        (old_read.header, &old_read.kvs[0].value[..]),
        (Some(header(4)), &b"1"[..])
    );

    let noop_delete = kv
        .delete_range(DeleteRangeRequest {
            key: "b".into(),
            ..Default::default()
        })
        .await
        .unwrap();
    assert_eq!(
        (noop_delete.get_ref().header, noop_delete.get_ref().deleted),
        (Some(header(4)), 0)
    );

    let delete = DeleteRangeRequest {
        key: "a".into(),
        range_end: "b".into(),
        prev_kv: true,
    };
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!((deleted.header, deleted.deleted), (Some(header(5)), 1));
    assert_eq!(&deleted.prev_kvs[0].value[..], b"2");
    server.stop().await;
}

#[tokio::test]
async fn txn_runs_the_branch_selected_by_its_compares() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    let lock_is_absent = Compare {
        key: "lock".into(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let acquire = TxnRequest {
        compare: vec![lock_is_absent],
        success: vec![
            op(Request::RequestPut(put("lock", "mine"))),
            op(Request::RequestRange(range("lock"))),
        ],
        failure: vec![op(Request::RequestRange(range("lock")))],
    };

    let first_attempt = kv.txn(acquire.clone()).await.unwrap().into_inner();
    assert!(first_attempt.succeeded);
    assert_eq!(first_attempt.header.unwrap().revision, 3);
    match &first_attempt.responses[1].response {
        Some(Response::ResponseRange(read)) => {
            assert_eq!(
                (&read.kvs[0].value[..], read.kvs[0].mod_revision),
                (&b"mine"[..], 3)
            );
            assert_eq!(
                read.header,
                Some(ResponseHeader {
                    revision: 3,
                    ..Default::default()
                })
            );
        }
        other => panic!("{other:?}"),
    }

    let second_attempt = kv.txn(acquire).await.unwrap().into_inner();
    assert!(!second_attempt.succeeded);
    assert_eq!(
        (
            second_attempt.header.unwrap().revision,
            second_attempt.responses.len()
        ),
        (3, 1)
    );

    // Transactions without a write do not grow the log.
    let last_index_before = server.node.status().last_log_index;
    for serializable in [false, true] {
        let read = op(Request::RequestRange(RangeRequest {
            serializable,
            ..range("lock")
        }));
        let read = kv
            .txn(TxnRequest {
                success: vec![read],
                ..Default::default()
            })
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (
                read.succeeded,
                read.header.unwrap().revision,
                read.responses.len()
            ),
            (true, 3, 1)
        );
    }
    assert_eq!(server.node.status().last_log_index, last_index_before);
    server.stop().await;
}

#[tokio::test]
async fn invalid_requests_return_etcd_errors() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    let invalid = |message: &str| (Code::InvalidArgument, message.to_owned());

    let empty_key = invalid("etcdserver: key is not provided");
    assert_eq!(grpc_error(kv.put(put("", "v")).await), empty_key);
    assert_eq!(grpc_error(kv.range(range("")).await), empty_key);
    assert_eq!(
        grpc_error(kv.delete_range(DeleteRangeRequest::default()).await),
        empty_key
    );

    assert_eq!(
        grpc_error(
            kv.put(PutRequest {
                ignore_value: true,
                ..put("nobody", "")
            })
            .await
        ),
        invalid("etcdserver: key not found")
    );
    assert_eq!(
        grpc_error(
            kv.put(PutRequest {
                ignore_value: true,
                ..put("k", "v")
            })
            .await
        ),
        invalid("etcdserver: value is provided")
    );

    assert_eq!(
        grpc_error(
            kv.put(PutRequest {
                ignore_lease: true,
                lease: 1,
                ..put("k", "v")
            })
            .await
        ),
        invalid("etcdserver: lease is provided")
    );
    assert_eq!(
        grpc_error(
            kv.put(PutRequest {
                lease: 7,
                ..put("k", "v")
            })
            .await
        ),
        (
            Code::NotFound,
            "etcdserver: requested lease not found".to_owned()
        )
    );

    assert_eq!(
        grpc_error(
            kv.range(RangeRequest {
                sort_order: UNKNOWN_ENUM_VALUE,
                ..range("k")
            })
            .await
        ),
        invalid("etcdserver: invalid sort option")
    );

    // The nodes of these tests allow 128 operations in a transaction.
    let range_ops = |count| vec![op(Request::RequestRange(range("k"))); count];
    kv.txn(TxnRequest {
        success: range_ops(128),
        ..Default::default()
    })
    .await
    .unwrap();
    assert_eq!(
        grpc_error(
            kv.txn(TxnRequest {
                success: range_ops(129),
                ..Default::default()
            })
            .await
        ),
        invalid("etcdserver: too many operations in txn request")
    );

    let invalid_compare = Compare {
        result: UNKNOWN_ENUM_VALUE,
        key: "k".into(),
        ..Default::default()
    };
    assert_eq!(
        grpc_error(
            kv.txn(TxnRequest {
                compare: vec![invalid_compare],
                ..Default::default()
            })
            .await
        ),
        invalid("quorate: compare with an unknown result or target")
    );

    let duplicate_puts = vec![op(Request::RequestPut(put("k", "1"))); 2];
    assert_eq!(
        grpc_error(
            kv.txn(TxnRequest {
                success: duplicate_puts,
                ..Default::default()
            })
            .await
        ),
        invalid("etcdserver: duplicate key given in txn request")
    );

    let empty_op = TxnRequest {
        success: vec![RequestOp { request: None }],
        ..Default::default()
    };
    assert_eq!(
        grpc_error(kv.txn(empty_op).await),
        invalid("etcdserver: key not found")
    );

    assert_eq!(
        grpc_error(
            kv.range(RangeRequest {
                revision: 99,
                ..range("k")
            })
            .await
        ),
        (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision is a future revision".to_owned()
        )
    );

    assert_eq!(
        kv.range(range("k"))
            .await
            .unwrap()
            .into_inner()
            .header
            .unwrap()
            .revision,
        2,
        "nothing was written"
    );
    server.stop().await;
}

#[tokio::test]
async fn compaction_makes_older_revisions_unreadable() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    // The harness has written revision 2, so these are the revisions 3 to 5.
    for value in ["1", "2", "3"] {
        kv.put(put("a", value)).await.unwrap();
    }

    let compact = |revision| CompactionRequest {
        revision,
        physical: false,
    };
    let physical_compaction = CompactionRequest {
        revision: 4,
        physical: true,
    };
    let response = kv.compact(physical_compaction).await.unwrap().into_inner();
    assert_eq!(response.header.unwrap().revision, 5);

    let compacted = (
        Code::OutOfRange,
        "etcdserver: mvcc: required revision has been compacted".to_owned(),
    );
    assert_eq!(grpc_error(kv.compact(compact(4)).await), compacted);
    assert_eq!(
        grpc_error(
            kv.range(RangeRequest {
                revision: 3,
                ..range("a")
            })
            .await
        ),
        compacted
    );

    let oldest_read = kv
        .range(RangeRequest {
            revision: 4,
            ..range("a")
        })
        .await
        .unwrap()
        .into_inner();
    assert_eq!(&oldest_read.kvs[0].value[..], b"2");
    assert_eq!(error_code(kv.compact(compact(99)).await), Code::OutOfRange);

    // Hashes are subject to compaction too. Revision 0 stands for the latest one.
    let hash = |revision| pb::HashKvRequest { revision };
    let mut maintenance = server.maintenance();
    assert_eq!(grpc_error(maintenance.hash_kv(hash(3)).await), compacted);
    let latest = maintenance.hash_kv(hash(0)).await.unwrap().into_inner();
    assert_eq!(
        (
            latest.compact_revision,
            latest.hash_revision,
            latest.header.unwrap().revision
        ),
        (4, 5, 5)
    );
    assert_eq!(
        maintenance
            .hash_kv(hash(5))
            .await
            .unwrap()
            .into_inner()
            .hash,
        latest.hash
    );
    server.stop().await;
}

#[tokio::test]
async fn status_and_member_list_describe_the_node() {
    let server = TestServer::start().await;
    let member_id = server.node.identity().member_id;

    let status = server
        .maintenance()
        .status(pb::StatusRequest {})
        .await
        .unwrap()
        .into_inner();
    let header = status.header.unwrap();
    assert_eq!(
        (header.member_id, header.revision, header.raft_term),
        (member_id, 2, status.raft_term)
    );
    assert_eq!(
        (status.leader, status.is_learner, status.errors.len()),
        (member_id, false, 0)
    );
    assert!(status.raft_applied_index > 0 && status.raft_index >= status.raft_applied_index);
    assert!(status.raft_term > 0 && status.db_size > 0 && status.db_size_in_use > 0);
    assert_eq!(
        (status.db_size_quota, status.storage_version.as_str()),
        (1 << 30, "3.7.0")
    );
    assert!(status.version.starts_with("3.7."));

    for linearizable in [true, false] {
        let request = pb::MemberListRequest { linearizable };
        let list = server
            .cluster()
            .member_list(request)
            .await
            .unwrap()
            .into_inner();
        assert_eq!(
            (list.header.unwrap().member_id, list.members.len()),
            (member_id, 1)
        );
        let listed_member = &list.members[0];
        assert_eq!(
            (
                listed_member.id,
                listed_member.name.as_str(),
                listed_member.is_learner
            ),
            (member_id, "n0", false)
        );
        assert_eq!(listed_member.client_ur_ls, [server.url("")]);
        assert_eq!(listed_member.peer_ur_ls.len(), 1);
    }
    server.stop().await;
}

#[tokio::test]
async fn size_limit_applies_to_requests_but_not_responses() {
    let server = TestServer::start().await;
    let mut kv = server.kv();
    let put_with_size = |bytes| PutRequest {
        key: "k".into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    };

    kv.put(put_with_size(MAX_REQUEST_BYTES - 100))
        .await
        .unwrap();
    // As in etcd, gRPC accepts messages up to 512 KiB above the limit, so that they get this error.
    // Larger ones get the error of gRPC itself.
    let too_large = (
        Code::InvalidArgument,
        "etcdserver: request is too large".to_owned(),
    );
    assert_eq!(
        grpc_error(kv.put(put_with_size(MAX_REQUEST_BYTES)).await),
        too_large
    );
    assert_eq!(
        grpc_error(kv.put(put_with_size(MAX_REQUEST_BYTES + (500 << 10))).await),
        too_large
    );
    let txn = TxnRequest {
        success: vec![op(Request::RequestPut(put_with_size(MAX_REQUEST_BYTES)))],
        ..Default::default()
    };
    assert_eq!(grpc_error(kv.txn(txn).await), too_large);

    let error = grpc_error(kv.put(put_with_size(MAX_REQUEST_BYTES + (513 << 10))).await);
    assert_eq!(
        error,
        (
            Code::ResourceExhausted,
            "grpc: received message larger than max".to_owned()
        )
    );

    // Responses have no size limit.
    for number in 0..6 {
        let key = Bytes::from(format!("large/{number}"));
        kv.put(PutRequest {
            key,
            ..put_with_size(1 << 20)
        })
        .await
        .unwrap();
    }
    let all = RangeRequest {
        range_end: "large0".into(),
        ..range("large/")
    };
    assert_eq!(kv.range(all).await.unwrap().into_inner().kvs.len(), 6);
    server.stop().await;
}

/// More metadata than a node accepts, in bytes.
const OVERSIZED_METADATA_BYTES: usize = 3 << 20;

#[tokio::test]
async fn unknown_methods_return_unimplemented() {
    let server = TestServer::start().await;
    for path in ["/etcdserverpb.KV/Nothing", "/nothing.At/All"] {
        let mut grpc = tonic::client::Grpc::new(server.channel());
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<RangeRequest, pb::RangeResponse>::default();
        let request = tonic::Request::new(range("a"));
        let response = grpc.unary(request, path.parse().unwrap(), codec).await;
        assert_eq!(error_code(response), Code::Unimplemented, "{path}");
    }
    server.stop().await;
}

/// The size limit applies after decompression. Otherwise a small request could exhaust the memory.
#[tokio::test]
async fn requests_can_be_compressed() {
    let server = TestServer::start().await;
    let mut kv = server.kv().send_compressed(CompressionEncoding::Gzip);
    let zeros = |bytes: usize| PutRequest {
        key: "zeros".into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };

    kv.put(zeros(MAX_REQUEST_BYTES / 2)).await.unwrap();
    let stored = kv.range(range("zeros")).await.unwrap().into_inner();
    assert_eq!(stored.kvs[0].value.len(), MAX_REQUEST_BYTES / 2);
    assert_eq!(
        error_code(kv.put(zeros(MAX_REQUEST_BYTES * 2)).await),
        Code::ResourceExhausted
    );
    server.stop().await;
}

/// Unreadable requests are rejected, and the connection stays open.
#[tokio::test]
async fn malformed_message_or_oversized_metadata_fails_only_that_request() {
    let server = TestServer::start().await;
    let channel = server.channel();

    // The first field of this message is a number, but a range request expects bytes there.
    let grant = pb::LeaseGrantRequest { ttl: 1, id: 1 };
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.unwrap();
    let codec = tonic_prost::ProstCodec::<pb::LeaseGrantRequest, pb::RangeResponse>::default();
    let range_path = "/etcdserverpb.KV/Range".parse().unwrap();
    let malformed = grpc
        .unary(tonic::Request::new(grant), range_path, codec)
        .await;
    assert_eq!(error_code(malformed), Code::Internal);

    let mut kv = kv_proto::etcdserverpb::kv_client::KvClient::new(channel);
    let mut oversized = tonic::Request::new(range("a"));
    let padding = "m".repeat(OVERSIZED_METADATA_BYTES);
    oversized
        .metadata_mut()
        .insert("much", padding.parse().unwrap());
    let result = kv.range(oversized).await;
    assert!(result.is_err(), "{result:?}");
    kv.range(range("a")).await.unwrap();
    server.stop().await;
}

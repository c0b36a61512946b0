//! Converts between protobuf messages and the types of the data model.
//!
//! Keys and values are moved, never copied. Unknown enum values are rejected. (etcd treats an
//! unknown comparison as one that holds.)

use kv_core::{
    Command, Compact, Compare, CompareResult, CompareTarget, DeleteRange, Error, KeyValue, Op, Put,
    Range, RangeResult, Response, Txn,
};
use kv_proto::{
    etcdserverpb::{self as pb, compare::TargetUnion, request_op, response_op},
    mvccpb,
};

use crate::api::errors::ApiError;

/// A read. `serializable` is not part of it.
///
/// # Errors
/// As in etcd, an empty key is reported before an unknown sort option.
pub(in crate::api) fn range_from_proto(request: pb::RangeRequest) -> Result<Range, ApiError> {
    let prefer_empty_key_error = |error: Error| {
        if request.key.is_empty() {
            Error::EmptyKey
        } else {
            error
        }
    };

    Ok(Range {
        sort_order: request
            .sort_order
            .try_into()
            .map_err(prefer_empty_key_error)?,
        sort_target: request
            .sort_target
            .try_into()
            .map_err(prefer_empty_key_error)?,
        key: request.key,
        range_end: request.range_end,
        limit: request.limit,
        revision: request.revision,
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

/// A write of one key.
pub(in crate::api) fn put_from_proto(request: pb::PutRequest) -> Put {
    Put {
        key: request.key,
        value: request.value,
        lease: request.lease,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

/// A deletion.
pub(in crate::api) fn delete_range_from_proto(request: pb::DeleteRangeRequest) -> DeleteRange {
    DeleteRange {
        key: request.key,
        range_end: request.range_end,
        prev_kv: request.prev_kv,
    }
}

/// A compaction.
pub(in crate::api) fn compact_from_proto(request: pb::CompactionRequest) -> Command {
    Command::Compact(Compact {
        revision: request.revision,
    })
}

/// A transaction. Its depth is limited by prost, which rejects messages that are nested deeper than
/// 100 levels. prost's limit allows 50 transactions within the outermost one, fewer than
/// [`kv_core::NESTING_MAX`].
pub(in crate::api) fn txn_from_proto(request: pb::TxnRequest) -> Result<Txn, ApiError> {
    Ok(Txn {
        compare: request
            .compare
            .into_iter()
            .map(compare_from_proto)
            .collect::<Result<_, _>>()?,
        success: ops_from_proto(request.success)?,
        failure: ops_from_proto(request.failure)?,
    })
}

fn ops_from_proto(ops: Vec<pb::RequestOp>) -> Result<Vec<Op>, ApiError> {
    ops.into_iter().map(op_from_proto).collect()
}

fn op_from_proto(op: pb::RequestOp) -> Result<Op, ApiError> {
    // etcd reports an empty operation as "key not found".
    match op.request.ok_or(Error::KeyNotFound)? {
        request_op::Request::RequestRange(request) => range_from_proto(request).map(Op::Range),
        request_op::Request::RequestPut(request) => Ok(Op::Put(put_from_proto(request))),
        request_op::Request::RequestDeleteRange(request) => {
            Ok(Op::DeleteRange(delete_range_from_proto(request)))
        }
        request_op::Request::RequestTxn(request) => txn_from_proto(request).map(Op::Txn),
    }
}

/// As in etcd, `target` decides which operand is used. If that is missing or belongs to another
/// target, it counts as zero.
fn compare_from_proto(compare: pb::Compare) -> Result<Compare, ApiError> {
    use pb::compare::{CompareResult as PbResult, CompareTarget as PbTarget};

    let result = match PbResult::try_from(compare.result).map_err(|_| ApiError::UnknownCompare)? {
        PbResult::Equal => CompareResult::Equal,
        PbResult::Greater => CompareResult::Greater,
        PbResult::Less => CompareResult::Less,
        PbResult::NotEqual => CompareResult::NotEqual,
    };

    let operand = compare.target_union;
    let target = match PbTarget::try_from(compare.target).map_err(|_| ApiError::UnknownCompare)? {
        PbTarget::Version => CompareTarget::Version(match operand {
            Some(TargetUnion::Version(version)) => version,
            _ => 0,
        }),
        PbTarget::Create => CompareTarget::Create(match operand {
            Some(TargetUnion::CreateRevision(revision)) => revision,
            _ => 0,
        }),
        PbTarget::Mod => CompareTarget::Mod(match operand {
            Some(TargetUnion::ModRevision(revision)) => revision,
            _ => 0,
        }),
        PbTarget::Value => CompareTarget::Value(match operand {
            Some(TargetUnion::Value(value)) => value,
            _ => bytes::Bytes::new(),
        }),
        PbTarget::Lease => CompareTarget::Lease(match operand {
            Some(TargetUnion::Lease(lease)) => lease,
            _ => 0,
        }),
    };

    Ok(Compare {
        key: compare.key,
        range_end: compare.range_end,
        result,
        target,
    })
}

/// Whether a transaction can be answered from this node's own state, without a quorum. That is the
/// case if it has operations, and if all operations in both branches are serializable ranges.
///
/// etcd also treats a transaction without operations as serializable, so that its compares can use
/// outdated data. Here they cannot.
pub(in crate::api) fn is_serializable(request: &pb::TxnRequest) -> bool {
    let mut ops = request.success.iter().chain(&request.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| match &op.request {
            Some(request_op::Request::RequestRange(range)) => range.serializable,
            _ => false,
        })
}

/// A key-value pair as a message.
pub(in crate::api) fn key_value_to_proto(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

fn key_values_to_proto(kvs: Vec<KeyValue>) -> Vec<mvccpb::KeyValue> {
    kvs.into_iter().map(key_value_to_proto).collect()
}

/// The response to a read.
pub(in crate::api) fn range_response(
    header: pb::ResponseHeader,
    result: RangeResult,
) -> pb::RangeResponse {
    pb::RangeResponse {
        header: Some(header),
        kvs: key_values_to_proto(result.kvs),
        more: result.more,
        count: result.count,
    }
}

/// The response to a put.
///
/// # Errors
/// [`ApiError::UnexpectedResponse`] if `response` is of another type. The same applies to the
/// functions below.
pub(in crate::api) fn put_response(
    header: pb::ResponseHeader,
    response: Response,
) -> Result<pb::PutResponse, ApiError> {
    match response {
        Response::Put { prev_kv } => Ok(pb::PutResponse {
            header: Some(header),
            prev_kv: prev_kv.map(key_value_to_proto),
        }),
        _ => Err(ApiError::UnexpectedResponse),
    }
}

/// The response to a deletion.
pub(in crate::api) fn delete_range_response(
    header: pb::ResponseHeader,
    response: Response,
) -> Result<pb::DeleteRangeResponse, ApiError> {
    match response {
        Response::DeleteRange { deleted, prev_kvs } => Ok(pb::DeleteRangeResponse {
            header: Some(header),
            deleted,
            prev_kvs: key_values_to_proto(prev_kvs),
        }),
        _ => Err(ApiError::UnexpectedResponse),
    }
}

/// The response to a transaction.
pub(in crate::api) fn txn_response(
    header: pb::ResponseHeader,
    response: Response,
) -> Result<pb::TxnResponse, ApiError> {
    match response {
        Response::Txn {
            succeeded,
            responses,
        } => Ok(pb::TxnResponse {
            header: Some(header),
            succeeded,
            responses: responses
                .into_iter()
                .map(|(revision, response)| op_response_to_proto(revision, response))
                .collect::<Result<_, _>>()?,
        }),
        _ => Err(ApiError::UnexpectedResponse),
    }
}

/// As in etcd, headers inside a transaction contain only the revision.
fn op_response_to_proto(revision: i64, response: Response) -> Result<pb::ResponseOp, ApiError> {
    let header = pb::ResponseHeader {
        revision,
        ..pb::ResponseHeader::default()
    };

    let response = match response {
        Response::Range(result) => {
            response_op::Response::ResponseRange(range_response(header, result))
        }
        Response::Put { .. } => response_op::Response::ResponsePut(put_response(header, response)?),
        Response::DeleteRange { .. } => {
            response_op::Response::ResponseDeleteRange(delete_range_response(header, response)?)
        }
        Response::Txn { .. } => response_op::Response::ResponseTxn(txn_response(header, response)?),
        Response::Compact
        | Response::Auth
        | Response::LeaseGrant { .. }
        | Response::LeaseRevoke
        | Response::LeaseRenew { .. }
        | Response::LeaseExpire { .. }
        | Response::Alarm { .. }
        | Response::Standby => return Err(ApiError::UnexpectedResponse),
    };

    Ok(pb::ResponseOp {
        response: Some(response),
    })
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_core::{SortOrder, SortTarget};
    use prost::Message;

    use super::*;

    /// Values of a range's `serializable` field.
    const SERIALIZABLE: bool = true;
    const LINEARIZABLE: bool = false;

    fn range_op(serializable: bool) -> pb::RequestOp {
        let range = pb::RangeRequest {
            key: "k".into(),
            serializable,
            ..Default::default()
        };
        pb::RequestOp {
            request: Some(request_op::Request::RequestRange(range)),
        }
    }

    fn put_op() -> pb::RequestOp {
        let put = pb::PutRequest {
            key: "k".into(),
            ..Default::default()
        };
        pb::RequestOp {
            request: Some(request_op::Request::RequestPut(put)),
        }
    }

    /// A transaction with this many others nested in it.
    fn nested_txn(levels: usize) -> pb::TxnRequest {
        (0..levels).fold(pb::TxnRequest::default(), |txn, _| pb::TxnRequest {
            success: vec![pb::RequestOp {
                request: Some(request_op::Request::RequestTxn(txn)),
            }],
            ..Default::default()
        })
    }

    #[test]
    fn deepest_decodable_txn_round_trips_through_the_log() {
        let decode_nested =
            |levels| pb::TxnRequest::decode(nested_txn(levels).encode_to_vec().as_slice());
        let deepest = Command::Txn(txn_from_proto(decode_nested(50).unwrap()).unwrap());
        assert_eq!(deepest.validate(&kv_core::Limits::default()), Ok(()));

        // Attaching the caller adds another level of nesting.
        let command = deepest.by(kv_core::Caller::User {
            name: "alice".into(),
            revision: 1,
        });
        let frame = crate::format::encode(&command).unwrap();
        assert_eq!(crate::format::decode::<Command>(&frame).unwrap(), command);

        let error = decode_nested(51).unwrap_err().to_string();
        assert!(error.contains("recursion limit reached"), "{error}");
    }

    #[test]
    fn range_conversion_keeps_every_field() {
        let request = pb::RangeRequest {
            key: "a".into(),
            range_end: "b".into(),
            limit: 3,
            revision: 4,
            sort_order: 2,
            sort_target: 3,
            serializable: true,
            keys_only: true,
            count_only: true,
            min_mod_revision: 5,
            max_mod_revision: 6,
            min_create_revision: 7,
            max_create_revision: 8,
        };
        let expected = Range {
            key: "a".into(),
            range_end: "b".into(),
            limit: 3,
            revision: 4,
            sort_order: SortOrder::Descend,
            sort_target: SortTarget::Mod,
            keys_only: true,
            count_only: true,
            min_mod_revision: 5,
            max_mod_revision: 6,
            min_create_revision: 7,
            max_create_revision: 8,
        };

        assert_eq!(range_from_proto(request), Ok(expected));
    }

    #[test]
    fn unknown_enum_numbers_are_refused() {
        let invalid = Err(ApiError::Refused(Error::InvalidSortOption));
        assert_eq!(
            range_from_proto(pb::RangeRequest {
                key: "k".into(),
                sort_order: 3,
                ..Default::default()
            }),
            invalid
        );
        assert_eq!(
            range_from_proto(pb::RangeRequest {
                key: "k".into(),
                sort_target: -1,
                ..Default::default()
            }),
            invalid
        );

        let no_key = pb::RangeRequest {
            sort_order: 3,
            ..Default::default()
        };
        assert_eq!(
            range_from_proto(no_key),
            Err(ApiError::Refused(Error::EmptyKey))
        );

        // The valid results are 0 to 3, and the valid targets 0 to 4.
        for (result, target) in [(4, 0), (0, 5), (-1, 0)] {
            let request = pb::TxnRequest {
                compare: vec![pb::Compare {
                    result,
                    target,
                    ..Default::default()
                }],
                ..Default::default()
            };
            assert_eq!(txn_from_proto(request), Err(ApiError::UnknownCompare));
        }
    }

    #[test]
    fn an_empty_key_does_not_hide_an_earlier_error() {
        let put = pb::PutRequest {
            key: "k".into(),
            value: "v".into(),
            ignore_value: true,
            ..Default::default()
        };
        let op = |request| pb::RequestOp {
            request: Some(request),
        };
        let request = pb::TxnRequest {
            success: vec![
                op(request_op::Request::RequestPut(put)),
                op(request_op::Request::RequestRange(
                    pb::RangeRequest::default(),
                )),
            ],
            ..Default::default()
        };

        let result = txn_from_proto(request)
            .unwrap()
            .validate(&kv_core::Limits::default());
        assert_eq!(result, Err(Error::ValueProvided));
    }

    #[test]
    fn values_are_shared_and_not_copied() {
        let value = Bytes::from(vec![7; 100]);
        let moved = put_from_proto(pb::PutRequest {
            value: value.clone(),
            ..Default::default()
        })
        .value;
        assert_eq!(moved.as_ptr(), value.as_ptr());

        let kv = key_value_to_proto(KeyValue {
            value: value.clone(),
            ..Default::default()
        });
        assert_eq!(kv.value.as_ptr(), value.as_ptr());
    }

    #[test]
    fn compare_target_selects_the_operand() {
        use pb::compare::CompareTarget as PbTarget;

        let convert_target = |target: PbTarget, target_union| {
            compare_from_proto(pb::Compare {
                key: "k".into(),
                target: target.into(),
                target_union,
                ..Default::default()
            })
            .unwrap()
            .target
        };

        assert_eq!(
            convert_target(PbTarget::Version, Some(TargetUnion::Version(5))),
            CompareTarget::Version(5)
        );
        assert_eq!(
            convert_target(PbTarget::Create, Some(TargetUnion::CreateRevision(5))),
            CompareTarget::Create(5)
        );
        assert_eq!(
            convert_target(PbTarget::Mod, Some(TargetUnion::ModRevision(5))),
            CompareTarget::Mod(5)
        );
        assert_eq!(
            convert_target(PbTarget::Value, Some(TargetUnion::Value("v".into()))),
            CompareTarget::Value("v".into())
        );
        assert_eq!(
            convert_target(PbTarget::Lease, Some(TargetUnion::Lease(5))),
            CompareTarget::Lease(5)
        );
        assert_eq!(
            convert_target(PbTarget::Version, Some(TargetUnion::ModRevision(5))),
            CompareTarget::Version(0)
        );
        assert_eq!(
            convert_target(PbTarget::Value, None),
            CompareTarget::Value(Bytes::new())
        );
    }

    #[test]
    fn empty_operation_is_rejected_as_key_not_found() {
        let request = pb::TxnRequest {
            success: vec![pb::RequestOp { request: None }],
            ..Default::default()
        };
        assert_eq!(
            txn_from_proto(request),
            Err(ApiError::Refused(Error::KeyNotFound))
        );
    }

    #[test]
    fn txn_is_serializable_only_with_serializable_ranges() {
        let txn = |success, failure| pb::TxnRequest {
            success,
            failure,
            ..Default::default()
        };

        assert!(is_serializable(&txn(vec![range_op(SERIALIZABLE)], vec![])));
        assert!(is_serializable(&txn(
            vec![range_op(SERIALIZABLE)],
            vec![range_op(SERIALIZABLE)]
        )));
        assert!(!is_serializable(&txn(
            vec![range_op(SERIALIZABLE)],
            vec![range_op(LINEARIZABLE)]
        )));
        assert!(!is_serializable(&txn(
            vec![range_op(SERIALIZABLE), put_op()],
            vec![]
        )));
        assert!(!is_serializable(&txn(vec![], vec![])));
    }

    #[test]
    fn nested_responses_keep_their_own_header() {
        let kv = KeyValue {
            key: "k".into(),
            mod_revision: 7,
            ..Default::default()
        };
        let inner = Response::Txn {
            succeeded: true,
            responses: vec![(8, Response::Put { prev_kv: None })],
        };
        let range = RangeResult {
            kvs: vec![kv],
            more: true,
            count: 9,
        };
        let outer = Response::Txn {
            succeeded: false,
            responses: vec![(7, Response::Range(range)), (0, inner)],
        };
        let header = pb::ResponseHeader {
            cluster_id: 1,
            member_id: 2,
            revision: 8,
            raft_term: 3,
        };

        let response = txn_response(header, outer).unwrap();
        assert_eq!((response.header, response.succeeded), (Some(header), false));

        let header_at = |revision| {
            Some(pb::ResponseHeader {
                revision,
                ..Default::default()
            })
        };
        match response.responses[0].response.as_ref().unwrap() {
            response_op::Response::ResponseRange(range) => {
                assert_eq!(
                    (range.header, range.more, range.count),
                    (header_at(7), true, 9)
                );
                assert_eq!(range.kvs[0].mod_revision, 7);
            }
            other => panic!("{other:?}"),
        }

        match response.responses[1].response.as_ref().unwrap() {
            response_op::Response::ResponseTxn(txn) => {
                assert_eq!((txn.header, txn.succeeded), (header_at(0), true));
                match txn.responses[0].response.as_ref().unwrap() {
                    response_op::Response::ResponsePut(put) => assert_eq!(put.header, header_at(8)),
                    other => panic!("{other:?}"),
                }
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_response_of_another_type_is_an_error() {
        let header = pb::ResponseHeader::default();
        assert_eq!(
            put_response(header, Response::Compact),
            Err(ApiError::UnexpectedResponse)
        );
        assert_eq!(
            delete_range_response(header, Response::Put { prev_kv: None }),
            Err(ApiError::UnexpectedResponse)
        );

        let compacted = Response::Txn {
            succeeded: true,
            responses: vec![(1, Response::Compact)],
        };
        assert_eq!(
            txn_response(header, compacted),
            Err(ApiError::UnexpectedResponse)
        );
    }
}

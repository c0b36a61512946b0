//! Tests the output of responses, for people and programs.

use kv_proto::etcdserverpb::response_op::Response;
use kv_proto::etcdserverpb::{
    PutResponse, RangeResponse, ResponseHeader, ResponseOp, StatusResponse, TxnResponse,
};
use kv_proto::mvccpb::KeyValue;

use super::{RangeView, format_range, format_txn, kv_table, status_lines, status_table};
use crate::json;
use crate::text::Notation;

const NO_LEASE: i64 = 0;

fn kv(key: &'static [u8], value: &'static [u8], lease: i64) -> KeyValue {
    let key = key.into();
    let value = value.into();
    KeyValue {
        key,
        value,
        create_revision: 2,
        mod_revision: 7,
        version: 3,
        lease,
    }
}

fn header() -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: u64::MAX,
        member_id: 0x1a,
        revision: 7,
        raft_term: 2,
    })
}

fn sample_range_response() -> RangeResponse {
    let lease_id = 0x1234_abcd;
    let kvs = vec![
        kv("grüße".as_bytes(), b"two\nlines", NO_LEASE),
        kv(b"\xff", b"\x00\x01", lease_id),
    ];
    RangeResponse {
        header: header(),
        kvs,
        more: true,
        count: 9,
    }
}

#[test]
fn range_is_formatted_as_lines_table_and_json() {
    let response = sample_range_response();
    let show = |view| format_range(&response, view, Notation::Text);

    assert_eq!(
        show(RangeView::default()),
        "grüße\ntwo\nlines\nbase64:/w==\nbase64:AAE=\n"
    );
    assert_eq!(
        show(RangeView {
            keys_only: true,
            count_only: false
        }),
        "grüße\nbase64:/w==\n"
    );
    assert_eq!(
        show(RangeView {
            keys_only: false,
            count_only: true
        }),
        "9\n"
    );

    insta::assert_snapshot!(kv_table(&response.kvs), @r###"
    +-------------+-------------+---------+------------+-------------+----------+
    | KEY         | VALUE       | VERSION | CREATED AT | MODIFIED AT | LEASE    |
    +===========================================================================+
    | grüße       | two         | 3       | 2          | 7           |          |
    |             | lines       |         |            |             |          |
    | base64:/w== | base64:AAE= | 3       | 2          | 7           | 1234abcd |
    +-------------+-------------+---------+------------+-------------+----------+
    "###);
    insta::assert_snapshot!(json::to_line(&json::range(&response)), @r###"{"header":{"cluster_id":18446744073709551615,"member_id":26,"revision":7,"raft_term":2},"kvs":[{"key":"Z3LDvMOfZQ==","create_revision":2,"mod_revision":7,"version":3,"value":"dHdvCmxpbmVz"},{"key":"/w==","create_revision":2,"mod_revision":7,"version":3,"value":"AAE=","lease":305441741}],"more":true,"count":9}"###);
}

#[test]
fn txn_is_formatted_as_lines_and_json() {
    let op = |response| ResponseOp {
        response: Some(response),
    };
    let responses = vec![
        op(Response::ResponsePut(PutResponse::default())),
        op(Response::ResponseRange(sample_range_response())),
    ];
    let response = TxnResponse {
        header: header(),
        succeeded: true,
        responses,
    };
    // There is one view per operation. The second prints the range without its values.
    let views = [
        RangeView::default(),
        RangeView {
            keys_only: true,
            count_only: false,
        },
    ];

    assert_eq!(
        format_txn(&response, &views, Notation::Text),
        "SUCCESS\n\nOK\n\ngrüße\nbase64:/w==\n"
    );

    // JSON omits `succeeded` if it is false, but keeps an empty header.
    let responses = vec![op(Response::ResponsePut(PutResponse {
        header: Some(ResponseHeader::default()),
        prev_kv: None,
    }))];
    let response = TxnResponse {
        header: header(),
        succeeded: false,
        responses,
    };
    insta::assert_snapshot!(json::to_line(&json::txn(&response)), @r###"{"header":{"cluster_id":18446744073709551615,"member_id":26,"revision":7,"raft_term":2},"responses":[{"Response":{"response_put":{"header":{}}}}]}"###);
}

#[test]
fn status_shows_the_error_of_an_unreachable_endpoint() {
    let healthy = StatusResponse {
        header: header(),
        version: "3.5.13".to_owned(),
        db_size: 20_480,
        leader: 0x1a,
        raft_index: 12,
        raft_term: 2,
        raft_applied_index: 11,
        ..Default::default()
    };
    let statuses = [
        ("127.0.0.1:1", Ok(&healthy)),
        (
            "127.0.0.1:2",
            Err(super::NoResponse("connection refused".to_owned())),
        ),
    ];

    insta::assert_snapshot!(status_table(&statuses), @r###"
    +-------------+----+---------+---------+--------+---------+------+-------+---------+--------------------+
    | ENDPOINT    | ID | VERSION | DB SIZE | LEADER | LEARNER | TERM | INDEX | APPLIED | ERRORS             |
    +=======================================================================================================+
    | 127.0.0.1:1 | 1a | 3.5.13  | 20 kB   | true   | false   | 2    | 12    | 11      |                    |
    | 127.0.0.1:2 |    |         |         |        |         |      |       |         | connection refused |
    +-------------+----+---------+---------+--------+---------+------+-------+---------+--------------------+
    "###);
    insta::assert_snapshot!(status_lines(&statuses), @r###"
    127.0.0.1:1, 1a, 3.5.13, 20 kB, true, false, 2, 12, 11, 
    127.0.0.1:2, , , , , , , , , connection refused
    "###);

    let json_statuses = statuses
        .iter()
        .map(|(endpoint, response)| json::status(endpoint, response))
        .collect();
    insta::assert_snapshot!(json::to_line(&json_statuses), @r###"[{"Endpoint":"127.0.0.1:1","Status":{"header":{"cluster_id":18446744073709551615,"member_id":26,"revision":7,"raft_term":2},"version":"3.5.13","dbSize":20480,"leader":26,"raftIndex":12,"raftTerm":2,"raftAppliedIndex":11}},{"Endpoint":"127.0.0.1:2","Error":"connection refused"}]"###);
}

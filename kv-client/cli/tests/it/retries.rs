//! Which requests are retried, tested against servers with scripted failures.
//!
//! The guarantee under test: a write is never retried once it may have been executed.

use std::time::Duration;

use crate::support::{
    DIAL_TIMEOUT, REQUEST_TIMEOUT, ScriptStep, ScriptedServer, client_in_memory,
    client_of_endpoints, refusing_endpoint,
};
use kv_client::{Client, Config, Error};
use kv_proto::etcdserverpb::request_op::Request;
use kv_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tokio::time::Instant;
use tonic::Code;

const TIMED_OUT: &str = "etcdserver: request timed out, possibly due to previous leader failure";
const NO_LEADER: ScriptStep = ScriptStep::Fail(Code::Unavailable, "etcdserver: no leader");

/// Every kind of write.
#[derive(Clone, Copy, Debug)]
enum WriteKind {
    Put,
    Delete,
    Txn,
    Compact,
}

impl WriteKind {
    const ALL: [WriteKind; 4] = [
        WriteKind::Put,
        WriteKind::Delete,
        WriteKind::Txn,
        WriteKind::Compact,
    ];

    async fn run(self, client: &Client) -> Result<(), Error> {
        match self {
            WriteKind::Put => client.put(PutRequest::default()).await.map(drop),
            WriteKind::Delete => client
                .delete_range(DeleteRangeRequest::default())
                .await
                .map(drop),
            WriteKind::Txn => {
                // A put in either branch makes the transaction a write.
                let put = RequestOp {
                    request: Some(Request::RequestPut(PutRequest::default())),
                };
                client
                    .txn(TxnRequest {
                        failure: vec![put],
                        ..Default::default()
                    })
                    .await
                    .map(drop)
            }
            WriteKind::Compact => client.compact(CompactionRequest::default()).await.map(drop),
        }
    }
}

async fn put(client: &Client) -> Result<(), Error> {
    client.put(PutRequest::default()).await.map(drop)
}

async fn get(client: &Client) -> Result<(), Error> {
    client.range(RangeRequest::default()).await.map(drop)
}

/// Creates a client of two servers.
type ConnectFn = fn([&ScriptedServer; 2]) -> Client;

fn client_over_sockets(servers: [&ScriptedServer; 2]) -> Client {
    client_of_endpoints(servers.map(ScriptedServer::endpoint))
}

async fn assert_writes_are_not_retried(step: ScriptStep, connect: ConnectFn) {
    let first = ScriptedServer::start([step; WriteKind::ALL.len()]).await;
    let second = ScriptedServer::start([]).await;

    for write in WriteKind::ALL {
        // A new client each time, because it prefers the second server after the first failure.
        let client = connect([&first, &second]);
        let requests_before = first.request_count();
        let result = write.run(&client).await;
        assert!(
            matches!(result, Err(Error::OutcomeUnknown { .. })),
            "{write:?} {step:?}: {result:?}"
        );
        assert_eq!(
            (
                first.request_count() - requests_before,
                second.request_count()
            ),
            (1, 0),
            "{write:?} {step:?}"
        );
    }
}

#[tokio::test]
async fn a_write_that_may_have_been_executed_is_not_sent_again() {
    for step in [
        ScriptStep::Disconnect,
        ScriptStep::Fail(Code::Unavailable, TIMED_OUT),
        ScriptStep::Fail(Code::Internal, "oops"),
    ] {
        assert_writes_are_not_retried(step, client_over_sockets).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_times_out_is_not_sent_again() {
    assert_writes_are_not_retried(ScriptStep::Hang, client_in_memory).await;
}

#[tokio::test]
async fn a_write_is_retried_where_a_connection_is_refused() {
    let (_socket, refusing_address) = refusing_endpoint();
    let healthy = ScriptedServer::start([]).await;
    let client = client_of_endpoints([refusing_address, healthy.endpoint()]);

    for write in WriteKind::ALL {
        write.run(&client).await.unwrap();
    }
    assert_eq!(healthy.request_count(), 4);
}

#[tokio::test]
async fn write_is_retried_after_an_error_that_rules_out_execution() {
    for rejection in [
        NO_LEADER,
        ScriptStep::Fail(Code::FailedPrecondition, "etcdserver: not leader"),
        ScriptStep::Fail(Code::ResourceExhausted, "etcdserver: too many requests"),
        ScriptStep::Fail(
            Code::Unavailable,
            "etcdserver: rpc not supported for learner",
        ),
    ] {
        let first = ScriptedServer::start([rejection]).await;
        let second = ScriptedServer::start([]).await;

        put(&client_of_endpoints([first.endpoint(), second.endpoint()]))
            .await
            .unwrap();
        assert_eq!(
            (first.request_count(), second.request_count()),
            (1, 1),
            "{rejection:?}"
        );
    }
}

#[tokio::test]
async fn write_is_retried_until_a_leader_is_elected() {
    let server = ScriptedServer::start([NO_LEADER; 3]).await;
    put(&client_of_endpoints([server.endpoint()]))
        .await
        .unwrap();
    assert_eq!(server.request_count(), 4);
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_error_is_no_quorum() {
    let more_than_all_retries = 2000;
    let server = ScriptedServer::start(std::iter::repeat_n(NO_LEADER, more_than_all_retries)).await;
    let client = client_in_memory([&server]);

    for result in [put(&client).await, get(&client).await] {
        let Err(Error::NoQuorum { message }) = result else {
            panic!("{result:?}")
        };
        assert!(
            message.starts_with("no quorum") && message.contains("etcdserver: no leader"),
            "{message}"
        );
    }
}

/// Rejects a request after half of the client's request timeout, as a node without a leader does if
/// both use their default timeouts.
const SLOW_REJECTION: ScriptStep =
    ScriptStep::NoLeaderAfter(Duration::from_secs(REQUEST_TIMEOUT.as_secs() / 2));

#[tokio::test(start_paused = true)]
async fn write_is_retried_after_a_slow_rejection() {
    let isolated = ScriptedServer::start([SLOW_REJECTION]).await;
    let healthy = ScriptedServer::start([]).await;
    put(&client_in_memory([&isolated, &healthy])).await.unwrap();
    assert_eq!((isolated.request_count(), healthy.request_count()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn read_that_times_out_during_a_retry_reports_no_quorum() {
    let server = ScriptedServer::start([SLOW_REJECTION; 2]).await;
    let result = get(&client_in_memory([&server])).await;
    assert!(matches!(result, Err(Error::NoQuorum { .. })), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn an_earlier_refusal_does_not_hide_an_unknown_outcome() {
    let server = ScriptedServer::start([NO_LEADER, ScriptStep::Hang]).await;
    let result = put(&client_in_memory([&server])).await;
    assert!(
        matches!(result, Err(Error::OutcomeUnknown { .. })),
        "{result:?}"
    );
    assert_eq!(server.request_count(), 2);
}

/// The clock is simulated, because a connection is refused immediately.
#[tokio::test(start_paused = true)]
async fn unreachable_endpoints_fail_after_the_dial_timeout() {
    let (_first_socket, first) = refusing_endpoint();
    let (_second_socket, second) = refusing_endpoint();
    let client = client_of_endpoints([first.clone(), second.clone()]);

    for is_write in [true, false] {
        let started = Instant::now();
        let result = if is_write {
            put(&client).await
        } else {
            get(&client).await
        };

        let Err(Error::NoQuorum { message }) = result else {
            panic!("{result:?}")
        };
        assert!(
            message.contains(&first) && message.contains(&second),
            "{message}"
        );
        assert!(started.elapsed() >= DIAL_TIMEOUT);
    }
}

#[tokio::test]
async fn invalid_request_is_not_retried() {
    for is_write in [true, false] {
        let first = ScriptedServer::start([ScriptStep::Fail(
            Code::InvalidArgument,
            "etcdserver: key is not provided",
        )])
        .await;
        let second = ScriptedServer::start([]).await;
        let client = client_of_endpoints([first.endpoint(), second.endpoint()]);

        let result = if is_write {
            put(&client).await
        } else {
            get(&client).await
        };

        let Err(Error::Rejected { code, message }) = result else {
            panic!("{result:?}")
        };
        assert_eq!(
            (code, message.as_str()),
            (Code::InvalidArgument, "etcdserver: key is not provided")
        );
        assert_eq!((first.request_count(), second.request_count()), (1, 0));
    }
}

async fn assert_reads_fail_over(step: ScriptStep, connect: ConnectFn) {
    for is_txn in [false, true] {
        let first = ScriptedServer::start([step]).await;
        let second = ScriptedServer::start([]).await;
        let client = connect([&first, &second]);

        if is_txn {
            client.txn(TxnRequest::default()).await.map(drop)
        } else {
            get(&client).await
        }
        .unwrap();
        assert_eq!(
            (first.request_count(), second.request_count()),
            (1, 1),
            "{step:?}"
        );
    }
}

#[tokio::test]
async fn a_read_is_tried_elsewhere_after_any_failure() {
    for step in [
        ScriptStep::Disconnect,
        NO_LEADER,
        ScriptStep::Fail(Code::Unavailable, TIMED_OUT),
        ScriptStep::Fail(Code::Internal, ""),
    ] {
        assert_reads_fail_over(step, client_over_sockets).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_read_is_tried_elsewhere_while_a_server_hangs() {
    assert_reads_fail_over(ScriptStep::Hang, client_in_memory).await;
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_read_times_out() {
    let first = ScriptedServer::start([ScriptStep::Hang]).await;
    let second = ScriptedServer::start([ScriptStep::Hang]).await;

    let result = get(&client_in_memory([&first, &second])).await;
    assert!(matches!(result, Err(Error::Timeout { .. })), "{result:?}");
    assert_eq!(
        (first.request_count(), second.request_count()),
        (1, 1),
        "asked once each, not again and again"
    );
}

#[tokio::test(start_paused = true)]
async fn a_slow_read_is_not_cut_short_by_a_second_attempt() {
    // The first server never responds, and the second has no leader at first. The read must keep
    // trying instead of failing early.
    let first = ScriptedServer::start([ScriptStep::Hang]).await;
    let second = ScriptedServer::start([NO_LEADER, NO_LEADER]).await;
    get(&client_in_memory([&first, &second])).await.unwrap();
    assert_eq!((first.request_count(), second.request_count()), (1, 3));
}

#[tokio::test(start_paused = true)]
async fn an_endpoint_that_failed_is_not_tried_first_again() {
    let first = ScriptedServer::start([ScriptStep::Hang]).await;
    let second = ScriptedServer::start([]).await;
    let client = client_in_memory([&first, &second]);

    get(&client).await.unwrap();
    for _ in 0..5 {
        put(&client).await.unwrap();
    }
    assert_eq!((first.request_count(), second.request_count()), (1, 6));
}

#[tokio::test]
async fn an_idle_connection_that_was_closed_is_replaced() {
    let server = ScriptedServer::start([]).await;
    let client = client_of_endpoints([server.endpoint()]);
    for expected_requests in 1..=3 {
        put(&client).await.unwrap();
        assert_eq!(server.request_count(), expected_requests);
        server.disconnect_all().await;
    }
}

#[tokio::test]
async fn no_endpoint_or_a_malformed_one_is_refused_at_once() {
    for endpoints in [vec![], vec!["localhost"], vec!["127.0.0.1:1", ""]] {
        let result = Client::new(Config::new(endpoints.clone())).map(drop);
        assert!(
            matches!(result, Err(Error::InvalidEndpoint { .. })),
            "{endpoints:?}: {result:?}"
        );
    }
}

#[tokio::test]
async fn status_of_an_unreachable_endpoint_reports_the_connection_error() {
    let (_socket, down) = refusing_endpoint();
    let up = ScriptedServer::start([]).await;
    let client = client_of_endpoints([up.endpoint()]);

    let result = client.status(&down).await;
    let Err(Error::NoQuorum { message }) = result else {
        panic!("{result:?}")
    };
    assert_eq!(message, format!("{down}: connection refused"));

    // The scripted server has no Maintenance service.
    let result = client.status(&up.endpoint()).await;
    assert!(
        matches!(
            result,
            Err(Error::Rejected {
                code: Code::Unimplemented,
                ..
            })
        ),
        "{result:?}"
    );
}

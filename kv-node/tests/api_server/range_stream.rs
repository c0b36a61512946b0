//! RangeStream: a large range in chunks.

use futures::StreamExt;
use kv_proto::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
};
use tonic::{Code, Status};

use crate::api_server::harness::TestServer;

fn put(key: String, value_bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: vec![7; value_bytes].into(),
        ..Default::default()
    }
}

fn range_of_test_keys() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    }
}

/// Streams a range. Returns the merged response and the number of chunks.
async fn collect_stream(
    server: &TestServer,
    request: pb::RangeRequest,
) -> Result<(pb::RangeResponse, usize), Status> {
    let mut stream = server.kv().range_stream(request).await?.into_inner();
    let mut merged = pb::RangeResponse::default();
    let mut chunk_count = 0;
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?.range_response.unwrap();
        merged.kvs.extend(chunk.kvs);
        merged.header = chunk.header.or(merged.header);
        merged.more |= chunk.more;
        merged.count = merged.count.max(chunk.count);
        chunk_count += 1;
    }
    Ok((merged, chunk_count))
}

#[tokio::test]
async fn merged_stream_equals_range_response() {
    let server = TestServer::start().await;
    for number in 0..40 {
        server
            .kv()
            .put(put(format!("k{number:02}"), 100 << 10))
            .await
            .unwrap();
    }

    // Two keys are overwritten, so that the requests with `old_revision` get other results.
    let old_revision = server
        .kv()
        .put(put("k00".to_owned(), 1))
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    server.kv().put(put("k01".to_owned(), 1)).await.unwrap();

    let (whole, chunks) = collect_stream(&server, range_of_test_keys()).await.unwrap();
    assert_eq!(
        whole,
        server
            .kv()
            .range(range_of_test_keys())
            .await
            .unwrap()
            .into_inner()
    );
    assert!(chunks > 5, "{chunks} pieces of 4 MB");

    for request in [
        pb::RangeRequest {
            limit: 7,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            keys_only: true,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            count_only: true,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            revision: old_revision,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            min_mod_revision: old_revision,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            serializable: true,
            ..range_of_test_keys()
        },
        pb::RangeRequest {
            key: "nothing".into(),
            ..Default::default()
        },
    ] {
        let (streamed, _) = collect_stream(&server, request.clone()).await.unwrap();
        assert_eq!(
            streamed,
            server
                .kv()
                .range(request.clone())
                .await
                .unwrap()
                .into_inner(),
            "{request:?}"
        );
    }
    server.stop().await;
}

#[tokio::test]
async fn unsupported_sort_orders_and_invalid_ranges_are_rejected() {
    let server = TestServer::start().await;
    let stream_error = async |request| {
        let status = collect_stream(&server, request).await.unwrap_err();
        (status.code(), status.message().to_owned())
    };
    let sorted_by = |order: SortOrder, target: SortTarget| pb::RangeRequest {
        sort_order: order.into(),
        sort_target: target.into(),
        ..range_of_test_keys()
    };

    let unsupported_sort = (
        Code::Unimplemented,
        "RangeStream does not support custom sort orders".to_owned(),
    );
    assert_eq!(
        stream_error(sorted_by(SortOrder::Descend, SortTarget::Key)).await,
        unsupported_sort
    );
    assert_eq!(
        stream_error(sorted_by(SortOrder::Ascend, SortTarget::Value)).await,
        unsupported_sort
    );
    assert_eq!(
        stream_error(sorted_by(SortOrder::None, SortTarget::Value)).await,
        unsupported_sort
    );

    let empty_key = (
        Code::InvalidArgument,
        "etcdserver: key is not provided".to_owned(),
    );
    assert_eq!(stream_error(pb::RangeRequest::default()).await, empty_key);

    let at_future_revision = pb::RangeRequest {
        revision: 99,
        ..range_of_test_keys()
    };
    let text = "etcdserver: mvcc: required revision is a future revision".to_owned();
    assert_eq!(
        stream_error(at_future_revision).await,
        (Code::OutOfRange, text)
    );
    server.stop().await;
}

#[tokio::test]
async fn stream_fails_when_its_revision_is_compacted() {
    let server = TestServer::start().await;
    // Write more data than the transport can buffer, so that the stream is still reading from the
    // store when the compaction happens.
    for number in 0..60 {
        server
            .kv()
            .put(put(format!("k{number:02}"), 200 << 10))
            .await
            .unwrap();
    }

    let mut stream = server
        .kv()
        .range_stream(range_of_test_keys())
        .await
        .unwrap()
        .into_inner();
    stream.next().await.unwrap().unwrap();

    let delete = pb::DeleteRangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    };
    let revision = server
        .kv()
        .delete_range(delete)
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    let compaction = pb::CompactionRequest {
        revision,
        physical: true,
    };
    server.kv().compact(compaction).await.unwrap();

    let error = loop {
        match stream.next().await {
            Some(Ok(_)) => {}
            Some(Err(status)) => break status,
            None => panic!("the stream ended without an error"),
        }
    };
    assert_eq!(
        (error.code(), error.message()),
        (
            Code::OutOfRange,
            "etcdserver: mvcc: required revision has been compacted"
        )
    );
    server.stop().await;
}

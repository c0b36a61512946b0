//! RangeStream: a large range in pieces.

use futures::StreamExt;
use kv_proto::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
};
use tonic::{Code, Status};

use crate::api_server::harness::TestServer;

fn put(key: String, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: vec![7; bytes].into(),
        ..Default::default()
    }
}

fn full_range() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        ..Default::default()
    }
}

/// Merges the pieces of a range, and returns how many there were.
async fn collect_stream(
    server: &TestServer,
    request: pb::RangeRequest,
) -> Result<(pb::RangeResponse, usize), Status> {
    let mut stream = server.kv().range_stream(request).await?.into_inner();
    let mut merged = pb::RangeResponse::default();
    let mut count = 0;
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?.range_response.unwrap();
        merged.kvs.extend(chunk.kvs);
        merged.header = chunk.header.or(merged.header);
        merged.more |= chunk.more;
        merged.count = merged.count.max(chunk.count);
        count += 1;
    }
    Ok((merged, count))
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

    let (whole, chunks) = collect_stream(&server, full_range()).await.unwrap();
    assert_eq!(
        whole,
        server.kv().range(full_range()).await.unwrap().into_inner()
    );
    assert!(chunks > 5, "{chunks} pieces of 4 MB");

    for request in [
        pb::RangeRequest {
            limit: 7,
            ..full_range()
        },
        pb::RangeRequest {
            keys_only: true,
            ..full_range()
        },
        pb::RangeRequest {
            count_only: true,
            ..full_range()
        },
        pb::RangeRequest {
            revision: old_revision,
            ..full_range()
        },
        pb::RangeRequest {
            min_mod_revision: old_revision,
            ..full_range()
        },
        pb::RangeRequest {
            sort_order: SortOrder::Ascend.into(),
            ..full_range()
        },
        pb::RangeRequest {
            serializable: true,
            ..full_range()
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
        ..full_range()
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

    let future = pb::RangeRequest {
        revision: 99,
        ..full_range()
    };
    let text = "etcdserver: mvcc: required revision is a future revision".to_owned();
    assert_eq!(stream_error(future).await, (Code::OutOfRange, text));
    server.stop().await;
}

#[tokio::test]
async fn stream_fails_when_its_revision_is_compacted() {
    let server = TestServer::start().await;
    // More data than the transport buffers.
    for number in 0..60 {
        server
            .kv()
            .put(put(format!("k{number:02}"), 200 << 10))
            .await
            .unwrap();
    }

    let mut stream = server
        .kv()
        .range_stream(full_range())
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

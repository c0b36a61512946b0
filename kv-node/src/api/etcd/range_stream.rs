//! etcd 3.7's `RangeStream`: returns a large range in pieces of limited size, all at the same
//! revision. Together they are the response to `Range`. The last piece contains `header`, `count`
//! and `more`.
//!
//! A slow client does not delay compaction. If keys that it has yet to read are compacted, the
//! stream ends with etcd's error for that. It also ends when the caller loses its permission.

use futures::Stream;
use kv_core::{AccessRequest, KeyRange, Range, SortOrder, SortTarget};
use kv_proto::etcdserverpb as pb;
use kv_store::RangePieces;
use tonic::Status;

use super::convert;
use crate::api::{
    errors::ApiError,
    large_responses::admission::MemoryClaim,
    request::{calls::Consistency, session::Session},
};

/// Approximate size of the keys and values in one piece.
const PIECE_BYTES: usize = 512 << 10;

/// The pieces of a range.
pub(super) async fn stream_pieces(
    session: Session,
    claim: &mut MemoryClaim,
    range: Range,
    consistency: Consistency,
) -> Result<impl Stream<Item = Result<pb::RangeStreamResponse, Status>> + Send + use<>, ApiError> {
    range.validate()?;
    // Any other order is only known after reading everything. As in `Range`, a sort target without
    // a sort order also requests sorting.
    if range.sort_target != SortTarget::Key || range.sort_order == SortOrder::Descend {
        return Err(ApiError::StreamSortUnsupported);
    }

    // Keys are read in ascending order anyway, so nothing has to be sorted.
    let range = Range {
        sort_order: SortOrder::None,
        ..range
    };

    // `claim` reserves memory for the response, and needs only enough for one piece at a time.
    // A piece ends with the value that fills it, so it can exceed its size by one value.
    claim.limit_resident_bytes(PIECE_BYTES + session.node().limits().max_request_bytes);
    let pieces = session.range_pieces(claim, &range, consistency).await?;

    Ok(futures::stream::unfold(Some(pieces), move |remaining| {
        let (session, range) = (session.clone(), range.clone());
        async move {
            let remaining = remaining?;
            let keys = KeyRange::new(&range.key, &range.range_end);
            let (piece, remaining) = match session.check_permission(AccessRequest::Read(keys)).await
            {
                Ok(()) => read_next_piece(&session, remaining).await,
                Err(error) => (Err(error), None),
            };
            Some((piece.map_err(Status::from), remaining))
        }
    }))
}

/// Reads the next piece. Also returns the rest of the range, if there is one.
async fn read_next_piece(
    session: &Session,
    mut remaining: RangePieces,
) -> (
    Result<pb::RangeStreamResponse, ApiError>,
    Option<RangePieces>,
) {
    let result = session.run_scan(|| remaining.next_piece(PIECE_BYTES)).await;
    let kvs = match result {
        Ok(kvs) => kvs,
        Err(error) => return (Err(error.into()), None),
    };

    let mut response = pb::RangeResponse {
        kvs: kvs.into_iter().map(convert::key_value_to_proto).collect(),
        ..pb::RangeResponse::default()
    };
    // `is_fetched` is true once all keys of the range have been read.
    let is_last = remaining.is_fetched();
    if is_last {
        response.header = Some(session.header(remaining.header_revision()));
        response.more = remaining.more();
        response.count = remaining.count();
    }

    let piece = pb::RangeStreamResponse {
        range_response: Some(response),
    };
    (Ok(piece), (!is_last).then_some(remaining))
}

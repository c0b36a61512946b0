//! Lists the keys with a prefix, in pages that all show the same revision.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderValue, request::Parts};
use kv_core::{KeyValue, Range, prefix_end};
use serde::Serialize;

use super::{cursor::Cursor, level, query::Query, single::REVISION, text::Item};
use crate::{
    api::{
        errors::ApiError,
        large_responses::admission::{MemoryClaim, ResponseEncoding},
        request::{calls::Consistency, session::Session},
        web::problem::Problem,
    },
    runtime::blocking::block_in_place,
};

/// A page ends when its keys and values exceed this size.
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Bytes of keys and values that are read at a time.
const PIECE_BYTES: usize = 512 << 10;

/// The supported query parameters.
pub(super) const PARAMETERS: &[&str] = &[
    "prefix",
    "limit",
    "cursor",
    "rev",
    "consistency",
    "keys_only",
    "delimiter",
    "watch",
];

#[derive(Serialize)]
struct Page {
    /// The revision that the page shows.
    revision: i64,
    items: Vec<Item>,
    more: bool,
    /// Number of keys after this page.
    remaining: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// Returns a page.
pub(super) async fn get(api: &Session, head: &Parts) -> Result<Response, Problem> {
    let query = Query::parse(&head.uri, PARAMETERS)?
        .with_revision(api)
        .await?;
    let mut consistency = query.consistency(&head.headers)?;
    let from = place(&query)?;
    // The contents of a revision never change. If this node has applied the cursor's revision, it
    // needs no quorum for further pages. If not, it must catch up first, whatever the request says.
    if query.cursor.is_some() {
        consistency =
            Consistency::from_serializable(api.node().store().revision() >= from.revision);
    }
    if let Some(delimiter) = &query.delimiter {
        return level::get(api, from, delimiter, &query, consistency).await;
    }
    let mut claim = MemoryClaim::new(
        api.source(),
        &head.headers,
        &head.extensions,
        ResponseEncoding::Json,
    );
    // A page can exceed its limit by one piece, and a piece by one value.
    claim.limit_held_bytes(PAGE_BYTES_MAX + PIECE_BYTES + api.node().limits().max_request_bytes);
    let found = page(api, &mut claim, &from, &query, consistency).await?;
    let turn = api
        .encoding_permits()
        .acquire_if_large(api.source(), found.bytes)
        .await;
    let write = || found.into_response(from, query.keys_only);
    let mut response = if turn.is_some() {
        block_in_place(write)
    } else {
        write()
    };
    claim.attach_to_response(response.extensions_mut());
    Ok(response)
}

/// Where the page begins. Revision 0 is the current one.
pub(super) fn place(query: &Query) -> Result<Cursor, Problem> {
    let Some(cursor) = &query.cursor else {
        let prefix = query.prefix.clone().unwrap_or_default();
        let start = if prefix.is_empty() {
            Bytes::from_static(&[0])
        } else {
            prefix.clone()
        };
        return Ok(Cursor {
            revision: query.rev.unwrap_or(0),
            prefix,
            start,
        });
    };
    let bad = |message| Err(Problem::bad_request("bad_cursor", message));
    let Some(cursor) = Cursor::decode(cursor) else {
        return bad("the cursor is invalid or incomplete");
    };
    if query
        .prefix
        .as_ref()
        .is_some_and(|prefix| *prefix != cursor.prefix)
    {
        return bad("the cursor belongs to another prefix");
    }
    if query.rev.is_some_and(|rev| rev != cursor.revision) {
        return bad("the cursor belongs to another revision");
    }
    Ok(cursor)
}

/// Reads a page.
async fn page(
    api: &Session,
    claim: &mut MemoryClaim,
    from: &Cursor,
    query: &Query,
    consistency: Consistency,
) -> Result<PageContents, Problem> {
    let range = Range {
        key: from.start.clone(),
        range_end: prefix_end(&from.prefix),
        limit: query.limit() as i64,
        revision: from.revision,
        keys_only: query.keys_only,
        ..Range::default()
    };
    range.validate().map_err(ApiError::from)?;
    let mut pieces = api.range_pieces(claim, &range, consistency).await?;
    let mut found = PageContents {
        revision: pieces.header_revision(),
        ..PageContents::default()
    };
    while !pieces.is_fetched() && found.bytes < PAGE_BYTES_MAX {
        let piece = api.run_scan(|| pieces.next_piece(PIECE_BYTES)).await;
        let piece = piece.map_err(ApiError::from)?;
        found.bytes += piece
            .iter()
            .map(|kv| kv.key.len() + kv.value.len())
            .sum::<usize>();
        found.kvs.extend(piece);
    }
    found.remaining = pieces.count() - found.kvs.len() as i64;
    Ok(found)
}

/// The contents of a page.
#[derive(Default)]
struct PageContents {
    /// The current revision of the store when the page was read.
    revision: i64,
    kvs: Vec<KeyValue>,
    /// Bytes of keys and values.
    bytes: usize,
    /// Number of keys after this page.
    remaining: i64,
}

impl PageContents {
    fn into_response(self, mut from: Cursor, keys_only: bool) -> Response {
        if from.revision == 0 {
            from.revision = self.revision;
        }
        if let Some(last) = self.kvs.last() {
            from.start = just_after(&last.key);
        }
        let more = self.remaining > 0;
        let page = Page {
            revision: from.revision,
            items: self.kvs.iter().map(|kv| item(kv, keys_only)).collect(),
            more,
            remaining: self.remaining,
            cursor: more.then(|| from.encode()),
        };
        ([(REVISION, HeaderValue::from(self.revision))], Json(page)).into_response()
    }
}

fn item(kv: &KeyValue, keys_only: bool) -> Item {
    if keys_only {
        Item::without_value(kv)
    } else {
        Item::new(kv)
    }
}

/// The smallest key greater than `key`.
pub(super) fn just_after(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

#[cfg(test)]
mod tests {
    use kv_core::KeyRange;
    use proptest::prelude::*;

    use super::*;

    fn query(text: &str) -> Query {
        Query::parse(&format!("/v1/kv/?{text}").parse().unwrap(), PARAMETERS).unwrap()
    }

    #[test]
    fn where_a_listing_begins() {
        let start = |text: &str| place(&query(text)).unwrap();
        let everything = Cursor {
            revision: 0,
            prefix: "".into(),
            start: Bytes::from_static(&[0]),
        };
        assert_eq!(start(""), everything);
        assert_eq!(
            start("prefix=a/&rev=7"),
            Cursor {
                revision: 7,
                prefix: "a/".into(),
                start: "a/".into()
            }
        );
    }

    #[test]
    fn a_cursor_only_fits_its_own_list() {
        let cursor = Cursor {
            revision: 7,
            prefix: "a".into(),
            start: "ab".into(),
        };
        let text = cursor.encode();
        for with in ["", "&prefix=a", "&rev=7", "&limit=3"] {
            assert_eq!(
                place(&query(&format!("cursor={text}{with}"))).unwrap(),
                cursor
            );
        }
        for with in ["&prefix=b", "&rev=8", "x"] {
            assert!(
                place(&query(&format!("cursor={text}{with}"))).is_err(),
                "{with}"
            );
        }
    }

    proptest! {
        #[test]
        fn a_prefix_is_a_range(prefix: Vec<u8>, key in prop::collection::vec(any::<u8>(), 1..6), rest: Vec<u8>) {
            let start = if prefix.is_empty() { vec![0] } else { prefix.clone() };
            let end = prefix_end(&prefix);
            let range = KeyRange::new(&start, &end);
            prop_assert_eq!(range.contains(&key), key.starts_with(&prefix));
            let with_prefix = [prefix.as_slice(), &rest].concat();
            prop_assert!(with_prefix.is_empty() || range.contains(&with_prefix));
        }

        #[test]
        fn no_key_lies_between_a_key_and_the_next(key: Vec<u8>, other: Vec<u8>) {
            let next = just_after(&key);
            prop_assert_eq!(other > key, other.as_slice() >= &next[..]);
        }
    }
}

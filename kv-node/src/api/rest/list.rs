//! Lists the keys with a prefix, in pages that all show the same revision.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use bytes::{BufMut, Bytes, BytesMut};
use http::{HeaderValue, request::Parts};
use kv_core::{KeyValue, Range, prefix_end};
use serde::Serialize;

use super::{cursor::Cursor, level, query::Query, single::REVISION_HEADER, text::KeyValueJson};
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
/// A page is read from the store in pieces with about this many bytes of keys and values.
const READ_PIECE_BYTES: usize = 512 << 10;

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
    items: Vec<KeyValueJson>,
    /// Whether another page follows.
    more: bool,
    /// Number of keys after this page.
    remaining: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// Returns the page that the query asks for. A `Problem` becomes an error response.
pub(super) async fn get(session: &Session, head: &Parts) -> Result<Response, Problem> {
    // `resolve_revision` converts a time in the query to the revision that was current then.
    let query = Query::parse(&head.uri, PARAMETERS)?
        .resolve_revision(session)
        .await?;
    let mut consistency = query.consistency(&head.headers)?;
    let position = page_start(&query)?;

    // The contents of a revision never change. If this node has applied the cursor's revision, it
    // needs no quorum for further pages. If not, it must catch up first, whatever the request says.
    if query.cursor.is_some() {
        let is_revision_applied = session.node().store().revision() >= position.revision;
        consistency = Consistency::from_serializable(is_revision_applied);
    }
    // With a delimiter, only one level of keys is listed, like the entries of a directory.
    if let Some(delimiter) = &query.delimiter {
        return level::get(session, position, delimiter, &query, consistency).await;
    }

    // The claim reserves memory for the response, and charges it to the client.
    let mut claim = MemoryClaim::new(
        session.source(),
        &head.headers,
        &head.extensions,
        ResponseEncoding::Json,
    );
    // Reserve memory for one page, not for the whole range. A page can exceed its limit by one
    // piece, and a piece by one value.
    let value_bytes_max = session.node().limits().max_request_bytes;
    claim.limit_resident_bytes(PAGE_BYTES_MAX + READ_PIECE_BYTES + value_bytes_max);
    let contents = read_page(session, &mut claim, &position, &query, consistency).await?;

    let permit = session
        .encoding_permits()
        .acquire_for_large_response(session.source(), contents.bytes)
        .await;
    let encode = || contents.into_response(position, query.keys_only);
    // Only a large page needs a permit, and only its encoding takes long enough to block others.
    let mut response = if permit.is_some() {
        block_in_place(encode)
    } else {
        encode()
    };

    claim.attach_to_response(response.extensions_mut());
    Ok(response)
}

/// Where the page begins. Revision 0 is the current one.
pub(super) fn page_start(query: &Query) -> Result<Cursor, Problem> {
    let Some(cursor) = &query.cursor else {
        let prefix = query.prefix.clone().unwrap_or_default();
        // A key cannot be empty, so the smallest one is a zero byte.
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

    let bad_cursor = |message| Err(Problem::bad_cursor(message));
    let Some(cursor) = Cursor::decode(cursor) else {
        return bad_cursor("the cursor is invalid or incomplete");
    };

    if query
        .prefix
        .as_ref()
        .is_some_and(|prefix| *prefix != cursor.prefix)
    {
        return bad_cursor("the cursor belongs to another prefix");
    }
    if query.rev.is_some_and(|rev| rev != cursor.revision) {
        return bad_cursor("the cursor belongs to another revision");
    }

    Ok(cursor)
}

/// Reads a page.
async fn read_page(
    session: &Session,
    claim: &mut MemoryClaim,
    position: &Cursor,
    query: &Query,
    consistency: Consistency,
) -> Result<PageContents, Problem> {
    let range = Range {
        key: position.start.clone(),
        range_end: prefix_end(&position.prefix),
        limit: query.limit() as i64,
        revision: position.revision,
        keys_only: query.keys_only,
        ..Range::default()
    };
    range.validate().map_err(ApiError::from)?;

    let mut pieces = session.range_pieces(claim, &range, consistency).await?;
    let mut contents = PageContents {
        current_revision: pieces.header_revision(),
        ..PageContents::default()
    };

    // Stop once all pieces have been fetched, or the page is full.
    while !pieces.is_fetched() && contents.bytes < PAGE_BYTES_MAX {
        // `run_scan` waits for this client's turn, and then reads without blocking other tasks.
        let piece = session
            .run_scan(|| pieces.next_piece(READ_PIECE_BYTES))
            .await;
        let piece = piece.map_err(ApiError::from)?;
        contents.bytes += piece
            .iter()
            .map(|kv| kv.key.len() + kv.value.len())
            .sum::<usize>();
        contents.kvs.extend(piece);
    }

    let keys_in_range = pieces.count();
    contents.remaining = keys_in_range - contents.kvs.len() as i64;
    Ok(contents)
}

/// The contents of a page.
#[derive(Default)]
struct PageContents {
    /// The current revision of the store when the page was read.
    current_revision: i64,
    kvs: Vec<KeyValue>,
    /// Bytes of keys and values.
    bytes: usize,
    /// Number of keys after this page.
    remaining: i64,
}

impl PageContents {
    fn into_response(self, mut position: Cursor, keys_only: bool) -> Response {
        // Revision 0 asks for the current one. Later pages must show that same revision.
        if position.revision == 0 {
            position.revision = self.current_revision;
        }
        if let Some(last) = self.kvs.last() {
            position.start = successor_key(&last.key);
        }

        let more = self.remaining > 0;
        let page = Page {
            revision: position.revision,
            items: self.kvs.iter().map(|kv| json_item(kv, keys_only)).collect(),
            more,
            remaining: self.remaining,
            cursor: more.then(|| position.encode()),
        };
        let headers = [(REVISION_HEADER, HeaderValue::from(self.current_revision))];
        (headers, Json(page)).into_response()
    }
}

fn json_item(kv: &KeyValue, keys_only: bool) -> KeyValueJson {
    if keys_only {
        KeyValueJson::without_value(kv)
    } else {
        KeyValueJson::new(kv)
    }
}

/// The smallest key greater than `key`.
pub(super) fn successor_key(key: &[u8]) -> Bytes {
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

    fn parse_query(text: &str) -> Query {
        Query::parse(&format!("/v1/kv/?{text}").parse().unwrap(), PARAMETERS).unwrap()
    }

    #[test]
    fn first_page_starts_at_the_prefix() {
        let start = |text: &str| page_start(&parse_query(text)).unwrap();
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
    fn cursor_must_match_prefix_and_revision() {
        let cursor = Cursor {
            revision: 7,
            prefix: "a".into(),
            start: "ab".into(),
        };
        let text = cursor.encode();

        for suffix in ["", "&prefix=a", "&rev=7", "&limit=3"] {
            assert_eq!(
                page_start(&parse_query(&format!("cursor={text}{suffix}"))).unwrap(),
                cursor
            );
        }

        // The suffix `x` corrupts the cursor itself.
        for suffix in ["&prefix=b", "&rev=8", "x"] {
            assert!(
                page_start(&parse_query(&format!("cursor={text}{suffix}"))).is_err(),
                "{suffix}"
            );
        }
    }

    proptest! {
        #[test]
        fn prefix_range_contains_exactly_the_keys_with_that_prefix(prefix: Vec<u8>, key in prop::collection::vec(any::<u8>(), 1..6), rest: Vec<u8>) {
            let start = if prefix.is_empty() { vec![0] } else { prefix.clone() };
            let end = prefix_end(&prefix);
            let range = KeyRange::new(&start, &end);
            prop_assert_eq!(range.contains(&key), key.starts_with(&prefix));
            let with_prefix = [prefix.as_slice(), &rest].concat();
            prop_assert!(with_prefix.is_empty() || range.contains(&with_prefix));
        }

        #[test]
        fn no_key_lies_between_a_key_and_the_next(key: Vec<u8>, other: Vec<u8>) {
            let next = successor_key(&key);
            prop_assert_eq!(other > key, other.as_slice() >= &next[..]);
        }
    }
}

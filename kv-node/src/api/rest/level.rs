//! Lists one level of a hierarchy of keys, like the entries of a directory. Keys in which the
//! delimiter follows the prefix are grouped by their common prefix, as in an S3 listing.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::HeaderValue;
use kv_core::{LevelEntry, LevelRequest};
use serde::Serialize;

use super::{cursor::Cursor, query::Query, single::REVISION_HEADER, text::KeyJson};
use crate::api::{
    request::{calls::Consistency, session::Session},
    web::problem::Problem,
};

#[derive(Serialize)]
struct LevelPage {
    /// The revision that the page shows.
    revision: i64,
    /// The keys in which the delimiter does not occur after the prefix.
    items: Vec<KeyJson>,
    /// The common prefixes of all other keys.
    prefixes: Vec<KeyJson>,
    /// Whether another page follows.
    more: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// Returns the page that begins at `position`.
pub(super) async fn get(
    session: &Session,
    mut position: Cursor,
    delimiter: &Bytes,
    query: &Query,
    consistency: Consistency,
) -> Result<Response, Problem> {
    let request = LevelRequest {
        prefix: &position.prefix,
        start: &position.start,
        delimiter,
        revision: position.revision,
        limit: query.limit(),
    };
    let (current_revision, level) = session.list_level(&request, consistency).await?;

    // Revision 0 asks for the current one. Later pages must show that same revision.
    if position.revision == 0 {
        position.revision = current_revision;
    }

    let mut items = Vec::new();
    let mut prefixes = Vec::new();
    for entry in &level.entries {
        match entry {
            LevelEntry::Key(key) => items.push(KeyJson::new(key)),
            LevelEntry::Group(group) => prefixes.push(KeyJson::new(group)),
        }
    }

    let page = LevelPage {
        revision: position.revision,
        items,
        prefixes,
        more: level.next.is_some(),
        cursor: level
            .next
            .map(|start| Cursor { start, ..position }.encode()),
    };
    Ok((
        [(REVISION_HEADER, HeaderValue::from(current_revision))],
        Json(page),
    )
        .into_response())
}

//! Lists one level of keys, as a file manager shows a folder.

use axum::{
    Json,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::HeaderValue;
use kv_core::{LevelEntry, LevelRequest};
use serde::Serialize;

use super::{cursor::Cursor, query::Query, single::REVISION, text::Name};
use crate::api::{
    request::{calls::Consistency, session::Session},
    web::problem::Problem,
};

#[derive(Serialize)]
struct LevelPage {
    /// The revision that the page shows.
    revision: i64,
    /// Keys without the delimiter after the prefix.
    items: Vec<Name>,
    /// The common prefixes of all other keys.
    prefixes: Vec<Name>,
    more: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<String>,
}

/// Returns a page.
pub(super) async fn get(
    session: &Session,
    mut from: Cursor,
    delimiter: &Bytes,
    query: &Query,
    consistency: Consistency,
) -> Result<Response, Problem> {
    let request = LevelRequest {
        prefix: &from.prefix,
        start: &from.start,
        delimiter,
        revision: from.revision,
        limit: query.limit(),
    };
    let (current, level) = session.list_level(&request, consistency).await?;
    if from.revision == 0 {
        from.revision = current;
    }
    let mut items = Vec::new();
    let mut prefixes = Vec::new();
    for entry in &level.entries {
        match entry {
            LevelEntry::Key(key) => items.push(Name::new(key)),
            LevelEntry::Group(group) => prefixes.push(Name::new(group)),
        }
    }
    let page = LevelPage {
        revision: from.revision,
        items,
        prefixes,
        more: level.next.is_some(),
        cursor: level.next.map(|start| Cursor { start, ..from }.encode()),
    };
    Ok(([(REVISION, HeaderValue::from(current))], Json(page)).into_response())
}

//! What the requests for users and for books have in common.

use example_service::{Problem, check_visible, new_id};
use http::HeaderMap;
use kv_client::{Document, DocumentError, Documents};
use serde::{Serialize, de::DeserializeOwned};

/// The longest name, title or author.
const CHARS_MAX: usize = 200;
/// The header with which a client chooses the ID of what it adds.
const KEY_HEADER: &str = "idempotency-key";

/// Checks a name, title or author from a request. Stored ones are never checked, because earlier
/// releases accepted more.
pub(crate) fn check_text(field: &str, text: &str) -> Result<(), Problem> {
    if text.trim().is_empty() || text.chars().count() > CHARS_MAX {
        let message = format!("expected 1 to {CHARS_MAX} characters");
        return Err(Problem::invalid(field, message));
    }
    check_visible(field, text)
}

/// Stores a new document. If the request has an `Idempotency-Key`, that is the document's ID, so a
/// repeated request finds the document of the first one, and adds no other.
pub(crate) async fn add_once<T: Serialize + DeserializeOwned + Clone + PartialEq>(
    documents: &Documents<T>,
    headers: &HeaderMap,
    value: T,
) -> Result<Document<T>, Problem> {
    let id = chosen_id(headers)?.unwrap_or_else(new_id);
    match documents.create(&id, value.clone()).await {
        Err(DocumentError::Exists(_)) => {}
        created => return Ok(created?),
    }

    let message = "this has already been added, and now has other values: look it up";
    let added = documents.get(&id).await?;
    let added = added.filter(|added| added.value == value);
    added.ok_or_else(|| Problem::conflict(KEY_HEADER, message))
}

fn chosen_id(headers: &HeaderMap) -> Result<Option<String>, Problem> {
    let Some(key) = headers.get(KEY_HEADER) else {
        return Ok(None);
    };

    // The ID becomes part of paths and keys. A short one could be `overdue`, which is a route.
    let key = key.to_str().unwrap_or_default();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    if !(16..=64).contains(&key.len()) || !key.chars().all(is_allowed) {
        let message = "expected 16 to 64 letters, digits and hyphens, such as a UUID";
        return Err(Problem::invalid(KEY_HEADER, message));
    }
    Ok(Some(key.to_owned()))
}

//! Reads, writes and deletes a single key.

use axum::{
    Json,
    body::Body,
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, request::Parts};
use kv_core::{
    Command, DeleteRange, Error, KeyValue, LeaseRevoke, Put, Range, Response as CommandResponse,
    Revision, ttl_request,
};
use serde_json::json;

use super::{
    precondition::{self, KeyWrite, Precondition},
    query::Query,
    text::KeyValueJson,
};
use crate::{
    api::{
        errors::ApiError,
        etcd::lease::grant_implicit_lease,
        large_responses::admission::{MemoryClaim, ResponseEncoding},
        request::session::Session,
        web::{body, problem::Problem},
    },
    format::protocol::Feature,
};

/// The store's current revision.
pub(super) const REVISION_HEADER: HeaderName = HeaderName::from_static("quorate-revision");
const MOD_REVISION_HEADER: HeaderName = HeaderName::from_static("quorate-mod-revision");
const CREATE_REVISION_HEADER: HeaderName = HeaderName::from_static("quorate-create-revision");
const VERSION_HEADER: HeaderName = HeaderName::from_static("quorate-version");
const LEASE_HEADER: HeaderName = HeaderName::from_static("quorate-lease");

/// The lease ID of a key without a lease.
const NO_LEASE: i64 = 0;

/// Reads a key.
pub(super) async fn get(session: &Session, key: Bytes, head: &Parts) -> Result<Response, Problem> {
    let query = Query::parse(&head.uri, &["rev", "consistency", "watch", "decode"])?;
    // If the query has a time, this sets `rev` to the revision that was current then.
    let query = query.resolve_revision(session).await?;
    let range = Range {
        key,
        revision: query.rev.unwrap_or(0),
        ..Range::default()
    };

    // Reserves memory for a large response until the client has received it.
    let mut claim = MemoryClaim::new(
        session.source(),
        &head.headers,
        &head.extensions,
        ResponseEncoding::Binary,
    );
    let (revision, result) = session
        .range_with_claim(&mut claim, &range, query.consistency(&head.headers)?)
        .await?;
    let Some(kv) = result.kvs.into_iter().next() else {
        return Err(key_not_found(revision));
    };

    let mut headers = metadata_headers(revision, &kv);
    if is_cached_by_client(&head.headers, kv.mod_revision) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }

    // A browser must never interpret a value as a page of this origin.
    headers.insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/octet-stream"),
    );
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        HeaderValue::from_static("nosniff"),
    );

    let decoded = if query.decode {
        // Renders a Kubernetes object as text; any other value is sent unchanged. That may take
        // long, so `run_scan` keeps it from blocking other tasks.
        session
            .run_scan(|| kv_values::render_kubernetes_object(&kv.value))
            .await
    } else {
        None
    };
    let mut response = (headers, decoded.map_or(Body::from(kv.value), Body::from)).into_response();
    claim.attach_to_response(response.extensions_mut());
    Ok(response)
}

/// Writes a key.
pub(super) async fn put(
    session: &Session,
    key: Bytes,
    head: &Parts,
    body: Body,
) -> Result<Response, Problem> {
    let query = Query::parse(&head.uri, &["prev", "ttl"])?;
    let precondition = Precondition::from_headers(&head.headers)?;
    let value = read_body(session, body).await?;
    session
        .check_size(key.len().saturating_add(value.len()))
        .await?;

    let put = Put {
        key,
        value,
        prev_kv: query.with_prev,
        ..Put::default()
    };
    let result = match query.ttl_s {
        Some(ttl_s) => Box::pin(propose_with_ttl(session, put, ttl_s, precondition)).await,
        None => propose_write(session, KeyWrite::Put(put), precondition).await,
    };

    match result? {
        (revision, CommandResponse::Put { prev_kv }) => {
            let created = precondition == Some(Precondition::Absent);
            let status = if created {
                StatusCode::CREATED
            } else {
                StatusCode::OK
            };

            let mut headers = revision_headers(revision);
            headers.insert(MOD_REVISION_HEADER, HeaderValue::from(revision));
            headers.insert(header::ETAG, etag(revision));
            if let Some(lease) = query.ttl_s.and_then(|_| lease_of_put(session, revision)) {
                headers.insert(LEASE_HEADER, HeaderValue::from(lease));
            }

            let deleted = None;
            let json = write_response_json(revision, query.with_prev, prev_kv, deleted);
            Ok((status, headers, Json(json)).into_response())
        }
        _ => Err(ApiError::UnexpectedResponse.into()),
    }
}

/// Like [`propose_write`], for a put with a TTL. While a member cannot derive the lease from the
/// put, it is granted first.
async fn propose_with_ttl(
    session: &Session,
    put: Put,
    ttl_s: i64,
    precondition: Option<Precondition>,
) -> Result<(i64, CommandResponse), Problem> {
    let key = put.key.clone();
    let with_lease = |lease| {
        KeyWrite::Put(Put {
            lease,
            ..put.clone()
        })
    };

    if let Some(request) = ttl_request(ttl_s)
        && session.node().may_use(Feature::DerivedLeases)
    {
        let command = with_lease(request).into_command(precondition);
        match session.propose(command).await {
            // The leader learns of a rollback before this node does.
            Err(ApiError::Refused(Error::LeaseNotFound)) => {}
            result => return unwrap_write(result?, precondition),
        }
    }

    let lease = grant_implicit_lease(session, &key, ttl_s).await?;
    let result = propose_write(session, with_lease(lease), precondition).await;
    if result.as_ref().is_err_and(Problem::is_not_executed) {
        // If revoking the unused lease fails too, it still expires.
        let revoke = Command::LeaseRevoke(LeaseRevoke { id: lease });
        let _ = session.propose(revoke).await;
    }
    result
}

/// The lease of the put that this node has just applied at `revision`. `None` if the put has
/// already been replaced and compacted, or cannot be read: it has succeeded nevertheless.
fn lease_of_put(session: &Session, revision: i64) -> Option<i64> {
    let at = Revision {
        main: revision,
        sub: 0,
    };
    Some(session.node().store().put_at(at).ok()??.lease)
}

/// Deletes a key.
pub(super) async fn delete(
    session: &Session,
    key: Bytes,
    head: &Parts,
) -> Result<Response, Problem> {
    let query = Query::parse(&head.uri, &["prev"])?;
    let precondition = Precondition::from_headers(&head.headers)?;
    if precondition == Some(Precondition::Absent) {
        return Err(Problem::bad_precondition(
            "a key that does not exist cannot be deleted",
        ));
    }

    let delete = DeleteRange {
        key,
        range_end: Bytes::new(),
        prev_kv: query.with_prev,
    };
    match propose_write(session, KeyWrite::Delete(delete), precondition).await? {
        (revision, CommandResponse::DeleteRange { deleted: 0, .. }) => Err(key_not_found(revision)),
        (revision, CommandResponse::DeleteRange { deleted, prev_kvs }) => {
            let prev = prev_kvs.into_iter().next();
            let json = write_response_json(revision, query.with_prev, prev, Some(deleted));
            Ok((revision_headers(revision), Json(json)).into_response())
        }
        _ => Err(ApiError::UnexpectedResponse.into()),
    }
}

/// Proposes a write. Returns the revision and the response to the write itself. With a
/// precondition, the write is wrapped in a transaction that reads the key if the condition fails.
async fn propose_write(
    session: &Session,
    write: KeyWrite,
    precondition: Option<Precondition>,
) -> Result<(i64, CommandResponse), Problem> {
    let proposed = session.propose(write.into_command(precondition)).await?;
    unwrap_write(proposed, precondition)
}

/// Takes the response to a write out of that to the transaction for its precondition.
fn unwrap_write(
    proposed: (i64, CommandResponse),
    precondition: Option<Precondition>,
) -> Result<(i64, CommandResponse), Problem> {
    let (revision, response) = proposed;
    if precondition.is_none() {
        return Ok((revision, response));
    }

    let CommandResponse::Txn {
        succeeded,
        responses,
    } = response
    else {
        return Err(ApiError::UnexpectedResponse.into());
    };
    match (succeeded, responses.into_iter().next()) {
        (true, Some((_, response))) => Ok((revision, response)),
        (false, Some((_, CommandResponse::Range(result)))) => {
            Err(precondition_failed(revision, result.kvs.first()))
        }
        _ => Err(ApiError::UnexpectedResponse.into()),
    }
}

/// Reads the complete body, with limits on size and time.
async fn read_body(session: &Session, body: Body) -> Result<Bytes, Problem> {
    let bytes_max = session.node().limits().max_request_bytes;
    body::read_to_end(body, bytes_max, session.deadline())
        .await
        .map_err(Problem::from)
}

/// The body of the response to a write. `deleted` is the number of deleted keys; `None` for a put.
fn write_response_json(
    revision: i64,
    with_prev: bool,
    prev: Option<KeyValue>,
    deleted: Option<i64>,
) -> serde_json::Value {
    let mut response = json!({ "revision": revision });
    if let Some(deleted) = deleted {
        response["deleted"] = deleted.into();
    }
    if with_prev {
        response["prev"] = json!(prev.as_ref().map(KeyValueJson::new));
    }
    response
}

fn revision_headers(revision: i64) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(8);
    headers.insert(REVISION_HEADER, HeaderValue::from(revision));
    headers
}

/// The headers that describe a key.
fn metadata_headers(revision: i64, kv: &KeyValue) -> HeaderMap {
    let mut headers = revision_headers(revision);
    headers.insert(MOD_REVISION_HEADER, HeaderValue::from(kv.mod_revision));
    headers.insert(
        CREATE_REVISION_HEADER,
        HeaderValue::from(kv.create_revision),
    );
    headers.insert(VERSION_HEADER, HeaderValue::from(kv.version));
    if kv.lease != NO_LEASE {
        headers.insert(LEASE_HEADER, HeaderValue::from(kv.lease));
    }
    headers.insert(header::ETAG, etag(kv.mod_revision));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers
}

fn etag(mod_revision: i64) -> HeaderValue {
    HeaderValue::try_from(format!("\"{mod_revision}\"")).expect("digits in quotes")
}

/// Whether the client already has this revision of the value, according to `If-None-Match`.
pub(super) fn is_cached_by_client(headers: &HeaderMap, mod_revision: i64) -> bool {
    headers
        .get_all(header::IF_NONE_MATCH)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(str::trim)
        // `If-None-Match` uses weak comparison, so a proxy may have marked the tag as weak.
        .any(|tag| {
            tag == "*"
                || precondition::parse_etag(tag.strip_prefix("W/").unwrap_or(tag))
                    == Some(mod_revision)
        })
}

fn key_not_found(revision: i64) -> Problem {
    Problem::key_not_found("there is no such key")
        .header(REVISION_HEADER, HeaderValue::from(revision))
}

fn precondition_failed(revision: i64, current: Option<&KeyValue>) -> Problem {
    let problem = match current {
        None => Problem::precondition_failed("there is no such key"),
        Some(kv) => {
            let message = format!("the key was last written at revision {}", kv.mod_revision);
            Problem::precondition_failed(message)
                .header(header::ETAG, etag(kv.mod_revision))
                .header(MOD_REVISION_HEADER, HeaderValue::from(kv.mod_revision))
        }
    };

    problem
        .header(REVISION_HEADER, HeaderValue::from(revision))
        .with_field("mod_revision", current.map(|kv| kv.mod_revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn if_none_match_recognizes_the_cached_revision() {
        let is_cached = |value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::IF_NONE_MATCH, HeaderValue::from_static(value));
            is_cached_by_client(&headers, 7)
        };

        assert!(
            is_cached("\"7\"")
                && is_cached("W/\"7\"")
                && is_cached("\"1\", \"7\"")
                && is_cached("*")
        );
        assert!(!is_cached("\"8\"") && !is_cached("7") && !is_cached("") && !is_cached("\"77\""));
        assert!(!is_cached_by_client(&HeaderMap::new(), 7));
    }

    #[test]
    fn previous_value_is_returned_only_on_request() {
        let kv = KeyValue {
            key: "k".into(),
            value: "v".into(),
            ..KeyValue::default()
        };

        let (with_prev, without_prev) = (true, false);
        let (no_previous_value, no_deleted_count) = (None, None);

        assert_eq!(
            write_response_json(3, without_prev, Some(kv.clone()), no_deleted_count),
            json!({"revision": 3})
        );
        assert_eq!(
            write_response_json(3, with_prev, no_previous_value, Some(1)),
            json!({"revision": 3, "deleted": 1, "prev": null})
        );
        assert_eq!(
            write_response_json(3, with_prev, Some(kv), no_deleted_count)["prev"]["value"],
            "v"
        );
    }
}

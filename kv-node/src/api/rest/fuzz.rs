//! Fuzz target for the REST API, and for the headers of all HTTP requests. Ordinary tests run it,
//! too.

use axum::response::IntoResponse;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri};
use kv_core::{DeleteRange, Put, Range, prefix_end};

use super::{
    key_from_path,
    list::{self, page_start, successor_key},
    precondition::{KeyWrite, Precondition},
    query::Query,
    single,
};
use crate::{
    api::{fuzz::plan_read, gateway, web::problem::Problem},
    format::fuzz::check_proposal,
};

/// The limits of a quota are accepted only as an object, and with the numbers that it has.
pub(in crate::api) fn check_quota_limits(body: &[u8]) {
    match super::quotas::parse_limits(body) {
        Ok(limits) => {
            let fields: serde_json::Map<String, serde_json::Value> =
                serde_json::from_slice(body).expect("the limits are an object");
            let number = |name: &str| fields.get(name).and_then(serde_json::Value::as_u64);
            assert_eq!(limits.bytes_max, number("bytes_max"));
            assert_eq!(limits.keys_max, number("keys_max"));
        }
        Err(problem) => assert!(problem.into_response().status().is_client_error()),
    }
}

/// Parses the input as a request: a line with method and URI, headers, an empty line, the body.
///
/// # Panics
/// If a request is rejected with anything but a client error, or if it leads to a command or read
/// that the log or the state cannot process.
pub fn rest(input: &[u8]) {
    let Some((method, uri, headers, body)) = parse_request(input) else {
        return;
    };

    // Where a result is discarded, as here, the target only checks that the call does not panic.
    gateway::metadata_from_headers(&headers);
    if let Err(problem) = handle_request(&method, &uri, &headers, body) {
        assert!(problem.into_response().status().is_client_error());
    }
}

/// Requests with all parameters and preconditions.
pub fn rest_seeds() -> Vec<Vec<u8>> {
    let cursor = super::cursor::Cursor {
        revision: 7,
        prefix: "app/".into(),
        start: "app/b\0".into(),
    }
    .encode();

    [
        "GET /v1/kv/a%2Fb%ff?rev=7&consistency=serializable\nif-none-match: W/\"3\", \"7\"\n\n".to_owned(),
        "GET /v1/kv/?prefix=a%2Fb+%ff&limit=5&keys_only=false\nquorate-consistency: linearizable\n\n"
            .to_owned(),
        format!("GET /v1/kv/?prefix=app/&cursor={cursor}&rev=7\n\n"),
        "PUT /v1/kv/a?prev\nif-match: \"12\"\n\nvalue".to_owned(),
        "PUT /v1/kv/a/b?prev=0\nif-none-match: *\n\n".to_owned(),
        "DELETE /v1/kv/a?prev=true\nif-match: *\nauthorization: t\ngrpc-metadata-hasleader: true\n\n"
            .to_owned(),
    ]
    .map(String::into_bytes)
    .into()
}

/// Parses a request; `None` if it is not valid HTTP.
fn parse_request(input: &[u8]) -> Option<(Method, Uri, HeaderMap, &[u8])> {
    let mut lines = input.splitn(2, |byte| *byte == b'\n');
    let request_line = lines.next()?;
    let mut rest = lines.next().unwrap_or_default();

    let space = request_line.iter().position(|byte| *byte == b' ')?;
    let method = Method::from_bytes(&request_line[..space]).ok()?;
    let uri = Uri::try_from(&request_line[space + 1..]).ok()?;

    let mut headers = HeaderMap::new();
    while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
        let line = &rest[..end];
        rest = &rest[end + 1..];
        let Some(colon) = line.iter().position(|byte| *byte == b':') else {
            break;
        };
        let name = HeaderName::from_bytes(&line[..colon]).ok()?;
        headers.append(
            name,
            HeaderValue::from_bytes(line[colon + 1..].trim_ascii()).ok()?,
        );
    }

    Some((method, uri, headers, rest))
}

/// Builds the read or the command that the REST handlers would, and checks it.
fn handle_request(
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<(), Problem> {
    let key = key_from_path(uri.path())?;
    let is_list = key.is_empty();
    match (method, is_list) {
        (&Method::GET, true) => {
            let query = Query::parse(uri, list::PARAMETERS)?;
            query.consistency(headers)?;
            let cursor = page_start(&query)?;
            // Paging must make progress.
            assert!(successor_key(&cursor.start) > cursor.start && query.limit() > 0);
            plan_read(&Range {
                range_end: prefix_end(&cursor.prefix),
                key: cursor.start,
                limit: query.limit() as i64,
                revision: cursor.revision,
                ..Range::default()
            });
        }
        (&Method::GET, false) => {
            let query = Query::parse(uri, &["rev", "consistency"])?;
            query.consistency(headers)?;
            // Any revision will do. This one matches an ETag in the seeds.
            let mod_revision = 7;
            single::is_cached_by_client(headers, mod_revision);
            plan_read(&Range {
                key,
                revision: query.rev.unwrap_or(0),
                ..Range::default()
            });
        }
        (&Method::PUT, false) => {
            let put = Put {
                key,
                value: Bytes::copy_from_slice(body),
                prev_kv: Query::parse(uri, &["prev"])?.with_prev,
                ..Put::default()
            };
            check_proposal(&KeyWrite::Put(put).into_command(Precondition::from_headers(headers)?));
        }
        (&Method::DELETE, false) => {
            let delete = DeleteRange {
                key,
                range_end: Bytes::new(),
                prev_kv: Query::parse(uri, &["prev"])?.with_prev,
            };
            check_proposal(
                &KeyWrite::Delete(delete).into_command(Precondition::from_headers(headers)?),
            );
        }
        _ => {}
    }
    Ok(())
}

//! What the headers of requests and responses allow a shared cache to do (RFC 9111).

use std::time::Duration;

use http::header::{
    AGE, AUTHORIZATION, CACHE_CONTROL, CONNECTION, ETAG, IF_MATCH, IF_MODIFIED_SINCE,
    IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, LAST_MODIFIED, PRAGMA, RANGE, SET_COOKIE,
    UPGRADE, VARY,
};
use http::{HeaderMap, HeaderName, StatusCode};

use crate::request::client_info::is_client_address_header;
use crate::request::headers::comma_separated_values;

/// The longest time for which a response is cached. Services can allow years, if they expect to
/// purge their caches after a deployment. This cache cannot be purged.
pub(super) const LIFETIME_MAX: Duration = Duration::from_secs(60);

/// Statuses that apply to every client that requests a URL. Others, such as 400, 403 and 429, are
/// about one request, and caching a server error would prolong it.
const CACHEABLE_STATUSES: [u16; 14] = [
    200, 203, 204, 300, 301, 302, 303, 307, 308, 404, 405, 410, 414, 451,
];

/// Requests with one of these headers bypass the cache: they have credentials, or want only a part
/// or a certain version.
const BYPASS_HEADERS: [HeaderName; 5] = [
    AUTHORIZATION,
    IF_MATCH,
    IF_RANGE,
    IF_UNMODIFIED_SINCE,
    RANGE,
];

/// Any other option in `Connection` names a header that is removed before forwarding. The cache
/// would then match `Vary` against a header that the service never saw.
const ALLOWED_CONNECTION_OPTIONS: [&str; 5] =
    ["keep-alive", "close", "te", "upgrade", "http2-settings"];

/// How long a response can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Freshness {
    /// The response's age on arrival: there can be other caches behind this one.
    pub age: Duration,
    /// The age at which it expires.
    pub lifetime: Duration,
}

impl Freshness {
    /// `None` unless the response may be shared between clients, and has not expired.
    pub(super) fn from_response(status: StatusCode, headers: &HeaderMap) -> Option<Freshness> {
        let mut lifetime: Option<Duration> = None;
        for (name, value) in directives(headers) {
            if name.eq_ignore_ascii_case("s-maxage") {
                // If the directive is repeated, the shortest time applies.
                let max_age = parse_seconds(value)?;
                lifetime = Some(lifetime.map_or(max_age, |earlier| earlier.min(max_age)));
            } else if is_one_of(name, &["private", "no-store", "no-cache"]) {
                return None;
            }
        }

        let lifetime = lifetime?;
        let age = comma_separated_values(headers, &AGE)
            .next()
            .and_then(parse_seconds)
            .unwrap_or_default();

        // A header that is not ASCII cannot be parsed, and might contain `private`.
        let is_shareable = CACHEABLE_STATUSES.contains(&status.as_u16())
            && !headers.contains_key(SET_COOKIE)
            && is_visible_ascii(headers, &CACHE_CONTROL)
            && is_visible_ascii(headers, &VARY);
        if !is_shareable || age >= lifetime {
            return None;
        }

        Some(Freshness {
            age,
            lifetime: lifetime.min(age + LIFETIME_MAX),
        })
    }
}

/// Whether all values of a header are visible ASCII.
fn is_visible_ascii(headers: &HeaderMap, name: &HeaderName) -> bool {
    headers
        .get_all(name)
        .iter()
        .all(|line| line.to_str().is_ok())
}

/// The request headers that a response depends on. `None` if it cannot be shared, because `Vary` is
/// invalid, is `*`, or names the client's address.
pub(super) fn vary_header_names(response: &HeaderMap) -> Option<Vec<HeaderName>> {
    comma_separated_values(response, &VARY)
        .map(|name| {
            name.parse()
                .ok()
                .filter(|name| name != "*" && !is_client_address_header(name))
        })
        .collect()
}

/// Whether a request can share its response with others.
pub(super) fn is_cacheable_request(request: &HeaderMap) -> bool {
    !BYPASS_HEADERS.iter().any(|name| request.contains_key(name))
        && comma_separated_values(request, &CONNECTION).all(|option| is_one_of(option, &ALLOWED_CONNECTION_OPTIONS))
        // The balancer ignores an upgrade to h2c, so such a request is an ordinary one.
        && comma_separated_values(request, &UPGRADE).all(|protocol| protocol.eq_ignore_ascii_case("h2c"))
        && !directives(request).any(|(name, _)| name.eq_ignore_ascii_case("no-store"))
}

/// Whether a request accepts a response of this age. Browsers send `max-age=0` or `no-cache` when
/// the user reloads a page.
pub(super) fn accepts_age(request: &HeaderMap, age: Duration, lifetime: Duration) -> bool {
    if !request.contains_key(CACHE_CONTROL) {
        return !comma_separated_values(request, &PRAGMA)
            .any(|pragma| pragma.eq_ignore_ascii_case("no-cache"));
    }

    directives(request).all(|(name, value)| {
        if name.eq_ignore_ascii_case("max-age") {
            parse_seconds(value).is_some_and(|max_age| age < max_age)
        } else if name.eq_ignore_ascii_case("min-fresh") {
            parse_seconds(value).is_some_and(|min_fresh| age + min_fresh <= lifetime)
        } else {
            !name.eq_ignore_ascii_case("no-cache")
        }
    })
}

/// Whether the client already has this response (RFC 9110, 13.1). As in nginx,
/// `If-Modified-Since` must equal `Last-Modified` exactly.
pub(super) fn is_not_modified(request: &HeaderMap, response: &HeaderMap) -> bool {
    if !request.contains_key(IF_NONE_MATCH) {
        let since = request.get(IF_MODIFIED_SINCE);
        return since.is_some() && since == response.get(LAST_MODIFIED);
    }

    // The comparison is weak: it ignores the prefix `W/`.
    let etag = list_elements(response, &ETAG)
        .next()
        .map(|tag| tag.trim_start_matches("W/"));
    list_elements(request, &IF_NONE_MATCH)
        .any(|tag| tag == "*" || Some(tag.trim_start_matches("W/")) == etag)
}

/// The names and values in `Cache-Control`.
fn directives(headers: &HeaderMap) -> impl Iterator<Item = (&str, &str)> {
    list_elements(headers, &CACHE_CONTROL).map(|directive| {
        let (name, value) = directive.split_once('=').unwrap_or((directive, ""));
        (name.trim(), value.trim().trim_matches('"'))
    })
}

/// The elements of a list in which commas can be quoted.
fn list_elements<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    let lines = headers
        .get_all(name)
        .into_iter()
        .filter_map(|line| line.to_str().ok());
    lines.flat_map(split_at_unquoted_commas).map(str::trim)
}

fn split_at_unquoted_commas(line: &str) -> impl Iterator<Item = &str> {
    let mut is_quoted = false;
    let mut is_escaped = false;
    line.split(move |character| {
        if character == '"' && !is_escaped {
            is_quoted = !is_quoted;
        }
        // Within quotes, a backslash escapes the next character.
        is_escaped = is_quoted && character == '\\' && !is_escaped;
        character == ',' && !is_quoted
    })
}

/// Parses a number of seconds. One that is too large counts as `u32::MAX` (RFC 9111, 1.2.2).
fn parse_seconds(text: &str) -> Option<Duration> {
    let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| Duration::from_secs(text.parse().unwrap_or(u32::MAX).into()))
}

fn is_one_of(word: &str, words: &[&str]) -> bool {
    words
        .iter()
        .any(|candidate| word.eq_ignore_ascii_case(candidate))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_headers(lines: &str) -> HeaderMap {
        lines
            .lines()
            .map(|line| {
                let (name, value) = line.split_once(": ").unwrap();
                let value = value.as_bytes().try_into().unwrap();
                (name.parse::<HeaderName>().unwrap(), value)
            })
            .collect()
    }

    #[test]
    fn lifetime_follows_s_maxage_of_shareable_responses() {
        for (response, expected) in [
            ("public, S-MaxAge=\"5\"", Some(5)),
            ("max-age=0\ncache-control: s-maxage=5", Some(5)),
            ("s-maxage=5, s-maxage=9", Some(5)),
            ("s-maxage=99999999999999999999999", Some(60)),
            ("s-maxage=600\nage: 100, 7", Some(160)),
            ("note=\"a\\\", private\", s-maxage=5", Some(5)),
            ("note=\"a, s-maxage=5, b\"", None),
            ("max-age=5", None),
            ("s-maxage=0", None),
            ("s-maxage=-1", None),
            ("s-maxage=5\nage: 5", None),
            ("s-maxage=5, Private=\"x-user, x-role\"", None),
            ("s-maxage=5, no-cache", None),
            ("s-maxage=5\ncache-control: private, note=é", None),
            ("s-maxage=5\nset-cookie: user=ann", None),
        ] {
            let freshness = Freshness::from_response(
                StatusCode::OK,
                &parse_headers(&format!("cache-control: {response}")),
            );
            assert_eq!(
                freshness.map(|freshness| freshness.lifetime.as_secs()),
                expected,
                "{response}"
            );
        }
    }

    #[test]
    fn clients_can_ask_for_a_newer_response() {
        for (request, expected) in [
            ("", true),
            ("cache-control: max-age=0", false),
            ("cache-control: max-age=2", false),
            ("cache-control: max-age=4", true),
            ("cache-control: min-fresh=7", true),
            ("cache-control: min-fresh=8", false),
            ("cache-control: No-Cache", false),
            ("pragma: no-cache", false),
            ("pragma: no-cache\ncache-control: max-age=4", true),
        ] {
            let age = Duration::from_secs(3);
            let lifetime = Duration::from_secs(10);
            assert_eq!(
                accepts_age(&parse_headers(request), age, lifetime),
                expected,
                "{request}"
            );
        }
    }

    #[test]
    fn conditional_requests_match_by_etag_or_date() {
        let date = "Thu, 01 Jan 2015 00:00:00 GMT";
        let response = parse_headers(&format!("etag: \"a,b\"\nlast-modified: {date}"));

        for (request, expected) in [
            (String::new(), false),
            ("if-none-match: \"x\", W/\"a,b\"".into(), true),
            ("if-none-match: *".into(), true),
            (format!("if-modified-since: {date}"), true),
            (
                format!("if-modified-since: {date}\nif-none-match: \"x\""),
                false,
            ),
        ] {
            assert_eq!(
                is_not_modified(&parse_headers(&request), &response),
                expected,
                "{request}"
            );
        }
    }
}

//! Checks the parsers of what visitors send, for the fuzz target `proxy`.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue, Uri};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::connection_login::logs_in_connection;
use super::resend::{add_marker, is_declared_safe, parameters_without_marker, parse_fields};

/// Reads the input as a request's target, as a form, and as credentials.
pub(crate) fn check_request_parts(input: &[u8]) {
    if let Ok(uri) = Uri::try_from(input) {
        check_marker(&uri);
    }
    if let Ok(body) = str::from_utf8(input) {
        check_form(body);
    }
    if let Ok(credentials) = HeaderValue::from_bytes(input) {
        check_credentials(credentials);
    }
}

/// The marker is added once, and changes nothing by which the write limit recognizes a repetition.
fn check_marker(uri: &Uri) {
    let Some(marked) = add_marker(uri) else {
        return;
    };

    assert!(is_declared_safe(uri) && is_declared_safe(&marked));
    assert_eq!(add_marker(&marked), None);
    assert_eq!(marked.authority(), uri.authority());
    assert_eq!(marked.path(), uri.path());
    assert_ne!(marked.query(), uri.query());
    assert_eq!(
        parameters_without_marker(&marked).map(Vec::from_iter),
        parameters_without_marker(uri).map(Vec::from_iter)
    );
}

/// A saved form has the same fields when a browser sends it again.
fn check_form(body: &str) {
    let Some(fields) = parse_fields(body) else {
        return;
    };

    let mut encoded = Vec::new();
    for (name, value) in &fields {
        let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
        let value = utf8_percent_encode(value, NON_ALPHANUMERIC);
        encoded.push(format!("{name}={value}"));
    }
    assert_eq!(parse_fields(&encoded.join("&")), Some(fields));
}

/// A login is recognized in any case, and also after other credentials.
fn check_credentials(credentials: HeaderValue) {
    let lowercase = credentials.as_bytes().trim_ascii().to_ascii_lowercase();
    let is_login = ["ntlm", "nego", "kerberos", "credssp"]
        .iter()
        .any(|scheme| lowercase.starts_with(scheme.as_bytes()));

    let mut headers = HeaderMap::new();
    headers.append(AUTHORIZATION, HeaderValue::from_static("Basic YTpi"));
    headers.append(AUTHORIZATION, credentials);
    assert_eq!(logs_in_connection(&headers), is_login);
}

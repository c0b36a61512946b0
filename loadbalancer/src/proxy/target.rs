//! Checks the target of a request on the web listener (RFC 9112, 3.2), and replaces its path by the
//! normalized one.

use std::sync::Arc;

use http::header::HOST;
use http::request::Parts;
use http::{Method, Uri, Version};

use crate::request::path::{self, AmbiguousPath};
use crate::response::error::ProxyError;
use crate::routes::{RouteTarget, Routes};

/// The path by which a request is routed. `OPTIONS *` concerns the whole site.
pub(super) fn routed_path(uri: &Uri) -> &str {
    match uri.path() {
        "*" => "/",
        path => path,
    }
}

/// Replaces the request's path with the normalized one, which is then used for routing, caching and
/// forwarding. The query stays as it is.
///
/// # Errors
/// If the target is invalid, or if a backend could take it for another one.
pub(super) fn normalize(request: &mut Parts, routes: &Routes) -> Result<(), ProxyError> {
    let uri = &request.uri;
    if !has_valid_host(request) {
        return Err(ProxyError::BadTarget);
    }
    if !uri.path().starts_with('/') {
        if request.method == Method::OPTIONS && uri.path() == "*" {
            return Ok(());
        }
        return Err(ProxyError::BadTarget);
    }

    // A path is ambiguous if backends could interpret it as belonging to different routes.
    let path = path::normalize(uri.path(), |path| routes.find(path).map(RouteIdentity));
    let path = path.map_err(|AmbiguousPath| ProxyError::AmbiguousPath)?;

    // `http://host?query` has an empty path, which `Uri::path` shows as a slash.
    let has_leading_slash = uri
        .path_and_query()
        .is_some_and(|target| target.as_str().starts_with('/'));
    if path != uri.path() || !has_leading_slash {
        request.uri = with_path(uri, &path).ok_or(ProxyError::BadTarget)?;
    }
    Ok(())
}

/// Whether the request names a single host, which backends cannot read differently. Only HTTP/1.1
/// requires one.
fn has_valid_host(request: &Parts) -> bool {
    // The characters of RFC 3986, 3.2.2 and 3.2.3. `Authority` would copy the text, and accept a
    // user name.
    let has_valid_characters = |host: &[u8]| {
        host.iter()
            .all(|byte| byte.is_ascii_alphanumeric() || b".:-_[]~%!$&'()*+,;=".contains(byte))
    };

    let mut host_headers = request.headers.get_all(HOST).iter();
    let uri_host = request.uri.authority().map(|host| host.as_str().as_bytes());
    let is_header_valid = match (host_headers.next(), host_headers.next()) {
        (None, _) => request.version != Version::HTTP_11 || uri_host.is_some(),
        (Some(host), None) => has_valid_characters(host.as_bytes()),
        (Some(_), Some(_)) => false,
    };
    is_header_valid && uri_host.is_none_or(has_valid_characters)
}

fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri
        .query()
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").try_into().ok()?);
    Uri::from_parts(parts).ok()
}

/// Compares routes by pointer, to tell whether two paths lead to the same one.
struct RouteIdentity(RouteTarget);

impl PartialEq for RouteIdentity {
    fn eq(&self, other: &RouteIdentity) -> bool {
        match (&self.0, &other.0) {
            (RouteTarget::Pool(left), RouteTarget::Pool(right)) => Arc::ptr_eq(left, right),
            (RouteTarget::Files(left), RouteTarget::Files(right)) => Arc::ptr_eq(left, right),
            _ => false,
        }
    }
}

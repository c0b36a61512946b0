//! Checks the target of a request on the web listener (RFC 9112, 3.2), and replaces its path by the normalized one.

use std::sync::Arc;

use http::header::HOST;
use http::request::Parts;
use http::{Method, Uri};

use super::path;
use crate::answer::Trouble;
use crate::routes::{Routes, Target};

/// The path by which a request is routed. `OPTIONS *` concerns the whole site.
pub(super) fn routed_path(uri: &Uri) -> &str {
    match uri.path() {
        "*" => "/",
        path => path,
    }
}

/// Gives the request the target that is routed, cached and forwarded. The query stays as it is.
///
/// # Errors
/// If the target is invalid, or if a backend could take it for another one.
pub(super) fn normalize(request: &mut Parts, routes: &Routes) -> Result<(), Trouble> {
    let uri = &request.uri;
    let mut hosts = request.headers.get_all(HOST).iter();
    let has_two_hosts = hosts.next().is_some_and(|first| hosts.any(|host| host != first));
    if has_two_hosts || uri.authority().is_some_and(|host| host.as_str().contains('@')) {
        return Err(Trouble::BadTarget);
    }
    if !uri.path().starts_with('/') {
        let is_for_site = request.method == Method::OPTIONS && uri.path() == "*";
        return is_for_site.then_some(()).ok_or(Trouble::BadTarget);
    }
    let path = path::normalize(uri.path(), |path| routes.find(path).map(Identity));
    let path = path.map_err(|path::Ambiguous| Trouble::AmbiguousPath)?;
    // `http://host?query` has an empty path, which `Uri::path` shows as a slash.
    let has_slash = uri
        .path_and_query()
        .is_some_and(|it| it.as_str().starts_with('/'));
    if path != uri.path() || !has_slash {
        request.uri = with_path(uri, &path).ok_or(Trouble::BadTarget)?;
    }
    Ok(())
}

fn with_path(uri: &Uri, path: &str) -> Option<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(format!("{path}{query}").try_into().ok()?);
    Uri::from_parts(parts).ok()
}

/// Equal for the paths of one route.
struct Identity(Target);

impl PartialEq for Identity {
    fn eq(&self, other: &Identity) -> bool {
        match (&self.0, &other.0) {
            (Target::Pool(own), Target::Pool(other)) => Arc::ptr_eq(own, other),
            (Target::Files(own), Target::Files(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }
}

//! What a handler knows about a request besides its own parameters: the app, and the path below
//! which the visitor reaches it.
//!
//! A reverse proxy that serves the app below a path removes that path from the request, and names
//! it in `X-Forwarded-Prefix`. All links and redirects then begin with it. The header needs no
//! trust, because it changes only the sender's own response, and can only name a path on the same
//! host.

use crate::app::App;
use axum::extract::FromRequestParts;
use http::HeaderMap;
use http::request::Parts;
use std::convert::Infallible;
use std::sync::Arc;

const FORWARDED_PREFIX: &str = "x-forwarded-prefix";
/// A longer prefix is ignored.
const PREFIX_BYTES_MAX: usize = 256;

/// One request to the app.
pub(crate) struct Visit {
    pub app: Arc<App>,
    /// Empty, or a path that begins with a slash and does not end with one.
    pub prefix: String,
}

impl FromRequestParts<Arc<App>> for Visit {
    type Rejection = Infallible;

    async fn from_request_parts(request: &mut Parts, app: &Arc<App>) -> Result<Visit, Infallible> {
        Ok(Visit {
            app: Arc::clone(app),
            prefix: path_prefix(&request.headers).unwrap_or_default().to_owned(),
        })
    }
}

impl Visit {
    /// The visitor's address for one of the app's paths.
    pub(crate) fn link(&self, path: &str) -> String {
        format!("{}{path}", self.prefix)
    }
}

/// `None` if the header is missing, or is not a plain path.
pub(crate) fn path_prefix(headers: &HeaderMap) -> Option<&str> {
    let prefix = headers.get(FORWARDED_PREFIX)?.to_str().ok()?;
    let prefix = prefix.trim_end_matches('/');

    // Browsers read a link that begins with `//` or `/\` as the address of another host.
    let is_plain_segment = |segment: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._~%@:+".contains(c);
        !segment.is_empty() && segment.chars().all(is_plain)
    };
    let is_plain = prefix.strip_prefix('/')?.split('/').all(is_plain_segment);
    (is_plain && prefix.len() <= PREFIX_BYTES_MAX).then_some(prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_a_plain_path_on_the_same_host() {
        let too_long = "/a".repeat(PREFIX_BYTES_MAX);
        for (value, expected) in [
            ("/guests", Some("/guests")),
            ("/a/b%20c/", Some("/a/b%20c")),
            ("/", None),
            ("", None),
            ("guests", None),
            ("//other.test", None),
            ("/\\other.test", None),
            ("https://other.test", None),
            ("/a\"b", None),
            ("/a?b", None),
            (too_long.as_str(), None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(FORWARDED_PREFIX, value.parse().unwrap());
            assert_eq!(path_prefix(&headers), expected, "{value}");
        }
    }
}

//! Redirects clients from HTTP to HTTPS.

use http::header::{HOST, LOCATION};
use http::uri::{Authority, Uri};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use crate::response::body::ProxyBody;
use crate::response::error::local_response;

const HTTPS_PORT: u16 = 443;

/// The response to a request over plain HTTP: the same address over HTTPS, on another port if one
/// is given.
#[must_use]
pub(crate) fn redirect_to_https(
    uri: &Uri,
    headers: &HeaderMap,
    port: Option<u16>,
) -> Response<ProxyBody> {
    let host = uri.authority().map(|host| host.as_str().as_bytes());
    redirect_to_https_host(
        host.or_else(|| Some(headers.get(HOST)?.as_bytes())),
        uri,
        port,
    )
}

/// Like [`redirect_to_https`], with an explicit host. Without a valid one, the status is 400.
#[must_use]
pub(crate) fn redirect_to_https_host(
    host: Option<&[u8]>,
    uri: &Uri,
    port: Option<u16>,
) -> Response<ProxyBody> {
    const PLAIN_TEXT: &str = "text/plain; charset=utf-8";
    let Some(location) = host.and_then(|host| https_location(host, uri, port)) else {
        return local_response(
            StatusCode::BAD_REQUEST,
            PLAIN_TEXT,
            "use HTTPS, or send a Host header to be redirected\n".into(),
        );
    };

    let mut response = local_response(
        StatusCode::PERMANENT_REDIRECT,
        PLAIN_TEXT,
        "use HTTPS\n".into(),
    );
    response.headers_mut().insert(LOCATION, location);
    response
}

fn https_location(host: &[u8], uri: &Uri, port: Option<u16>) -> Option<HeaderValue> {
    let authority = Authority::try_from(host).ok()?;
    let authority = match port {
        None => authority.to_string(),
        Some(HTTPS_PORT) => authority.host().to_owned(),
        Some(port) => format!("{}:{port}", authority.host()),
    };
    // Strip any user name and password.
    let authority = authority.rsplit('@').next()?;

    let path = uri.path_and_query().map(|path| path.as_str());
    // The target of `OPTIONS *` is not a path.
    let path = path.filter(|path| path.starts_with('/')).unwrap_or("/");
    // As bytes, because a client may send UTF-8 without percent-encoding it.
    HeaderValue::from_bytes(format!("https://{authority}{path}").as_bytes()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redirect_keeps_host_and_path() {
        for (uri, host, port, expected) in [
            (
                "/a?b=c",
                "shop.example:8080",
                None,
                Some("https://shop.example:8080/a?b=c"),
            ),
            (
                "/",
                "shop.example:80",
                Some(443),
                Some("https://shop.example/"),
            ),
            (
                "/",
                "shop.example",
                Some(8443),
                Some("https://shop.example:8443/"),
            ),
            ("/", "[::1]:80", Some(8443), Some("https://[::1]:8443/")),
            (
                "http://shop.example/x",
                "",
                Some(443),
                Some("https://shop.example/x"),
            ),
            ("/é", "shop.example", None, Some("https://shop.example/é")),
            ("/", "", Some(443), None),
            ("/", "a b", Some(443), None),
            (
                "*",
                "shop.example",
                Some(443),
                Some("https://shop.example/"),
            ),
        ] {
            let mut headers = HeaderMap::new();
            if !host.is_empty() {
                headers.insert(HOST, host.parse().unwrap());
            }

            let response = redirect_to_https(&uri.parse().unwrap(), &headers, port);
            let location = response
                .headers()
                .get(LOCATION)
                .map(|value| str::from_utf8(value.as_bytes()).unwrap());
            assert_eq!(location, expected, "{uri} {host}");
        }
    }
}

//! Where a browser's request comes from, and where the browser sent it.
//!
//! Any page that is open in a browser can send requests to every server that the browser can reach,
//! even to one that listens only on the same machine. So servers reject changes that a page of
//! another origin requests.

use http::{HeaderMap, HeaderName, Uri, header};

/// Says how the origin of the page is related to the server. Browsers set this header, and pages
/// cannot change it.
const SEC_FETCH_SITE: HeaderName = HeaderName::from_static("sec-fetch-site");

/// Whether the request is cross-origin: a browser sent it for a page from another origin. Always
/// false for clients that send neither `Sec-Fetch-Site` nor `Origin`, such as command-line
/// programs.
pub fn is_another(uri: &Uri, headers: &HeaderMap) -> bool {
    // Browsers send this header only over HTTPS, or to the same machine. `none` means that the user
    // started the request, for example from the address bar.
    if let Some(site) = headers.get(SEC_FETCH_SITE) {
        return !matches!(site.as_bytes(), b"same-origin" | b"none");
    }
    let Some(origin) = headers.get(header::ORIGIN) else {
        return false;
    };

    let request_authority = match uri.authority() {
        Some(authority) => Some(authority.as_str().as_bytes()),
        None => headers.get(header::HOST).map(|host| host.as_bytes()),
    };
    // The origin is `null` if the page has none. Such a request counts as cross-origin, as does one
    // without a host to compare with.
    let origin_parts = origin
        .to_str()
        .ok()
        .and_then(|origin| origin.split_once("://"));
    let (Some((_, origin_authority)), Some(request_authority)) = (origin_parts, request_authority)
    else {
        return true;
    };

    !origin_authority
        .as_bytes()
        .eq_ignore_ascii_case(request_authority)
}

/// The host name with which a browser reached the server, without the port. For links to other
/// ports of the same machine.
pub fn host<'a>(uri: &'a Uri, headers: &'a HeaderMap) -> &'a str {
    let host = uri
        .host()
        .or_else(|| headers.get(header::HOST)?.to_str().ok());
    let host = host.unwrap_or("localhost");

    // An IPv6 address contains colons, too, but in brackets.
    let ipv6_end = host.rfind(']').unwrap_or(0);
    let port_start = host.rfind(':').filter(|colon| *colon > ipv6_end);
    &host[..port_start.unwrap_or(host.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_omits_the_port() {
        for (uri, host_header, expected) in [
            ("/", Some("names.example:8080"), "names.example"),
            ("/", Some("[::1]:8080"), "[::1]"),
            ("/", Some("[::1]"), "[::1]"),
            ("http://10.0.0.7:8080/", Some("other"), "10.0.0.7"),
            ("/", None, "localhost"),
        ] {
            let mut headers = HeaderMap::new();
            if let Some(host_header) = host_header {
                headers.insert(header::HOST, host_header.parse().unwrap());
            }

            assert_eq!(
                host(&uri.parse().unwrap(), &headers),
                expected,
                "{uri} {host_header:?}"
            );
        }
    }

    #[test]
    fn only_cross_origin_browser_requests_are_detected() {
        for (uri, headers, expected) in [
            ("/", &[("host", "a:1")][..], false),
            ("/", &[("host", "a:1"), ("origin", "http://A:1")], false),
            ("/", &[("host", "a:1"), ("origin", "http://a:2")], true),
            ("/", &[("host", "a:1"), ("origin", "null")], true),
            ("/", &[("origin", "http://a:1")], true),
            (
                "http://a:1/",
                &[("host", "b"), ("origin", "http://a:1")],
                false,
            ),
            (
                "http://a:1/",
                &[("host", "b"), ("origin", "http://b")],
                true,
            ),
            // A proxy may change the host, but not what the browser says about the origin.
            (
                "/",
                &[
                    ("host", "b"),
                    ("origin", "https://a"),
                    ("sec-fetch-site", "same-origin"),
                ],
                false,
            ),
            ("/", &[("sec-fetch-site", "none")], false),
            ("/", &[("sec-fetch-site", "same-site")], true),
            ("/", &[("sec-fetch-site", "cross-site")], true),
        ] {
            let map = headers
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let map: HeaderMap = map.collect();

            assert_eq!(
                is_another(&uri.parse().unwrap(), &map),
                expected,
                "{uri} {headers:?}"
            );
        }
    }
}

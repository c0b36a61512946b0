//! Protects every port of a node from web pages.
//!
//! Any page can make a browser send requests to whatever the browser can reach, including
//! `localhost`. With DNS rebinding, a page can even read the responses. Browser requests from other
//! origins are therefore rejected unless `--cors` allows them, and a browser must address the node
//! by a name that belongs to it.
//!
//! Other programs are not affected, unless `--host-whitelist` restricts the host names. As in etcd,
//! that applies only to HTTP/1 without TLS, and not to probes.

use std::{
    convert::Infallible,
    net::IpAddr,
    sync::Arc,
    task::{Context, Poll},
};

use axum::response::{IntoResponse, Response};
use futures::{
    FutureExt,
    future::{BoxFuture, Either, ready},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, Uri, Version, header};
use kv_proto::origin;
use kv_tls::address::{Address, AddressError};
use tower::Service;

use super::problem::Problem;
use crate::security::auth::ConnectionInfo;

/// Paths that reveal nothing about the data. Probes can use any host name for them.
const PROBE_PATHS: [&str; 5] = ["/health", "/livez", "/readyz", "/version", "/metrics"];

/// Whether a request reveals nothing about the data, so that any client may make it.
pub(crate) fn is_probe(uri: &Uri) -> bool {
    is_probe_path(uri.path())
}

/// Like [`is_probe`], for the path of a request.
pub(in crate::api) fn is_probe_path(path: &str) -> bool {
    PROBE_PATHS.contains(&path) || path.starts_with("/livez/") || path.starts_with("/readyz/")
}

/// CORS headers for pages of allowed origins.
const CORS_HEADERS: [(HeaderName, &str); 3] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        "POST, GET, OPTIONS, PUT, DELETE",
    ),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "accept, content-type, authorization, if-match, if-none-match, last-event-id, cache-control, quorate-consistency",
    ),
    (
        header::ACCESS_CONTROL_EXPOSE_HEADERS,
        "etag, retry-after, www-authenticate, quorate-revision, quorate-mod-revision, quorate-create-revision, quorate-version, quorate-lease",
    ),
];

/// The allowed origins and host names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Browsers {
    /// The origins whose pages are allowed; `*` means all.
    allowed_origins: Vec<String>,
    /// The accepted host names; `*` means all. If empty, only browsers are restricted: to IP
    /// addresses, `localhost` and the node's own names.
    host_whitelist: Vec<String>,
    /// The host names in the node's own URLs.
    local_hosts: Vec<String>,
}

/// Why a value of `--cors` is not an origin.
#[derive(Debug, thiserror::Error)]
pub enum OriginError {
    /// The value is not the address of a server.
    #[error("--cors")]
    Address(#[from] AddressError),
    /// The value has no scheme.
    #[error("--cors: {0:?} is not an origin such as https://app.example.com, or *")]
    NoScheme(String),
}

/// What to do with a request.
#[derive(Debug)]
enum Admission {
    Allow,
    /// Accept it, and let pages of this origin read the response.
    AllowCors(HeaderValue),
    Reject(Problem),
}

impl Browsers {
    /// The rules from `--cors` and `--host-whitelist`, for a node with these URLs.
    ///
    /// # Errors
    /// [`OriginError`], whose text names the flag.
    pub fn new<'a>(
        cors: &[String],
        hosts: &[String],
        urls: impl IntoIterator<Item = &'a String>,
    ) -> Result<Browsers, OriginError> {
        let normalize = |list: &[String]| -> Vec<String> {
            let list = list.iter().map(|item| item.trim().to_ascii_lowercase());
            list.filter(|item| !item.is_empty()).collect()
        };

        let allowed_origins = normalize(cors)
            .iter()
            .map(|text| parse_origin(text))
            .collect::<Result<_, _>>()?;
        let local_hosts = urls.into_iter().filter_map(|url| {
            let url = url.parse::<Uri>().ok()?;
            Some(url.host()?.to_ascii_lowercase())
        });

        Ok(Browsers {
            allowed_origins,
            host_whitelist: normalize(hosts),
            local_hosts: local_hosts.collect(),
        })
    }

    /// The rules for the peer port: members can use any host name, and pages of other origins are
    /// never allowed.
    #[must_use]
    pub(crate) fn for_peers(&self) -> Browsers {
        Browsers {
            local_hosts: self.local_hosts.clone(),
            ..Browsers::default()
        }
    }

    /// Puts these rules in front of a service, so that they are checked before it is called.
    pub fn before<S>(&self, service: S) -> Guarded<S> {
        Guarded {
            service,
            rules: Arc::new(self.clone()),
        }
    }

    fn check_request<B>(&self, request: &Request<B>) -> Admission {
        let uri = request.uri();
        let headers = request.headers();
        let origin = headers.get(header::ORIGIN);
        let allowed_origin = origin.and_then(|origin| self.allow_origin_header(origin));
        // Without a whitelist, the host check only prevents DNS rebinding. A page of an allowed
        // origin has access anyway, so it is exempt. `--host-whitelist` applies to every origin.
        let skips_host_check = allowed_origin.is_some() && self.host_whitelist.is_empty();

        if !skips_host_check && !self.is_host_allowed(request) {
            let host = request_host(uri, headers).unwrap_or_default();
            let alternative = if self.host_whitelist.is_empty() {
                "an IP address, "
            } else {
                ""
            };
            return Admission::Reject(Problem::unknown_host(format!(
                "{host:?} is not an accepted host name of this node: use {alternative}https, or start the node with \
                     --host-whitelist {host}"
            )));
        }

        if let Some(allowed_origin) = allowed_origin {
            return Admission::AllowCors(allowed_origin);
        }

        // Links to the node are harmless: the page with the link does not see the response.
        let is_link = request.method() == Method::GET
            && headers
                .get("sec-fetch-mode")
                .is_some_and(|mode| mode == "navigate");
        let is_cross_origin = || origin::is_another(uri, headers);
        if is_link || !is_cross_origin() {
            return Admission::Allow;
        }

        let origin = origin
            .and_then(|origin| origin.to_str().ok())
            .unwrap_or("ORIGIN");
        Admission::Reject(Problem::another_origin(format!(
            "cross-origin request from a browser: \
                 to allow that page, start the node with --cors {origin}; \
                 if it is this node's own page, a proxy has changed the Host header, which must keep its port"
        )))
    }

    /// The value of `Access-Control-Allow-Origin` if the origin is allowed.
    fn allow_origin_header(&self, origin: &HeaderValue) -> Option<HeaderValue> {
        if self.allowed_origins.iter().any(|allowed| allowed == "*") {
            return Some(HeaderValue::from_static("*"));
        }
        let is_allowed = self
            .allowed_origins
            .iter()
            .any(|allowed| origin.as_bytes().eq_ignore_ascii_case(allowed.as_bytes()));
        is_allowed.then(|| origin.clone())
    }

    /// Whether the host name in the request is accepted.
    fn is_host_allowed<B>(&self, request: &Request<B>) -> bool {
        let uri = request.uri();
        let headers = request.headers();

        // With TLS, the browser has checked the name in the certificate. Browsers use HTTP/2 only
        // with TLS.
        if request.version() >= Version::HTTP_2 || is_probe(uri) {
            return true;
        }

        let connection = request.extensions().get::<ConnectionInfo>();
        let is_tls = connection.is_some_and(|connection| connection.is_tls);
        let is_unrestricted = self.host_whitelist.is_empty() && !is_browser(headers);
        if is_tls || is_unrestricted {
            return true;
        }

        // A request without a valid host name cannot match a whitelist, and passes without one.
        let Some(host) = request_host(uri, headers) else {
            return self.host_whitelist.is_empty();
        };

        if self.host_whitelist.is_empty() {
            let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
            return is_address || host == "localhost" || self.local_hosts.contains(&host);
        }
        self.host_whitelist
            .iter()
            .any(|allowed| allowed == "*" || *allowed == host)
    }
}

/// The host name in a request, without the port.
fn request_host(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    if let Some(host) = uri.host() {
        return Some(host.to_ascii_lowercase());
    }
    let authority = headers.get(header::HOST)?.to_str().ok()?;
    let authority = authority.parse::<http::uri::Authority>().ok()?;
    Some(authority.host().to_ascii_lowercase())
}

/// Whether the client is a browser, judging by headers that pages cannot suppress.
fn is_browser(headers: &HeaderMap) -> bool {
    if headers.contains_key(header::ORIGIN) || headers.contains_key("sec-fetch-site") {
        return true;
    }

    // Over plain HTTP, `Accept-Language` may be the only sign. Node.js sends it too, but with
    // `Sec-Fetch-Mode` alone. Browsers send all `Sec-Fetch` headers or none, and pages cannot set
    // them.
    let is_node_js = headers.contains_key("sec-fetch-mode");
    headers.contains_key(header::ACCEPT_LANGUAGE) && !is_node_js
}

/// Parses an origin and writes it as browsers do: without the default port of its scheme.
fn parse_origin(text: &str) -> Result<String, OriginError> {
    if text == "*" {
        return Ok(text.to_owned());
    }

    let address: Address = text.parse()?;
    let Some(tls) = address.tls else {
        return Err(OriginError::NoScheme(text.to_owned()));
    };

    let (scheme, default_port) = if tls { ("https", 443) } else { ("http", 80) };
    let port = address.port.filter(|port| *port != default_port);
    Ok(format!("{scheme}://{}", Address { port, ..address }))
}

/// A service protected by [`Browsers`].
#[derive(Clone)]
pub struct Guarded<S> {
    service: S,
    rules: Arc<Browsers>,
}

impl<S, B> Service<Request<B>> for Guarded<S>
where
    S: Service<Request<B>, Response = Response, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response;
    type Error = Infallible;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response, Infallible>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        match self.rules.check_request(&request) {
            Admission::Allow => Either::Left(self.service.call(request)),
            Admission::Reject(problem) => Either::Right(ready(Ok(problem.into_response())).boxed()),
            Admission::AllowCors(origin) => {
                // A preflight request: the browser asks whether the page is allowed.
                let response = if request.method() == Method::OPTIONS {
                    Either::Left(ready(Ok(StatusCode::OK.into_response())))
                } else {
                    Either::Right(self.service.call(request))
                };
                let with_cors = response.map(|result: Result<Response, Infallible>| {
                    result.map(|response| add_cors_headers(response, origin))
                });
                Either::Right(with_cors.boxed())
            }
        }
    }
}

fn add_cors_headers(mut response: Response, origin: HeaderValue) -> Response {
    let headers = response.headers_mut();
    headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.append(header::VARY, HeaderValue::from_static("origin"));
    for (name, value) in CORS_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER_HEADER: (&str, &str) = ("accept-language", "en");

    /// The rules for these values of `--cors` and `--host-whitelist`, on a node named `n1.lan`.
    fn new_rules(cors: &str, hosts: &str) -> Browsers {
        let list = |text: &str| -> Vec<String> { text.split(',').map(str::to_owned).collect() };
        Browsers::new(
            &list(cors),
            &list(hosts),
            &["http://n1.lan:2379".to_owned()],
        )
        .unwrap()
    }

    /// Describes the decision on a request: `pass`, `share ORIGIN` if it passes with CORS headers,
    /// or the status code of the rejection.
    fn decision(rules: &Browsers, method: &str, path: &str, headers: &[(&str, &str)]) -> String {
        let mut request = Request::builder().method(method).uri(path);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        match rules.check_request(&request.body(()).unwrap()) {
            Admission::Allow => "pass".into(),
            Admission::AllowCors(origin) => format!("share {}", origin.to_str().unwrap()),
            Admission::Reject(problem) => problem.into_response().status().as_u16().to_string(),
        }
    }

    #[test]
    fn pages_of_other_origins_are_rejected() {
        let rules = new_rules("", "");
        let localhost = ("host", "localhost:2379");
        let evil = ("origin", "http://evil.example");

        for (method, headers, expected) in [
            ("POST", &[localhost][..], "pass"),
            ("POST", &[localhost, evil], "403"),
            ("GET", &[localhost, evil], "403"),
            ("POST", &[localhost, ("origin", "null")], "403"),
            (
                "POST",
                &[localhost, ("origin", "http://localhost:2379")],
                "pass",
            ),
            ("GET", &[localhost, ("sec-fetch-site", "cross-site")], "403"),
            (
                "GET",
                &[
                    localhost,
                    ("sec-fetch-site", "cross-site"),
                    ("sec-fetch-mode", "navigate"),
                ],
                "pass",
            ),
            (
                "POST",
                &[
                    localhost,
                    ("sec-fetch-site", "cross-site"),
                    ("sec-fetch-mode", "navigate"),
                ],
                "403",
            ),
        ] {
            assert_eq!(
                decision(&rules, method, "/v3/kv/range", headers),
                expected,
                "{headers:?}"
            );
        }
    }

    #[test]
    fn dns_rebinding_is_rejected() {
        let rules = new_rules("", "");
        let get = |path, headers: &[(&str, &str)]| decision(&rules, "GET", path, headers);

        let rebinding_headers = [("host", "evil.example:2379"), BROWSER_HEADER];
        assert_eq!(get("/v1/kv/a", &rebinding_headers), "421");
        assert_eq!(get("/metrics", &rebinding_headers), "pass");

        let post = [
            ("host", "evil.example:2379"),
            ("origin", "http://evil.example:2379"),
        ];
        assert_eq!(decision(&rules, "POST", "/v3/kv/deleterange", &post), "421");

        for host in ["127.0.0.1:2379", "[::1]:2379", "localhost", "N1.lan:2379"] {
            assert_eq!(
                get("/v1/kv/a", &[("host", host), BROWSER_HEADER]),
                "pass",
                "{host}"
            );
        }

        // Other clients can use any host name.
        let node_js = [
            ("host", "db.internal"),
            ("accept-language", "*"),
            ("sec-fetch-mode", "cors"),
        ];
        for headers in [&[("host", "db.internal")][..], &node_js] {
            assert_eq!(get("/v1/kv/a", headers), "pass");
        }
    }

    #[test]
    fn the_whitelist_applies_to_all_clients() {
        let rules = new_rules("", "db.internal, 127.0.0.1");
        let get = |path, host| decision(&rules, "GET", path, &[("host", host)]);
        assert_eq!(get("/v1/kv/a", "DB.internal:2379"), "pass");
        assert_eq!(get("/v1/kv/a", "127.0.0.1:2379"), "pass");
        assert_eq!(get("/v1/kv/a", "localhost:2379"), "421");
        assert_eq!(get("/readyz", "10.0.0.7:2379"), "pass");

        let all = new_rules("", "*");
        assert_eq!(
            decision(
                &all,
                "GET",
                "/v1/kv/a",
                &[("host", "evil.example"), BROWSER_HEADER]
            ),
            "pass"
        );

        // Members use the names that they advertise.
        let peers = rules.for_peers();
        assert_eq!(
            decision(&peers, "POST", "/quorate/hello", &[("host", "n2:2380")]),
            "pass"
        );
    }

    #[test]
    fn pages_of_allowed_origins_are_accepted() {
        let rules = new_rules("https://app.example:443,http://b:8080/", "");
        let put_from = |rules: &Browsers, origin: &str| {
            decision(
                rules,
                "PUT",
                "/v1/kv/a",
                &[("host", "db.lan"), ("origin", origin)],
            )
        };

        assert_eq!(
            put_from(&rules, "https://app.example"),
            "share https://app.example"
        );
        assert_eq!(put_from(&rules, "http://b:8080"), "share http://b:8080");
        assert_eq!(put_from(&rules, "http://app.example"), "421");
        assert_eq!(
            put_from(
                &new_rules("https://app.example", "n1"),
                "https://app.example"
            ),
            "421"
        );
        assert_eq!(put_from(&new_rules("*", ""), "null"), "share *");

        for invalid in ["app.example", "ftp://a", "https://a/b"] {
            let error = Browsers::new(&[invalid.to_owned()], &[], [])
                .unwrap_err()
                .to_string();
            assert!(error.starts_with("--cors"), "{error}");
        }
    }
}

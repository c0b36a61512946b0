//! What all pages share: the login of a visitor in cookies, errors as pages, and files such as
//! pictures.

use std::sync::Arc;

use askama::Template;
use axum::Router;
use axum::extract::{Path, Request, State};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use example_service::{Problem, Service};
use http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, COOKIE, REFERRER_POLICY, SET_COOKIE,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use kv_client::proto::origin;

use crate::accounts::{Login, LoginResponse};
use crate::backend::{self, Backend, CallOptions};
use crate::token::{User, Verifier};

/// How long a browser keeps cookies, in seconds: as long as a refresh token.
const COOKIE_MAX_AGE_S: u32 = 30 * 24 * 3600;
/// Only the images of products are loaded from elsewhere, nothing inline runs, and no other site
/// can frame the pages.
const PAGE_SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
                      img-src 'self' http: https:; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";
/// The message for a request that none of the pages would send.
pub(crate) const MALFORMED_REQUEST: &str =
    "the form or the address is not valid, and nothing has changed: go back and try again";

const SVG: &str = "image/svg+xml";
/// The name, content type and contents of each static file.
const STATIC_FILES: [(&str, &str, &str); 15] = [
    ("style.css", "text/css", include_str!("../assets/style.css")),
    (
        "clicks.js",
        "text/javascript",
        include_str!("../assets/clicks.js"),
    ),
    (
        "live.js",
        "text/javascript",
        include_str!("../assets/live.js"),
    ),
    (
        "order.js",
        "text/javascript",
        include_str!("../assets/order.js"),
    ),
    (
        "times.js",
        "text/javascript",
        include_str!("../assets/times.js"),
    ),
    ("icon.svg", SVG, include_str!("../assets/icon.svg")),
    ("hanger.svg", SVG, include_str!("../assets/hanger.svg")),
    ("shirt.svg", SVG, include_str!("../assets/shirt.svg")),
    ("trousers.svg", SVG, include_str!("../assets/trousers.svg")),
    ("dress.svg", SVG, include_str!("../assets/dress.svg")),
    ("jacket.svg", SVG, include_str!("../assets/jacket.svg")),
    ("hat.svg", SVG, include_str!("../assets/hat.svg")),
    ("scarf.svg", SVG, include_str!("../assets/scarf.svg")),
    ("socks.svg", SVG, include_str!("../assets/socks.svg")),
    ("shoes.svg", SVG, include_str!("../assets/shoes.svg")),
];

/// What every page needs.
#[derive(Clone, Debug)]
pub(crate) struct WebContext {
    /// The host that answers, shown at the top left.
    pub(crate) host: Arc<str>,
    /// The other services.
    pub(crate) backend: Backend,
    verifier: Verifier,
}

/// Who sent a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Visitor {
    /// The user, if somebody is logged in.
    pub(crate) user: Option<User>,
    /// The user's access token.
    pub(crate) token: Option<String>,
    refresh_token: Option<String>,
    /// True if the login could not be checked, because the service `accounts` is not available.
    is_login_unknown: bool,
}

impl Visitor {
    pub(crate) fn is_staff(&self) -> bool {
        self.user.as_ref().is_some_and(|user| user.is_staff)
    }

    /// Options for a call on this visitor's behalf. `purpose` names the feature in error messages.
    pub(crate) fn call<'a>(&'a self, purpose: &'a str) -> CallOptions<'a> {
        CallOptions {
            token: self.token.as_deref(),
            ..anonymous_call(purpose)
        }
    }
}

/// Cookies that a response sets.
pub(crate) type Cookies = Vec<HeaderValue>;

/// What the header of every page shows.
#[derive(Debug)]
pub(crate) struct PageFrame {
    /// The host that answered.
    pub(crate) host: Arc<str>,
    /// The name of the user, if somebody is logged in.
    pub(crate) username: Option<String>,
    /// True if the login could not be checked.
    pub(crate) is_login_unknown: bool,
    /// Pieces in the cart.
    pub(crate) cart_quantity: u32,
}

#[derive(Template)]
#[template(path = "problem.html")]
struct ProblemPage {
    frame: PageFrame,
    message: String,
}

impl WebContext {
    /// For a service with pages.
    pub(crate) fn new(service: &Service, args: &backend::Args) -> WebContext {
        WebContext {
            host: service.host.as_str().into(),
            backend: Backend::new(args),
            verifier: Verifier::watch(service),
        }
    }

    /// Logs a visitor in; the response must set the cookies.
    pub(crate) async fn log_in(&self, login: &Login) -> Result<Cookies, Problem> {
        let logged_in: LoginResponse = self
            .backend
            .post("/login", login, anonymous_call("Logging in"))
            .await?;
        Ok(token_cookies(
            &logged_in.access_token,
            &logged_in.refresh_token,
        ))
    }

    /// Logs a visitor out; the response must set the cookies.
    pub(crate) async fn log_out(&self, visitor: &Visitor) -> Cookies {
        if let Some(refresh_token) = &visitor.refresh_token {
            let body = serde_json::json!({ "refresh_token": refresh_token });
            // Errors are ignored, because the cookies are deleted in any case.
            let _: Result<(), Problem> = self
                .backend
                .post("/logout", &body, anonymous_call("Logging out"))
                .await;
        }
        // Empty values delete the cookies.
        token_cookies("", "")
    }

    /// A problem as a page.
    fn problem_page(&self, visitor: &Visitor, problem: Problem) -> Response {
        let cart_quantity = 0;
        let frame = self.frame(visitor, cart_quantity);
        let message = match problem.field.as_deref() {
            Some("q") => to_sentence(&format!("search: {}", problem.message)),
            _ => to_sentence(&problem.message),
        };
        (problem.status, render(&ProblemPage { frame, message })).into_response()
    }

    /// The data for the header that all pages share.
    pub(crate) fn frame(&self, visitor: &Visitor, cart_quantity: u32) -> PageFrame {
        PageFrame {
            host: Arc::clone(&self.host),
            username: visitor.user.as_ref().map(|user| user.username.clone()),
            is_login_unknown: visitor.is_login_unknown,
            cart_quantity,
        }
    }

    /// Identifies the visitor by their cookies. Returns new cookies if the tokens were refreshed.
    async fn identify_visitor(&self, headers: &HeaderMap) -> (Visitor, Cookies) {
        let mut visitor = Visitor {
            token: cookie(headers, "access"),
            refresh_token: cookie(headers, "refresh"),
            ..Visitor::default()
        };
        let authenticate = |token: &String| self.verifier.authenticate(token).ok();
        visitor.user = visitor.token.as_ref().and_then(authenticate);
        if visitor.user.is_some() {
            return (visitor, Cookies::new());
        }
        let Some(old_token) = &visitor.refresh_token else {
            return (visitor, Cookies::new());
        };

        // The access token is missing or no longer valid, so request a new one.
        let body = serde_json::json!({ "refresh_token": old_token });
        let refreshed = self
            .backend
            .post("/refresh", &body, anonymous_call("Logging in"))
            .await;
        match refreshed {
            Ok(LoginResponse {
                access_token,
                refresh_token,
                ..
            }) => {
                let cookies = token_cookies(&access_token, &refresh_token);
                visitor.user = authenticate(&access_token);
                visitor.token = Some(access_token);
                visitor.refresh_token = Some(refresh_token);
                (visitor, cookies)
            }
            Err(problem) => {
                visitor.is_login_unknown = problem.status.is_server_error();
                (visitor, Cookies::new())
            }
        }
    }
}

/// Options for a call without an access token. `purpose` names the feature in error messages.
pub(crate) fn anonymous_call(purpose: &str) -> CallOptions<'_> {
    CallOptions {
        purpose,
        token: None,
        idempotency_key: None,
    }
}

/// Finds out who the visitor is, shows problems as pages, and rejects forms that other sites send
/// on a visitor's behalf.
pub(crate) async fn page_middleware(
    State(web): State<WebContext>,
    mut request: Request,
    next: Next,
) -> Response {
    // `origin::is_another` tells whether a page of another origin sent the request.
    let is_cross_site_form =
        !request.method().is_safe() && origin::is_another(request.uri(), request.headers());
    let mut response = if is_cross_site_form {
        let message = "this form was sent by another site, or a proxy has changed its Host header";
        web.problem_page(
            &Visitor::default(),
            Problem::new(StatusCode::FORBIDDEN, message),
        )
    } else {
        let (visitor, refreshed_cookies) = web.identify_visitor(request.headers()).await;
        request.extensions_mut().insert(visitor.clone());
        let mut response = next.run(request).await;
        if let Some(problem) = take_problem(&mut response) {
            response = web.problem_page(&visitor, problem);
        }

        let mut set_cookies = response.headers().get_all(SET_COOKIE).iter();
        // Refreshed tokens must not overwrite the cookies of a login or logout in this request.
        let has_token_cookies = set_cookies.any(|cookie| cookie.as_bytes().starts_with(b"access="));
        if has_token_cookies {
            response
        } else {
            with_cookies(response, refreshed_cookies)
        }
    };

    let headers = response.headers_mut();
    headers.insert(
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(PAGE_SECURITY_POLICY),
    );
    // The servers of images need not know which page shows them.
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    headers.insert(
        "x-content-type-options",
        HeaderValue::from_static("nosniff"),
    );
    headers
        .entry(CACHE_CONTROL)
        .or_insert(HeaderValue::from_static("no-store"));
    response
}

/// The problem that a handler has returned, or that axum has found: it rejects unreadable forms and
/// queries with a plain text response, and wrong methods with an empty one.
fn take_problem(response: &mut Response) -> Option<Problem> {
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_plain_text =
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    if is_plain_text || response.status() == StatusCode::METHOD_NOT_ALLOWED {
        return Some(Problem::new(response.status(), MALFORMED_REQUEST));
    }
    response.extensions_mut().remove()
}

/// Serves the style sheet, the script and the pictures.
pub(crate) fn static_files<S: Clone + Send + Sync + 'static>() -> Router<S> {
    Router::new().route("/{name}", get(serve_file))
}

async fn serve_file(
    Path(name): Path<String>,
) -> Result<([(HeaderName, &'static str); 2], &'static str), StatusCode> {
    let file = STATIC_FILES
        .iter()
        .find(|(candidate, ..)| *candidate == name);
    let (_, content_type, text) = file.ok_or(StatusCode::NOT_FOUND)?;
    Ok((
        [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "max-age=300")],
        text,
    ))
}

/// Renders a template.
pub(crate) fn render(template: &impl Template) -> Response {
    match template.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => {
            tracing::error!(%error, "cannot render a page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}

/// Renders a page that also shows a problem, if there is one, and has its status.
pub(crate) fn render_with_problem(problem: Option<&Problem>, template: &impl Template) -> Response {
    let status = problem.map_or(StatusCode::OK, |problem| problem.status);
    (status, render(template)).into_response()
}

/// Capitalizes a message, and ends it with a period.
pub(crate) fn to_sentence(message: &str) -> String {
    let mut chars = message.chars();
    let first = chars
        .next()
        .map(|first| first.to_uppercase().to_string())
        .unwrap_or_default();
    let end = if message.ends_with('.') { "" } else { "." };
    format!("{first}{}{end}", chars.as_str())
}

/// Formats a problem as a sentence, which starts with the name of the invalid field, if any.
pub(crate) fn describe_problem(problem: &Problem) -> String {
    match &problem.field {
        Some(field) => to_sentence(&format!(
            "{}: {}",
            field.replace('_', " ").replace("url", "URL"),
            problem.message
        )),
        None => to_sentence(&problem.message),
    }
}

/// The value of a cookie.
pub(crate) fn cookie(headers: &HeaderMap, name: &str) -> Option<String> {
    let cookie_headers = headers
        .get_all(COOKIE)
        .iter()
        .filter_map(|value| value.to_str().ok());
    let mut pairs = cookie_headers
        .flat_map(|value| value.split("; "))
        .filter_map(|pair| pair.split_once('='));
    let (_, value) = pairs.find(|(candidate, value)| *candidate == name && !value.is_empty())?;
    Some(value.to_owned())
}

/// The header that sets a cookie, or deletes it if the value is empty. Scripts cannot read it, and
/// other sites cannot use it. `None` if the value is not allowed in a header.
pub(crate) fn set_cookie(name: &str, value: &str) -> Option<HeaderValue> {
    let age_s = if value.is_empty() {
        0
    } else {
        COOKIE_MAX_AGE_S
    };
    format!("{name}={value}; Path=/; Max-Age={age_s}; HttpOnly; SameSite=Lax")
        .parse()
        .ok()
}

/// The cookies that store both tokens. Empty tokens delete the cookies.
fn token_cookies(access: &str, refresh: &str) -> Cookies {
    let both = [set_cookie("access", access), set_cookie("refresh", refresh)];
    both.into_iter().flatten().collect()
}

/// A response that sets cookies.
pub(crate) fn with_cookies(
    response: impl IntoResponse,
    cookies: impl IntoIterator<Item = HeaderValue>,
) -> Response {
    let mut response = response.into_response();
    for cookie in cookies {
        response.headers_mut().append(SET_COOKIE, cookie);
    }
    response
}

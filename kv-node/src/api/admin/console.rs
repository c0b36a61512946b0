//! `/console/`: a web page that shows the cluster. It is made of static files and uses only the
//! public API.
//!
//! The page also works while the node is starting, and then says so.
//!
//! The console has no framework and no build step: browsers load its modules as they are, so it
//! adds nothing to the build, and the source is what runs. It asks one node, which asks the others,
//! because browsers do not let a page read from other origins.

use std::borrow::Cow;

use axum::{
    Router,
    extract::{Path, State},
    response::{IntoResponse, Redirect, Response},
    routing::get,
};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use super::probes;

/// Embeds the console's files as tuples of name, media type and contents.
macro_rules! files {
    ($($name:literal: $media_type:literal),* $(,)?) => {
        &[$(($name, $media_type, include_str!(concat!("../../../console/", $name)))),*]
    };
}

/// What the page may load: only files from this server.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; base-uri 'none'; \
    form-action 'none'; frame-ancestors 'none'; connect-src 'self'";
/// Appended to the policy's `connect-src`, so that the page can reach the control port of
/// `quorate demo`, which is on the same machine.
const DEMO_CONNECT_SOURCE: &str = " http://127.0.0.1:*";

/// The target of the redirects from `/` and `/console`. A relative one keeps a proxy's path prefix.
const CONSOLE_LOCATION: &str = "console/";

const FILES: &[(&str, &str, &str)] = files![
    "index.html": "text/html; charset=utf-8",
    "raft.html": "text/html; charset=utf-8",
    "style.css": "text/css",
    "icon.svg": "image/svg+xml",
    "app.js": "text/javascript",
    "api.js": "text/javascript",
    "access.js": "text/javascript",
    "address.js": "text/javascript",
    "text.js": "text/javascript",
    "value.js": "text/javascript",
    "dom.js": "text/javascript",
    "checker.js": "text/javascript",
    "clock.js": "text/javascript",
    "focus.js": "text/javascript",
    "shell.js": "text/javascript",
    "table.js": "text/javascript",
    "cluster.js": "text/javascript",
    "system.js": "text/javascript",
    "clients.js": "text/javascript",
    "ranking.js": "text/javascript",
    "visibility.js": "text/javascript",
    "usage.js": "text/javascript",
    "picture.js": "text/javascript",
    "charts.js": "text/javascript",
    "keys.js": "text/javascript",
    "folder.js": "text/javascript",
    "names.js": "text/javascript",
    "diff.js": "text/javascript",
    "history.js": "text/javascript",
    "restore.js": "text/javascript",
    "holders.js": "text/javascript",
    "services.js": "text/javascript",
    "announcements.js": "text/javascript",
    "members.js": "text/javascript",
    "users.js": "text/javascript",
    "archive.js": "text/javascript",
    "schedule.js": "text/javascript",
    "backups.js": "text/javascript",
    "trace.js": "text/javascript",
    "lesson.js": "text/javascript",
    "register.js": "text/javascript",
];

/// The routes. A browser that opens `/` is sent to the console. With `is_demo`, the page is marked
/// as part of `quorate demo`, and may connect to the demo's control port.
pub(in crate::api) fn router(is_demo: bool) -> Router {
    Router::new()
        // HAProxy's default HTTP health check sends `OPTIONS /`.
        .route("/", get(serve_root).options(|| async { StatusCode::OK }))
        .route(
            "/console",
            get(|| async { Redirect::temporary(CONSOLE_LOCATION) }),
        )
        .route("/console/", get(serve_index))
        .route("/console/{name}", get(serve_file))
        .with_state(is_demo)
}

async fn serve_index(State(is_demo): State<bool>, headers: HeaderMap) -> Response {
    file_response("index.html", &headers, is_demo)
}

async fn serve_file(
    State(is_demo): State<bool>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Response {
    file_response(&name, &headers, is_demo)
}

async fn serve_root(request: http::Request<axum::body::Body>) -> Response {
    let accept = request.headers().get(header::ACCEPT);
    let accepts_html = accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"));
    if accepts_html {
        Redirect::temporary(CONSOLE_LOCATION).into_response()
    } else {
        probes::not_found(request).await
    }
}

fn file_response(name: &str, request_headers: &HeaderMap, is_demo: bool) -> Response {
    let Some((_, media_type, text)) = FILES.iter().find(|(file, _, _)| *file == name) else {
        return (StatusCode::NOT_FOUND, "the console has no such file\n").into_response();
    };
    let text = if is_demo && name == "index.html" {
        Cow::Owned(text.replacen("<html", "<html data-demo", 1))
    } else {
        Cow::Borrowed(*text)
    };

    let policy = format!(
        "{CONTENT_SECURITY_POLICY}{}",
        if is_demo { DEMO_CONNECT_SOURCE } else { "" }
    );
    let policy = HeaderValue::try_from(policy).expect("visible characters");
    let etag = format!("\"{:08x}\"", crc32c::crc32c(text.as_bytes()));
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static(media_type)),
        (header::CONTENT_SECURITY_POLICY, policy),
        (
            header::X_CONTENT_TYPE_OPTIONS,
            HeaderValue::from_static("nosniff"),
        ),
        (
            header::REFERRER_POLICY,
            HeaderValue::from_static("no-referrer"),
        ),
        (
            HeaderName::from_static("cross-origin-opener-policy"),
            HeaderValue::from_static("same-origin"),
        ),
        // Browsers must revalidate, because nodes behind a balancer can have different releases.
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
        (
            header::ETAG,
            HeaderValue::try_from(&etag).expect("digits in quotes"),
        ),
    ];

    if request_headers
        .get(header::IF_NONE_MATCH)
        .is_some_and(|cached_etag| cached_etag.as_bytes() == etag.as_bytes())
    {
        return (StatusCode::NOT_MODIFIED, headers).into_response();
    }
    (headers, text).into_response()
}

#[cfg(test)]
mod tests {
    use super::FILES;

    /// One missing module keeps the whole page from starting.
    #[test]
    fn every_imported_module_is_served() {
        for (importer, _, text) in FILES {
            for import in text.split("from \"./").skip(1) {
                let module = import.split('"').next().unwrap();
                let is_served = FILES.iter().any(|(name, ..)| *name == module);
                assert!(is_served, "{importer} imports {module}");
            }
        }
    }
}

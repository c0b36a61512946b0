//! A proxy that takes the place of the site in a chaos run, and adds bugs to the real balancer
//! and web apps behind it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::response::{IntoResponse, Redirect, Response};
use http::{StatusCode, header, request::Parts};
use quorate_harness::{eventually, http_client_without_redirects, quorate_path, reserve_ports};
use tokio::net::TcpListener;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SiteBug {
    /// The web app confirms a name, but never stores it.
    ConfirmsBeforeStoring,
    /// The balancer sends all requests to the first web app.
    PrefersOneInstance,
    /// A name that another visitor has already registered is confirmed again.
    ConfirmsTakenName,
    /// The confirmation has another timestamp than the entry.
    ConfirmsWrongTime,
    /// The events of the live list have no rows.
    SendsEmptyEvents,
    /// The health checks succeed, but the form does not open.
    FormReturnsError,
}

struct Proxy {
    bugs: &'static [SiteBug],
    http: reqwest::Client,
    upstream: String,
}

/// Starts the proxy, and returns a wrapper of `quorate` for `quorate chaos --binary`, which starts
/// the servers with it. The wrapper logs its arguments and moves the balancer's HTTP port, so that
/// the proxy can listen on the original one.
pub(super) fn plant_bugs(dir: &Path, bugs: &'static [SiteBug]) -> PathBuf {
    let balancer = format!("127.0.0.1:{}", reserve_ports(1));
    let script = format!(
        r#"#!/bin/bash
echo "$@" >>"$0.log"
arguments=("$@")
for i in "${{!arguments[@]}}"; do
    if [[ ${{arguments[i]}} == --listen-http ]]; then arguments[i + 1]={balancer}; fi
done
exec {} "${{arguments[@]}}"
"#,
        shlex::try_quote(quorate_path()).unwrap()
    );

    let program = dir.join("quorate");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();

    tokio::spawn(serve(program.with_extension("log"), balancer, bugs));
    program
}

async fn serve(command_log: PathBuf, balancer: String, bugs: &'static [SiteBug]) {
    let listener = TcpListener::bind(wait_for_flag_value(&command_log, "--listen-http").await)
        .await
        .unwrap();
    let upstream = if bugs.contains(&SiteBug::PrefersOneInstance) {
        // Bypass the balancer, and use the address of the first web app.
        wait_for_flag_value(&command_log, "--listen").await
    } else {
        balancer
    };

    let proxy = Proxy {
        bugs,
        http: http_client_without_redirects(),
        upstream,
    };
    let router = axum::Router::new()
        .fallback(handle_request)
        .with_state(Arc::new(proxy));
    axum::serve(listener, router).await.unwrap();
}

/// Waits until a server has been started with this flag, and returns the flag's first value.
async fn wait_for_flag_value(command_log: &Path, flag: &str) -> String {
    eventually(flag, || async {
        let log = fs::read_to_string(command_log).unwrap_or_default();
        let value = log
            .split_whitespace()
            .skip_while(|word| *word != flag)
            .nth(1);
        value.map(str::to_owned).ok_or(log)
    })
    .await
}

async fn handle_request(State(proxy): State<Arc<Proxy>>, request: Parts, body: Bytes) -> Response {
    let response = proxy.respond(request, body).await;
    response.unwrap_or_else(|error| (StatusCode::BAD_GATEWAY, error.to_string()).into_response())
}

impl Proxy {
    async fn respond(&self, request: Parts, body: Bytes) -> reqwest::Result<Response> {
        let path = request.uri.path();
        // The name is empty unless the request submits the form.
        let name = String::from_utf8_lossy(&body).replace("name=", "");
        let confirmation = Redirect::to(&format!("/?registered={name}")).into_response();

        if self.has_bug(SiteBug::FormReturnsError) && path == "/" {
            return Ok((StatusCode::INTERNAL_SERVER_ERROR, "out of order").into_response());
        }
        if self.has_bug(SiteBug::ConfirmsBeforeStoring) && !name.is_empty() {
            return Ok(confirmation);
        }

        let forwarded = self.http.request(
            request.method,
            format!("http://{}{}", self.upstream, request.uri),
        );
        let response = forwarded.headers(request.headers).body(body).send().await?;
        let status = response.status();
        if self.has_bug(SiteBug::ConfirmsTakenName) && status == StatusCode::CONFLICT {
            return Ok(confirmation);
        }

        // The body may change, so the server has to frame it again.
        let mut headers = response.headers().clone();
        headers.remove(header::CONTENT_LENGTH);
        headers.remove(header::TRANSFER_ENCODING);
        let body = if path == "/events" {
            self.rewrite_events(response)
        } else {
            self.rewrite_page(response.text().await?)
        };
        Ok((status, headers, body).into_response())
    }

    fn rewrite_page(&self, mut html: String) -> Body {
        if self.has_bug(SiteBug::ConfirmsWrongTime) {
            html = html.replace(
                r#"registered: <time class="at" datetime="20"#,
                r#"registered: <time class="at" datetime="19"#,
            );
        }
        html.into()
    }

    fn rewrite_events(&self, response: reqwest::Response) -> Body {
        // In server-sent events, a line that begins with a colon is a comment.
        let line_prefix = if self.has_bug(SiteBug::SendsEmptyEvents) {
            ":"
        } else {
            "data:"
        };

        Body::from_stream(futures::stream::try_unfold(
            response,
            move |mut response| async move {
                let chunk = response.chunk().await?;
                reqwest::Result::Ok(chunk.map(|chunk| {
                    (
                        String::from_utf8_lossy(&chunk).replace("data:", line_prefix),
                        response,
                    )
                }))
            },
        ))
    }

    fn has_bug(&self, bug: SiteBug) -> bool {
        self.bugs.contains(&bug)
    }
}

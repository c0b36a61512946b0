//! Sends the same requests through HAProxy and through the balancer to real servers, and compares
//! what the clients get. The servers describe the requests that reach them, so this also compares
//! what the proxies send.
//!
//! `Proxies::compare` takes the name of the Python client to run, such as `ask_http`.

mod proxies;

use quorate_harness::{Process, reserve_ports};
use serde_json::Value;

use proxies::{KnownDifference, Proxies, Service, TestEnv};

/// The cases in which the balancer deliberately differs from HAProxy in front of HTTP/1.1 servers.
const HTTP_DIFFERENCES: &[KnownDifference] = &[
    // RFC 9110, section 7.6.1, requires a proxy to remove these headers. HAProxy forwards them.
    KnownDifference {
        case: "a header named in Connection",
        is_expected: |outcome| is_header_stripped(outcome, "x-hop"),
    },
    KnownDifference {
        case: "an offer of h2c",
        is_expected: |outcome| is_header_stripped(outcome, "upgrade"),
    },
    // The page /app/broken aborts its response. HAProxy 2.6 ends the stream as if it were complete.
    KnownDifference {
        case: "HTTP/2: the page broken",
        is_expected: |outcome| outcome == "incomplete",
    },
    // The balancer follows RFC 9112, section 3.2, as nginx does. HAProxy forwards the request.
    KnownDifference {
        case: "no Host",
        is_expected: |outcome| outcome == "the proxy responds with 400",
    },
    // The balancer follows RFC 9112, section 6.1, as nginx does. HAProxy responds with 422.
    KnownDifference {
        case: "an unknown transfer coding",
        is_expected: |outcome| outcome == "the proxy responds with 501",
    },
];

/// Whether the request reached the server without `header`. The response body lists the headers
/// that the server received.
fn is_header_stripped(outcome: &Value, header: &str) -> bool {
    let headers = outcome["body"]["headers"].as_object();
    headers.is_some_and(|headers| !headers.contains_key(header))
}

/// Starts a Python module with its arguments, in which `PORT` stands for a free port.
fn start_server(env: &TestEnv, command: &str) -> (Process, u16) {
    let port = reserve_ports(1);
    let command = command.replace("PORT", &port.to_string());
    (env.start_python(&format!("server-{port}"), &command), port)
}

#[tokio::test]
async fn balancer_matches_haproxy_with_gunicorn() {
    let Some(env) = TestEnv::new() else { return };
    let (_server, port) = start_server(
        &env,
        "gunicorn --bind 127.0.0.1:PORT --threads 4 --keep-alive 600 app:wsgi",
    );
    let proxies = Proxies::start(&env, Service::Http(port)).await;
    proxies.compare("ask_http", HTTP_DIFFERENCES).await;
}

#[tokio::test]
async fn balancer_matches_haproxy_with_one_synchronous_worker() {
    let Some(env) = TestEnv::new() else { return };
    let (_server, port) = start_server(&env, "gunicorn --bind 127.0.0.1:PORT app:wsgi");
    let proxies = Proxies::start(&env, Service::Http(port)).await;
    proxies.compare("ask_http", HTTP_DIFFERENCES).await;
}

#[tokio::test]
async fn balancer_matches_haproxy_with_uvicorn() {
    let Some(env) = TestEnv::new() else { return };
    let (_server, port) = start_server(
        &env,
        "uvicorn --port PORT --lifespan off --no-access-log --timeout-keep-alive 600 app:asgi",
    );
    let proxies = Proxies::start(&env, Service::Http(port)).await;
    proxies.compare("ask_http", HTTP_DIFFERENCES).await;
    proxies.compare("ask_websocket", &[]).await;
}

#[tokio::test]
async fn balancer_matches_haproxy_with_grpc() {
    let Some(env) = TestEnv::new() else { return };
    let servers = [(); 2].map(|()| start_server(&env, "rpc_server PORT"));
    let proxies = Proxies::start(
        &env,
        Service::Grpc(servers.each_ref().map(|(_, port)| *port)),
    )
    .await;

    // HAProxy occasionally loses a cancellation, so only the balancer's outcome is checked.
    let cancellation = KnownDifference {
        case: "a cancellation reaches the server",
        is_expected: |outcome| outcome == true,
    };
    proxies.compare("ask_rpc", &[cancellation]).await;
}

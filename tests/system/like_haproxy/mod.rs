//! Sends the same requests through HAProxy and through the balancer to real servers, and compares
//! what the clients get. The servers describe the requests that reach them, so this also compares
//! what the proxies send.

mod proxies;

use quorate_harness::{Process, free_ports};
use serde_json::Value;

use proxies::{Difference, Proxies, Service, Stage};

/// Where the balancer deliberately does something else in front of HTTP/1.1 servers.
const HTTP_DIFFERENCES: &[Difference] = &[
    // RFC 9110, 7.6.1. HAProxy passes these headers on.
    Difference {
        case: "a header named in Connection",
        is_right: |outcome| arrived_without(outcome, "x-hop"),
    },
    Difference {
        case: "an offer of h2c",
        is_right: |outcome| arrived_without(outcome, "upgrade"),
    },
    // HAProxy 2.6 ends the stream as if it were complete.
    Difference {
        case: "HTTP/2: the page broken",
        is_right: |outcome| outcome == "incomplete",
    },
    // RFC 9112, 3.2, and nginx. HAProxy leaves it to the server.
    Difference {
        case: "no Host",
        is_right: |outcome| outcome == "the proxy responds with 400",
    },
    // RFC 9112, 6.1, and nginx. HAProxy responds with 422.
    Difference {
        case: "an unknown transfer coding",
        is_right: |outcome| outcome == "the proxy responds with 501",
    },
];

fn arrived_without(outcome: &Value, header: &str) -> bool {
    let headers = outcome["body"]["headers"].as_object();
    headers.is_some_and(|headers| !headers.contains_key(header))
}

/// Starts a Python module with its arguments, in which `PORT` stands for a free port.
fn server(stage: &Stage, command: &str) -> (Process, u16) {
    let port = free_ports(1);
    let command = command.replace("PORT", &port.to_string());
    (stage.python(&format!("server-{port}"), &command), port)
}

#[tokio::test]
async fn gunicorn() {
    let Some(stage) = Stage::new() else { return };
    let (_server, port) = server(
        &stage,
        "gunicorn --bind 127.0.0.1:PORT --threads 4 --keep-alive 600 app:wsgi",
    );
    let proxies = Proxies::start(&stage, Service::Http(port)).await;
    proxies.compare("ask_http", HTTP_DIFFERENCES).await;
}

#[tokio::test]
async fn uvicorn() {
    let Some(stage) = Stage::new() else { return };
    let (_server, port) = server(
        &stage,
        "uvicorn --port PORT --lifespan off --no-access-log --timeout-keep-alive 600 app:asgi",
    );
    let proxies = Proxies::start(&stage, Service::Http(port)).await;
    proxies.compare("ask_http", HTTP_DIFFERENCES).await;
    proxies.compare("ask_websocket", &[]).await;
}

#[tokio::test]
async fn grpc() {
    let Some(stage) = Stage::new() else { return };
    let servers = [(); 2].map(|()| server(&stage, "rpc_server PORT"));
    let proxies = Proxies::start(
        &stage,
        Service::Grpc(servers.each_ref().map(|(_, port)| *port)),
    )
    .await;
    // HAProxy now and then loses a cancellation, so its outcome is no measure.
    let cancellation = Difference {
        case: "a cancellation reaches the server",
        is_right: |ours| ours == true,
    };
    proxies.compare("ask_rpc", &[cancellation]).await;
}

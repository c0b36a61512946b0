//! HTTP routes with the status of their responses, and the fields of these responses.
//!
//! Both are collected from running servers and compared with their snapshots.

use quorate_harness::eventually;
use quorate_harness::surface::{Entries, assert_snapshot};
use reqwest::{Response, StatusCode, header};
use serde_json::Value;

use super::servers::{Node, Server};
use super::{fields, rpc};

/// Requests in the form `METHOD TARGET BODY`, with headers on further lines. They are sent in
/// order. In a target, `{name}` stands for the field `name` of the latest response that had one. In
/// a body, `{long}` stands for a long binary value.
type Requests = &'static [&'static str];

pub(super) const REST: Requests = &[
    r#"POST /v3/lease/grant {"TTL": 3600, "ID": 7}"#,
    r#"POST /v3/kv/put {"key": "YQ==", "value": "YQ==", "lease": 7}"#,
    // Key and value are not UTF-8.
    r#"POST /v3/kv/put {"key": "/w==", "value": "/w=="}"#,
    "PUT /v1/kv/%FF/b 1",
    "PUT /v1/kv/b/c 1",
    "GET /v1/kv/a",
    "HEAD /v1/kv/a",
    "GET /v1/kv/a?decode",
    "GET /v1/kv/a?rev=2&consistency=serializable",
    "GET /v1/kv/missing",
    "GET /v1/kv",
    "GET /v1/kv/",
    "GET /v1/kv/?limit=1",
    "GET /v1/kv/?limit=1&cursor={cursor}",
    "GET /v1/kv/?prefix=a&keys_only&rev=2&consistency=linearizable",
    "GET /v1/kv/?delimiter=/",
    "PUT /v1/kv/a?prev 2\nIf-None-Match: *",
    "PUT /v1/kv/a?prev 2",
    "PUT /v1/kv/%FF?prev 2",
    "DELETE /v1/kv/a?prev",
    "PUT /v1/kv/b/c?ttl=1h 2",
    "GET /v1/kv/a?watch",
    "GET /v1/kv/?prefix=b&watch&prev\nLast-Event-ID: 2",
    "POST /v1/undo?revision=2&force&dry_run",
    "POST /v1/revert?prefix=&to=3&dry_run",
    r#"POST /v1/import?prune {"prefix": "c/", "keys": [{"key": "c/d", "value": {"base64": "/w=="}}]}"#,
    "GET /v1/history?key=a&values&keys=1&consistency=serializable",
    // The history then reports both the client's and the proxy's address for the author.
    "PUT /v1/kv/b/c 3\nX-Forwarded-For: 192.0.2.1",
    "GET /v1/history?prefix=&since=1h&until=0s&limit=1",
    "GET /v1/history?prefix=&exclude=c/&limit=1",
    "GET /v1/revision",
    "GET /v1/revision?at=0s",
    "GET /v1/kv/b/c?rev=0s",
    "GET /v1/kv/b/c?rev=2999-01-01T00:00:00Z",
    "PUT /v1/kv/b/c 4\nIf-Match: \"1\"",
    "DELETE /v1/kv/b/c\nIf-Match: \"1\"",
    "POST /v1/undo?revision=2",
    // Each of these changes a long value that is not text, so that its report has all fields.
    r#"POST /v1/import {"keys": [{"key": {"base64": "/w=="}, "value": {"base64": "{long}"}}]}"#,
    "POST /v1/revert?key=%FF&to=3&previewed={revision}",
    "POST /v1/undo?revision={revision}&previewed={revision}",
    r#"POST /v1/import?prune&exact&dry_run {"prefix": {"base64": "/w=="}, "keys": []}"#,
    r#"POST /v1/import?previewed={revision} {"keys": [{"key": "c/d", "value": "1"}]}"#,
    "POST /v1/undo?revision=2&keep_later&resume&keys=1&dry_run",
    "POST /v1/revert?prefix=*&glob&to=1&part_of=1&from=&part_bytes=1",
    "GET /v1/history?prefix=&limit=1",
    "POST /v1/undo?revision={revision}&dry_run",
    "POST /v1/undo?revision={revision}&all_parts&part_of=1",
    r#"POST /v1/import?restore&part_of=1&before=z&dry_run {"keys": [{"key": "e", "value": "1"}], "leases": [{"key": "e", "lease": 7}]}"#,
    r#"PUT /v1/quotas?prefix=b/ {"bytes_max": 1000000, "keys_max": 100}"#,
    r#"PUT /v1/quotas?prefix=q/ {"keys_max": 0}"#,
    "PUT /v1/kv/q/a 1",
    "GET /v1/quotas",
    "DELETE /v1/quotas?prefix=q/",
    r#"POST /v1/leases/prune {"idle_ms": 0, "with_keys": true, "granted_by": "nobody"}"#,
];
/// Requests to etcd's JSON gateway, which collect the fields of some responses. The `rpc` module
/// checks which of the gateway's paths exist.
pub(super) const GATEWAY: Requests = &[
    r#"POST /v3/kv/put {"key": "YQ==", "value": "YQ==", "lease": 7}"#,
    r#"POST /v3/kv/put {"key": "YQ==", "value": "YQ==", "lease": 7, "prev_kv": true}"#,
    r#"POST /v3/kv/range {"key": "AA==", "range_end": "AA==", "limit": 1}"#,
    r#"POST /v3/kv/txn {"success": [{"request_range": {"key": "YQ=="}}]}"#,
    r#"POST /v3/lease/timetolive {"ID": 7, "keys": true}"#,
    r#"POST /v3/lease/keepalive {"ID": 7}"#,
    r#"POST /v3/kv/deleterange {"key": "YQ==", "prev_kv": true}"#,
    "POST /v3/kv/range {}",
    "POST /v3/cluster/member/list {}",
    "POST /v3/maintenance/status {}",
];
pub(super) const PROBES: Requests = &[
    "GET /health",
    "GET /health?serializable=true&exclude=NOSPACE",
    "GET /livez",
    "GET /livez?verbose&exclude=running",
    "GET /livez/running",
    "GET /livez/serializable_read",
    "GET /readyz",
    "GET /readyz?verbose&exclude=leader",
    "GET /readyz/caught_up",
    "GET /readyz/data_corruption",
    "GET /readyz/leader",
    "GET /readyz/linearizable_read",
    "GET /readyz/log",
    "GET /readyz/non_learner",
    "GET /readyz/running",
    "GET /readyz/serializable_read",
    "GET /readyz/standby",
    "GET /readyz/stopping",
    "GET /metrics",
    "GET /version",
    "GET /openapi.json",
    "GET /missing",
];
/// Of the console's files, only the pages are listed. The files that they load are not part of the
/// public interface.
pub(super) const CONSOLE: Requests = &[
    "GET /\nAccept: text/html",
    "OPTIONS /",
    "GET /console",
    "GET /console/",
    "GET /console/index.html",
    "GET /console/raft.html",
    "GET /v1/cluster",
    "GET /v1/cluster/events",
    "GET /v1/cluster/evidence",
    "GET /v1/cluster/load",
    "GET /v1/cluster/revisions",
    "GET /v1/cluster/usage",
    "GET /v1/cluster/standby",
    "GET /v1/cluster/changes?revision=1&index=0",
    "POST /v1/cluster/standby invalid",
    "POST /v1/cluster/trace",
    "GET /v1/cluster/autopilot",
    "POST /v1/cluster/leader/{leader}",
    "POST /v1/cluster/priority/{leader}/1",
];
const BALANCER: Requests = &[
    "GET /",
    "GET /?service=extra",
    "GET /stats",
    "GET /style.css",
    "GET /live.js",
    "GET /metrics",
    "GET /healthz",
    "GET /livez",
    "GET /readyz",
];
pub(super) const WEB: Requests = &[
    "GET /",
    "POST /names name=ann",
    "GET /?registered=ann",
    "GET /names?name=ann",
    "GET /names/ann",
    r#"POST /api/names {"name": "bob"}"#,
    r#"POST /api/names {"name": "bob"}"#,
    "GET /api/names?limit=1",
    "GET /api/names?cursor={next}",
    "GET /?cursor={next}",
    "GET /api/names/bob",
    "GET /api/names/missing",
    "GET /events?after=1",
    "GET /console",
    "GET /assets/style.css",
    "GET /assets/live.js",
    "GET /assets/icon.svg",
    "GET /openapi.json",
    "GET /livez",
    "GET /readyz",
    "GET /metrics",
];

#[derive(Default)]
struct RouteCollector {
    routes: Entries,
    fields: Entries,
    /// `("{name}", value)` for each top-level string or number in earlier responses, oldest first.
    placeholders: Vec<(String, String)>,
}

impl RouteCollector {
    async fn send_all(&mut self, server: &Server, requests: Requests) {
        for &request in requests {
            let (line, headers) = request.split_once('\n').unwrap_or((request, ""));
            let mut words = line.splitn(3, ' ');
            let [method, target, body] = [(); 3].map(|()| words.next().unwrap_or_default());
            let body = &body.replace("{long}", &fields::long_value());
            let response = send(
                server,
                method,
                &self.expand_placeholders(target),
                headers,
                body,
            )
            .await;

            let name = &server.process.name;
            let status = response.status().as_u16();
            self.routes
                .insert(format!("{name} {method} {target} -> {status}"));

            let path = target.split('?').next().unwrap_or_default();
            // The fields of the OpenAPI document itself are not part of the public interface.
            if path == "/openapi.json" {
                continue;
            }

            let source = format!("{name} {method} {path} -> {status}");
            let json = read_json_body(response).await;
            // The fields of the cluster report depend on the cluster's state, so the `reports`
            // module collects them instead.
            if path != "/v1/cluster" {
                self.fields.extend(fields::collect(&source, &json));
            }
            self.record_placeholders(&json);
        }
    }

    fn record_placeholders(&mut self, json: &Value) {
        for (name, value) in json.as_object().into_iter().flatten() {
            let text = match value {
                Value::String(text) => text.clone(),
                Value::Number(number) => number.to_string(),
                _ => continue,
            };
            self.placeholders.push((format!("{{{name}}}"), text));
        }
    }

    /// The fields in the events of a watch, up to the first deletion in [`REST`].
    async fn collect_watch_fields(&mut self, server: &Server) {
        let mut response = get(server, "/v1/kv/?prefix=&watch&prev&rev=1").await;
        let mut received = Vec::new();
        loop {
            received.extend(
                response
                    .chunk()
                    .await
                    .unwrap()
                    .expect("a watch does not end"),
            );

            while let Some(end) = received.iter().position(|byte| *byte == b'\n') {
                let line = Vec::from_iter(received.drain(..=end));
                let Some(data) = line.strip_prefix(b"data:") else {
                    continue;
                };
                let event: Value = serde_json::from_slice(data).unwrap();
                self.fields
                    .extend(fields::collect("node GET /v1/kv/?watch -> 200", &event));
                if event["type"] == "delete" {
                    return;
                }
            }
        }
    }

    fn expand_placeholders(&self, target: &str) -> String {
        let newest_first = self.placeholders.iter().rev();
        newest_first.fold(target.to_owned(), |target, (name, value)| {
            target.replace(name, value)
        })
    }

    /// Polls `path` until its response has the `required` fields, and records the route and fields.
    async fn poll_until_complete(&mut self, server: &Server, path: &str, required: &[&str]) {
        let route = format!("{} GET {path} -> 200", server.process.name);
        self.fields.extend(
            fields::wait_for_fields(&route, required, async || server.get_json(path).await).await,
        );
        self.routes.insert(route);
    }
}

async fn get(server: &Server, target: &str) -> Response {
    let (headers, body) = ("", "");
    send(server, "GET", target, headers, body).await
}

/// Sends a request. `headers` has one `Name: value` per line. A GET is repeated while the server
/// answers 503.
async fn send(server: &Server, method: &str, target: &str, headers: &str, body: &str) -> Response {
    let content_type = if body.starts_with('{') {
        "application/json"
    } else {
        "application/x-www-form-urlencoded"
    };

    eventually(target, || async {
        let mut request = server
            .http
            .request(method.parse().unwrap(), server.url(target));
        for (name, value) in headers.lines().filter_map(|line| line.split_once(": ")) {
            request = request.header(name, value);
        }
        let request = request
            .header(header::CONTENT_TYPE, content_type)
            .body(body.to_owned());

        let response = request.send().await.unwrap();
        // A server on an overloaded machine rightly says that it is not ready.
        if method == "GET" && response.status() == StatusCode::SERVICE_UNAVAILABLE {
            Err("not available".to_owned())
        } else {
            Ok(response)
        }
    })
    .await
}

/// Returns `Null` without reading the body if the response is not JSON, because the body may be an
/// endless stream.
async fn read_json_body(response: Response) -> Value {
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/json"))
    {
        response.json().await.unwrap_or_default()
    } else {
        Value::Null
    }
}

#[tokio::test]
async fn routes_and_their_fields_match_the_snapshot() {
    let extra_flags = "";
    let node = Node::start(extra_flags).await;
    let mut collector = RouteCollector::default();
    for requests in [REST, GATEWAY, PROBES, CONSOLE] {
        collector.send_all(&node.server, requests).await;
    }
    collector
        .poll_until_complete(&node.server, "/v1/cluster/revisions", &["[].revision"])
        .await;
    collector.collect_watch_fields(&node.server).await;

    // The usage report has `watch_holders` only while a watch is open.
    let _watch = get(&node.server, "/v1/kv/a?watch").await;

    // A node counts requests only while its usage is being polled, so each poll needs a new
    // request.
    let fetch_usage = async || {
        get(&node.server, "/v1/kv/b/c").await;
        node.server.get_json("/v1/cluster/usage").await
    };
    let route = format!("{} GET /v1/cluster/usage -> 200", node.server.process.name);
    let required = [
        ".users[].name",
        ".addresses[].name",
        ".prefixes[].name",
        ".largest[].prefix",
        ".watch_holders[].name",
        ".lease_holders[].name",
        ".quotas[].prefix",
    ];
    collector
        .fields
        .extend(fields::wait_for_fields(&route, &required, fetch_usage).await);

    collector
        .routes
        .extend(rpc::served_methods(&node.server).await);
    collector
        .routes
        .extend(rpc::served_gateway_paths(&node.server).await);

    let (web, balancer) = node.start_web_and_balancer().await;
    collector.send_all(&web, WEB).await;
    let required = [
        ".pools[].route",
        ".pools[].backends[].last_check.good",
        ".pools[].rejected_announcements.causes[].reason",
    ];
    collector
        .poll_until_complete(&balancer, "/stats.json", &required)
        .await;
    collector.send_all(&balancer, BALANCER).await;

    assert_snapshot("routes", &collector.routes);
    assert_snapshot("route-fields", &collector.fields);
}

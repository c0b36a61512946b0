//! With `--audit-reads`, every response that contains a value has an audit log line that covers its
//! key.

use std::{collections::BTreeSet, fs, path::Path, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use kv_core::KeyRange;
use kv_proto::rewrite::Data;
use quorate_harness::{DEADLINE, Launcher, eventually, http_client};
use serde_json::{Value, json};

const KEY: &str = "pay/card";
const SECRET: &str = "private-value";

/// Requests that must return `SECRET`, unlike the generic ones of `requests_to_all_routes`. The
/// first write of `SECRET` has revision 2.
fn requests_returning_secret() -> Vec<(String, Value)> {
    let key = STANDARD.encode(KEY);
    // In base64, `AA==` is the byte 0.
    let all_keys = json!({"key": "AA==", "range_end": "AA=="});
    let repeat_read =
        |key: &str, count| vec![json!({"request_range": {"key": STANDARD.encode(key)}}); count];
    // The key is read after 150 other operations, but a line of the audit log lists at most 128.
    let nested_txn = json!({"success": [{"request_txn": {"success": repeat_read("a", 100)}}, {"request_txn": {"success": ([repeat_read("b", 50), repeat_read(KEY, 1)].concat())}}]});
    let other_keys: Vec<Value> = (0..50)
        .map(|n| json!({"key": format!("a/{n}"), "value": "1"}))
        .collect();
    let import_file =
        json!({"keys": ([other_keys, vec![json!({"key": KEY, "value": "2"})]].concat())});

    let requests = [
        ("GET /v1/kv/pay/card", Value::Null),
        ("GET /v1/kv?prefix=pay/", Value::Null),
        ("GET /v1/kv?prefix=&watch&rev=2", Value::Null),
        ("GET /v1/history?prefix=&values", Value::Null),
        ("GET /v1/cluster/changes?revision=1&index=0", Value::Null),
        ("POST /v1/undo?revision=2&force&dry_run", Value::Null),
        ("POST /v1/revert?prefix=*/&glob&to=1&dry_run", Value::Null),
        ("POST /v1/import?dry_run", import_file.clone()),
        ("POST /v3/kv/range", all_keys),
        ("POST /v3/kv/txn", nested_txn),
        (
            "POST /v3/watch",
            json!({"create_request": {"key": key, "start_revision": 2}}),
        ),
        (
            "POST /v3/election/leader",
            json!({"name": STANDARD.encode("pay")}),
        ),
        (
            "POST /v3/election/observe",
            json!({"name": STANDARD.encode("pay")}),
        ),
        ("PUT /v1/kv/pay/card?prev", json!(1)),
        ("DELETE /v1/kv/pay/card?prev", Value::Null),
        ("POST /v1/import", import_file),
        ("POST /v3/kv/put", json!({"key": key, "prev_kv": true})),
        (
            "POST /v3/kv/deleterange",
            // The range from `p` to `q`.
            json!({"key": "cA==", "range_end": "cQ==", "prev_kv": true}),
        ),
    ];
    requests
        .map(|(route, body)| (route.to_owned(), body))
        .into()
}

/// A generic request for each route in the OpenAPI document, so that new routes are tested
/// automatically. The body names `KEY` and sets the fields that usually make a route return data.
fn requests_to_all_routes(openapi: &Value) -> Vec<(String, Value)> {
    let body = json!({"key": STANDARD.encode(KEY), "prev_kv": true, "keys": true});
    // Skip the routes whose effects would break the rest of the test.
    let skipped = [
        "/member/",
        "/auth/",
        "/defragment",
        "/downgrade",
        "/compaction",
    ];

    let mut requests = Vec::new();
    for (path, item) in openapi["paths"].as_object().unwrap() {
        if skipped.iter().any(|part| path.contains(part)) {
            continue;
        }
        for method in ["get", "post"] {
            if item.get(method).is_some() {
                let route = format!("{} {}", method.to_uppercase(), path.replace("{key}", KEY));
                requests.push((route, body.clone()));
            }
        }
    }
    requests
}

/// Whether the response contains the value. A stream is read until the value arrives or the timeout
/// expires.
async fn response_contains_secret(url: &str, route: &str, body: &Value, timeout: Duration) -> bool {
    let (method, target) = route.split_once(' ').unwrap();
    let request = http_client()
        .request(method.parse().unwrap(), format!("{url}{target}"))
        .timeout(timeout);
    let Ok(mut response) = request.body(body.to_string()).send().await else {
        return false;
    };

    // If the secret is part of longer data, its base64 form depends on its offset modulo 3. So
    // search for a part of it in each alignment. Nine bytes encode without padding.
    let base64_parts = (0..3).map(|offset| STANDARD.encode(&SECRET[offset..offset + 9]));
    let encodings = Vec::from_iter(base64_parts.chain([SECRET.to_owned()]));

    let mut received = String::new();
    while let Ok(Some(chunk)) = response.chunk().await {
        received += &String::from_utf8_lossy(&chunk);
        if encodings.iter().any(|form| received.contains(form)) {
            return true;
        }
    }
    false
}

/// Whether a line of the audit log, or one of its operations, includes `KEY` in its range. A
/// snapshot contains all keys.
fn covers_the_key(line: &Value) -> bool {
    // `Data` decodes a key that is logged as text or in base64.
    let decode = |field: &Value| {
        serde_json::from_value::<Data>(field.clone())
            .unwrap_or_default()
            .0
    };

    let is_in_range =
        KeyRange::new(&decode(&line["key"]), &decode(&line["range_end"])).contains(KEY.as_bytes());
    is_in_range
        || line["action"] == "Snapshot"
        || line["operations"]
            .as_array()
            .is_some_and(|operations| operations.iter().any(covers_the_key))
}

/// Waits until the audit log has a line for this key, and returns all of its lines.
async fn wait_for_audit_line(path: &Path, key: &str) -> Vec<Value> {
    eventually("the last line", || async {
        let text = fs::read_to_string(path).map_err(|error| error.to_string())?;
        let lines: Vec<Value> = text
            .lines()
            .filter_map(|line| serde_json::from_str(line).ok())
            .collect();
        let has_line = lines.iter().any(|line| line["key"] == key);
        has_line.then_some(lines).ok_or("not yet".to_owned())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_returned_value_has_an_audit_line() {
    let dir = tempfile::tempdir().unwrap();
    let audit_log = dir.path().join("audit.log");
    let flags = [
        format!("--audit-log={}", audit_log.display()),
        "--audit-reads".to_owned(),
        "--max-txn-ops=256".to_owned(),
    ];
    let node_count = 1;
    let node = Launcher::new(node_count)
        .in_dir(dir.path())
        .flags(flags)
        .start()
        .await;

    let url = node.endpoints();
    let http = http_client();
    let openapi = http
        .get(format!("{url}/openapi.json"))
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();
    // Each request is paired with whether it must return the secret.
    let specific_requests = requests_returning_secret()
        .into_iter()
        .map(|request| (request, true));
    let generic_requests = requests_to_all_routes(&openapi)
        .into_iter()
        .map(|request| (request, false));

    let mut routes_with_secret = BTreeSet::new();
    for (number, (request, must_return_secret)) in
        specific_requests.chain(generic_requests).enumerate()
    {
        let (route, body) = request;
        // Deleting these keys marks where the lines of this request begin and end in the log.
        let [begin_key, end_key] = ["begin", "end"].map(|mark| format!("~{mark}{number}"));
        http.put(format!("{url}/v1/kv/{KEY}"))
            .body(SECRET)
            .send()
            .await
            .unwrap()
            .error_for_status()
            .unwrap();
        http.delete(format!("{url}/v1/kv/{begin_key}"))
            .send()
            .await
            .unwrap();

        // A generic request may open a stream that never sends the value, so it gets little time.
        let timeout = if must_return_secret {
            DEADLINE
        } else {
            Duration::from_secs(1)
        };
        let has_returned_secret = response_contains_secret(&url, &route, &body, timeout).await;
        assert!(
            has_returned_secret || !must_return_secret,
            "{route} does not return the value"
        );

        http.delete(format!("{url}/v1/kv/{end_key}"))
            .send()
            .await
            .unwrap();
        let lines = wait_for_audit_line(&audit_log, &end_key).await;
        let request_lines: Vec<&Value> = lines
            .iter()
            .skip_while(|line| line["key"] != begin_key)
            .collect();
        assert!(
            !has_returned_secret || request_lines.iter().any(|line| covers_the_key(line)),
            "{route}: {request_lines:?}"
        );
        if has_returned_secret {
            routes_with_secret.insert(route);
        }
    }

    // A snapshot contains the value, so this shows that the responses were really searched.
    assert!(
        routes_with_secret.contains("POST /v3/maintenance/snapshot"),
        "{routes_with_secret:?}"
    );
}

//! The console, and the public API from which it gets its data. tests/system/console.rs uses it in
//! a browser.
//!
//! A `Trace` lists the stages of a test write. An `Age` says how old a revision is.

use std::time::Duration;

use kv_proto::cluster::{Age, Cluster, Trace};
use serde_json::{Value, json};

use crate::api_server::harness::TestServer;
use crate::common::TEST_TIMEOUT;

#[tokio::test]
async fn console_loads_only_same_origin_files() {
    let server = TestServer::start().await;

    // A browser that opens the address of a node is sent to the console.
    let page = server
        .request("GET", "/", &[("accept", "text/html")], "")
        .await;
    assert!(page.text().contains("<title>Quorate</title>"), "{page:?}");

    for path in ["/console/", "/console/raft.html"] {
        let page = server.get(path).await;
        let policy = page.header("content-security-policy");
        assert!(
            policy.starts_with(
                "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self';"
            ),
            "{policy}"
        );
        assert!(
            !policy.contains("unsafe") && !policy.contains("http://"),
            "{policy}"
        );
        for inline in ["<script>", "<style", "style=\"", "onclick"] {
            assert!(!page.text().contains(inline), "{inline} in {path}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn cluster_api_serves_report_events_trace_and_revisions() {
    let server = TestServer::start().await;
    let report: Cluster = serde_json::from_value(server.get("/v1/cluster").await.json()).unwrap();
    assert_eq!(report.members.len(), 1);
    assert_eq!(report.leader.as_ref(), Some(&report.members[0].id));

    let events = server.http.get(server.url("/v1/cluster/events"));
    let mut events = events.send().await.unwrap();
    assert_eq!(events.headers()["content-type"], "text/event-stream");
    // The stream sends a cluster report, and then an empty SSE comment as a heartbeat.
    for expected in ["\"cluster_id\":", ":\n\n"] {
        while !String::from_utf8_lossy(&events.chunk().await.unwrap().unwrap()).contains(expected) {
        }
    }

    // A trace follows a test write through its stages, and removes its key afterwards.
    let trace = server.request("POST", "/v1/cluster/trace", &[], "").await;
    let trace: Trace = serde_json::from_value(trace.json()).unwrap();
    for stage in [
        "received",
        "appended",
        "synced",
        "committed",
        "applied",
        "watched",
        "answered",
    ] {
        assert!(
            trace.steps.iter().any(|step| step.stage == stage),
            "{stage}: {trace:?}"
        );
    }

    let leftover_keys = server.get("/v1/kv/?prefix=quorate/trace/").await.json();
    assert_eq!(leftover_keys["items"], json!([]));

    // The list of revisions and their ages eventually includes the latest revision.
    let latest = server.node.store().revision();
    let poll_ages = async {
        loop {
            let ages = server.get("/v1/cluster/revisions").await.json();
            let ages: Vec<Age> = serde_json::from_value(ages).unwrap();
            if ages.last().is_some_and(|age| age.revision == latest) {
                return ages;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let ages = tokio::time::timeout(TEST_TIMEOUT, poll_ages).await.unwrap();
    assert!(ages.is_sorted_by_key(|age| age.revision), "{ages:?}");
    drop(events);
    server.stop().await;
}

/// To show the history of a deleted key, the console needs the revisions of its deletions. One
/// watch returns them, and the response to a progress request marks the end of the list.
#[tokio::test]
async fn deletions_can_be_listed() {
    let server = TestServer::start().await;
    for method in ["PUT", "DELETE", "PUT", "DELETE", "PUT"] {
        server.request(method, "/v1/kv/a", &[], "").await;
    }

    let body = r#"{"create_request":{"key":"YQ==","start_revision":1,"filters":["NOPUT"]}}
        {"progress_request":{}}"#;
    let watch = server.http.post(server.url("/v3/watch")).body(body);
    let mut responses = watch.send().await.unwrap();

    let mut buffer = Vec::<u8>::new();
    let mut deletion_revisions = Vec::new();
    loop {
        // Each response is one line of JSON, which can span several chunks.
        let Some(end) = buffer.iter().position(|byte| *byte == b'\n') else {
            buffer.extend(
                responses
                    .chunk()
                    .await
                    .unwrap()
                    .expect("the watch continues"),
            );
            continue;
        };
        let line: Vec<u8> = buffer.drain(..=end).collect();
        let response: Value = serde_json::from_slice(&line).unwrap();

        for event in response["result"]["events"]
            .as_array()
            .into_iter()
            .flatten()
        {
            assert_eq!(event["type"], "DELETE");
            deletion_revisions.push(event["kv"]["mod_revision"].as_str().unwrap().to_owned());
        }
        // The response to the progress request has this ID, and follows all past events.
        if response["result"]["watch_id"] == "-1" {
            break;
        }
    }

    let latest = server.node.store().revision();
    assert_eq!(
        deletion_revisions,
        [(latest - 3).to_string(), (latest - 1).to_string()]
    );
    drop(responses);
    server.stop().await;
}

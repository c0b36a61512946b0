//! Watches as server-sent events.
//!
//! The ID `2` means that the client has all changes up to revision 2, and `2.1` that it has those
//! up to the second change within that revision. A message without data only reports such an ID.

use std::time::Duration;

use kv_proto::etcdserverpb::CompactionRequest;
use serde_json::{Value, json};

use crate::api_server::harness::TestServer;

/// The `last_id` of a watch that does not resume an earlier one.
const NO_LAST_ID: &str = "";

/// A client's side of a stream of server-sent events.
struct EventStream {
    response: reqwest::Response,
    buffer: String,
}

impl EventStream {
    /// Opens a watch that resumes after the event `last_id`.
    async fn open(server: &TestServer, target: &str, last_id: &str) -> EventStream {
        let request = server
            .http
            .get(server.url(target))
            .header("last-event-id", last_id);
        let response = request.send().await.unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        EventStream {
            response,
            buffer: String::new(),
        }
    }

    /// The ID and data of the next message. The data is null if the message has none.
    async fn next_message(&mut self) -> (String, Value) {
        while !self.buffer.contains("\n\n") {
            self.buffer += str::from_utf8(&self.response.chunk().await.unwrap().unwrap()).unwrap();
        }
        let message: String = self
            .buffer
            .drain(..self.buffer.find("\n\n").unwrap() + 2)
            .collect();

        let field = |name| message.lines().find_map(|line| line.strip_prefix(name));
        let data = serde_json::from_str(field("data: ").unwrap_or("null")).unwrap();
        (field("id: ").unwrap().to_owned(), data)
    }

    /// The ID of the next message.
    async fn next_id(&mut self) -> String {
        let (id, _) = self.next_message().await;
        id
    }

    /// The next change, as its ID, type and key.
    async fn next_change(&mut self) -> String {
        loop {
            if let (id, data @ Value::Object(_)) = self.next_message().await {
                return format!(
                    "{id} {} {}",
                    data["type"].as_str().unwrap(),
                    data["key"].as_str().unwrap()
                );
            }
        }
    }
}

#[tokio::test]
async fn watch_resumes_after_any_event_id() {
    let server = TestServer::start_empty().await;
    let mut events = EventStream::open(&server, "/v1/kv/?prefix=app/&watch", NO_LAST_ID).await;
    assert_eq!(events.next_message().await, ("1".to_owned(), Value::Null));

    let keys = ["app/a", "app/b", "app/c", "other"].map(|key| json!({"key": key, "value": "1"}));
    server
        .request(
            "POST",
            "/v1/import",
            &[],
            json!({ "keys": keys }).to_string(),
        )
        .await;
    server.request("DELETE", "/v1/kv/app/b", &[], "").await;

    let all_changes = [
        "2.0 put app/a",
        "2.1 put app/b",
        "2 put app/c",
        "3 delete app/b",
    ];
    for expected in all_changes {
        assert_eq!(events.next_change().await, expected);
    }

    // A client that resumes gets exactly the changes after its last ID, which overrides `rev=1`.
    for (seen_count, last_id) in ["1", "2.0", "2.1", "2"].into_iter().enumerate() {
        let mut events =
            EventStream::open(&server, "/v1/kv/?prefix=app/&watch&rev=1", last_id).await;
        assert_eq!(events.next_id().await, last_id);
        for expected in &all_changes[seen_count..] {
            assert_eq!(events.next_change().await, *expected);
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn events_carry_values_and_idle_watch_reports_its_revision() {
    let server = TestServer::start_empty().await;
    server
        .request("PUT", "/v1/kv/a", &[], "one\n\ndata: two")
        .await;
    server.request("PUT", "/v1/kv/a", &[], vec![0xff]).await;
    server.request("PUT", "/v1/kv/other", &[], "").await;

    // The first message reports the revision before the start. A value that is not UTF-8 is sent in
    // base64, and line breaks in a value do not end the message.
    let mut events = EventStream::open(&server, "/v1/kv/a?watch&rev=3&prev", NO_LAST_ID).await;
    assert_eq!(events.next_id().await, "2");
    let (id, data) = events.next_message().await;
    assert_eq!((id.as_str(), &data["value_base64"]), ("3", &json!("/w==")));
    assert_eq!(data["prev"]["value"], "one\n\ndata: two");

    // An idle watch reports its revision every five seconds.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(5)).await;
    tokio::time::resume();
    assert_eq!(events.next_message().await, ("4".to_owned(), Value::Null));

    server
        .kv()
        .compact(CompactionRequest {
            revision: 4,
            physical: false,
        })
        .await
        .unwrap();
    // A watch cannot resume at a compacted revision, or after a malformed ID.
    for (last_id, status) in [("2", 410), ("soon", 400), ("-1", 400)] {
        let rejected = server
            .request("GET", "/v1/kv/a?watch", &[("last-event-id", last_id)], "")
            .await;
        assert_eq!(rejected.status, status);
    }
    assert_eq!(server.get("/v1/kv/a?watch=false").await.body, [0xff]);
    server.stop().await;
}

#[tokio::test]
async fn an_idle_watch_gets_its_revision_before_the_node_stops() {
    let server = TestServer::start_empty().await;
    let mut events = EventStream::open(&server, "/v1/kv/a?watch", NO_LAST_ID).await;
    assert_eq!(events.next_id().await, "1");
    server.request("PUT", "/v1/kv/other", &[], "").await;
    server.stop().await;
    assert_eq!(events.next_message().await, ("2".to_owned(), Value::Null));
}

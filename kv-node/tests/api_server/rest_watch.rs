//! Watches as server-sent events.

use std::time::Duration;

use kv_proto::etcdserverpb::CompactionRequest;
use serde_json::{Value, json};

use crate::api_server::harness::Server;

struct Events {
    response: reqwest::Response,
    unread: String,
}

impl Events {
    async fn open(server: &Server, target: &str, last_id: &str) -> Events {
        let request = server
            .http
            .get(server.url(target))
            .header("last-event-id", last_id);
        let response = request.send().await.unwrap();
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        Events {
            response,
            unread: String::new(),
        }
    }

    /// The ID and data of the next message; null if it has none.
    async fn message(&mut self) -> (String, Value) {
        while !self.unread.contains("\n\n") {
            self.unread += str::from_utf8(&self.response.chunk().await.unwrap().unwrap()).unwrap();
        }
        let message: String = self
            .unread
            .drain(..self.unread.find("\n\n").unwrap() + 2)
            .collect();
        let field = |name| message.lines().find_map(|line| line.strip_prefix(name));
        let data = serde_json::from_str(field("data: ").unwrap_or("null")).unwrap();
        (field("id: ").unwrap().to_owned(), data)
    }

    /// The next change, as its ID, type and key.
    async fn change(&mut self) -> String {
        loop {
            if let (id, data @ Value::Object(_)) = self.message().await {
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
async fn a_watch_continues_after_any_of_its_events() {
    let server = Server::start_unused().await;
    let mut events = Events::open(&server, "/v1/kv/?prefix=app/&watch", "").await;
    assert_eq!(events.message().await, ("1".to_owned(), Value::Null));
    let keys = ["app/a", "app/b", "app/c", "other"].map(|key| json!({"key": key, "value": "1"}));
    server
        .ask(
            "POST",
            "/v1/import",
            &[],
            json!({ "keys": keys }).to_string(),
        )
        .await;
    server.ask("DELETE", "/v1/kv/app/b", &[], "").await;
    let all = [
        "2.0 put app/a",
        "2.1 put app/b",
        "2 put app/c",
        "3 delete app/b",
    ];
    for expected in all {
        assert_eq!(events.change().await, expected);
    }
    for (seen, last_id) in ["1", "2.0", "2.1", "2"].into_iter().enumerate() {
        let mut events = Events::open(&server, "/v1/kv/?prefix=app/&watch&rev=1", last_id).await;
        assert_eq!(events.message().await.0, last_id);
        for expected in &all[seen..] {
            assert_eq!(events.change().await, *expected);
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn values_are_plain_and_an_idle_watch_keeps_up_with_compactions() {
    let server = Server::start_unused().await;
    server.ask("PUT", "/v1/kv/a", &[], "one\n\ndata: two").await;
    server.ask("PUT", "/v1/kv/a", &[], vec![0xff]).await;
    server.ask("PUT", "/v1/kv/other", &[], "").await;
    let mut events = Events::open(&server, "/v1/kv/a?watch&rev=3&prev", "").await;
    assert_eq!(events.message().await.0, "2");
    let (id, data) = events.message().await;
    assert_eq!((id.as_str(), &data["value_base64"]), ("3", &json!("/w==")));
    assert_eq!(data["prev"]["value"], "one\n\ndata: two");
    // An idle watch reports its revision every five seconds.
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(5)).await;
    tokio::time::resume();
    assert_eq!(events.message().await, ("4".to_owned(), Value::Null));

    server
        .kv()
        .compact(CompactionRequest {
            revision: 4,
            physical: false,
        })
        .await
        .unwrap();
    for (last_id, status) in [("2", 410), ("soon", 400), ("-1", 400)] {
        let refused = server
            .ask("GET", "/v1/kv/a?watch", &[("last-event-id", last_id)], "")
            .await;
        assert_eq!(refused.status, status);
    }
    assert_eq!(server.get("/v1/kv/a?watch=false").await.body, [0xff]);
    server.stop().await;
}

#[tokio::test]
async fn an_idle_watch_gets_its_revision_before_the_node_stops() {
    let server = Server::start_unused().await;
    let mut events = Events::open(&server, "/v1/kv/a?watch", "").await;
    assert_eq!(events.message().await.0, "1");
    server.ask("PUT", "/v1/kv/other", &[], "").await;
    server.stop().await;
    assert_eq!(events.message().await, ("2".to_owned(), Value::Null));
}

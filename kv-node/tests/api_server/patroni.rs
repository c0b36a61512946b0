//! Replays how Patroni uses etcd: one round of its leader election through the JSON gateway, on a
//! node and, if it is installed, on etcd itself.

use base64::{Engine, engine::general_purpose::STANDARD};
use quorate_oracle::Etcd;
use serde_json::{Value, json};
use tonic::Code;

use crate::api_server::harness::TestServer;

/// A client of the JSON gateway that sends the same requests as a member of a Patroni cluster.
struct PatroniClient {
    url: String,
    http: reqwest::Client,
    /// The store's revision at the start. Revisions are shown relative to it.
    base_revision: i64,
}

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

impl PatroniClient {
    async fn post(&self, path: &str, request: &Value) -> reqwest::Response {
        let url = format!("{}{path}", self.url);
        self.http
            .post(url)
            .body(request.to_string())
            .send()
            .await
            .unwrap()
    }

    /// The status and the JSON of a complete response.
    async fn call(&self, path: &str, request: Value) -> (u16, Value) {
        let response = self.post(path, &request).await;
        let status = response.status().as_u16();
        (
            status,
            self.parse_normalized(&response.text().await.unwrap()),
        )
    }

    /// The next line of a stream.
    async fn next_line(&self, stream: &mut reqwest::Response) -> Value {
        let chunk = stream.chunk().await.unwrap().unwrap();
        self.parse_normalized(std::str::from_utf8(&chunk).unwrap())
    }

    /// Parses JSON, removes IDs and terms, and makes revisions relative to the start.
    fn parse_normalized(&self, text: &str) -> Value {
        let mut json = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
        self.normalize(&mut json);
        json
    }

    fn normalize(&self, json: &mut Value) {
        match json {
            Value::Array(items) => items.iter_mut().for_each(|item| self.normalize(item)),
            Value::Object(fields) => {
                for name in ["cluster_id", "member_id", "raft_term"] {
                    fields.remove(name);
                }
                for name in ["revision", "create_revision", "mod_revision"] {
                    if let Some(Value::String(revision)) = fields.get_mut(name) {
                        *revision = format!(
                            "{:+}",
                            revision.parse::<i64>().unwrap() - self.base_revision
                        );
                    }
                }
                fields.values_mut().for_each(|value| self.normalize(value));
            }
            _ => {}
        }
    }

    /// Writes `LEADER_KEY` if it does not exist, or if its value is already `name`.
    async fn acquire_leader_key(&self, name: &str, lease: &Value) -> (u16, Value) {
        let put = json!({"request_put": {"key": base64(LEADER_KEY), "value": base64(name), "lease": lease}});
        let holds_key = json!({"key": base64(LEADER_KEY), "target": "VALUE", "result": "EQUAL", "value": base64(name)});
        let request = json!({
            "compare": [{"key": base64(LEADER_KEY), "target": "CREATE", "result": "EQUAL", "create_revision": "0"}],
            "success": [put],
            "failure": [{"request_txn": {"compare": [holds_key], "success": [put]}}],
        });
        self.call("/v3/kv/txn", request).await
    }
}

const LEADER_KEY: &str = "/service/batman/leader";

async fn run_election_round(address: &str) {
    let url = format!("http://{address}");
    let http = reqwest::Client::new();
    let version = http.get(format!("{url}/version")).send().await.unwrap();
    let version: Value = serde_json::from_slice(&version.bytes().await.unwrap()).unwrap();
    let parts = version["etcdserver"].as_str().unwrap().split('.');
    let parts: Vec<u32> = parts.map(|part| part.parse().unwrap()).collect();
    // Patroni uses the paths below `/v3` only from etcd 3.4 on.
    assert!(parts.as_slice() >= [3, 4, 0].as_slice(), "{version}");

    let mut client = PatroniClient {
        url,
        http,
        base_revision: 0,
    };
    let (status, members) = client.call("/v3/cluster/member/list", json!({})).await;
    let client_url = members["members"][0]["clientURLs"][0].as_str();
    assert_eq!((status, client_url), (200, Some(client.url.as_str())));

    // Patroni reads the state of the cluster, which is new, and watches it from the next revision
    // on.
    let cluster_range =
        json!({"key": base64("/service/batman/"), "range_end": base64("/service/batman0")});
    let (_, loaded) = client.call("/v3/kv/range", cluster_range.clone()).await;
    client.base_revision = loaded["header"]["revision"]
        .as_str()
        .unwrap()
        .parse()
        .unwrap();

    let mut create = cluster_range.clone();
    create["start_revision"] = (client.base_revision + 1).to_string().into();
    let mut watch = client
        .post("/v3/watch", &json!({"create_request": create}))
        .await;
    let created = json!({"result": {"header": {"revision": "+0"}, "created": true}});
    assert_eq!(client.next_line(&mut watch).await, created);

    // Patroni becomes the leader.
    let (_, granted) = client.call("/v3/lease/grant", json!({"TTL": 30})).await;
    assert_eq!(
        (&granted["TTL"], &granted["header"]),
        (&json!("30"), &json!({"revision": "+0"}))
    );
    let lease = &granted["ID"];
    let put_response = |revision: &str| json!({"response_put": {"header": {"revision": revision}}});
    let acquired =
        json!({"header": {"revision": "+1"}, "succeeded": true, "responses": [put_response("+1")]});
    assert_eq!(
        client.acquire_leader_key("pg1", lease).await,
        (200, acquired)
    );

    let leader = json!({"key": base64(LEADER_KEY), "create_revision": "+1", "mod_revision": "+1",
        "version": "1", "value": base64("pg1"), "lease": lease});
    let put_event = json!({"result": {"header": {"revision": "+1"}, "events": [{"kv": leader}]}});
    assert_eq!(client.next_line(&mut watch).await, put_event);

    // Patroni stays the leader, and no other member can take over.
    let keepalive = client
        .call("/v3/lease/keepalive", json!({"ID": lease}))
        .await;
    let expected = json!({"result": {"header": {"revision": "+1"}, "ID": lease, "TTL": "30"}});
    assert_eq!(keepalive, (200, expected));

    let reacquired = json!({"response_txn": {"header": {}, "succeeded": true, "responses": [put_response("+2")]}});
    let reacquired = json!({"header": {"revision": "+2"}, "responses": [reacquired]});
    assert_eq!(
        client.acquire_leader_key("pg1", lease).await,
        (200, reacquired)
    );
    let rejected =
        json!({"header": {"revision": "+2"}, "responses": [{"response_txn": {"header": {}}}]});
    assert_eq!(
        client.acquire_leader_key("pg2", lease).await,
        (200, rejected)
    );
    let event = client.next_line(&mut watch).await;
    assert_eq!(event["result"]["events"][0]["kv"]["version"], "2");

    // Patroni's lease ends, and with it the leader's key.
    let revoked = client
        .call("/v3/kv/lease/revoke", json!({"ID": lease}))
        .await;
    assert_eq!(revoked, (200, json!({"header": {"revision": "+3"}})));
    let delete_event =
        json!({"type": "DELETE", "kv": {"key": base64(LEADER_KEY), "mod_revision": "+3"}});
    let delete_event = json!({"result": {"header": {"revision": "+3"}, "events": [delete_event]}});
    assert_eq!(client.next_line(&mut watch).await, delete_event);

    let keepalive_after_revoke = client
        .call("/v3/lease/keepalive", json!({"ID": lease}))
        .await;
    assert_eq!(
        keepalive_after_revoke,
        (
            200,
            json!({"result": {"header": {"revision": "+3"}, "ID": lease}})
        )
    );

    let put_after_revoke =
        json!({"key": base64(LEADER_KEY), "value": base64("pg1"), "lease": lease});
    let error_body =
        |code: Code, text: &str| json!({"error": text, "code": code as i32, "message": text});
    let not_found = error_body(Code::NotFound, "etcdserver: requested lease not found");
    assert_eq!(
        client.call("/v3/kv/put", put_after_revoke).await,
        (404, not_found)
    );

    // A login fails, because authentication is not enabled.
    let credentials = json!({"name": "patroni", "password": "secret"});
    let not_enabled = error_body(
        Code::FailedPrecondition,
        "etcdserver: authentication is not enabled",
    );
    assert_eq!(
        client.call("/v3/auth/authenticate", credentials).await,
        (400, not_enabled)
    );

    // Finally, the cluster's keys are removed.
    let config = json!({"key": base64("/service/batman/config"), "value": base64("{}")});
    client.call("/v3/kv/put", config).await;
    let removed = client.call("/v3/kv/deleterange", cluster_range).await;
    assert_eq!(
        removed,
        (200, json!({"header": {"revision": "+5"}, "deleted": "1"}))
    );
}

#[tokio::test]
async fn patroni_on_a_node() {
    let server = TestServer::start().await;
    run_election_round(&server.address).await;
    server.stop().await;
}

#[tokio::test]
async fn patroni_on_etcd() {
    let Some(etcd) = Etcd::start().await else {
        return;
    };
    run_election_round(&etcd.address).await;
}

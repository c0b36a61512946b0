//! The demo's checker blames the store for lost writes, but not for what the visitor does.
//!
//! The checker writes and verifies keys in rounds, each under its own prefix. Its report says in
//! `disturbed` why it last skipped a round. The visitor is the person who tries out the demo.

use kv_client::{Client, Config, Rewrite};
use kv_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, RangeRequest};
use kv_proto::mvccpb::KeyValue;
use quorate_harness::{DEADLINE, eventually, http_client, put, reserve_ports};
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;

use super::{Demo, PORT_COUNT};

/// A demo with one node, whose checker runs because its events are being read.
struct CheckerFixture {
    demo: Demo,
    /// Connected to the balancer.
    client: Client,
    events: reqwest::Response,
    event_buffer: String,
    /// The prefixes of the rounds from which `wait_for_key_of_new_round` has returned a key.
    used_round_prefixes: Vec<Vec<u8>>,
    _dir: TempDir,
}

impl CheckerFixture {
    async fn start() -> CheckerFixture {
        let dir = tempfile::tempdir().unwrap();
        let mut demo = Demo::start(
            dir.path(),
            reserve_ports(PORT_COUNT),
            &["--no-web-apps", "--nodes=1"],
        );
        let address = demo.wait_for_line(&["#demo="]).await;
        // The console's address ends with `#demo=PORT.TOKEN`, for the API that controls the demo.
        let (_, control) = address.split_once("#demo=").unwrap();
        let (port, token) = control.split_once('.').unwrap();

        let origin = format!("http://127.0.0.1:{}", demo.base_port);
        let request = http_client().get(format!("http://127.0.0.1:{port}/events"));
        let request = request.bearer_auth(token).header("origin", &origin);
        CheckerFixture {
            events: request.send().await.unwrap(),
            client: client_at(demo.base_port),
            demo,
            event_buffer: String::new(),
            used_round_prefixes: Vec::new(),
            _dir: dir,
        }
    }

    /// Waits for a key that contains `folder`, such as `/set/`, in a round that is not yet in
    /// `used_round_prefixes`.
    async fn wait_for_key_of_new_round(&mut self, folder: &str) -> KeyValue {
        let round_prefix = |kv: &KeyValue| kv.key[.."chaos/demo/01234567/".len()].to_vec();
        let found = eventually("a new round", || async {
            let request = RangeRequest {
                key: "chaos/demo/".into(),
                range_end: "chaos/demo0".into(),
                ..RangeRequest::default()
            };
            let kvs = self.client.range(request).await.unwrap().kvs;
            kvs.into_iter()
                .filter(|kv| String::from_utf8_lossy(&kv.key).contains(folder))
                .filter(|kv| !self.used_round_prefixes.contains(&round_prefix(kv)))
                .max_by_key(|kv| kv.mod_revision)
                .ok_or(format!("no new key in {folder}"))
        })
        .await;

        self.used_round_prefixes.push(round_prefix(&found));
        found
    }

    /// Reads the next server-sent event, which is a report of the checker.
    async fn next_report(&mut self) -> Value {
        while !self.event_buffer.contains("\n\n") {
            let chunk = self.events.chunk().await.unwrap().unwrap();
            self.event_buffer.push_str(&String::from_utf8_lossy(&chunk));
        }

        let (event, rest) = self.event_buffer.split_once("\n\n").unwrap();
        let report = serde_json::from_str(event.strip_prefix("data:").unwrap()).unwrap();
        self.event_buffer = rest.to_owned();
        report
    }

    /// Waits until a field of the report contains `expected`. A reported violation fails the test,
    /// unless `field` is `violation`.
    async fn wait_for_report(&mut self, field: &str, expected: &str) {
        let wait = async {
            loop {
                let report = self.next_report().await;
                assert!(
                    field == "violation" || report["violation"].is_null(),
                    "{report}"
                );
                if report[field]
                    .as_str()
                    .is_some_and(|text| text.contains(expected))
                {
                    return;
                }
            }
        };

        let result = tokio::time::timeout(DEADLINE, wait).await;
        assert!(result.is_ok(), "no report with {field}: {expected}");
    }

    async fn stop(mut self) {
        self.demo.signal(Signal::INT);
        assert!(self.demo.wait_for_exit().await.success());
    }
}

fn client_at(port: u16) -> Client {
    let mut config = Config::new([format!("127.0.0.1:{port}")]);
    config.request_timeout = DEADLINE;
    Client::new(config).unwrap()
}

/// Deletes a key, and returns the revision.
async fn delete(client: &Client, key: &[u8]) -> i64 {
    let request = DeleteRangeRequest {
        key: key.to_vec().into(),
        ..DeleteRangeRequest::default()
    };
    client
        .delete_range(request)
        .await
        .unwrap()
        .header
        .unwrap()
        .revision
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn external_changes_are_reported_but_are_not_violations() {
    let mut fixture = CheckerFixture::start().await;
    let leased_key = fixture.wait_for_key_of_new_round("/leased/").await;
    let revoked = fixture.client.lease_revoke(leased_key.lease).await.unwrap();

    let set_key = fixture.wait_for_key_of_new_round("/set/").await;
    let force = false;
    // Given the revision of a preview, the undo would change nothing if the key was written since.
    let previewed_revision = None;
    let undo = Rewrite::undo(set_key.mod_revision, force);
    let undone = fixture
        .client
        .rewrite(&undo, previewed_revision)
        .await
        .unwrap();

    for revision in [revoked.header.unwrap().revision, undone.revision] {
        let expected = format!("another client changed its keys at revision {revision}.");
        fixture.wait_for_report("disturbed", &expected).await;
    }
    fixture.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_invalidates_one_round_and_later_loss_is_still_detected() {
    let mut fixture = CheckerFixture::start().await;
    let set_key = fixture.wait_for_key_of_new_round("/set/").await;
    // Compact at the following put, so that the history no longer shows who deleted the key.
    let revision = delete(&fixture.client, &set_key.key).await + 1;
    put(&fixture.client, "greeting", "hello").await.unwrap();
    let compaction = CompactionRequest {
        revision,
        physical: true,
    };
    fixture.client.compact(compaction).await.unwrap();

    // Simulate a lost write: delete a key from the checker's own address, so that the history shows
    // no other client that could explain the loss.
    let first_node_port = fixture.demo.base_port + 10;
    let impersonator = client_at(first_node_port);
    let checker_address = "127.0.0.99";
    kv_client::internals::set_forwarded_for(&impersonator, checker_address);
    let set_key = fixture.wait_for_key_of_new_round("/set/").await;
    delete(&impersonator, &set_key.key).await;
    let visitor_revision = delete(&fixture.client, b"greeting").await;

    fixture
        .wait_for_report("disturbed", "the history was compacted")
        .await;
    let any_text = "";
    fixture.wait_for_report("violation", any_text).await;

    // The console's history query skips the checker's hundreds of writes and finds the visitor's.
    let port = fixture.demo.base_port;
    let url = format!("http://127.0.0.1:{port}/v1/history?prefix=&exclude=chaos/demo/&limit=1");
    let history: Value = http_client()
        .get(url)
        .send()
        .await
        .unwrap()
        .json()
        .await
        .unwrap();
    assert_eq!(history["revisions"][0]["revision"], visitor_revision);
    fixture.stop().await;
}

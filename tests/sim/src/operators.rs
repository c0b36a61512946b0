//! Clients that import, undo and revert keys of their own, all at once.

use std::{sync::Arc, time::Duration};

use http_body_util::{BodyExt, Full};
use kv_core::Record;
use kv_node::Node;
use kv_store::HistoryLimits;
use parking_lot::Mutex;
use quorate_checkers::rewrites::{self, Ending, Rewrite, Writes};
use serde_json::{Value, json};
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;

use crate::{
    clients::{CLIENT_TIMEOUT, Client},
    net::CLIENTS,
};

const PREFIX: &str = "u/";
const KEYS: u64 = 6;
/// With fewer rewrites that have written, a run proves nothing.
const WRITTEN_MIN: usize = 5;

/// What operators have done so far.
pub(crate) type Requests = Arc<Mutex<Vec<(Rewrite, Ending)>>>;

/// Sends random rewrites until the client is told to stop.
pub(crate) async fn run(mut client: Client, requests: Requests) {
    loop {
        client.pause(Duration::from_millis(200)).await;
        if client.enough.is_cancelled() {
            return;
        }
        let rewrite = draw(&mut client, &requests);
        let answer = timeout(CLIENT_TIMEOUT, send(&mut client, &rewrite)).await;
        let answer = answer.ok().flatten().unwrap_or_default();
        let ending = match (answer["applied"].as_bool(), answer["revision"].as_u64()) {
            (Some(true), Some(revision)) => Ending::Wrote(revision),
            (Some(false), Some(revision)) => Ending::Needless(revision),
            _ if answer["outcome"] == "not executed" => Ending::Refused,
            _ => Ending::Unknown,
        };
        let number = client.number;
        client.trace.say(format_args!(
            "operator {number} sent {rewrite:?}: {ending:?}"
        ));
        requests.lock().push((rewrite, ending));
    }
}

fn draw(client: &mut Client, requests: &Requests) -> Rewrite {
    let requests = requests.lock();
    let written = requests
        .iter()
        .rev()
        .filter_map(|(_, ending)| match ending {
            Ending::Wrote(revision) => Some(*revision),
            _ => None,
        });
    let recent: Vec<u64> = written.take(3).collect();
    match client.random.below(3) {
        0 if !recent.is_empty() => {
            Rewrite::Undo(*client.random.pick(&recent), client.random.percent(30))
        }
        1 if !recent.is_empty() => {
            Rewrite::Revert(*client.random.pick(&recent) - client.random.below(2))
        }
        _ => {
            let keys = (0..3).map(|_| {
                (
                    format!("{PREFIX}{}", client.random.below(KEYS)),
                    client.value(),
                )
            });
            Rewrite::Import(keys.collect(), client.random.percent(30))
        }
    }
}

/// The body of the response, if there is one.
async fn send(client: &mut Client, rewrite: &Rewrite) -> Option<Value> {
    let (target, body) = match rewrite {
        Rewrite::Undo(revision, force) => (
            format!("undo?revision={revision}&force={force}"),
            Value::Null,
        ),
        Rewrite::Revert(to) => (format!("revert?prefix={PREFIX}&to={to}"), Value::Null),
        Rewrite::Import(keys, prune) => {
            let keys: Vec<Value> = keys
                .iter()
                .map(|(key, value)| json!({"key": key, "value": value}))
                .collect();
            (
                format!("import?prune={prune}"),
                json!({"prefix": PREFIX, "keys": keys}),
            )
        }
        _ => unreachable!("not drawn"),
    };
    let body = Body::new(Full::new(bytes::Bytes::from(body.to_string())));
    let request = http::Request::post(format!("/v1/{target}"))
        .body(body)
        .ok()?;
    let node = client.node();
    let transport = client.net.client(CLIENTS + client.number as usize, node);
    let response = transport.oneshot(request).await.ok()?;
    serde_json::from_slice(&response.into_body().collect().await.ok()?.to_bytes()).ok()
}

/// Compares the requests with the history in the store of a node, which must not be compacted.
pub(crate) fn check(requests: &Requests, node: &Node) -> Result<(), String> {
    let limits = HistoryLimits {
        bytes_max: usize::MAX,
        records_max: usize::MAX,
    };
    let history = node
        .store()
        .history(1, |key| key.starts_with(PREFIX.as_bytes()), limits);
    let mut writes = Writes::new();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    for (at, record) in history.map_err(|error| error.to_string())?.records {
        let value = match &record {
            Record::Put(kv) => Some(text(&kv.value)),
            Record::Delete { .. } => None,
        };
        let of_revision = writes.entry(at.main.cast_unsigned()).or_default();
        of_revision.push((text(record.key()), value));
    }
    if writes.len() < WRITTEN_MIN {
        return Err(format!("only {} rewrites have written", writes.len()));
    }
    rewrites::check(&requests.lock(), &writes)
}

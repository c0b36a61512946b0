//! Clients that act as operators: they concurrently import, undo and revert keys under a prefix
//! that no other client uses.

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
    net::FIRST_CLIENT_HOST,
};

const PREFIX: &str = "u/";
const KEY_COUNT: u64 = 6;
/// A run fails if fewer rewrites have changed the store, because it has then tested too little.
const APPLIED_REWRITES_MIN: usize = 5;

/// The rewrites that operators have sent so far, each with its outcome.
pub(crate) type RewriteHistory = Arc<Mutex<Vec<(Rewrite, Ending)>>>;

/// Sends random rewrites until the client is told to stop.
pub(crate) async fn run(mut client: Client, requests: RewriteHistory) {
    loop {
        client.sleep_up_to(Duration::from_millis(200)).await;
        if client.shutdown.is_cancelled() {
            return;
        }

        let rewrite = draw_rewrite(&mut client, &requests);
        let response = timeout(CLIENT_TIMEOUT, send(&mut client, &rewrite)).await;
        let response = response.ok().flatten().unwrap_or_default();
        let outcome = match (response["applied"].as_bool(), response["revision"].as_u64()) {
            (Some(true), Some(revision)) => Ending::Wrote(revision),
            // There was nothing to change.
            (Some(false), Some(revision)) => Ending::Needless(revision),
            _ if response["outcome"] == "not executed" => Ending::Refused,
            _ => Ending::Unknown,
        };

        let number = client.number;
        client.trace.log(format_args!(
            "operator {number} sent {rewrite:?}: {outcome:?}"
        ));
        requests.lock().push((rewrite, outcome));
    }
}

fn draw_rewrite(client: &mut Client, requests: &RewriteHistory) -> Rewrite {
    let requests = requests.lock();
    let written_revisions = requests
        .iter()
        .rev()
        .filter_map(|(_, outcome)| match outcome {
            Ending::Wrote(revision) => Some(*revision),
            _ => None,
        });
    let recent_revisions: Vec<u64> = written_revisions.take(3).collect();

    match client.random.below(3) {
        0 if !recent_revisions.is_empty() => {
            let revision = *client.random.pick(&recent_revisions);
            let force = client.random.chance_percent(30);
            Rewrite::Undo(revision, force)
        }
        1 if !recent_revisions.is_empty() => {
            // Reverts to the state just after a recent rewrite, or just before it.
            Rewrite::Revert(*client.random.pick(&recent_revisions) - client.random.below(2))
        }
        _ => {
            let keys = (0..3).map(|_| {
                (
                    format!("{PREFIX}{}", client.random.below(KEY_COUNT)),
                    client.unique_value(),
                )
            });
            let keys = keys.collect();
            let prune = client.random.chance_percent(30);
            Rewrite::Import(keys, prune)
        }
    }
}

/// Sends a rewrite to a random node, and returns the JSON body of the response, if there is one.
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

    let node = client.random_node();
    let transport = client
        .net
        .client(FIRST_CLIENT_HOST + client.number as usize, node);
    let response = transport.oneshot(request).await.ok()?;
    serde_json::from_slice(&response.into_body().collect().await.ok()?.to_bytes()).ok()
}

/// Compares the requests with the history in the store of a node, which must not be compacted.
pub(crate) fn check(requests: &RewriteHistory, node: &Node) -> Result<(), String> {
    let limits = HistoryLimits {
        bytes_max: usize::MAX,
        records_max: usize::MAX,
    };
    let first_revision = 1;
    let history = node.store().history(
        first_revision,
        |key| key.starts_with(PREFIX.as_bytes()),
        limits,
    );

    let mut writes = Writes::new();
    let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    for (revision, record) in history.map_err(|error| error.to_string())?.records {
        let value = match &record {
            Record::Put(kv) => Some(to_text(&kv.value)),
            Record::Delete { .. } => None,
        };
        let revision_writes = writes.entry(revision.main.cast_unsigned()).or_default();
        revision_writes.push((to_text(record.key()), value));
    }

    if writes.len() < APPLIED_REWRITES_MIN {
        return Err(format!("only {} rewrites have written", writes.len()));
    }
    rewrites::check(&requests.lock(), &writes)
}

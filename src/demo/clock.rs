//! Keeps the current time in the store, for the console's lesson about reads: a partitioned node
//! returns a stale time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{join_all, select_ok};
use kv_client::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use kv_client::{Client, Config};
use serde::Serialize;
use tokio::time::timeout;

const KEY: &str = "demo/time";
/// Timeout for a response. A node without a quorum can write nothing, and does not respond to
/// linearizable reads.
const WITHIN: Duration = Duration::from_secs(1);

/// The names of all nodes and their client URLs.
pub(super) type Nodes = [(String, String)];

/// What a node answers to both kinds of reads; `None` if it does not respond.
#[derive(Debug, Serialize)]
pub(super) struct Reads {
    node: String,
    linearizable: Option<Answer>,
    serializable: Option<Answer>,
}

/// The answer to a read.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct Answer {
    /// The time in the store, in Unix milliseconds; `None` if the node has no such key.
    unix_ms: Option<u64>,
}

impl Answer {
    fn of(response: &RangeResponse) -> Answer {
        let value = response.kvs.first().map(|found| &*found.value);
        Answer {
            unix_ms: value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()),
        }
    }
}

/// Writes the time, and waits until a node knows it. A follower learns later than the client that
/// the write is committed.
pub(super) async fn write_to(nodes: &Nodes, name: &str) {
    write(nodes).await;
    if let Some((_, url)) = nodes.iter().find(|(node, _)| node == name) {
        let _ = read(url, false).await;
    }
}

/// Writes the time, if there is a quorum. All nodes are asked, because some may be cut off.
async fn write(nodes: &Nodes) {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    let puts = nodes.iter().map(|(_, url)| {
        Box::pin(async move {
            let put = PutRequest {
                key: KEY.into(),
                value: now.as_millis().to_string().into(),
                ..PutRequest::default()
            };
            client(url)?.put(put).await
        })
    });
    // Without a quorum, the reads show the time of the last write.
    let _ = timeout(WITHIN, select_ok(puts)).await;
}

/// Writes the time, and then reads it on each node in both ways.
pub(super) async fn compare(nodes: &Nodes) -> Vec<Reads> {
    write(nodes).await;
    let reads = nodes.iter().map(|(node, url)| async move {
        Reads {
            node: node.clone(),
            linearizable: read(url, false).await,
            // Afterwards, because a node that has answered has applied the write.
            serializable: read(url, true).await,
        }
    });
    join_all(reads).await
}

async fn read(url: &str, serializable: bool) -> Option<Answer> {
    let request = RangeRequest {
        key: KEY.into(),
        serializable,
        ..RangeRequest::default()
    };
    let response = timeout(WITHIN, client(url).ok()?.range(request)).await;
    Some(Answer::of(&response.ok()?.ok()?))
}

fn client(url: &str) -> Result<Client, kv_client::Error> {
    Client::new(Config::new([url]))
}

#[cfg(test)]
mod tests {
    use kv_client::proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn a_node_without_the_key_has_answered() {
        let stored = KeyValue {
            value: "1700000000000".into(),
            ..KeyValue::default()
        };
        for (kvs, unix_ms) in [(vec![], None), (vec![stored], Some(1_700_000_000_000))] {
            let response = RangeResponse {
                kvs,
                ..RangeResponse::default()
            };
            assert_eq!(Answer::of(&response), Answer { unix_ms });
        }
    }
}

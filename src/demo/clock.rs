//! Writes the current time to a key, and reads it back from each node. The web console uses this to
//! demonstrate that serializable reads on a partitioned node return stale data.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures::future::{join_all, select_ok};
use kv_client::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use kv_client::{Client, Config};
use serde::Serialize;
use tokio::time::timeout;

const KEY: &str = "demo/time";
/// Timeout for a response. A node without a quorum can write nothing, and does not respond to
/// linearizable reads.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The names of all nodes and their client URLs.
pub(super) type NodeUrls = [(String, String)];

/// What a node answers to both kinds of reads; `None` if it does not respond.
#[derive(Debug, Serialize)]
pub(super) struct NodeReads {
    node: String,
    linearizable: Option<StoredTime>,
    serializable: Option<StoredTime>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Consistency {
    Linearizable,
    Serializable,
}

/// The answer to a read.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct StoredTime {
    /// The time in the store, in Unix milliseconds; `None` if the node has no such key.
    unix_ms: Option<u64>,
}

impl StoredTime {
    fn from_response(response: &RangeResponse) -> StoredTime {
        let value = response.kvs.first().map(|kv| &*kv.value);
        StoredTime {
            unix_ms: value.and_then(|value| std::str::from_utf8(value).ok()?.parse().ok()),
        }
    }
}

/// Writes the time, and waits until the named node has applied the write.
pub(super) async fn replicate_time_to_node(nodes: &NodeUrls, name: &str) {
    write_time(nodes).await;
    if let Some((_, url)) = nodes.iter().find(|(node, _)| node == name) {
        // A follower may apply the write after the client has its response. A linearizable read
        // waits until it has.
        let _ = read_time(url, Consistency::Linearizable).await;
    }
}

/// Writes the time, if there is a quorum. All nodes are asked, because some may be cut off.
async fn write_time(nodes: &NodeUrls) {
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
            client_for(url)?.put(put).await
        })
    });

    // Without a quorum, the reads show the time of the last write.
    let _ = timeout(REQUEST_TIMEOUT, select_ok(puts)).await;
}

/// Writes the time, and then reads it on each node in both ways.
pub(super) async fn compare_reads(nodes: &NodeUrls) -> Vec<NodeReads> {
    write_time(nodes).await;

    let reads = nodes.iter().map(|(node, url)| async move {
        NodeReads {
            node: node.clone(),
            linearizable: read_time(url, Consistency::Linearizable).await,
            // This read comes second, because a node that has answered the linearizable read has
            // applied the write.
            serializable: read_time(url, Consistency::Serializable).await,
        }
    });
    join_all(reads).await
}

async fn read_time(url: &str, consistency: Consistency) -> Option<StoredTime> {
    let request = RangeRequest {
        key: KEY.into(),
        serializable: consistency == Consistency::Serializable,
        ..RangeRequest::default()
    };
    let response = timeout(REQUEST_TIMEOUT, client_for(url).ok()?.range(request)).await;
    Some(StoredTime::from_response(&response.ok()?.ok()?))
}

fn client_for(url: &str) -> Result<Client, kv_client::Error> {
    Client::new(Config::new([url]))
}

#[cfg(test)]
mod tests {
    use kv_client::proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn missing_key_is_read_as_no_time() {
        let stored = KeyValue {
            value: "1700000000000".into(),
            ..KeyValue::default()
        };

        for (kvs, unix_ms) in [(vec![], None), (vec![stored], Some(1_700_000_000_000))] {
            let response = RangeResponse {
                kvs,
                ..RangeResponse::default()
            };
            assert_eq!(StoredTime::from_response(&response), StoredTime { unix_ms });
        }
    }
}

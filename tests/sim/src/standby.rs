//! Checks that a standby ends with the data of its primary.

use std::time::Duration;

use kv_core::{KeyValue, Range};
use kv_node::Node;
use tokio::time::{sleep, timeout};

use crate::host::{Machine, Machines};

const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until the standby has the revision of the primary, and compares their keys.
pub(crate) async fn check_matches_primary(
    standby: &Machine,
    primary: &Machines,
) -> Result<(), String> {
    let comparison = async {
        loop {
            let nodes: Vec<_> = primary
                .lock()
                .await
                .iter()
                .filter_map(Machine::node)
                .collect();
            let newest = nodes.into_iter().max_by_key(|node| node.store().revision());
            if let Some((standby_node, primary_node)) = standby.node().zip(newest)
                && standby_node.store().revision() == primary_node.store().revision()
            {
                return Ok::<_, String>(
                    read_all_keys(&standby_node)? == read_all_keys(&primary_node)?,
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    let is_equal = timeout(CATCH_UP_TIMEOUT, comparison).await;
    let is_equal = is_equal.map_err(|_| "the standby does not catch up")??;
    if !is_equal {
        return Err("the standby has other keys than its primary".to_owned());
    }
    Ok(())
}

fn read_all_keys(node: &Node) -> Result<Vec<KeyValue>, String> {
    let all_keys = Range {
        key: "\0".into(),
        range_end: "\0".into(),
        ..Range::default()
    };
    let read = node
        .store()
        .range(&all_keys)
        .map_err(|error| error.to_string())?;
    Ok(read.result.kvs)
}

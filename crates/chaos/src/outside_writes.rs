//! Finds the revisions that the web apps create in a temporary cluster. The checkers can then
//! require that an operation in the recorded history explains each of the other revisions.

use std::convert::Infallible;

use kv_client::WatchItem;
use kv_process::errln;
use kv_proto::etcdserverpb::WatchCreateRequest;
use quorate_checkers::internals::OutsideWrites;
use tokio::sync::watch;

use crate::cluster::{Endpoint, retry};
use crate::workload::workload_client;

/// Records the writes to keys without this prefix, until the future is dropped.
pub(crate) async fn record(
    mut endpoints: watch::Receiver<Vec<Endpoint>>,
    prefix: &str,
    writes: &mut OutsideWrites,
) -> Infallible {
    loop {
        let nodes = endpoints.borrow_and_update().clone();
        tokio::select! {
            Ok(()) = endpoints.changed() => {}
            result = watch_writes(&nodes, prefix, writes) => {
                if let Err(error) = result {
                    errln!("The watch on the web apps' writes ended at revision {}: {error:#}", writes.through);
                }
                // The run continues without the watch. The checkers assume that the web apps may
                // have created any revision that it has not delivered.
                return std::future::pending().await;
            }
        }
    }
}

/// Watches all keys, and adds the revisions that change a key without this prefix to `writes`.
/// `writes.through` is the last revision that was covered, after which a later call continues.
async fn watch_writes(
    nodes: &[Endpoint],
    prefix: &str,
    writes: &mut OutsideWrites,
) -> anyhow::Result<()> {
    let is_first_watch = writes.through == 0;
    let all_keys = WatchCreateRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        start_revision: if is_first_watch {
            0
        } else {
            writes.through.cast_signed() + 1
        },
        ..WatchCreateRequest::default()
    };

    let client = workload_client(nodes)?;
    let mut watch = retry(|| async { Ok(client.watch(all_keys.clone()).await?) }).await?;
    if is_first_watch {
        writes.after = watch.created_revision().cast_unsigned();
        writes.through = writes.after;
    }

    while let Some(item) = watch.next().await {
        let WatchItem::Events { events, .. } = item? else {
            continue;
        };
        for kv in events.into_iter().filter_map(|event| event.kv) {
            writes.through = kv.mod_revision.cast_unsigned();
            if !kv.key.starts_with(prefix.as_bytes()) {
                writes.revisions.insert(writes.through);
            }
        }
    }
    Ok(())
}

//! Records the writes from outside the workload, which are those of the web apps, in a cluster that
//! the run has started. The checkers can then require that every other revision was created by an
//! operation in the recorded history.

use std::convert::Infallible;

use kv_client::WatchItem;
use kv_process::errln;
use kv_proto::etcdserverpb::WatchCreateRequest;
use quorate_checkers::OutsideWrites;
use tokio::sync::watch;

use crate::cluster::{Endpoint, retry};
use crate::workload::workload_client;

/// Records the writes to keys outside `workload_prefix`, until the future is dropped. The watch is
/// restarted whenever the endpoints change.
pub(crate) async fn record(
    mut endpoints: watch::Receiver<Vec<Endpoint>>,
    workload_prefix: &str,
    writes: &mut OutsideWrites,
) -> Infallible {
    loop {
        let nodes = endpoints.borrow_and_update().clone();
        tokio::select! {
            Ok(()) = endpoints.changed() => {}
            result = watch_writes(&nodes, workload_prefix, writes) => {
                if let Err(error) = result {
                    errln!("The watch on the web apps' writes ended at revision {}: {error:#}", writes.through);
                }
                // The run continues without the watch. The checkers assume that the web apps may
                // have created any revision that it has not delivered.
                std::future::pending::<Infallible>().await;
            }
        }
    }
}

/// Watches all keys, and records the revisions that change a key outside `workload_prefix`.
///
/// `writes` covers the revisions above `writes.after`, up to and including `writes.through`. A
/// later call continues from there.
async fn watch_writes(
    nodes: &[Endpoint],
    workload_prefix: &str,
    writes: &mut OutsideWrites,
) -> anyhow::Result<()> {
    let is_first_watch = writes.through == 0;
    // In etcd's API, `\0` to `\0` selects all keys, and start revision 0 means "from now on".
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
            if !kv.key.starts_with(workload_prefix.as_bytes()) {
                writes.revisions.insert(writes.through);
            }
        }
    }
    Ok(())
}

//! Upgrades the store to format 4 once all members support it, and none is limited to an older
//! release by `--compatible-with`. Until then, every member can be downgraded to release 0.1.1.

use std::time::Duration;

use tokio::time::Instant;

use crate::{format::protocol::Feature, node::Node, runtime::blocking::spawn_blocking};

/// Interval at which the members' releases are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns once the store has the current format.
pub(crate) async fn upgrade(node: Node) {
    while !node.store().format_is_current() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        if !are_all_members_upgraded(&node).await {
            continue;
        }

        let store = node.store().clone();
        match spawn_blocking(move || store.upgrade_format()).await {
            Ok(Ok(())) => tracing::info!(
                "all members are upgraded, so the store has changed its format: release 0.1.1 can no longer open it"
            ),
            Ok(Err(error)) => tracing::warn!(%error, "cannot change the format of the store yet"),
            Err(_) => return,
        }
    }
}

async fn are_all_members_upgraded(node: &Node) -> bool {
    let deadline = Instant::now() + node.limits().request_timeout;
    let is_format_supported = || node.may_use(Feature::StoreFormat4);
    // A node that is behind may not know all members, so check again after `members_barrier` has
    // brought its member list up to date.
    is_format_supported() && node.members_barrier(deadline).await.is_ok() && is_format_supported()
}

//! Makes a watch without a start revision begin after its client's own writes.
//!
//! A node applies a write before it acknowledges it, so a client of one node needs nothing more.
//! Behind a balancer, the write may have gone to another node, and the new watch would report it.

use kv_proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};

use crate::api::request::session::Session;

/// Whether the request creates a watch without a start revision.
pub(super) fn is_requested(request: &WatchRequest) -> bool {
    matches!(
        &request.request_union,
        Some(RequestUnion::CreateRequest(create)) if create.start_revision == 0
    )
}

/// Waits until this node has applied every write that the client may have seen acknowledged.
///
/// As in etcd, a watch needs no quorum. Without one, it begins at this node's revision.
pub(super) async fn wait_for_acknowledged_writes(session: &Session) {
    if session.is_forwarded()
        && let Err(error) = session.read_barrier().await
    {
        tracing::debug!(%error, "a watch begins at this member's own revision");
    }
}

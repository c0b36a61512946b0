//! Keeps a follower that runs an earlier release from applying entries that it cannot read, at
//! which it would exit.
//!
//! A follower states its version of the protocol in the response headers of each stream of entries
//! or heartbeats, and the leader sends nothing before it has seen them. A restart always opens new
//! streams, so no rollback goes unnoticed.
//!
//! The follower is *held* while the leader's log has an entry that it cannot read and has not
//! applied. It then gets no entries, and its heartbeats carry no commit index: its own log may
//! contain that entry from before the rollback. `node::maintenance::rollback` sends it a snapshot.

use std::time::Duration;

use kv_proto::peer::ProposeRequest;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::{
    held_followers::HeldFollower,
    network::{Client, Network},
    stated_versions::Statement,
};
use crate::format::{
    protocol::{PROTOCOL, UNSTATED_PROTOCOL},
    types::TypeConfig,
};

/// The newest version of the protocol whose entries the follower can apply, in decimal.
const PROTOCOL_HEADER: &str = "quorate-protocol";
/// Minimum time between two calls with which a stream asks a held follower for its applied index.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

type Request = AppendEntriesRequest<TypeConfig>;

/// States the follower's version in the response headers of a stream.
pub(super) fn set_protocol(headers: &mut MetadataMap, protocol: u32) {
    headers.insert(PROTOCOL_HEADER, protocol.into());
}

/// Decides what one stream may send to its follower.
pub(crate) struct ReleaseGate {
    network: Network,
    client: Client,
    follower: u64,
    protocol: u32,
    /// The follower has applied at least the entries up to this index.
    applied_index: u64,
    next_refresh: Instant,
    /// Lowers the cluster's version while the stream is open.
    _statement: Option<Statement>,
}

impl ReleaseGate {
    /// Creates the gate of a stream that `client` has opened, from its response headers.
    pub(crate) fn new(
        network: Network,
        client: Client,
        follower: u64,
        headers: &MetadataMap,
    ) -> ReleaseGate {
        let header = headers.get(PROTOCOL_HEADER);
        let stated = header.and_then(|protocol| protocol.to_str().ok()?.parse().ok());
        test_only_bug!("rollback-unnoticed" => let stated = Some(PROTOCOL));

        let protocol = stated.unwrap_or(UNSTATED_PROTOCOL);
        ReleaseGate {
            _statement: network.stated_versions().record(protocol),
            network,
            client,
            follower,
            protocol,
            applied_index: 0,
            next_refresh: Instant::now(),
        }
    }

    /// Whether the follower is held. It is asked for its progress first, unless that was just done.
    pub(crate) async fn check_if_held(&mut self) -> bool {
        if self.is_held() && Instant::now() >= self.next_refresh {
            // A call that fails says nothing about the follower.
            if self.refresh_applied_index().await && self.is_held() {
                self.network.held_followers().insert(HeldFollower {
                    id: self.follower,
                    protocol: self.protocol,
                    applied_index: self.applied_index,
                });
            }
            self.next_refresh = Instant::now() + REFRESH_INTERVAL;
        }

        let is_held = self.is_held();
        if !is_held {
            self.network.held_followers().remove(self.follower);
        }
        is_held
    }

    /// The request as it may be sent, or `None` if the follower is held. Entries that the follower
    /// may be unable to read are left out, because it has applied them, or has them in a snapshot.
    pub(super) fn admit(&self, mut request: Request) -> Option<Request> {
        let last_unreadable = self.last_unreadable();
        if self.applied_index < last_unreadable {
            return None;
        }

        let entries = &mut request.entries;
        let skipped = entries.partition_point(|entry| entry.log_id.index <= last_unreadable);
        // Index 0 means that no entry is unreadable.
        if last_unreadable > 0 && skipped > 0 {
            request.prev_log_id = Some(entries[skipped - 1].log_id);
            entries.drain(..skipped);
        }
        Some(request)
    }

    fn is_held(&self) -> bool {
        self.applied_index < self.last_unreadable()
    }

    fn last_unreadable(&self) -> u64 {
        if self.protocol >= PROTOCOL {
            return 0;
        }
        let protocols = self.network.log_extent().borrow().protocols;
        protocols.last_unreadable(self.protocol)
    }

    /// Forwards no proposals to the follower: the response has its applied index, also in earlier
    /// releases. Returns whether it has responded.
    async fn refresh_applied_index(&mut self) -> bool {
        let call = self.client.propose(ProposeRequest::default());
        let Ok(Ok(response)) = tokio::time::timeout(self.network.timeouts().call(), call).await
        else {
            return false;
        };

        // A release that is too old to report it would be held forever.
        self.applied_index = response.into_inner().applied_index.unwrap_or(u64::MAX);
        true
    }
}

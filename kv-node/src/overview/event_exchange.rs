//! Shares timeline events among the members, so that they outlive the node that recorded them. All
//! members notice a change of the membership, but only one records a backup, and only the leader
//! records its election and outages.
//!
//! The timeline is kept only in memory, so a restarted node gets it from the other members.
//!
//! The timeline is the list of recent cluster events that operators see. It is part of the node's
//! telemetry (`instruments`). `Overview` builds the cluster status that shows it.

use std::time::Duration;

use kv_proto::cluster::Event;

use super::{EVENTS_RPC, Overview, messages::SharedEvents};
use crate::{
    cluster::peer_calls::{AddressPolicy, ask_all},
    consensus::raft::roles::RoleWatcher,
};

/// Timeout for the response of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Overview {
    /// Exchanges events with the other members when this node has started, and whenever it has
    /// recorded one that they cannot notice themselves.
    pub(crate) async fn share_events(self) {
        let node = &self.0.node;
        // The members are not known until Raft has first published its metrics.
        let _ = RoleWatcher::new(&node.inner.raft).changed().await;
        loop {
            self.exchange_events().await;
            node.instruments().timeline().wait_for_shared_event().await;
        }
    }

    /// Sends all shared events, so that a member that does not respond now gets them the next time.
    async fn exchange_events(&self) {
        let identity = self.0.node.identity();
        let timeline = self.0.node.instruments().timeline();
        let request = &SharedEvents {
            cluster_id: identity.cluster_id,
            events: timeline.shared_events(),
        };

        let client = &self.0.client;
        let members = self.other_members();
        let responses = ask_all(&members, AddressPolicy::Expected, |peer| async move {
            let call = client.call::<Vec<Event>>(&peer.url, EVENTS_RPC, request, RESPONSE_TIMEOUT);
            call.await.ok()
        })
        .await;

        for events in responses {
            timeline.merge(events);
        }
    }

    /// Adds the events that another member shares, and returns those of this one.
    pub(super) fn merge_remote_events(&self, remote: SharedEvents) -> Vec<Event> {
        // Another cluster may have reused the address.
        if remote.cluster_id != self.0.node.identity().cluster_id {
            return Vec::new();
        }

        let timeline = self.0.node.instruments().timeline();
        timeline.merge(remote.events);
        timeline.shared_events()
    }
}

//! Keeps events in the timeline when the node that noted them is gone. All members notice a change
//! of the members, but only one notes a backup, and only the leader its election and outages.
//!
//! The timeline is kept only in memory, so a restarted node gets it from the other members.

use std::time::Duration;

use futures::future::join_all;
use kv_proto::cluster::Event;

use super::{EVENTS, Overview, messages::SharedEvents};
use crate::consensus::raft::roles::RoleWatcher;

/// Timeout for the response of a member.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

impl Overview {
    /// Exchanges such events with the other members when this node has started, and whenever it has
    /// noted one.
    pub(crate) async fn share_events(self) {
        let node = &self.0.node;
        // Before its first report, Raft does not know the members.
        let _ = RoleWatcher::new(&node.inner.raft).changed().await;
        loop {
            self.exchange_events().await;
            node.instruments().timeline().has_more_to_share().await;
        }
    }

    /// Sends all shared events, so that a member that does not respond now gets them the next time.
    async fn exchange_events(&self) {
        let ids = self.0.node.identity();
        let timeline = self.0.node.instruments().timeline();
        let known = SharedEvents {
            cluster_id: ids.cluster_id,
            events: timeline.shared(),
        };
        let mut others = self.members();
        others.remove(&ids.member_id);
        let urls = others.values().filter_map(|(member, _)| member.address());
        let asked = urls.map(|url| {
            self.0
                .client
                .call::<Vec<Event>>(url, EVENTS, &known, RESPONSE_TIMEOUT)
        });
        for events in join_all(asked).await.into_iter().flatten() {
            timeline.add(events);
        }
    }

    /// Adds the events that another member shares, and returns those of this one.
    pub(super) fn add_events(&self, theirs: SharedEvents) -> Vec<Event> {
        // Another cluster may have reused the address.
        if theirs.cluster_id != self.0.node.identity().cluster_id {
            return Vec::new();
        }
        let timeline = self.0.node.instruments().timeline();
        timeline.add(theirs.events);
        timeline.shared()
    }
}

//! Tells a starting node whether the other members serve, so that it rejects clients only if
//! another member can serve them. The check also works before Raft runs, and only runs on demand.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::{
    bootstrap::Bootstrap,
    control::{ControlClient, LocalNode},
    log_survey::fetch_report,
    peer_calls::{AddressPolicy, distinct_urls},
};
use crate::runtime::blocking::block_in_place;

/// How long the other members have to respond.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long a result is reused, so that many waiting clients cause few calls.
const RESULT_TTL: Duration = Duration::from_millis(300);

/// Asks the other members whether one of them leads a quorum.
pub(crate) struct QuorumCheck {
    client: ControlClient,
    local: Arc<Mutex<LocalNode>>,
    bootstrap: Bootstrap,
    /// The last result and its time. The lock is held during a check, so that callers share it.
    cached: tokio::sync::Mutex<Option<(bool, Instant)>>,
}

impl QuorumCheck {
    pub(crate) fn new(
        client: ControlClient,
        local: Arc<Mutex<LocalNode>>,
        bootstrap: Bootstrap,
    ) -> QuorumCheck {
        QuorumCheck {
            client,
            local,
            bootstrap,
            cached: tokio::sync::Mutex::default(),
        }
    }

    /// Whether another member has just reported that it leads a quorum.
    pub(crate) async fn has_remote_leader(&self) -> bool {
        let mut cached = self.cached.lock().await;
        if let Some((has_leader, checked_at)) = *cached
            && checked_at.elapsed() < RESULT_TTL
        {
            return has_leader;
        }

        let has_leader = timeout(TIMEOUT, self.ask_if_any_member_leads())
            .await
            .unwrap_or(false);
        *cached = Some((has_leader, Instant::now()));
        has_leader
    }

    async fn ask_if_any_member_leads(&self) -> bool {
        let identity = block_in_place(|| self.local.lock().identity().clone());
        let Some(cluster_id) = identity.cluster_id else {
            return false;
        };

        let discovered = self.bootstrap.discovery_urls().await;
        let urls = distinct_urls(&identity.members, AddressPolicy::Current, discovered);

        let mut responses = FuturesUnordered::new();
        for url in &urls {
            responses.push(fetch_report(&self.client, cluster_id, url, TIMEOUT));
        }
        while let Some(response) = responses.next().await {
            // Only a leader reports `has_quorum`.
            if let Ok(Some(report)) = response
                && report.has_quorum
                && report.member_id != identity.node_id
            {
                return true;
            }
        }
        false
    }
}

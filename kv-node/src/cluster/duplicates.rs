//! Keeps a second process with a member's identity, such as a restored copy of its disk, from
//! displacing the member.
//!
//! A copy at another address looks exactly like a member that has moved. The only difference is
//! that the member still responds at its listed address, so that is checked in three places:
//!
//! - A starting node asks the address that its own disk lists.
//! - It then has the other members ask the address that they list, because its disk may be
//!   outdated, or its network incomplete. If its address is new, it neither campaigns nor leaves
//!   until one of them has done so. It cannot vote meanwhile, because candidates only call listed
//!   addresses.
//! - The leader asks before it changes a member's name or addresses, see [`super::membership`].
//!
//! The listed address of a member is the one in the membership. A node describes itself in its
//! response to the `hello` call, in which `instance` is a random number that differs for each
//! process.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{
    bootstrap::{Bootstrap, BootstrapError},
    control::{
        CallRegistry, ControlClient, ControlError, HelloResponse, LocalNode, RequestWithLogSummary,
        wrong_member_error,
    },
    log_survey::fetch_summary,
    peer_calls::{AddressPolicy, distinct_urls},
};
use crate::{
    consensus::raft::{forks::PeerLogs, term_history::TermHistory},
    format::types::Member,
    runtime::blocking::block_in_place,
};

/// The control call that asks which process responds at the listed address of a member.
const LISTED_PROCESS_CALL: &str = "listed-process";

#[derive(Serialize, Deserialize)]
struct ListedProcessRequest {
    cluster_id: Option<u64>,
    node_id: u64,
}

/// A process that has responded as a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct MemberProcess {
    pub url: String,
    pub hello: HelloResponse,
}

impl MemberProcess {
    /// The error for any other process with the same identity.
    pub(crate) fn into_duplicate_error(self) -> BootstrapError {
        BootstrapError::RunsElsewhere {
            url: self.url,
            name: self.hello.member().name.clone(),
        }
    }
}

/// Finds out which process runs as a member.
#[derive(Clone)]
pub(crate) struct DuplicateCheck {
    pub client: ControlClient,
    pub local: Arc<Mutex<LocalNode>>,
    pub history: TermHistory,
    pub election_timeout: Duration,
}

impl DuplicateCheck {
    pub(crate) fn local_hello(&self) -> HelloResponse {
        block_in_place(|| self.local.lock().hello())
    }

    /// The process that responds as this member at a URL.
    pub(crate) async fn find_process_at(&self, url: &str, id: u64) -> Option<MemberProcess> {
        let hello = self.client.hello(url).await.ok()?;
        self.identify_member(url, hello, id)
    }

    /// The process that has sent a response, if it runs as this member. Another node may have the
    /// address now, as when containers swap theirs.
    pub(crate) fn identify_member(
        &self,
        url: &str,
        hello: HelloResponse,
        id: u64,
    ) -> Option<MemberProcess> {
        let is_member =
            hello.node_id() == id && hello.cluster_id() == self.local_hello().cluster_id();
        is_member.then(|| MemberProcess {
            url: url.to_owned(),
            hello,
        })
    }

    /// The process that runs as a member at its listed address; `None` if none responds there. The
    /// wait is short, because an abandoned address often drops all packets.
    pub(crate) async fn find_listed_process(
        &self,
        id: u64,
        listed_member: &Member,
    ) -> Option<MemberProcess> {
        test_only_bug!("copy-displaces-member" => return None);
        let process = timeout(
            self.election_timeout / 2,
            self.find_process_at(listed_member.address()?, id),
        )
        .await
        .ok()??;

        let is_this_process = process.hello.instance == self.local_hello().instance;
        if !is_this_process && self.has_other_lineage(&process.url).await {
            return None;
        }
        Some(process)
    }

    /// Whether the node at `url` belongs to another cluster despite having the same IDs. A wiped
    /// machine from which a member has moved away derives those IDs again from its static member
    /// list. Only the lineage tells them apart. `false` if this node has no lineage yet, or the
    /// other one sends no summary of its log.
    pub(crate) async fn has_other_lineage(&self, url: &str) -> bool {
        let Some(lineage) = self.history.lineage() else {
            return false;
        };

        let cluster_id = self.local_hello().cluster_id().unwrap_or_default();
        let remote_summary =
            fetch_summary(&self.client, cluster_id, url, self.election_timeout).await;
        remote_summary.is_some_and(|remote_summary| remote_summary.lineage != Some(lineage))
    }

    /// Checks the address that this node's own disk lists for it.
    ///
    /// # Errors
    /// If another process runs there as this member.
    pub(crate) async fn check_stored_address(&self) -> Result<(), BootstrapError> {
        let local_hello = self.local_hello();
        let Some(listed_member) = local_hello.members.get(&local_hello.node_id()) else {
            return Ok(());
        };

        match self
            .find_listed_process(local_hello.node_id(), listed_member)
            .await
        {
            // The copy of a single node has no peers to mislead, and may be started to inspect its
            // data.
            Some(process)
                if process.hello.instance != local_hello.instance
                    && process.hello.members.len() > 1 =>
            {
                Err(process.into_duplicate_error())
            }
            _ => Ok(()),
        }
    }

    /// Whether this node advertises other peer URLs than its disk lists.
    pub(crate) fn has_new_address(&self) -> bool {
        test_only_bug!("copy-displaces-member" => return false);
        let local_hello = self.local_hello();
        let listed_member = local_hello.members.get(&local_hello.node_id());
        listed_member
            .is_some_and(|listed_member| !listed_member.shares_url(&local_hello.member().peer_urls))
    }

    /// Asks the other members until one has checked this member's listed address, or this node has
    /// caught up.
    ///
    /// # Errors
    /// If another process runs there as this member.
    pub(crate) async fn check_with_peers(
        &self,
        bootstrap: &Bootstrap,
        peer_logs: &PeerLogs,
    ) -> Result<(), BootstrapError> {
        if !peer_logs.may_be_duplicate() {
            // After an ordinary restart, the leader makes contact first.
            sleep(self.election_timeout).await;
        }

        // `is_starting` is true until this node has caught up with a leader.
        while peer_logs.is_starting() && !self.ask_peers_to_check_address(bootstrap).await? {
            sleep(self.election_timeout / 4).await;
        }

        // From now on, this node may campaign or leave.
        peer_logs.set_may_be_duplicate(false);
        Ok(())
    }

    /// Asks the other members which process runs at this member's listed address. Returns whether
    /// any of them has responded, or an error if one has found another process.
    async fn ask_peers_to_check_address(
        &self,
        bootstrap: &Bootstrap,
    ) -> Result<bool, BootstrapError> {
        let local_hello = self.local_hello();
        let request = ListedProcessRequest {
            cluster_id: local_hello.cluster_id(),
            node_id: local_hello.node_id(),
        };
        // The summary lets a member whose log has forked from this one refuse the request.
        let request = RequestWithLogSummary::new(&self.history, request);

        let discovered = bootstrap.discovery_urls().await;
        let policy = AddressPolicy::CurrentAndFormer;
        let urls = distinct_urls(&local_hello.members, policy, discovered);

        let calls = urls.iter().map(|url| {
            self.client.call::<Option<MemberProcess>>(
                url,
                LISTED_PROCESS_CALL,
                &request,
                self.election_timeout,
            )
        });
        let mut responses: FuturesUnordered<_> = calls.collect();
        while let Some(response) = responses.next().await {
            match response {
                Ok(Some(process)) if process.hello.instance != local_hello.instance => {
                    return Err(process.into_duplicate_error());
                }
                // A peer of an earlier release cannot check the address. That counts as a response
                // too, so that a member can move to a new address during an upgrade.
                Ok(_) | Err(ControlError::Unsupported { .. }) => return Ok(true),
                Err(error) => {
                    tracing::debug!(%error, "a peer has not checked this member's address")
                }
            }
        }
        Ok(false)
    }

    /// Adds the call with which other members ask this one.
    pub(crate) fn register_calls(&self, calls: CallRegistry) -> CallRegistry {
        calls.with_history_check(
            LISTED_PROCESS_CALL,
            &self.history,
            self,
            |check, request: ListedProcessRequest| async move {
                let local_hello = check.local_hello();
                // Only another member of the same cluster can check the address. A request about
                // this member comes from this process or from its duplicate.
                if request.cluster_id != local_hello.cluster_id()
                    || request.node_id == local_hello.node_id()
                {
                    return Err(wrong_member_error());
                }

                // Without client URLs, the entry comes from flags, and not from a member that has
                // run in this cluster.
                let listed_member = local_hello
                    .members
                    .get(&request.node_id)
                    .filter(|listed_member| !listed_member.client_urls.is_empty());
                Ok(match listed_member {
                    Some(listed_member) => {
                        check
                            .find_listed_process(request.node_id, listed_member)
                            .await
                    }
                    None => None,
                })
            },
        )
    }
}

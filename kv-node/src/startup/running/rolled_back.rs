//! Keeps a member that has an older copy of its disk out of Raft, see
//! [`crate::consensus::raft::promises`].
//!
//! Such a member could vote twice in a term, or help to elect a leader that lacks acknowledged
//! writes. So it never runs under its ID again: it joins as a new member if it uses discovery, and
//! exits if it has a static member list.
//!
//! A member's *promise* is the highest term and log index that it has acknowledged. Its peers
//! remember it, so a disk that ends before the promise has been rolled back.

use futures::future::join_all;
use kv_proto::peer::ReadIndexRequest;
use kv_store::Store;
use kv_wal::Wal;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{Running, error::RunError};
use crate::{
    cluster::{
        control::{CallRegistry, ControlClient, RequestWithLogSummary},
        membership::JoinRejection,
        peer_calls::{AddressPolicy, ask_all},
    },
    consensus::{
        peer::network::Network,
        raft::{heartbeats::HeartbeatResponder, promises::Promise},
    },
    data_dir::storage::StorageError,
    format::{
        self,
        entry::position,
        types::{Member, RaftPoint, Vote},
    },
    node::{Node, env::Env},
    runtime::blocking::block_in_place,
};

/// The name of the control call.
const CALL_NAME: &str = "promised";
/// How long the other members have to show that they have a quorum, in election timeouts. They may
/// need an election first.
const QUORUM_WAIT_ELECTION_TIMEOUTS: u32 = 10;

/// Requests a member's promise: the highest term and log index that it has acknowledged.
#[derive(Serialize, Deserialize)]
struct PromiseRequest {
    cluster_id: u64,
    node_id: u64,
}

/// Adds the call with which starting members ask for their promises.
pub(super) fn register_handler(
    calls: CallRegistry,
    cluster_id: u64,
    network: &Network,
) -> CallRegistry {
    // Refuses callers whose log, as summarized in `RequestWithLogSummary`, belongs to another
    // history.
    calls.with_history_check(
        CALL_NAME,
        network.history(),
        network.promises(),
        move |promises, request: PromiseRequest| async move {
            let is_same_cluster = request.cluster_id == cluster_id;
            Ok(is_same_cluster.then(|| promises.latest_promise(request.node_id)))
        },
    )
}

/// The highest term and log index on this node's disk. A store that came from a snapshot can be
/// ahead of the log.
fn persisted_promise(wal: &Wal, store: &Store) -> Result<Promise, StorageError> {
    let vote: Option<Vote> = wal.vote().map(|vote| format::decode(&vote)).transpose()?;
    let applied = RaftPoint::from_store(store)?
        .last_applied
        .as_ref()
        .map(position);
    let positions = [wal.last(), wal.purged(), applied].into_iter().flatten();
    let vote_term = vote.map_or(0, |vote| vote.leader_id.term);
    Ok(Promise {
        term: positions
            .clone()
            .map(|end| end.term)
            .fold(vote_term, u64::max),
        index: positions.map(|end| end.index).max(),
    })
}

impl Running {
    /// Checks before Raft starts that the disk holds what this member has promised its peers. Those
    /// that do not respond soon are ignored: a start must not depend on them.
    pub(super) async fn check_promises(
        &self,
        client: &ControlClient,
        wal: &Wal,
        store: &Store,
    ) -> Result<(), RunError> {
        test_only_bug!("older-disk-goes-on" => return Ok(()));
        let identity = self.local_node.lock().identity().clone();
        if identity.rolled_back {
            return Err(RunError::RolledBack(identity.node_id));
        }

        self.advance_vote_past_applied_term(wal, store).await?;
        // Earlier releases stored the IDs without a checksum. The identity files are rewritten only
        // here, because the log and the store have now confirmed that the IDs are correct.
        self.local_node.lock().repair_identity_files();

        let request = PromiseRequest {
            cluster_id: identity.cluster_id.unwrap_or_default(),
            node_id: identity.node_id,
        };
        let request = &RequestWithLogSummary::new(&self.term_history, request);
        let (_, election_timeout) = self.settings.raft_timing();
        let call_timeout = election_timeout / 2;
        let members = self.other_members();
        let promises = ask_all(&members, AddressPolicy::Expected, |peer| async move {
            let call = client.call::<Option<Promise>>(&peer.url, CALL_NAME, request, call_timeout);
            let response = timeout(call_timeout, call).await;
            match response {
                Ok(Ok(Some(promise))) => Some((promise, peer.name)),
                _ => None,
            }
        })
        .await;

        let persisted = persisted_promise(wal, store)?;
        let (promised, peer) = match promises.into_iter().max() {
            Some((promised, peer)) if promised > persisted => (promised, peer),
            _ => return Ok(()),
        };

        tracing::error!(
            "the data directory ends at {persisted}, but {peer:?} has seen this member at {promised}"
        );
        block_in_place(|| {
            self.local_node
                .lock()
                .update(|identity| identity.rolled_back = true)
        })?;
        Err(RunError::RolledBack(identity.node_id))
    }

    /// Makes the node fail when a heartbeat shows that it has lost entries. The check at the start
    /// misses that if the leader was unreachable or runs an earlier release, or if the machine was
    /// restored together with its memory.
    pub(super) fn fail_if_rolled_back(
        &self,
        node: &Node,
        heartbeats: HeartbeatResponder,
    ) -> impl Future<Output = ()> + use<> {
        let local = self.local_node.clone();
        let rejection_tx = node.inner.rejection.clone();
        let reason = RunError::RolledBack(node.identity().member_id).to_string();

        async move {
            heartbeats.wait_for_rollback().await;
            if let Err(error) =
                block_in_place(|| local.lock().update(|identity| identity.rolled_back = true))
            {
                tracing::warn!(%error, "cannot record that the data directory is an older copy");
            }
            rejection_tx.send_replace(Some(JoinRejection::Denied(reason)));
        }
    }

    /// Gives up this member's ID and data, so that the next start joins as a new member. Returns
    /// `false`, and changes nothing, if the node has a static member list (replacing it is then up
    /// to the operator, as in etcd), or if its data may still be needed, as when the others have no
    /// quorum.
    pub(super) async fn give_up_membership(&self, env: &Env) -> Result<bool, RunError> {
        // The directory may hold writes that the cluster lacks.
        if self.local_node.lock().identity().may_be_last_copy {
            return Ok(false);
        }

        let uses_discovery = self.settings.bootstrap.uses_discovery();
        let (_, election_timeout) = self.settings.raft_timing();
        let quorum_timeout = election_timeout * QUORUM_WAIT_ELECTION_TIMEOUTS;
        if !uses_discovery
            || self.other_members().is_empty()
            || timeout(quorum_timeout, self.wait_for_peer_quorum(env))
                .await
                .is_err()
        {
            return Ok(false);
        }
        let Some(leader_has_all_commits) = self.leader_has_all_commits(env).await else {
            // The logs have forked, so this member may have the only copy of some writes.
            return Ok(false);
        };

        let mut local = self.local_node.lock();
        // The next start empties the directory, so the store is moved aside unless it is an older
        // copy whose writes the leader has. If only the log is damaged, the store is current, and
        // is kept because the new member has no data yet.
        let can_discard_store = leader_has_all_commits && local.identity().rolled_back;
        let store_dir = self.settings.data_dir.join("store");
        if !can_discard_store && store_dir.exists() {
            let new_path =
                block_in_place(|| Store::set_aside(&store_dir)).map_err(StorageError::SetAside)?;
            tracing::warn!(kept_at = %new_path.display(), "the old store is kept until you delete it");
        }

        block_in_place(|| {
            // A member that has left its cluster rejoins with an empty directory at its next start.
            local.update(|identity| {
                identity.removed = true;
                identity.left = true;
            })
        })?;
        Ok(true)
    }

    /// Waits until a leader has confirmed a read. Raft is not running on this node, so the other
    /// members must have a quorum without it.
    async fn wait_for_peer_quorum(&self, env: &Env) {
        let identity = self.local_node.lock().identity().clone();
        let cluster_id = identity.cluster_id.unwrap_or_default();
        let network = &Network::new(
            cluster_id,
            identity.node_id,
            env.dial.clone(),
            self.tls.dial.clone(),
        );
        let (heartbeat_interval, election_timeout) = self.settings.raft_timing();

        loop {
            let responses = join_all(self.other_members().into_iter().map(
                |(id, peer)| async move {
                    let mut client = network.connect(id, &peer).ok()?;
                    let call = client.read_index(ReadIndexRequest {});
                    timeout(election_timeout, call).await.ok()?.ok()
                },
            ))
            .await;
            if responses.iter().any(Option::is_some) {
                return;
            }

            sleep(heartbeat_interval).await;
        }
    }

    fn other_members(&self) -> Vec<(u64, Member)> {
        let identity = self.local_node.lock().identity().clone();
        let members = identity.members.into_iter();
        members.filter(|(id, _)| *id != identity.node_id).collect()
    }
}

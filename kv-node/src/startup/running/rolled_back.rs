//! Keeps a member that has an older copy of its disk out of Raft, see
//! [`crate::consensus::raft::promises`].
//!
//! Such a member could vote twice in a term, or help to elect a leader that lacks acknowledged
//! writes. So it never runs under its ID again: it joins as a new member if it found its cluster by
//! itself, and otherwise exits.

use futures::future::join_all;
use kv_proto::peer::ReadIndexRequest;
use kv_store::Store;
use kv_wal::Wal;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use super::{Running, error::RunError};
use crate::{
    cluster::{
        bootstrap::Bootstrap,
        control::{Calls, ControlClient, WithLog},
        membership::Refused,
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
const CALL: &str = "promised";
/// How long the other members have to show that they have a quorum, in election timeouts. They may
/// need an election first.
const QUORUM_WITHIN_ELECTIONS: u32 = 10;

/// Asks a node what a member has promised it.
#[derive(Serialize, Deserialize)]
struct Question {
    cluster_id: u64,
    node_id: u64,
}

/// Adds the call with which starting members ask for their promises.
pub(super) fn add_to(calls: Calls, cluster_id: u64, network: &Network) -> Calls {
    calls.within_history(
        CALL,
        network.history(),
        network.promises(),
        move |promises, asked: Question| async move {
            let is_ours = asked.cluster_id == cluster_id;
            Ok(is_ours.then(|| promises.latest_for(asked.node_id)))
        },
    )
}

/// How far this node has got according to its disk. A store that came from a snapshot can be ahead
/// of the log.
fn kept(wal: &Wal, store: &Store) -> Result<Promise, StorageError> {
    let vote: Option<Vote> = wal.vote().map(|vote| format::decode(&vote)).transpose()?;
    let applied = RaftPoint::of(store)?.last_applied.as_ref().map(position);
    let ends = [wal.last(), wal.purged(), applied].into_iter().flatten();
    let voted = vote.map_or(0, |vote| vote.leader_id.term);
    Ok(Promise {
        term: ends.clone().map(|end| end.term).fold(voted, u64::max),
        index: ends.map(|end| end.index).max(),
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
        planted!("older-disk-goes-on" => return Ok(()));
        let identity = self.local.lock().identity().clone();
        if identity.rolled_back {
            return Err(RunError::RolledBack(identity.node_id));
        }
        self.catch_up_vote(wal, store).await?;
        // Only now have the log and the store confirmed the IDs, which an earlier release has
        // stored without a checksum.
        self.local.lock().heal();
        let question = Question {
            cluster_id: identity.cluster_id.unwrap_or_default(),
            node_id: identity.node_id,
        };
        let question = &WithLog::of(&self.history, question);
        let limit = self.settings.timing().1 / 2;
        let ask = |(_, peer): (u64, Member)| async move {
            let asked = client.call::<Option<Promise>>(peer.address()?, CALL, question, limit);
            Some((timeout(limit, asked).await.ok()?.ok()??, peer.name))
        };
        let answers = join_all(self.others().into_iter().map(ask)).await;
        let kept = kept(wal, store)?;
        let Some((promised, peer)) = answers
            .into_iter()
            .flatten()
            .max()
            .filter(|(promised, _)| *promised > kept)
        else {
            return Ok(());
        };
        tracing::error!(
            "the data directory ends at {kept}, but {peer:?} has seen this member at {promised}"
        );
        block_in_place(|| {
            self.local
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
        let local = self.local.clone();
        let refused = node.inner.refused.clone();
        let why = RunError::RolledBack(node.identity().member_id).to_string();
        async move {
            heartbeats.wait_for_rollback().await;
            if let Err(error) =
                block_in_place(|| local.lock().update(|identity| identity.rolled_back = true))
            {
                tracing::warn!(%error, "cannot record that the data directory is an older copy");
            }
            refused.send_replace(Some(Refused::Never(why)));
        }
    }

    /// Gives up this member's ID and data if autopilot can replace it, so that the next start joins
    /// as a new member. With a static list, that is up to the operator, as in etcd. Without a
    /// quorum of the others, even old data may be needed.
    pub(super) async fn give_up_membership(&self, env: &Env) -> Result<bool, RunError> {
        if self.local.lock().identity().may_be_last_copy {
            return Ok(false);
        }
        let joins = !matches!(self.settings.bootstrap, Bootstrap::Static { .. });
        let within = self.settings.timing().1 * QUORUM_WITHIN_ELECTIONS;
        if !joins
            || self.others().is_empty()
            || timeout(within, self.others_have_quorum(env)).await.is_err()
        {
            return Ok(false);
        }
        let Some(is_superseded) = self.is_superseded(env).await else {
            return Ok(false);
        };
        let mut local = self.local.lock();
        // Unlike an older copy, the store beside a damaged log is current, and the new member has
        // yet to get its own.
        let is_dispensable = is_superseded && local.identity().rolled_back;
        let store = self.settings.data_dir.join("store");
        if !is_dispensable && store.exists() {
            let aside =
                block_in_place(|| Store::set_aside(&store)).map_err(StorageError::SetAside)?;
            tracing::warn!(kept_at = %aside.display(), "the old store is kept until you delete it");
        }
        block_in_place(|| {
            local.update(|identity| (identity.removed, identity.left) = (true, true))
        })?;
        Ok(true)
    }

    /// Resolves when a leader has confirmed a read. Raft does not run here, so this member was not
    /// part of its quorum.
    async fn others_have_quorum(&self, env: &Env) {
        let identity = self.local.lock().identity().clone();
        let cluster_id = identity.cluster_id.unwrap_or_default();
        let network = &Network::new(
            cluster_id,
            identity.node_id,
            env.dial.clone(),
            self.tls.dial.clone(),
        );
        let (heartbeat, election) = self.settings.timing();
        let confirms = |(id, peer): (u64, Member)| async move {
            let mut client = network.connect(id, &peer).ok()?;
            timeout(election, client.read_index(ReadIndexRequest {}))
                .await
                .ok()?
                .ok()
        };
        while join_all(self.others().into_iter().map(confirms))
            .await
            .iter()
            .all(Option::is_none)
        {
            sleep(heartbeat).await;
        }
    }

    fn others(&self) -> Vec<(u64, Member)> {
        let identity = self.local.lock().identity().clone();
        let members = identity.members.into_iter();
        members.filter(|(id, _)| *id != identity.node_id).collect()
    }
}

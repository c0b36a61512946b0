//! Replaces the log entries that a member with an earlier release cannot read.
//!
//! Once the cluster's version has fallen, no further such entries are appended. The leader sends a
//! snapshot to each follower that is held at one of them (see `consensus::peer::release_gate`).
//! Every member then purges them, because it may be rolled back next, and would pass them on as the
//! leader.

use std::{io, time::Duration};

use kv_wal::Wal;
use openraft::{
    async_runtime::watch::WatchReceiver,
    errors::ReplicationClosed,
    network::{NetSnapshot, RPCOption},
};

use crate::{
    consensus::{
        peer::{connection::Connection, network::Network},
        raft::{log_protocols::LogProtocols, roles::RoleWatcher},
    },
    format::{
        entry::{position, required_protocol},
        protocol::PROTOCOL,
    },
    node::Node,
    runtime::blocking::spawn_blocking,
};

/// Pause between two rounds while a member has an earlier version. After a snapshot, it lets
/// replication resume before the log is purged, which would cause a second snapshot.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of the entries that are read from the log at a time, in bytes.
const READ_BYTES_MAX: usize = 1 << 20;

/// Runs until Raft stops.
pub(crate) async fn run(node: Node, network: Network) {
    let held = network.held_followers();
    let mut roles = RoleWatcher::new(&node.inner.raft);
    loop {
        roles.borrow_and_update();
        let version = node.inner.releases.cluster_version();
        let has_earlier_release = version < PROTOCOL || !held.list().is_empty();
        if has_earlier_release {
            examine_log(&node.inner.wal, &network).await;
            replace_unreadable_entries(&node, &network, version).await;
        }

        tokio::select! {
            biased;
            changed = roles.changed() => if changed.is_err() {
                return;
            },
            () = held.wait_for_addition() => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if has_earlier_release => {}
        }
    }
}

/// Finds out which versions the entries from before the node's start need.
async fn examine_log(wal: &Wal, network: &Network) {
    let unknown_upto = network.log_extent().borrow().protocols.unknown_upto;
    let purged = wal.purged().map_or(0, |purged| purged.index);
    if unknown_upto <= purged {
        return;
    }

    let found = match read_protocols(wal, purged + 1, unknown_upto).await {
        Ok(found) => found,
        // The entries stay unknown, so a follower that needs them gets a snapshot.
        Err(error) => return tracing::debug!(%error, "cannot examine the log"),
    };
    network.log_extent().send_modify(|extent| {
        // A truncation or a snapshot may have changed the range meanwhile.
        if extent.protocols.unknown_upto == unknown_upto {
            extent.protocols.merge(&found);
            extent.protocols.unknown_upto = purged;
        }
    });
}

async fn read_protocols(wal: &Wal, first: u64, last: u64) -> io::Result<LogProtocols> {
    let mut protocols = LogProtocols::default();
    let mut next = first;
    while next <= last {
        let wal = wal.clone();
        let read = spawn_blocking(move || wal.read(next..last + 1, READ_BYTES_MAX));
        let entries = read.await.map_err(io::Error::other)??;
        if entries.first().map(|entry| entry.position.index) != Some(next) {
            return Err(io::Error::other(format!("entry {next} has been removed")));
        }

        next += entries.len() as u64;
        for entry in &entries {
            protocols.record(entry.position.index, required_protocol(entry));
        }
    }
    Ok(protocols)
}

async fn replace_unreadable_entries(node: &Node, network: &Network, version: u32) {
    let applied_index = node.inner.read_index.applied_index();
    let protocols = network.log_extent().borrow().protocols;

    let held_followers = network.held_followers().list();
    for follower in &held_followers {
        // The snapshot must contain the last entry that the follower cannot read. Raft may also be
        // sending it one, if it is behind the start of the log.
        let needed_index = protocols.last_unreadable(follower.protocol);
        if version <= follower.protocol
            && (follower.applied_index + 1..=applied_index).contains(&needed_index)
            && !network.snapshot_transfers().is_sending()
        {
            send_snapshot(node, network, follower.id).await;
        }
    }

    let last_newer = protocols.last_newer_than(version);
    let purged = node.inner.wal.purged().map_or(0, |purged| purged.index);
    if held_followers.is_empty() && (purged + 1..=applied_index).contains(&last_newer) {
        network.log_extent().send_modify(|extent| {
            extent.unreadable_upto = extent.unreadable_upto.max(Some(last_newer));
        });
    }
}

/// Sends a snapshot, if this node leads. Raft does not do so for a follower whose log is complete.
async fn send_snapshot(node: &Node, network: &Network, follower: u64) {
    let raft = &node.inner.raft;
    let metrics = raft.server_metrics().borrow_watched().clone();
    let member = metrics.membership_config.membership().get_node(&follower);
    let Some(member) = member.filter(|_| metrics.state.is_leader()) else {
        return;
    };
    let Ok(Some(snapshot)) = raft.get_snapshot().await else {
        return;
    };
    // A snapshot must not contain entries of a later term than its sender's.
    let term = metrics.vote.leader_id.term;
    let last_log_id = snapshot.meta.last_log_id;
    if last_log_id.is_some_and(|last| position(&last).term > term) {
        return;
    }

    let name = &member.name;
    tracing::info!(
        name,
        "sending a snapshot to a member whose release cannot read the log"
    );
    let mut connection = Connection::new(network.clone(), follower, member);
    let never_cancelled = std::future::pending::<ReplicationClosed>();
    // The transfer has its own timeouts.
    let option = RPCOption::new(Duration::MAX);
    let sent = connection.full_snapshot(metrics.vote, snapshot, never_cancelled, option);
    if let Err(error) = sent.await {
        tracing::warn!(name, %error, "cannot send the snapshot yet");
    }
    tokio::time::sleep(CHECK_INTERVAL).await;
}

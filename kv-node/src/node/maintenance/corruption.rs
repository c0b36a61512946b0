//! Detects members whose data differs from that of the others.
//!
//! Members compare a hash of all data up to a revision: each node once after it has started, and the leader at regular
//! intervals. A member that differs from the majority gets the alarm CORRUPT, and the cluster rejects all changes until
//! an administrator disarms it. Hashes are comparable only if the same history is kept, so a compaction during a
//! comparison makes it start over.

use std::{sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use kv_store::{ReadError, Store};
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use crate::{
    cluster::{
        control::{Calls, ControlClient},
        status::MemberInfo,
    },
    consensus::raft::leader::Leader,
    node::{Ids, Node},
    runtime::blocking::spawn_blocking,
};

/// The call with which peers request a hash.
const CALL: &str = "hash";
/// Timeout for a hash. It can take long, because every record is read.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts at one comparison. An attempt fails if a compaction interferes or other members are behind.
const TRIES: usize = 5;
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Number of members asked at the same time. Each reads its whole store.
const ASKED_AT_A_TIME: usize = 2;

/// When the data of members is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CorruptionChecks {
    /// Whether each node compares itself with the others once it has started and caught up.
    pub at_start: bool,
    /// Interval at which the leader compares all members; `None` for never.
    pub interval: Option<Duration>,
}

impl CorruptionChecks {
    /// No comparisons.
    pub const OFF: CorruptionChecks = CorruptionChecks {
        at_start: false,
        interval: None,
    };
}

/// Asks a member for its hash.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct HashRequest {
    /// The cluster to which the member must belong.
    cluster_id: u64,
    /// The revision up to which to hash.
    revision: i64,
}

/// A hash, and the compacted revision that it depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Hash {
    hash: u32,
    compacted: i64,
}

/// The response of a member; `None` if it cannot compute the hash now.
type HashAnswer = Option<Hash>;

/// Computes hashes for peers, one at a time.
struct Hashes {
    cluster_id: u64,
    store: Store,
    one: Semaphore,
}

/// Lets peers ask for hashes.
pub(crate) fn add_to(calls: Calls, cluster_id: u64, store: Store) -> Calls {
    let hashes = Hashes {
        cluster_id,
        store,
        one: Semaphore::new(1),
    };
    calls.with(CALL, &Arc::new(hashes), hash_for_peer)
}

async fn hash_for_peer(hashes: Arc<Hashes>, request: HashRequest) -> Result<HashAnswer, Status> {
    if request.cluster_id != hashes.cluster_id {
        return Ok(None);
    }
    let Ok(_one) = hashes.one.try_acquire() else {
        return Ok(None);
    };
    Ok(hash(&hashes.store, request.revision).await)
}

/// `None` if the revision is compacted or not applied yet, or if the store cannot be read, which is logged.
async fn hash(store: &Store, revision: i64) -> Option<Hash> {
    let store = store.clone();
    let hashed = spawn_blocking(move || store.hash_kv(revision)).await;
    match hashed {
        Ok(Ok(hashed)) => Some(Hash {
            hash: hashed.hash,
            compacted: hashed.compacted,
        }),
        Ok(Err(ReadError::Refused(_) | ReadError::Overtaken { .. })) | Err(_) => None,
        Ok(Err(error)) => {
            tracing::error!(%error, "cannot read the whole store");
            None
        }
    }
}

/// Makes the configured comparisons until it is dropped.
pub(crate) async fn run(node: Node, client: ControlClient, checks: CorruptionChecks) {
    if checks.at_start {
        caught_up(&node).await;
        check(&node, &client).await;
    }
    let Some(interval) = checks.interval else { return };
    loop {
        tokio::time::sleep(interval).await;
        if node.inner.leadership.current() == Leader::Here {
            check(&node, &client).await;
        }
    }
}

async fn caught_up(node: &Node) {
    while node
        .read_barrier(Instant::now() + node.limits().request_timeout)
        .await
        .is_err()
    {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Compares this node with the members that answer, and raises the alarm for those that differ.
async fn check(node: &Node, client: &ControlClient) {
    for attempt in 1..=TRIES {
        let Ids {
            cluster_id,
            member_id: own,
        } = node.identity();
        let mut others = node.members();
        others.retain(|member| member.id != own);
        for member in &mut others {
            member
                .peer_urls
                .extend(node.membership().former_peer_urls(member.id));
        }
        let members = 1 + others.len();
        let revision = node.store().revision();
        let Some(hash) = hash(node.store(), revision).await else {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        };
        let hashes = ask_all(client, others, HashRequest { cluster_id, revision }).await;
        let comparable = hashes
            .iter()
            .filter(|(_, other)| other.compacted == hash.compacted);
        let mut hashes: Vec<(u64, u32)> = comparable.map(|(id, other)| (*id, other.hash)).collect();
        if hashes.is_empty() && members > 1 {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        hashes.insert(0, (own, hash.hash));
        let differing = differing(&hashes);
        // A member that did not answer may show which of them are right. It only answers one request at a time, and
        // after a power failure, all members compare themselves at once.
        if !differing.is_empty() && majority(&hashes).is_none() && hashes.len() < members && attempt < TRIES {
            tokio::time::sleep(RETRY_PAUSE).await;
            continue;
        }
        if differing.is_empty() {
            tracing::debug!(revision, members = hashes.len(), "the members have the same data");
        }
        for member_id in differing {
            raise(node, member_id, revision, &hashes).await;
        }
        return;
    }
    tracing::debug!("could not compare this member with any other member");
}

/// Asks the members for their hashes. Those that do not respond are left out.
async fn ask_all(client: &ControlClient, members: Vec<MemberInfo>, request: HashRequest) -> Vec<(u64, Hash)> {
    let mut left = members.into_iter();
    let mut asked: FuturesUnordered<_> = (&mut left)
        .take(ASKED_AT_A_TIME)
        .map(|member| ask(client, member, request))
        .collect();
    let mut answers = Vec::new();
    while let Some(answer) = asked.next().await {
        answers.extend(answer);
        asked.extend(left.next().map(|member| ask(client, member, request)));
    }
    answers
}

async fn ask(client: &ControlClient, member: MemberInfo, request: HashRequest) -> Option<(u64, Hash)> {
    for url in &member.peer_urls {
        match client.call::<HashAnswer>(url, CALL, &request, HASH_TIMEOUT).await {
            Ok(hash) => return Some((member.id, hash?)),
            Err(error) => tracing::debug!(%error, "a member did not return its hash"),
        }
    }
    None
}

/// The hash of most of the members compared.
fn majority(hashes: &[(u64, u32)]) -> Option<u32> {
    let held = |hash: u32| hashes.iter().filter(|(_, other)| *other == hash).count();
    let mut all = hashes.iter().map(|(_, hash)| *hash);
    all.find(|hash| held(*hash) * 2 > hashes.len())
}

/// The members that differ from the majority of those compared, or from the first one if there is no majority.
fn differing(hashes: &[(u64, u32)]) -> Vec<u64> {
    let Some(right) = majority(hashes).or(hashes.first().map(|(_, hash)| *hash)) else {
        return Vec::new();
    };
    let wrong = hashes.iter().filter(|(_, hash)| *hash != right);
    wrong.map(|(id, _)| *id).collect()
}

async fn raise(node: &Node, member_id: u64, revision: i64, hashes: &[(u64, u32)]) {
    let found: Vec<String> = hashes
        .iter()
        .map(|(id, hash)| format!("{id:x}: {hash:08x}"))
        .collect();
    let advice = match majority(hashes) {
        Some(_) => "Remove the member, empty its data directory, and add it again",
        None => {
            "There is no majority, so another member may be the damaged one: find out before you remove any"
        }
    };
    tracing::error!(
        member = format!("{member_id:x}"),
        revision,
        hashes = found.join(", "),
        "CORRUPT: this member's keys differ from the others'; the cluster rejects all changes until the alarm is disarmed. {advice}"
    );
    let kind = AlarmKind::Corrupt;
    let is_raised = |alarm: &Alarm| alarm.member_id == member_id && alarm.kind == kind;
    if node.alarms().iter().any(is_raised) {
        return;
    }
    let alarm = Alarm {
        member_id,
        kind,
        // Only an administrator can disarm it.
        by_itself: false,
    };
    let change = Command::Alarm(AlarmChange { alarm, raise: true });
    let deadline = Instant::now() + node.limits().request_timeout;
    if let Err(error) = node.propose(change, deadline).await {
        tracing::error!(%error, "cannot raise the alarm CORRUPT yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_majority_is_right() {
        for (hashes, expected) in [
            (&[(1, 7)][..], &[][..]),
            (&[(1, 7), (2, 7)], &[]),
            (&[(1, 7), (2, 8), (3, 7)], &[2]),
            (&[(1, 8), (2, 7), (3, 7)], &[1]),
            (&[(1, 8), (2, 9), (3, 7), (4, 7), (5, 7)], &[1, 2]),
            // There is no majority, so those that differ from the first one are reported.
            (&[(1, 8), (2, 7)], &[2]),
            (&[(1, 8), (2, 9), (3, 7)], &[2, 3]),
            (&[], &[]),
        ] {
            assert_eq!(differing(hashes), expected, "{hashes:?}");
        }
    }
}

//! Detects members whose data differs from that of the others.
//!
//! Members compare a hash of all data up to a revision: each node once after it has started, and
//! the leader at regular intervals. A member that differs from the majority gets the alarm CORRUPT,
//! and the cluster rejects all changes until an administrator disarms it. Hashes are comparable
//! only if the same history is kept, so a compaction during a comparison makes it start over.
//!
//! Comparisons run in the background, and never delay a start. A large store is compared in slices
//! of revisions, with pauses: a hash of all of it would take minutes, delay the removal of
//! compacted records, and often be overtaken by a compaction.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::StreamExt;
use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use kv_store::{HashKv, ReadError, Store};
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use crate::{
    cluster::{
        control::{CallRegistry, ControlClient, ControlError, RequestWithLogSummary},
        status::MemberInfo,
    },
    consensus::raft::{leader::Leader, term_history::TermHistory},
    node::Node,
    runtime::blocking::spawn_blocking,
};

/// The call with which peers request the hash of the whole store.
const HASH_RPC: &str = "hash";
/// The call for the hash of a slice. It has its own name, because earlier releases would ignore
/// where the slice begins.
const HASH_SLICE_RPC: &str = "hash-slice";
/// Bytes of records in a slice.
const SLICE_BYTES: u64 = 16 << 20;
const UNLIMITED_BYTES: u64 = u64::MAX;
/// The pause after a slice is this many times as long as hashing it took, so a node reads for a
/// twentieth of the time.
const PAUSE_TO_WORK_RATIO: u32 = 19;
/// Timeout for a hash request. Hashing a whole store can take long.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts at one comparison. An attempt fails if a compaction interferes or other members are
/// behind.
const COMPARISON_ATTEMPTS: usize = 5;
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Number of members asked at the same time.
const CONCURRENT_REQUESTS: usize = 2;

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
    /// The first revision of a slice. `None` asks for the hash of the whole store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    from: Option<i64>,
}

/// A hash, and the compacted revision that it depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StoreHash {
    hash: u32,
    compacted: i64,
}

impl From<HashKv> for StoreHash {
    fn from(hash_kv: HashKv) -> StoreHash {
        StoreHash {
            hash: hash_kv.hash,
            compacted: hash_kv.compacted,
        }
    }
}

/// The response of a member; `None` if it cannot compute the hash now.
type HashResponse = Option<StoreHash>;

/// Computes hashes for peers, one at a time.
struct HashService {
    cluster_id: u64,
    store: Store,
    semaphore: Semaphore,
}

/// Lets peers ask for hashes. A caller whose log conflicts with `history` is refused: it would find
/// a mismatch and raise the alarm, which would stop the writes of the healthy majority.
pub(crate) fn register_rpcs(
    calls: CallRegistry,
    cluster_id: u64,
    store: Store,
    history: &TermHistory,
) -> CallRegistry {
    let service = Arc::new(HashService {
        cluster_id,
        store,
        semaphore: Semaphore::new(1),
    });
    calls
        .with_history_check(HASH_RPC, history, &service, hash_for_peer)
        .with_history_check(HASH_SLICE_RPC, history, &service, hash_for_peer)
}

async fn hash_for_peer(
    service: Arc<HashService>,
    request: HashRequest,
) -> Result<HashResponse, Status> {
    if request.cluster_id != service.cluster_id {
        return Ok(None);
    }

    let HashRequest { revision, from, .. } = request;
    let permit = match from {
        // Slices are quick, so they wait for their turn. A hash of the whole store is refused while
        // another hash is being computed.
        Some(_) => service.semaphore.acquire().await.ok(),
        None => service.semaphore.try_acquire().ok(),
    };
    let Some(_permit) = permit else {
        return Ok(None);
    };

    let hashed = compute_hash(&service.store, move |store| match from {
        Some(from) => store.hash_slice(from..=revision, UNLIMITED_BYTES),
        None => store.hash_kv(revision),
    });
    Ok(hashed.await.map(StoreHash::from))
}

/// `None` if the revision is compacted or not applied yet, or if the store cannot be read, which is
/// logged.
async fn compute_hash(
    store: &Store,
    work: impl FnOnce(&Store) -> Result<HashKv, ReadError> + Send + 'static,
) -> Option<HashKv> {
    let store = store.clone();
    match spawn_blocking(move || work(&store)).await {
        Ok(Ok(hashed)) => Some(hashed),
        // `Overtaken` means that compactions have interrupted the read.
        Ok(Err(ReadError::Refused(_) | ReadError::Overtaken { .. })) | Err(_) => None,
        Ok(Err(error)) => {
            tracing::error!(%error, "cannot read the whole store");
            None
        }
    }
}

/// Runs the comparisons that `checks` enables.
pub(crate) async fn run(node: Node, client: ControlClient, checks: CorruptionChecks) {
    if checks.at_start {
        wait_until_caught_up(&node).await;
        compare_members(&node, &client).await;
    }

    let Some(interval) = checks.interval else {
        return;
    };
    loop {
        tokio::time::sleep(interval).await;
        if node.inner.leadership.current() == Leader::Local {
            compare_members(&node, &client).await;
        }
    }
}

async fn wait_until_caught_up(node: &Node) {
    while node
        .read_barrier(Instant::now() + node.limits().request_timeout)
        .await
        .is_err()
    {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Compares this node with the members that answer, and raises the alarm for those that differ.
async fn compare_members(node: &Node, client: &ControlClient) {
    let mut comparison = Comparison {
        node,
        client,
        slice_bytes: SLICE_BYTES,
        next_revision: 0,
        last_revision: node.store().revision(),
        unresponsive: BTreeSet::new(),
    };

    while !comparison.responsive_peers().is_empty() {
        let Some(slice) = comparison.hash_next_slice().await else {
            return tracing::debug!("could not compare this member with any other member");
        };
        let SliceHashes {
            revision, hashes, ..
        } = &slice;
        assert!(hashes.len() > 1, "a comparison includes another member");
        let (first_member_id, _) = hashes[0];
        assert_eq!(
            first_member_id,
            node.identity().member_id,
            "this node's hash comes first"
        );

        let mismatched = mismatched_members(hashes);
        for member_id in &mismatched {
            raise_corrupt_alarm(node, *member_id, *revision, hashes).await;
        }
        if !mismatched.is_empty() {
            return;
        }

        if *revision >= comparison.last_revision {
            return tracing::debug!(
                revision,
                members = hashes.len(),
                "the members have the same data"
            );
        }

        comparison.next_revision = revision + 1;
        comparison.unresponsive.extend(slice.unresponsive);
        tokio::time::sleep(slice.hash_duration * PAUSE_TO_WORK_RATIO).await;
    }
}

/// One pass through the store.
struct Comparison<'a> {
    node: &'a Node,
    client: &'a ControlClient,
    slice_bytes: u64,
    /// The revisions that remain to be compared are `next_revision..=last_revision`.
    next_revision: i64,
    last_revision: i64,
    /// Members that have not responded. They are skipped, so that later slices do not wait for
    /// them.
    unresponsive: BTreeSet<u64>,
}

/// The comparable hashes of a slice.
struct SliceHashes {
    /// The last revision of the slice.
    revision: i64,
    /// Member IDs and their hashes, beginning with this node.
    hashes: Vec<(u64, u32)>,
    /// The members that did not respond.
    unresponsive: Vec<u64>,
    /// How long this node needed for its hash.
    hash_duration: Duration,
}

impl Comparison<'_> {
    /// The other members that have not failed to respond in this comparison. Their former peer URLs
    /// are added, because a node may still run there after a `member update`.
    fn responsive_peers(&self) -> Vec<MemberInfo> {
        let mut peers = self.node.members();
        peers.retain(|member| {
            member.id != self.node.identity().member_id && !self.unresponsive.contains(&member.id)
        });
        for member in &mut peers {
            member
                .peer_urls
                .extend(self.node.membership().former_peer_urls(member.id));
        }
        peers
    }

    /// Hashes the next slice on all members. Returns `None` if no other member has supplied a
    /// comparable hash.
    async fn hash_next_slice(&mut self) -> Option<SliceHashes> {
        for attempt in 1..=COMPARISON_ATTEMPTS {
            if let Some(slice) = self.try_hash_slice().await {
                let hashes = &slice.hashes;
                // `hashes` includes this node.
                let peer_hash_count = hashes.len() - 1;
                let have_all_answered = peer_hash_count >= self.responsive_peers().len();
                // Without a majority, retry, because a member that had no hash may break the tie.
                // It may only have been busy: members compute one hash at a time, and after a power
                // failure all of them start a comparison at once.
                let is_decided = majority_hash(hashes).is_some() || have_all_answered;
                if peer_hash_count > 0 && (is_decided || attempt == COMPARISON_ATTEMPTS) {
                    return Some(slice);
                }
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        None
    }

    /// One attempt at the next slice. `None` if this node cannot hash it now, or if the comparison
    /// has to start over.
    async fn try_hash_slice(&mut self) -> Option<SliceHashes> {
        let ids = self.node.identity();
        let store = self.node.store();
        let is_first_slice = self.next_revision == 0;
        if is_first_slice {
            // Use the current revision, because a hash of the whole store is refused at a compacted
            // one.
            self.last_revision = store.revision();
        }

        let revisions = self.next_revision..=self.last_revision;
        let bytes = self.slice_bytes;
        let started_at = Instant::now();
        let local = compute_hash(store, move |store| store.hash_slice(revisions, bytes)).await?;
        let mut slice = SliceHashes {
            revision: local.revision,
            hashes: vec![(ids.member_id, local.hash)],
            unresponsive: Vec::new(),
            hash_duration: started_at.elapsed(),
        };

        let is_whole_store = is_first_slice && local.revision == self.last_revision;
        let request = HashRequest {
            cluster_id: ids.cluster_id,
            revision: local.revision,
            from: (!is_whole_store).then_some(self.next_revision),
        };
        // Attach a summary of this node's log, so that a peer whose log conflicts with it (a forked
        // history) can refuse the request.
        let request = RequestWithLogSummary::new(self.node.inner.peer_logs.history(), request);

        for (id, response) in request_hashes(self.client, self.responsive_peers(), &request).await {
            match response {
                HashOutcome::Response(Some(remote)) if remote.compacted == local.compacted => {
                    slice.hashes.push((id, remote.hash))
                }
                // The member has no hash now, or one that depends on another compaction.
                HashOutcome::Response(_) => {}
                HashOutcome::SlicesUnsupported => {
                    // Start over, with the whole store as one slice.
                    self.next_revision = 0;
                    self.slice_bytes = UNLIMITED_BYTES;
                    return None;
                }
                HashOutcome::NoResponse => slice.unresponsive.push(id),
            }
        }
        Some(slice)
    }
}

/// The outcome of a hash request.
enum HashOutcome {
    Response(HashResponse),
    /// The member runs an earlier release, which can only hash its whole store.
    SlicesUnsupported,
    NoResponse,
}

/// Asks the members for their hashes.
async fn request_hashes(
    client: &ControlClient,
    members: Vec<MemberInfo>,
    request: &RequestWithLogSummary<HashRequest>,
) -> Vec<(u64, HashOutcome)> {
    let requests: Vec<_> = members
        .into_iter()
        .map(|member| request_hash(client, member, request))
        .collect();
    futures::stream::iter(requests)
        .buffer_unordered(CONCURRENT_REQUESTS)
        .collect()
        .await
}

async fn request_hash(
    client: &ControlClient,
    member: MemberInfo,
    request: &RequestWithLogSummary<HashRequest>,
) -> (u64, HashOutcome) {
    let rpc_name = if request.request.from.is_some() {
        HASH_SLICE_RPC
    } else {
        HASH_RPC
    };

    for url in &member.peer_urls {
        match client.call(url, rpc_name, request, HASH_TIMEOUT).await {
            Ok(response) => return (member.id, HashOutcome::Response(response)),
            Err(ControlError::Unsupported {
                name: HASH_SLICE_RPC,
                ..
            }) => {
                return (member.id, HashOutcome::SlicesUnsupported);
            }
            Err(error) => tracing::debug!(%error, "a member did not return its hash"),
        }
    }
    (member.id, HashOutcome::NoResponse)
}

/// The hash that more than half of the members have. `hashes` are pairs of member ID and hash.
fn majority_hash(hashes: &[(u64, u32)]) -> Option<u32> {
    hashes.iter().map(|(_, hash)| *hash).find(|hash| {
        let count = hashes.iter().filter(|(_, other)| other == hash).count();
        count * 2 > hashes.len()
    })
}

/// The members that differ from the majority of those compared, or from the first one if there is
/// no majority.
fn mismatched_members(hashes: &[(u64, u32)]) -> Vec<u64> {
    let Some(expected) = majority_hash(hashes).or(hashes.first().map(|(_, hash)| *hash)) else {
        return Vec::new();
    };
    let mismatched = hashes.iter().filter(|(_, hash)| *hash != expected);
    mismatched.map(|(id, _)| *id).collect()
}

async fn raise_corrupt_alarm(node: &Node, member_id: u64, revision: i64, hashes: &[(u64, u32)]) {
    let member_hashes: Vec<String> = hashes
        .iter()
        .map(|(id, hash)| format!("{id:x}: {hash:08x}"))
        .collect();
    let advice = match majority_hash(hashes) {
        Some(_) => "Remove that member, move its data directory aside, and add it again",
        None => {
            "There is no majority, so another member may be the damaged one: find out before you remove any"
        }
    };
    tracing::error!(
        member = format!("{member_id:x}"),
        revision,
        hashes = member_hashes.join(", "),
        "CORRUPT: the keys of the member {member_id:x} differ from the others'; the cluster rejects all changes until the alarm is disarmed. {advice}"
    );

    let kind = AlarmKind::Corrupt;
    if node
        .alarms()
        .iter()
        .any(|alarm| alarm.member_id == member_id && alarm.kind == kind)
    {
        return;
    }

    let alarm = Alarm {
        member_id,
        kind,
        // Not marked as automatic, so that only an administrator can disarm it.
        by_itself: false,
    };
    let change = Command::Alarm(AlarmChange { alarm, raise: true });
    let deadline = Instant::now() + node.limits().request_timeout;
    if let Err(error) = node.propose(change, deadline).await {
        tracing::error!(%error, "cannot raise the CORRUPT alarm yet");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_differ_from_the_majority_are_reported() {
        // Pairs of member ID and hash, and the IDs that must be reported.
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
            assert_eq!(mismatched_members(hashes), expected, "{hashes:?}");
        }
    }
}

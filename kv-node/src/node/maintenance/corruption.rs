//! Detects members whose data differs from that of the others.
//!
//! Members compare a hash of all data up to a revision: each node once after it has started, and
//! the leader at regular intervals. A member that differs from the majority gets the alarm CORRUPT,
//! and the cluster rejects all changes until an administrator disarms it. Hashes are comparable
//! only if the same history is kept, so a compaction during a comparison makes it start over.
//!
//! Comparisons run in the background, and never delay a start. A large store is compared in slices
//! of revisions, with pauses: a hash of all of it would take minutes, hold up sweeps, and often be
//! overtaken by a compaction.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures::StreamExt;
use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use kv_store::{HashKv, ReadError, Store};
use serde::{Deserialize, Serialize};
use tokio::{sync::Semaphore, time::Instant};
use tonic::Status;

use crate::{
    cluster::{
        control::{Calls, ControlClient, ControlError, WithLog},
        status::MemberInfo,
    },
    consensus::raft::{leader::Leader, term_history::TermHistory},
    node::Node,
    runtime::blocking::spawn_blocking,
};

/// The call with which peers request the hash of the whole store.
const CALL: &str = "hash";
/// The call for the hash of a slice. It has its own name, because earlier releases would ignore
/// where the slice begins.
const SLICE_CALL: &str = "hash-slice";
/// Bytes of records in a slice.
const SLICE_BYTES: u64 = 16 << 20;
/// The pause after a slice is this many times as long as hashing it took, so a node reads for a
/// twentieth of the time.
const PAUSE_FACTOR: u32 = 19;
/// Timeout for a hash request. Hashing a whole store can take long.
const HASH_TIMEOUT: Duration = Duration::from_secs(120);
/// Attempts at one comparison. An attempt fails if a compaction interferes or other members are
/// behind.
const TRIES: usize = 5;
/// Pause between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Number of members asked at the same time.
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
    /// The first revision of a slice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    from: Option<i64>,
}

/// A hash, and the compacted revision that it depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Hash {
    hash: u32,
    compacted: i64,
}

impl From<HashKv> for Hash {
    fn from(
        HashKv {
            hash, compacted, ..
        }: HashKv,
    ) -> Hash {
        Hash { hash, compacted }
    }
}

/// The response of a member; `None` if it cannot compute the hash now.
type HashAnswer = Option<Hash>;

/// Computes hashes for peers, one at a time.
struct Hashes {
    cluster_id: u64,
    store: Store,
    one: Semaphore,
}

/// Lets peers ask for hashes. A member whose history has forked gets none, because the alarm would
/// stop the majority.
pub(crate) fn add_to(calls: Calls, cluster_id: u64, store: Store, history: &TermHistory) -> Calls {
    let hashes = Arc::new(Hashes {
        cluster_id,
        store,
        one: Semaphore::new(1),
    });
    calls
        .within_history(CALL, history, &hashes, hash_for_peer)
        .within_history(SLICE_CALL, history, &hashes, hash_for_peer)
}

async fn hash_for_peer(hashes: Arc<Hashes>, request: HashRequest) -> Result<HashAnswer, Status> {
    if request.cluster_id != hashes.cluster_id {
        return Ok(None);
    }
    let HashRequest { revision, from, .. } = request;
    let one = match from {
        // Slices are quick, so it is worth waiting.
        Some(_) => hashes.one.acquire().await.ok(),
        None => hashes.one.try_acquire().ok(),
    };
    let Some(_one) = one else { return Ok(None) };
    let hashed = hash(&hashes.store, move |store| match from {
        Some(from) => store.hash_slice(from..=revision, u64::MAX),
        None => store.hash_kv(revision),
    });
    Ok(hashed.await.map(Hash::from))
}

/// `None` if the revision is compacted or not applied yet, or if the store cannot be read, which is
/// logged.
async fn hash(
    store: &Store,
    work: impl FnOnce(&Store) -> Result<HashKv, ReadError> + Send + 'static,
) -> Option<HashKv> {
    let store = store.clone();
    match spawn_blocking(move || work(&store)).await {
        Ok(Ok(hashed)) => Some(hashed),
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
    let Some(interval) = checks.interval else {
        return;
    };
    loop {
        tokio::time::sleep(interval).await;
        if node.inner.leadership.current() == Leader::Local {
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
    let mut comparison = Comparison {
        node,
        client,
        slice_bytes: SLICE_BYTES,
        from: 0,
        last: node.store().revision(),
        silent: BTreeSet::new(),
    };
    while !comparison.others().is_empty() {
        let Some(compared) = comparison.next_slice().await else {
            return tracing::debug!("could not compare this member with any other member");
        };
        let Compared {
            revision, hashes, ..
        } = &compared;
        assert!(hashes.len() > 1, "a comparison includes another member");
        assert_eq!(
            hashes[0].0,
            node.identity().member_id,
            "this node's hash comes first"
        );
        let differing = differing(hashes);
        for member_id in &differing {
            raise(node, *member_id, *revision, hashes).await;
        }
        if !differing.is_empty() {
            return;
        }
        if *revision >= comparison.last {
            return tracing::debug!(
                revision,
                members = hashes.len(),
                "the members have the same data"
            );
        }
        comparison.from = revision + 1;
        comparison.silent.extend(compared.silent);
        tokio::time::sleep(compared.took * PAUSE_FACTOR).await;
    }
}

/// One pass through the store.
struct Comparison<'a> {
    node: &'a Node,
    client: &'a ControlClient,
    slice_bytes: u64,
    /// The revisions that remain to be compared are `from..=last`.
    from: i64,
    last: i64,
    /// Members that have not responded. Each further slice would wait for them again.
    silent: BTreeSet<u64>,
}

/// The comparable hashes of a slice.
struct Compared {
    /// The last revision of the slice.
    revision: i64,
    /// Member IDs and their hashes, beginning with this node.
    hashes: Vec<(u64, u32)>,
    /// The members that did not respond.
    silent: Vec<u64>,
    /// How long this node needed for its hash.
    took: Duration,
}

impl Comparison<'_> {
    fn others(&self) -> Vec<MemberInfo> {
        let mut others = self.node.members();
        others.retain(|member| {
            member.id != self.node.identity().member_id && !self.silent.contains(&member.id)
        });
        for member in &mut others {
            member
                .peer_urls
                .extend(self.node.membership().former_peer_urls(member.id));
        }
        others
    }

    /// Hashes the next slice on all members. Returns `None` if no other member has supplied a
    /// comparable hash.
    async fn next_slice(&mut self) -> Option<Compared> {
        for attempt in 1..=TRIES {
            if let Some(compared) = self.attempt().await {
                let hashes = &compared.hashes;
                // Without a majority, retry: a member that did not answer may break the tie.
                // Members compute one hash at a time, and after a power failure all of them start a
                // comparison at once.
                let is_decided = majority(hashes).is_some() || hashes.len() > self.others().len();
                if hashes.len() > 1 && (is_decided || attempt == TRIES) {
                    return Some(compared);
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        None
    }

    async fn attempt(&mut self) -> Option<Compared> {
        let ids = self.node.identity();
        let store = self.node.store();
        if self.from == 0 {
            // The hash of a whole store is refused once its revision is compacted.
            self.last = store.revision();
        }
        let revisions = self.from..=self.last;
        let bytes = self.slice_bytes;
        let began = Instant::now();
        let own = hash(store, move |store| store.hash_slice(revisions, bytes)).await?;
        let mut compared = Compared {
            revision: own.revision,
            hashes: vec![(ids.member_id, own.hash)],
            silent: Vec::new(),
            took: began.elapsed(),
        };
        let is_whole = self.from == 0 && own.revision == self.last;
        let request = HashRequest {
            cluster_id: ids.cluster_id,
            revision: own.revision,
            from: (!is_whole).then_some(self.from),
        };
        let request = WithLog::of(self.node.inner.peer_logs.history(), request);
        for (id, answer) in ask_all(self.client, self.others(), &request).await {
            match answer {
                Asked::Answered(Some(other)) if other.compacted == own.compacted => {
                    compared.hashes.push((id, other.hash))
                }
                Asked::Answered(_) => {}
                Asked::KnowsNoSlices => {
                    self.from = 0;
                    self.slice_bytes = u64::MAX;
                    return None;
                }
                Asked::Silent => compared.silent.push(id),
            }
        }
        Some(compared)
    }
}

/// The outcome of a hash request.
enum Asked {
    Answered(HashAnswer),
    /// The member runs an earlier release, which can only hash its whole store.
    KnowsNoSlices,
    Silent,
}

/// Asks the members for their hashes.
async fn ask_all(
    client: &ControlClient,
    members: Vec<MemberInfo>,
    request: &WithLog<HashRequest>,
) -> Vec<(u64, Asked)> {
    let asked: Vec<_> = members
        .into_iter()
        .map(|member| ask(client, member, request))
        .collect();
    futures::stream::iter(asked)
        .buffer_unordered(ASKED_AT_A_TIME)
        .collect()
        .await
}

async fn ask(
    client: &ControlClient,
    member: MemberInfo,
    request: &WithLog<HashRequest>,
) -> (u64, Asked) {
    let call = if request.request.from.is_some() {
        SLICE_CALL
    } else {
        CALL
    };
    for url in &member.peer_urls {
        match client.call(url, call, request, HASH_TIMEOUT).await {
            Ok(answer) => return (member.id, Asked::Answered(answer)),
            Err(ControlError::Unsupported {
                name: SLICE_CALL, ..
            }) => {
                return (member.id, Asked::KnowsNoSlices);
            }
            Err(error) => tracing::debug!(%error, "a member did not return its hash"),
        }
    }
    (member.id, Asked::Silent)
}

/// The hash of most of the members compared.
fn majority(hashes: &[(u64, u32)]) -> Option<u32> {
    let held = |hash: u32| hashes.iter().filter(|(_, other)| *other == hash).count();
    let mut all = hashes.iter().map(|(_, hash)| *hash);
    all.find(|hash| held(*hash) * 2 > hashes.len())
}

/// The members that differ from the majority of those compared, or from the first one if there is
/// no majority.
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
        Some(_) => "Remove that member, move its data directory aside, and add it again",
        None => {
            "There is no majority, so another member may be the damaged one: find out before you remove any"
        }
    };
    tracing::error!(
        member = format!("{member_id:x}"),
        revision,
        hashes = found.join(", "),
        "CORRUPT: the keys of the member {member_id:x} differ from the others'; the cluster rejects all changes until the alarm is disarmed. {advice}"
    );
    let kind = AlarmKind::Corrupt;
    let is_raised = |alarm: &Alarm| alarm.member_id == member_id && alarm.kind == kind;
    if node.alarms().iter().any(is_raised) {
        return;
    }
    let alarm = Alarm {
        member_id,
        kind,
        // Only an administrator can disarm this alarm.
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

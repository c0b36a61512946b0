//! Invariants of the nodes' internal state, which must hold at all times.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kv_core::Authorship;
use kv_node::Node;
use kv_store::{ReadError, StoreFault};
use parking_lot::Mutex;
use tokio::{sync::Mutex as AsyncMutex, time::sleep};

use crate::{host::Machine, quotas::recount, verdict::Verdict};

/// Interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Comparing the complete state of a node takes longer the more revisions it retains. To keep the
/// cost constant, one check is skipped between two comparisons for every this many revisions.
const REVISIONS_PER_SKIPPED_CHECK: i64 = 250;
/// Maximum number of log bytes that are compared in one check.
const CHECK_BYTES_MAX: usize = 1 << 20;

/// Checks all nodes. Clones share what they have seen.
#[derive(Clone)]
pub(crate) struct Invariants {
    cluster: Arc<AsyncMutex<Vec<Machine>>>,
    /// Collects the violations of the run.
    verdict: Arc<Verdict>,
    observations: Arc<Mutex<Observations>>,
}

#[derive(Default)]
struct Observations {
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// Term and checksum of each entry that a node has applied.
    entries: BTreeMap<u64, (u64, u32)>,
    /// The last compared entry of each node.
    last_compared: BTreeMap<u64, u64>,
    /// Checksum of the state at each applied index.
    states: BTreeMap<u64, u32>,
    check_count: i64,
}

impl Invariants {
    /// Creates the checks for a cluster.
    pub(crate) fn new(cluster: Arc<AsyncMutex<Vec<Machine>>>, verdict: Arc<Verdict>) -> Invariants {
        Invariants {
            cluster,
            verdict,
            observations: Arc::default(),
        }
    }

    /// Checks all nodes at regular intervals.
    pub(crate) async fn check_periodically(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let is_final_check = false;
            self.check(is_final_check).await;
        }
    }

    /// Checks all nodes once. The complete state is only compared if that is due, or in the final
    /// check.
    pub(crate) async fn check(&self, is_final_check: bool) {
        let nodes: Vec<Node> = self
            .cluster
            .lock()
            .await
            .iter()
            .filter_map(Machine::node)
            .collect();

        self.observations.lock().check_count += 1;
        for node in nodes {
            let result = self.observations.lock().check(&node, is_final_check);
            if let Err(violation) = result {
                self.verdict.add_violation(violation);
            }
        }
    }
}

impl Observations {
    fn check(&mut self, node: &Node, is_final_check: bool) -> Result<(), String> {
        self.check_single_leader(node)?;
        self.check_entries_match(node)?;
        if is_final_check || self.is_state_check_due(node) {
            self.check_states_match(node, is_final_check)?;
        }
        Ok(())
    }

    fn is_state_check_due(&self, node: &Node) -> bool {
        let retained_revisions = node
            .store()
            .with_state(|state| state.revision() - state.compacted());
        let checks_per_comparison = 1 + retained_revisions / REVISIONS_PER_SKIPPED_CHECK;
        self.check_count % checks_per_comparison == 0
    }

    /// Each term has at most one leader.
    fn check_single_leader(&mut self, node: &Node) -> Result<(), String> {
        // `led` returns the latest term in which this node has known a leader, and that leader.
        let Some((term, leader)) = node.led() else {
            return Ok(());
        };

        let expected = *self.leaders.entry(term).or_insert(leader);
        if expected == leader {
            Ok(())
        } else {
            Err(format!(
                "term {term} is led by {expected:x} and by {leader:x}"
            ))
        }
    }

    /// All nodes apply the same entry at an index, and it never changes.
    fn check_entries_match(&mut self, node: &Node) -> Result<(), String> {
        let id = node.identity().member_id;
        let applied = node.store().applied().map_or(0, |applied| applied.index);
        let from = self.last_compared.get(&id).map_or(0, |last| last + 1);
        let entries = node.wal().read(from..applied + 1, CHECK_BYTES_MAX);

        for entry in entries.map_err(|error| format!("cannot read the log of {id:x}: {error}"))? {
            let index = entry.position.index;
            let actual = (entry.position.term, crc32c::crc32c(&entry.payload));
            let expected = *self.entries.entry(index).or_insert(actual);
            if expected != actual {
                return Err(format!(
                    "entry {index} is {expected:?} and, on {id:x}, {actual:?}"
                ));
            }
            self.last_compared.insert(id, index);
        }
        Ok(())
    }

    /// All nodes have the same state at the same applied index.
    fn check_states_match(&mut self, node: &Node, is_final_check: bool) -> Result<(), String> {
        let id = node.identity().member_id;
        let Some(applied) = node.store().applied() else {
            return Ok(());
        };

        let current_revision = 0;
        let hashed = match node.store().hash_kv(current_revision) {
            // The node now knows of the damage, and has until the final check to repair it.
            Err(ReadError::StoreFault(StoreFault::Damaged(_))) if !is_final_check => return Ok(()),
            hashed => hashed.map_err(|error| format!("cannot hash the data of {id:x}: {error}"))?,
        };
        let metadata = node.store().with_state(|state| {
            state.metadata().fold(0, |crc, entry| {
                let crc = crc32c::crc32c_append(crc, &entry.key().to_bytes());
                crc32c::crc32c_append(crc, &entry.to_bytes())
            })
        });
        let authors =
            authors_checksum(node).map_err(|reason| format!("the authors of {id:x}: {reason}"))?;
        // Fails if the usage of a quota differs from a recount.
        let quotas = recount::verified_checksum(node.store())
            .map_err(|reason| format!("the quotas of {id:x}: {reason}"))?;
        // The log ID and the membership that are stored with the applied index.
        let raft = crc32c::crc32c(&applied.raft);
        // Each part has its own rotation, so that equal parts do not cancel each other out.
        let actual = hashed.hash
            ^ raft.rotate_left(3)
            ^ quotas.rotate_left(5)
            ^ metadata.rotate_left(7)
            ^ authors.rotate_left(11)
            ^ (hashed.revision as u32).rotate_left(13);

        let expected = *self.states.entry(applied.index).or_insert(actual);
        if expected == actual {
            Ok(())
        } else {
            Err(format!(
                "the states at entry {} differ: {expected:08x} and, on {id:x}, {actual:08x}",
                applied.index
            ))
        }
    }
}

/// A checksum of the authors of all revisions that are not compacted. Each of them must have one.
/// An author records who made a revision. Revision 1 is the empty store, which has no author.
fn authors_checksum(node: &Node) -> Result<u32, String> {
    let revisions = node.store().compacted().max(2)..=node.store().revision();
    let authors = node.store().authors(revisions.clone(), usize::MAX);
    let authors = authors.map_err(|fault| fault.to_string())?;

    if !authors.iter().map(|author| author.revision).eq(revisions) {
        return Err("some are missing".to_owned());
    }
    Ok(crc32c::crc32c(&Authorship::encode(&authors)))
}

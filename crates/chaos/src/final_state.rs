//! Checks the cluster at the end of a run: the members must be the same as before, and all nodes
//! must have the same data.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kv_proto::etcdserverpb::{Member, RangeRequest};
use quorate_checkers::Check;

use crate::cluster::Cluster;
use crate::harness_check::check_from_result;

/// Timeout for all nodes to reach the same revision without new writes.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// In a request, revision 0 stands for the latest revision.
const LATEST_REVISION: i64 = 0;

/// The members of the cluster.
pub(crate) async fn list_members(cluster: &Cluster) -> anyhow::Result<Vec<Member>> {
    cluster.members().await.context("cannot list the members")
}

/// The names of the members, with learners marked.
fn member_names(members: &[Member]) -> Vec<String> {
    let mut names = Vec::new();
    for member in members {
        let suffix = if member.is_learner { " (learner)" } else { "" };
        names.push(format!("{}{suffix}", member.name));
    }
    names.sort();
    names
}

/// Whether a cluster is as large as before, and tolerates at least as many failures.
///
/// This weaker check applies to a cluster that the run has not started itself. There, member names
/// and roles can change legitimately: a restarted container can take over another one's data
/// directory, and the leader promotes a spare learner when a node joins or leaves.
fn keeps_size_and_fault_tolerance(before: &[Member], now: &[Member]) -> bool {
    let tolerated_failures = |members: &[Member]| {
        let voters = members.iter().filter(|member| !member.is_learner).count();
        voters.saturating_sub(1) / 2
    };
    now.len() == before.len() && tolerated_failures(now) >= tolerated_failures(before)
}

/// Checks that the members are the same as `before` the run, and that all nodes have the same data.
pub(crate) async fn check(cluster: &Cluster, before: &[Member]) -> [Check; 2] {
    let members = check_members_unchanged(cluster, before).await;
    let hashes = check_hashes_match(cluster).await;

    [
        check_from_result(
            "the members are the same as before",
            before.len(),
            "members",
            members,
        ),
        check_from_result(
            "all nodes have the same data (HashKV)",
            cluster.nodes().len(),
            "nodes",
            hashes,
        ),
    ]
}

async fn check_members_unchanged(cluster: &Cluster, before: &[Member]) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let now = list_members(cluster).await;
        match now {
            Ok(now) if member_names(&now) == member_names(before) => return Ok(()),
            // A cluster is temporary if this run has started it.
            Ok(now) if !cluster.is_temporary() && keeps_size_and_fault_tolerance(before, &now) => {
                return Ok(());
            }
            Ok(now) => ensure!(
                started.elapsed() < CONVERGENCE_TIMEOUT,
                "they were {:?} before the run and are {:?} now",
                member_names(before),
                member_names(&now)
            ),
            Err(error) => ensure!(started.elapsed() < CONVERGENCE_TIMEOUT, "{error:#}"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Waits until all nodes are at the same revision, and compares their hashes.
async fn check_hashes_match(cluster: &Cluster) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        match fetch_hashes(cluster, LATEST_REVISION).await {
            Ok(hashes) if are_all_equal(&hashes, |node| node.revision) => {
                if are_all_equal(&hashes, |node| node.hash) {
                    return Ok(());
                }

                let difference = match describe_first_difference(cluster, hashes[0].revision).await
                {
                    Ok(difference) => difference,
                    Err(error) => format!("the first difference could not be found: {error:#}"),
                };
                bail!(
                    "the hashes at the same revision differ: {}; {difference}",
                    describe_hashes(&hashes)
                )
            }
            Ok(hashes) if started.elapsed() > CONVERGENCE_TIMEOUT => {
                bail!(
                    "the nodes did not reach the same revision: {}",
                    describe_hashes(&hashes)
                )
            }
            Err(error) if started.elapsed() > CONVERGENCE_TIMEOUT => return Err(error),
            Ok(_) | Err(_) => tokio::time::sleep(RETRY_INTERVAL).await,
        }
    }
}

/// The hash of a node's data up to a revision.
struct NodeHash {
    name: String,
    revision: i64,
    hash: u32,
}

fn are_all_equal<T: PartialEq>(hashes: &[NodeHash], field: impl Fn(&NodeHash) -> T) -> bool {
    hashes
        .windows(2)
        .all(|pair| field(&pair[0]) == field(&pair[1]))
}

/// The hashes of all nodes up to a revision.
async fn fetch_hashes(cluster: &Cluster, revision: i64) -> anyhow::Result<Vec<NodeHash>> {
    let mut hashes = Vec::new();
    for node in cluster.nodes() {
        let response = node.hash_kv(revision).await?;
        hashes.push(NodeHash {
            name: node.name.clone(),
            // The revision in the response header can be newer than the hashed one, because leases
            // still expire.
            revision: response.hash_revision,
            hash: response.hash,
        });
    }
    Ok(hashes)
}

/// Finds the first revision at which the nodes differ by binary search, and describes the keys that
/// each node has written in it. The nodes must differ at `differing_revision`.
async fn describe_first_difference(
    cluster: &Cluster,
    differing_revision: i64,
) -> anyhow::Result<String> {
    let mut last_equal = 0;
    let mut first_different = differing_revision;
    while first_different - last_equal > 1 {
        let middle = last_equal + (first_different - last_equal) / 2;
        // A compacted revision returns an error. It counts as equal, so that the search continues
        // among the revisions that can still be read.
        match fetch_hashes(cluster, middle).await {
            Ok(hashes) if !are_all_equal(&hashes, |node| node.hash) => first_different = middle,
            Ok(_) | Err(_) => last_equal = middle,
        }
    }

    let mut description = format!("the first difference is at revision {first_different}");
    for node in cluster.nodes() {
        // All keys (from `\0` to `\0`) that were modified in that revision.
        let range = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision: first_different,
            min_mod_revision: first_different,
            serializable: true,
            ..RangeRequest::default()
        };
        let kvs = node.client.range(range).await?.kvs;
        description += &format!("; {} has {kvs:?}", node.name);
    }
    Ok(description)
}

fn describe_hashes(hashes: &[NodeHash]) -> String {
    let descriptions = hashes.iter().map(|node| {
        format!(
            "{} {:08x} at revision {}",
            node.name, node.hash, node.revision
        )
    });
    descriptions.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn promoted_learner_is_accepted_but_lost_voter_is_not() {
        let cluster = |voters: usize, learners: usize| -> Vec<Member> {
            (0..voters + learners)
                .map(|index| Member {
                    is_learner: index >= voters,
                    ..Member::default()
                })
                .collect()
        };

        assert!(keeps_size_and_fault_tolerance(
            &cluster(3, 1),
            &cluster(4, 0)
        ));
        assert!(keeps_size_and_fault_tolerance(
            &cluster(4, 0),
            &cluster(3, 1)
        ));
        assert!(!keeps_size_and_fault_tolerance(
            &cluster(3, 0),
            &cluster(2, 1)
        ));
        assert!(!keeps_size_and_fault_tolerance(
            &cluster(3, 0),
            &cluster(3, 1)
        ));
        assert!(!keeps_size_and_fault_tolerance(
            &cluster(3, 1),
            &cluster(3, 0)
        ));
    }
}

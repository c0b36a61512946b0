//! Checks the cluster at the end of a run: the members must be the same as before, and all nodes
//! must have the same data.

use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use kv_proto::etcdserverpb::{Member, RangeRequest};
use quorate_checkers::Check;

use crate::cluster::Cluster;
use crate::finding::finding;

/// Timeout for all nodes to reach the same revision without new writes.
const AGREE_WITHIN: Duration = Duration::from_secs(30);
/// Pause between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// The members of the cluster.
pub(crate) async fn members(cluster: &Cluster) -> anyhow::Result<Vec<Member>> {
    cluster.members().await.context("cannot list the members")
}

/// The names of the members, with learners marked.
fn names(members: &[Member]) -> Vec<String> {
    let name = |member: &Member| {
        let mark = if member.is_learner { " (learner)" } else { "" };
        format!("{}{mark}", member.name)
    };
    let mut names: Vec<String> = members.iter().map(name).collect();
    names.sort();
    names
}

/// Whether the user's cluster is as large as before, and survives as many failures. Nothing more is
/// promised there: containers can swap their data, and autopilot promotes a spare learner when
/// another node comes or goes.
fn is_as_strong(before: &[Member], now: &[Member]) -> bool {
    let tolerance = |members: &[Member]| {
        let voters = members.iter().filter(|member| !member.is_learner).count();
        voters.saturating_sub(1) / 2
    };
    now.len() == before.len() && tolerance(now) >= tolerance(before)
}

/// Checks the members and the hashes.
pub(crate) async fn check(cluster: &Cluster, before: &[Member]) -> [Check; 2] {
    let members = members_are(cluster, before).await;
    let hashes = hashes_agree(cluster).await;
    [
        finding(
            "the members are the same as before",
            before.len(),
            "members",
            members,
        ),
        finding(
            "all nodes have the same data (HashKV)",
            cluster.nodes().len(),
            "nodes",
            hashes,
        ),
    ]
}

async fn members_are(cluster: &Cluster, before: &[Member]) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        let now = members(cluster).await;
        match now {
            Ok(now) if names(&now) == names(before) => return Ok(()),
            Ok(now) if !cluster.is_own() && is_as_strong(before, &now) => return Ok(()),
            Ok(now) => ensure!(
                started.elapsed() < AGREE_WITHIN,
                "they were {:?} before the run and are {:?} now",
                names(before),
                names(&now)
            ),
            Err(error) => ensure!(started.elapsed() < AGREE_WITHIN, "{error:#}"),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Waits until all nodes are at the same revision, and compares their hashes.
async fn hashes_agree(cluster: &Cluster) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        match hashes(cluster, 0).await {
            Ok(hashes) if agree(&hashes, |hash| hash.1) => {
                if agree(&hashes, |hash| hash.2) {
                    return Ok(());
                }
                let place = match first_difference(cluster, hashes[0].1).await {
                    Ok(place) => place,
                    Err(error) => format!("the first difference could not be found: {error:#}"),
                };
                bail!(
                    "the hashes at the same revision differ: {}; {place}",
                    words(&hashes)
                )
            }
            Ok(hashes) if started.elapsed() > AGREE_WITHIN => {
                bail!(
                    "the nodes did not reach the same revision: {}",
                    words(&hashes)
                )
            }
            Err(error) if started.elapsed() > AGREE_WITHIN => return Err(error),
            Ok(_) | Err(_) => tokio::time::sleep(PAUSE).await,
        }
    }
}

/// The name, revision and hash of a node.
type Hash = (String, i64, u32);

fn agree<T: PartialEq>(hashes: &[Hash], of: impl Fn(&Hash) -> T) -> bool {
    hashes.windows(2).all(|pair| of(&pair[0]) == of(&pair[1]))
}

/// The hashes of all nodes up to a revision, or of all data if `revision` is 0. The revision in the
/// result is the hashed one. The one in the response header can be newer, because leases still
/// expire.
async fn hashes(cluster: &Cluster, revision: i64) -> anyhow::Result<Vec<Hash>> {
    let mut hashes = Vec::new();
    for node in cluster.nodes() {
        let answer = node.hash_kv(revision).await?;
        hashes.push((node.name.clone(), answer.hash_revision, answer.hash));
    }
    Ok(hashes)
}

/// Finds the first revision at which the nodes differ, and describes the keys that each node has
/// there. They must differ at `last`.
async fn first_difference(cluster: &Cluster, last: i64) -> anyhow::Result<String> {
    let mut equal = 0;
    let mut differs = last;
    while differs - equal > 1 {
        let middle = equal + (differs - equal) / 2;
        // Compacted revisions return an error, and the nodes may agree up to there.
        match hashes(cluster, middle).await {
            Ok(hashes) if !agree(&hashes, |hash| hash.2) => differs = middle,
            Ok(_) | Err(_) => equal = middle,
        }
    }
    let mut there = format!("the first difference is at revision {differs}");
    for node in cluster.nodes() {
        let range = RangeRequest {
            key: vec![0].into(),
            range_end: vec![0].into(),
            revision: differs,
            min_mod_revision: differs,
            serializable: true,
            ..RangeRequest::default()
        };
        let found = node.client.range(range).await?.kvs;
        there += &format!("; {} has {found:?}", node.name);
    }
    Ok(there)
}

fn words(hashes: &[Hash]) -> String {
    let each = hashes
        .iter()
        .map(|(name, revision, hash)| format!("{name} {hash:08x} at revision {revision}"));
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promoted_learner_is_no_loss_but_a_missing_vote_is() {
        let cluster = |voters: usize, learners: usize| -> Vec<Member> {
            let member = |at| Member {
                is_learner: at >= voters,
                ..Member::default()
            };
            (0..voters + learners).map(member).collect()
        };
        assert!(is_as_strong(&cluster(3, 1), &cluster(4, 0)));
        assert!(is_as_strong(&cluster(4, 0), &cluster(3, 1)));
        assert!(!is_as_strong(&cluster(3, 0), &cluster(2, 1)));
        assert!(!is_as_strong(&cluster(3, 0), &cluster(3, 1)));
        assert!(!is_as_strong(&cluster(3, 1), &cluster(3, 0)));
    }
}

//! A client that writes to any member, and one that reads from all members at once and compares
//! their answers.
//!
//! One disagreement is excused: that between members with different memberships, each of which has
//! a quorum of its own. `operator` checks that it ends if they belong to one cluster, and `forks`
//! that it does not return.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::future::join_all;
use http_body_util::BodyExt;
use kv_node::Node;
use quorate_checkers::history::{Keys, Reply, Request};
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tower::ServiceExt;

use super::{
    Checked, World,
    contents::{PREFIX, Write, diverge, key_of, write_in},
};
use crate::{
    net::{CLIENTS, Host},
    wire::call,
};

/// The timeout of a write or a read. It is short, because a member without a leader would keep the
/// client from the others.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// The status timeout, as in the command line client.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two rounds of reads.
const READ_PAUSE: Duration = Duration::from_millis(250);

/// The answers to one round of reads.
pub(super) type Answers = BTreeMap<Host, Answer>;

/// The answer of a member to a linearizable read of all keys.
#[derive(Clone)]
pub(super) struct Answer {
    pub member_id: u64,
    pub membership: Membership,
    pub history: Vec<Write>,
}

/// The cluster as a member sees it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Membership {
    pub cluster_id: u64,
    pub voters: BTreeSet<u64>,
}

impl Membership {
    pub(super) fn of(node: &Node) -> Membership {
        let voters = node
            .members()
            .into_iter()
            .filter(|member| !member.is_learner);
        Membership {
            cluster_id: node.identity().cluster_id,
            voters: voters.map(|member| member.id).collect(),
        }
    }
}

impl World {
    /// Never returns.
    pub(super) async fn keep_writing(&self) -> Checked {
        loop {
            self.pause(20..400).await;
            if let Some((host, _)) = self.pick(&self.nodes()) {
                self.write(host).await;
            }
        }
    }

    /// Sends one write to a node. Returns whether it was acknowledged.
    pub(super) async fn write(&self, host: Host) -> bool {
        let write = self.ledger.borrow_mut().next_write();
        let put = Request::Put {
            key: key_of(write),
            value: String::new(),
            lease: None,
        };
        let response = Box::pin(call(self.net.client(CLIENTS, host), &put));
        let Ok(Ok(answer)) = timeout(REQUEST_TIMEOUT, response).await else {
            return false;
        };

        let revision = answer.revision;
        self.trace.say(format_args!(
            "node {host} acknowledges write {write} at revision {revision}"
        ));
        self.ledger.borrow_mut().acknowledge(write);
        true
    }

    /// Returns only with a violation.
    pub(super) async fn keep_reading(&self) -> Checked {
        let mut was_split = false;
        loop {
            sleep(READ_PAUSE).await;
            let faults = self.ledger.borrow().faults();
            let expected = self.ledger.borrow().expected();
            let reads = self
                .nodes()
                .into_iter()
                .map(|(host, node)| self.read(host, node));
            let answers: Answers = join_all(reads).await.into_iter().flatten().collect();
            if self.ledger.borrow().faults() != faults {
                // Some answers may come from disks that no longer exist.
                continue;
            }
            let is_split = check_agreement(&self.answers.borrow(), &answers)?;
            if is_split && !was_split {
                self.count("exception: two sides with quorums of their own");
            }
            was_split = is_split;
            check_complete(&expected, &answers)?;
            self.answers.replace(answers);
        }
    }

    /// Sends one linearizable read to any machine, even one that clients do not use.
    pub(super) async fn probe(&self, host: Host) -> Option<Answer> {
        let (_, answer) = self.read(host, self.node(host)?).await?;
        Some(answer)
    }

    async fn read(&self, host: Host, node: Node) -> Option<(Host, Answer)> {
        let request = Request::Read {
            keys: Keys::Prefix(PREFIX.to_owned()),
            serializable: false,
            revision: None,
        };
        let read = Box::pin(call(self.net.client(CLIENTS + 1, host), &request));
        let Reply::Read(mut kvs) = timeout(REQUEST_TIMEOUT, read).await.ok()?.ok()?.reply else {
            return None;
        };
        kvs.sort_by_key(|kv| kv.mod_revision);
        let answer = Answer {
            member_id: node.identity().member_id,
            membership: Membership::of(&node),
            history: kvs
                .iter()
                .filter_map(|kv| write_in(kv.key.as_bytes()))
                .collect(),
        };
        Some((host, answer))
    }

    /// The body of the response to a GET.
    pub(super) async fn get(&self, host: Host, path: &str) -> Option<String> {
        let exchange = async {
            let request = http::Request::get(path).body(Body::empty()).ok()?;
            let response = self
                .net
                .client(CLIENTS + 2, host)
                .oneshot(request)
                .await
                .ok()?;
            let response = Some(response).filter(|it| it.status().is_success())?;
            String::from_utf8(
                response
                    .into_body()
                    .collect()
                    .await
                    .ok()?
                    .to_bytes()
                    .to_vec(),
            )
            .ok()
        };
        timeout(STATUS_TIMEOUT, exchange).await.ok()?
    }
}

/// Checks that the answers of a round belong to one history, and that each has what any of these
/// members returned in the round before. Returns whether there is a disagreement that is excused.
fn check_agreement(before: &Answers, now: &Answers) -> Checked<bool> {
    let mut is_split = false;
    for (host, one) in now {
        let earlier = before
            .get(host)
            .filter(|earlier| earlier.member_id == one.member_id);
        for (other_host, other) in now {
            let is_stale =
                earlier.is_some_and(|earlier| !other.history.starts_with(&earlier.history));
            if !is_stale && !diverge(&one.history, &other.history) {
                continue;
            }
            if one.membership == other.membership {
                return Err(format!(
                    "the linearizable reads of nodes {host} and {other_host} disagree: {:?} and {:?}",
                    one.history, other.history
                ));
            }
            is_split = true;
        }
    }
    Ok(is_split)
}

fn check_complete(expected: &BTreeSet<Write>, answers: &Answers) -> Checked {
    for (host, answer) in answers {
        if let Some(write) = expected
            .iter()
            .find(|write| !answer.history.contains(write))
        {
            return Err(format!(
                "the acknowledged write {write} is lost on node {host}, although a reachable member had all writes"
            ));
        }
    }
    Ok(())
}

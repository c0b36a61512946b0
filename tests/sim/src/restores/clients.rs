//! A client that writes to any member, and one that reads from all members at once and compares
//! their answers.
//!
//! One disagreement is tolerated: a split brain between members with different memberships, each
//! with its own quorum. The module `operator` checks that such a disagreement ends if the members
//! belong to one cluster, and the module `forks` checks that it does not come back.
//!
//! `World` is the whole simulation. Its `ledger` records which writes were acknowledged, and which
//! of them reads must return.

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
    CheckResult, World,
    contents::{PREFIX, WriteId, find_write_id, have_diverged, write_key},
};
use crate::{
    net::{FIRST_CLIENT_HOST, Host},
    wire,
};

/// The timeout of a write or a read. It is short, because a member without a leader would otherwise
/// delay the client's requests to the other members.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(250);
/// The status timeout, as in the command line client.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between two rounds of reads.
const READ_INTERVAL: Duration = Duration::from_millis(250);

const WRITER_HOST: Host = FIRST_CLIENT_HOST;
const READER_HOST: Host = FIRST_CLIENT_HOST + 1;
const HTTP_CLIENT_HOST: Host = FIRST_CLIENT_HOST + 2;

/// The answers to one round of reads.
pub(super) type ReadResponses = BTreeMap<Host, ReadResponse>;

/// The answer of a member to a linearizable read of all keys.
#[derive(Clone)]
pub(super) struct ReadResponse {
    pub member_id: u64,
    pub membership: Membership,
    /// The writes that the read returned, in the order of their revisions.
    pub history: Vec<WriteId>,
}

/// The cluster as a member sees it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Membership {
    pub cluster_id: u64,
    pub voters: BTreeSet<u64>,
}

impl Membership {
    pub(super) fn from_node(node: &Node) -> Membership {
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
    /// Writes to random nodes at random intervals. Never returns.
    pub(super) async fn keep_writing(&self) -> CheckResult {
        loop {
            self.sleep_random_ms(20..400).await;
            if let Some((host, _)) = self.pick_random(&self.nodes()) {
                self.write(host).await;
            }
        }
    }

    /// Sends one write to a node. Returns whether it was acknowledged.
    pub(super) async fn write(&self, host: Host) -> bool {
        let write = self.ledger.borrow_mut().next_write_id();
        let put = Request::Put {
            key: write_key(write),
            value: String::new(),
            lease: None,
        };
        let response = Box::pin(wire::call(self.net.client(WRITER_HOST, host), &put));
        let Ok(Ok(reply)) = timeout(REQUEST_TIMEOUT, response).await else {
            return false;
        };

        let revision = reply.revision;
        self.trace.log(format_args!(
            "node {host} acknowledges write {write} at revision {revision}"
        ));
        self.ledger.borrow_mut().acknowledge(write);
        true
    }

    /// Reads from all nodes in rounds, and checks that their answers agree and contain the expected
    /// writes. Returns only with a violation.
    pub(super) async fn keep_reading(&self) -> CheckResult {
        let mut had_split_brain = false;
        loop {
            sleep(READ_INTERVAL).await;
            let fault_count = self.ledger.borrow().fault_count();
            let expected = self.ledger.borrow().expected_writes();
            let reads = self
                .nodes()
                .into_iter()
                .map(|(host, node)| self.read(host, node));
            let responses: ReadResponses = join_all(reads).await.into_iter().flatten().collect();
            if self.ledger.borrow().fault_count() != fault_count {
                // Some answers may come from disks that no longer exist.
                continue;
            }

            let has_split_brain = check_agreement(&self.read_responses.borrow(), &responses)?;
            if has_split_brain && !had_split_brain {
                self.record_coverage("exception: two sides with quorums of their own");
            }
            had_split_brain = has_split_brain;

            check_no_lost_writes(&expected, &responses)?;
            self.read_responses.replace(responses);
        }
    }

    /// Sends one linearizable read to any machine, even one that clients do not use.
    pub(super) async fn try_read(&self, host: Host) -> Option<ReadResponse> {
        let (_, response) = self.read(host, self.node(host)?).await?;
        Some(response)
    }

    async fn read(&self, host: Host, node: Node) -> Option<(Host, ReadResponse)> {
        let request = Request::Read {
            keys: Keys::Prefix(PREFIX.to_owned()),
            serializable: false,
            revision: None,
        };
        let read = Box::pin(wire::call(self.net.client(READER_HOST, host), &request));
        let Reply::Read(mut kvs) = timeout(REQUEST_TIMEOUT, read).await.ok()?.ok()?.reply else {
            return None;
        };

        kvs.sort_by_key(|kv| kv.mod_revision);
        let response = ReadResponse {
            member_id: node.identity().member_id,
            membership: Membership::from_node(&node),
            history: kvs
                .iter()
                .filter_map(|kv| find_write_id(kv.key.as_bytes()))
                .collect(),
        };
        Some((host, response))
    }

    /// The body of the response to a GET.
    pub(super) async fn http_get(&self, host: Host, path: &str) -> Option<String> {
        let exchange = async {
            let request = http::Request::get(path).body(Body::empty()).ok()?;
            let response = self
                .net
                .client(HTTP_CLIENT_HOST, host)
                .oneshot(request)
                .await
                .ok()?;
            if !response.status().is_success() {
                return None;
            }

            let body = response.into_body().collect().await.ok()?.to_bytes();
            String::from_utf8(body.to_vec()).ok()
        };
        timeout(STATUS_TIMEOUT, exchange).await.ok()?
    }
}

/// Checks that the answers of a round belong to one history, and that each answer includes all
/// writes that any of these members returned in the previous round. Returns whether members with
/// different memberships disagree, which is the only disagreement that is not a violation.
fn check_agreement(previous: &ReadResponses, current: &ReadResponses) -> CheckResult<bool> {
    let mut has_split_brain = false;
    for (host, response) in current {
        let earlier = previous
            .get(host)
            .filter(|earlier| earlier.member_id == response.member_id);
        for (other_host, other) in current {
            let is_stale =
                earlier.is_some_and(|earlier| !other.history.starts_with(&earlier.history));
            if !is_stale && !have_diverged(&response.history, &other.history) {
                continue;
            }

            if response.membership == other.membership {
                return Err(format!(
                    "the linearizable reads of nodes {host} and {other_host} disagree: {:?} and {:?}",
                    response.history, other.history
                ));
            }
            has_split_brain = true;
        }
    }
    Ok(has_split_brain)
}

fn check_no_lost_writes(expected: &BTreeSet<WriteId>, responses: &ReadResponses) -> CheckResult {
    for (host, response) in responses {
        if let Some(write) = expected
            .iter()
            .find(|write| !response.history.contains(write))
        {
            return Err(format!(
                "the acknowledged write {write} is lost on node {host}, although a reachable member had all writes"
            ));
        }
    }
    Ok(())
}

//! The errors that clients get if the cluster changes while a request is in progress.

use std::sync::Arc;

use kv_node::{
    TokenKind,
    internals::{Attempt, Member, Network, Proposal, decode, dial},
};
use kv_proto::{
    etcdserverpb::{
        AuthUserChangePasswordRequest, AuthenticateRequest, MemberAddRequest, PutRequest,
        cluster_client::ClusterClient, kv_client::KvClient,
    },
    peer::ProposeRequest,
};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use tonic::{Code, Status};

use super::{
    auth::{Client, enable},
    switches::{Passage, Switches, port},
    *,
};
use crate::common::ELECTION_TIMEOUT_MS;

/// Three nodes behind switches, with a leader.
struct Cluster {
    switches: Switches,
    nodes: Vec<Up>,
    leader: usize,
    launcher: Launcher,
}

impl Cluster {
    /// No request times out, so each error comes from the fault that the test causes, and not from
    /// a slow machine.
    async fn start(election_timeout_ms: u64) -> Cluster {
        Cluster::with_timeouts(election_timeout_ms, DEADLINE).await
    }

    async fn with_timeouts(election_timeout_ms: u64, request_timeout: Duration) -> Cluster {
        let switches = Switches::default();
        let launcher = Launcher::new(3)
            .behind(&switches)
            .with_settings(move |_, settings| {
                settings.election_timeout_ms = election_timeout_ms;
                settings.limits.request_timeout = request_timeout;
            });
        let nodes = launcher.found().await;
        nodes[0].put("first", "").await;
        // Wait until no node adds entries to the log without a request.
        until("all announced", || {
            let mut members = nodes.iter().flat_map(|up| up.node.members());
            members.all(|member| !member.client_urls.is_empty())
        })
        .await;
        Cluster {
            leader: until_leader(&nodes).await,
            switches,
            nodes,
            launcher,
        }
    }

    fn follower(&self) -> usize {
        (self.leader + 1) % 3
    }

    fn port(&self, at: usize) -> u16 {
        port(&self.launcher.machines[at])
    }

    fn client(&self, at: usize) -> Client {
        Client::of(&self.launcher.machines[at])
    }

    async fn stop(self) {
        stop_all(self.nodes).await;
    }
}

/// Writes a key that alice may write.
async fn put(client: Client) -> Result<(), Status> {
    let request = client.request(PutRequest {
        key: "app".into(),
        ..PutRequest::default()
    });
    KvClient::new(client.channel()).put(request).await.map(drop)
}

fn error_of(result: Result<(), Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

fn unavailable(message: &str) -> (Code, String) {
    (Code::Unavailable, message.to_owned())
}

/// A follower that has not received the new password accepts the old token, and forwards a command
/// that the leader receives after the change.
#[tokio::test(flavor = "multi_thread")]
async fn credentials_that_change_while_a_command_is_on_its_way() {
    // The timeout is long enough to prevent an election, although the follower receives nothing.
    let cluster = Cluster::start(3000).await;
    let leader = cluster.client(cluster.leader);
    let follower = cluster.client(cluster.follower());
    enable(&leader).await;
    let root = leader.with(&leader.login("root", "root's").await);
    root.grant().await;
    let alice = follower.with(&follower.login("alice", "alice's").await);
    put(alice.clone()).await.unwrap();

    let from = cluster.port(cluster.leader);
    let to = cluster.port(cluster.follower());
    cluster.switches.set(move |one, other| {
        if (one, other) == (from, to) {
            Passage::Still
        } else {
            Passage::Open
        }
    });
    let request = AuthUserChangePasswordRequest {
        name: "alice".into(),
        password: "another".into(),
        ..Default::default()
    };
    root.auth()
        .user_change_password(root.request(request))
        .await
        .unwrap();
    let old = "etcdserver: revision of auth store is old";
    assert_eq!(
        error_of(put(alice.clone()).await),
        (Code::InvalidArgument, old.to_owned())
    );
    cluster.switches.heal();
    let token = "etcdserver: invalid auth token";
    until_error(&alice, (Code::Unauthenticated, token.to_owned())).await;
    cluster.stop().await;
}

/// Repeats a write until the response is the expected one, which is the case once the node has
/// caught up.
async fn until_error(client: &Client, expected: (Code, String)) {
    let deadline = Instant::now() + DEADLINE;
    while error_of(put(client.clone()).await) != expected {
        assert!(Instant::now() < deadline, "never {expected:?}");
    }
}

impl Cluster {
    /// Breaks the leader's connections once it has appended another entry, and heals them when
    /// another node leads. `change` must cause that entry.
    async fn replace_leader_during<T>(&self, change: impl Future<Output = T>) -> T {
        let wal = self.nodes[self.leader].node.wal().clone();
        let leader = self.port(self.leader);
        let last = wal.last();
        self.switches.set(move |from, to| {
            let is_cut = (from == leader || to == leader) && wal.last() > last;
            if is_cut {
                Passage::Broken
            } else {
                Passage::Open
            }
        });
        let heal = async {
            let others = || leader_of(&self.nodes, Some(self.leader)).is_some();
            until("another leader", others).await;
            self.switches.heal();
        };
        tokio::join!(change, heal).0
    }

    /// Returns the response to a change whose entry is only in the log of the old leader when
    /// another node takes over.
    async fn error_from_a_replaced_leader(
        self,
        change: impl Future<Output = Result<(), Status>>,
    ) -> (Code, String) {
        let error = error_of(self.replace_leader_during(change).await);
        self.stop().await;
        error
    }
}

/// The next leader may or may not have the entries that the old leader appended.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_replaced_does_not_know_what_became_of_a_write() {
    let cluster = Cluster::start(ELECTION_TIMEOUT_MS).await;
    let write = put(cluster.client(cluster.leader));
    assert_eq!(
        Box::pin(cluster.error_from_a_replaced_leader(write)).await,
        unavailable("etcdserver: request timed out, possibly due to previous leader failure")
    );
}

/// The other tests rely on [`Up::put`] to resolve an unknown outcome, and some of them count
/// revisions.
#[tokio::test(flavor = "multi_thread")]
async fn a_conditional_write_that_is_repeated_after_a_lost_leader_takes_one_revision() {
    let cluster = Cluster::start(ELECTION_TIMEOUT_MS).await;
    let old = &cluster.nodes[cluster.leader];
    old.put("key", "same").await;
    let before = old.node.store().revision();
    cluster.replace_leader_during(old.put("key", "same")).await;
    for up in &cluster.nodes {
        assert_eq!(up.get("key").await.unwrap(), "same");
        assert_eq!(up.node.store().revision(), before + 1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_was_replaced_does_not_know_what_became_of_a_change_of_members() {
    let cluster = Cluster::start(ELECTION_TIMEOUT_MS).await;
    let mut members = ClusterClient::new(cluster.client(cluster.leader).channel());
    let add = async move {
        let add = MemberAddRequest {
            peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
            is_learner: true,
        };
        members.member_add(add).await.map(drop)
    };
    assert_eq!(
        Box::pin(cluster.error_from_a_replaced_leader(add)).await,
        unavailable("etcdserver: request timed out")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_loses_the_leader_does_not_know_what_became_of_a_write() {
    let cluster = Cluster::start(3000).await;
    let client = cluster.client(cluster.follower());
    put(client.clone()).await.unwrap();
    let leader = cluster.port(cluster.leader);
    let follower = cluster.port(cluster.follower());
    // The leader receives writes, but cannot commit them.
    let silence = move |from, _| {
        if from == leader {
            Passage::Still
        } else {
            Passage::Open
        }
    };
    cluster.switches.set(silence);
    let written = tokio::spawn(put(client));
    let node = &cluster.nodes[cluster.leader].node;
    until("the write has reached the leader", || {
        node.pending_proposals() > 0
    })
    .await;
    cluster.switches.set(move |from, to| {
        if (from, to) == (follower, leader) {
            Passage::Broken
        } else {
            silence(from, to)
        }
    });
    assert_eq!(
        error_of(written.await.unwrap()),
        unavailable("etcdserver: request timed out, possibly due to connection lost")
    );
    cluster.switches.heal();
    cluster.stop().await;
}

fn write() -> Command {
    Command::Put(Put {
        key: "app".into(),
        ..Put::default()
    })
}

/// A follower has at most two calls to the leader in progress. A write that still waits for its
/// turn when another node takes over was certainly not executed.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_that_was_not_yet_forwarded_goes_to_the_next_leader() {
    // The timeout is long enough to prevent an election before all three writes wait.
    let cluster = Cluster::start(3000).await;
    let leader = cluster.port(cluster.leader);
    let old = &cluster.nodes[cluster.leader].node;
    let follower = &cluster.nodes[cluster.follower()].node;
    let propose = || {
        let node = follower.clone();
        tokio::spawn(async move { node.propose(write(), Instant::now() + DEADLINE).await })
    };
    // The leader receives writes, but cannot commit them.
    cluster.switches.set(move |from, _| {
        if from == leader {
            Passage::Still
        } else {
            Passage::Open
        }
    });
    let mut forwarded = Vec::new();
    for count in 1..=2 {
        forwarded.push(propose());
        until("the write has reached the leader", || {
            old.pending_proposals() >= count
        })
        .await;
    }
    let waiting = propose();
    until("the third write waits", || {
        follower.pending_proposals() >= 3
    })
    .await;
    // The others elect a new leader at once, and the old one no longer answers.
    cluster
        .switches
        .set(move |from, to| match (from == leader, to == leader) {
            (true, _) => Passage::Broken,
            (false, true) => Passage::Still,
            (false, false) => Passage::Open,
        });
    waiting.await.unwrap().unwrap();
    for write in forwarded {
        let error = write.await.unwrap().unwrap_err();
        assert!(error.is_unknown(), "{error:?}");
    }
    cluster.switches.heal();
    cluster.stop().await;
}

/// Other nodes can forward writes until the peer port closes, which is after Raft has stopped.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_executes_or_refuses_what_others_forward() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let list = static_list(std::slice::from_ref(&machine));
    let up = start(machine.config("n0", list)).await;
    up.put("first", "").await;
    let identity = up.node.identity();
    let member = Member {
        peer_urls: vec![format!("http://{}", machine.peer)],
        ..Member::default()
    };
    let network = Network::new(
        identity.cluster_id,
        identity.member_id,
        Arc::new(dial),
        None,
    );
    let forwarded = ProposeRequest {
        commands: vec![Proposal::new(&write()).unwrap().encoded],
    };
    let mut followers = Vec::new();
    for _ in 0..8 {
        let mut leader = network
            .forwarding_client(identity.member_id, &member)
            .unwrap();
        let forwarded = forwarded.clone();
        followers.push(tokio::spawn(async move {
            while let Ok(response) = leader.propose(forwarded.clone()).await {
                let attempt: Attempt = decode(&response.into_inner().outcomes[0]).unwrap();
                assert!(
                    matches!(attempt, Attempt::Done(_) | Attempt::NotLeader),
                    "{attempt:?}"
                );
            }
        }));
    }
    until("writes arrive", || up.node.pending_proposals() > 0).await;
    up.stop().await;
    for follower in followers {
        follower.await.unwrap();
    }
}

/// A follower that has not learned that authentication was enabled must not let strangers change
/// the members: the leader trusts it.
#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_rejects_membership_changes() {
    // The follower refuses only when the request times out.
    let cluster = Cluster::with_timeouts(ELECTION_TIMEOUT_MS, Duration::from_secs(5)).await;
    let leader = cluster.leader;
    let follower = cluster.follower();
    let node = &cluster.nodes[follower].node;
    node.read_barrier(Instant::now() + DEADLINE).await.unwrap();
    // Also for the third member, which would otherwise take over.
    let closed = cluster.port(follower);
    cluster.switches.set(move |_, to| {
        if to == closed {
            Passage::Still
        } else {
            Passage::Open
        }
    });
    enable(&cluster.client(leader)).await;
    let mut members = ClusterClient::new(cluster.client(follower).channel());
    let add = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    let added = members.member_add(add).await.map(drop);
    assert_eq!(error_of(added), unavailable("etcdserver: no leader"));
    assert_eq!(cluster.nodes[leader].node.members().len(), 3);
    cluster.switches.heal();
    cluster.stop().await;
}

/// Not with an error of etcd, at which its client libraries would end the watch for which they log
/// in.
#[tokio::test(flavor = "multi_thread")]
async fn logins_fail_without_a_leader() {
    let cluster = Cluster::start(SHORT_ELECTION_TIMEOUT_MS).await;
    cluster.switches.set(|_, _| Passage::Broken);
    let mut login = tonic::Request::new(AuthenticateRequest::default());
    // Otherwise, the call would wait for a leader for the whole request timeout.
    login
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());
    let client = cluster.client(cluster.follower());
    let refused = client.auth().authenticate(login).await.map(drop);
    assert_eq!(
        error_of(refused),
        unavailable("quorate: a login needs a leader, try again")
    );
    cluster.switches.heal();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_only_verifies_tokens_makes_none() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let pub_key = root.path().join("key.pub");
    let pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    std::fs::write(&pub_key, pair.public_key_pem()).unwrap();
    let auth = AuthOptions {
        kind: TokenKind::Jwt {
            sign_method: "ES256".to_owned(),
            pub_key: Some(pub_key),
            priv_key: None,
            ttl: Duration::from_secs(60),
        },
        ..AuthOptions::default()
    };
    let list = static_list(std::slice::from_ref(&machine));
    let up = start(Config {
        auth,
        ..machine.config("n0", list)
    })
    .await;
    up.put("first", "").await;
    let client = Client::of(&machine);
    enable(&client).await;
    let login = AuthenticateRequest {
        name: "alice".into(),
        password: "alice's".into(),
    };
    let refused = client.auth().authenticate(login).await.map(drop);
    let text = "quorate: this node cannot issue tokens: its --auth-token has no priv-key";
    assert_eq!(
        error_of(refused),
        (Code::FailedPrecondition, text.to_owned())
    );
    up.stop().await;
}

//! The errors that clients get if the cluster changes while a request is in progress.

use std::sync::Arc;

use kv_node::{Attempt, Member, Network, Proposal, TokenKind, decode, dial};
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
    auth::{Client, enable_auth},
    network::{LinkState, TestNetwork, peer_port},
    *,
};
use crate::common::ELECTION_TIMEOUT_MS;

/// For tests that stall links for a while, and need the leader to stay the same meanwhile.
const LONG_ELECTION_TIMEOUT_MS: u64 = 3000;

/// Three nodes with a leader, on a network whose links a test can stall or break.
struct TestCluster {
    network: TestNetwork,
    nodes: Vec<TestNode>,
    leader: usize,
    launcher: Launcher,
}

impl TestCluster {
    /// No request times out, so each error comes from the fault that the test causes, and not from
    /// a slow machine.
    async fn start(election_timeout_ms: u64) -> TestCluster {
        TestCluster::with_timeouts(election_timeout_ms, TEST_TIMEOUT).await
    }

    async fn with_timeouts(election_timeout_ms: u64, request_timeout: Duration) -> TestCluster {
        let network = TestNetwork::default();
        let launcher = Launcher::new(3)
            .with_network(&network)
            .with_settings(move |_, settings| {
                settings.election_timeout_ms = election_timeout_ms;
                settings.limits.request_timeout = request_timeout;
            });

        let nodes = launcher.start_cluster().await;
        nodes[0].put("first", "").await;
        // Each member writes its client URLs to the log when it starts. Once all have done so, only
        // the test's requests add entries.
        wait_until("all announced", || {
            let mut members = nodes.iter().flat_map(|test_node| test_node.node.members());
            members.all(|member| !member.client_urls.is_empty())
        })
        .await;

        TestCluster {
            leader: wait_for_leader(&nodes).await,
            network,
            nodes,
            launcher,
        }
    }

    fn follower(&self) -> usize {
        (self.leader + 1) % 3
    }

    fn peer_port(&self, index: usize) -> u16 {
        peer_port(&self.launcher.machines[index])
    }

    fn client(&self, index: usize) -> Client {
        Client::new(&self.launcher.machines[index])
    }

    async fn stop(self) {
        stop_all(self.nodes).await;
    }
}

/// Writes the key `app`, which the user alice may write after `grant_app_permission`.
async fn put(client: Client) -> Result<(), Status> {
    let request = client.request(PutRequest {
        key: "app".into(),
        ..PutRequest::default()
    });
    KvClient::new(client.channel()).put(request).await.map(drop)
}

fn grpc_error(result: Result<(), Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

fn unavailable(message: &str) -> (Code, String) {
    (Code::Unavailable, message.to_owned())
}

/// A follower that has not received the new password accepts the old token, and forwards a command
/// that the leader receives after the change.
#[tokio::test(flavor = "multi_thread")]
async fn write_forwarded_with_stale_credentials_is_rejected() {
    // The timeout is long enough to prevent an election, although the follower receives nothing.
    let cluster = TestCluster::start(LONG_ELECTION_TIMEOUT_MS).await;
    let leader = cluster.client(cluster.leader);
    let follower = cluster.client(cluster.follower());
    // This also creates the users root and alice.
    enable_auth(&leader).await;
    let root = leader.with_token(&leader.login("root", "root's").await);
    root.grant_app_permission().await;
    let alice = follower.with_token(&follower.login("alice", "alice's").await);
    put(alice.clone()).await.unwrap();

    let from = cluster.peer_port(cluster.leader);
    let to = cluster.peer_port(cluster.follower());
    cluster.network.set_rule(move |source, target| {
        if (source, target) == (from, to) {
            LinkState::Stalled
        } else {
            LinkState::Open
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
    let stale_revision = "etcdserver: revision of auth store is old";
    assert_eq!(
        grpc_error(put(alice.clone()).await),
        (Code::InvalidArgument, stale_revision.to_owned())
    );

    // Once the follower has applied the password change, it rejects the token itself.
    cluster.network.heal();
    let invalid_token = "etcdserver: invalid auth token";
    retry_until_error(&alice, Code::Unauthenticated, invalid_token).await;
    cluster.stop().await;
}

/// Repeats a failing write until it fails with the expected error.
async fn retry_until_error(client: &Client, code: Code, message: &str) {
    let expected = (code, message.to_owned());
    let deadline = Instant::now() + TEST_TIMEOUT;
    while grpc_error(put(client.clone()).await) != expected {
        assert!(Instant::now() < deadline, "never {expected:?}");
    }
}

impl TestCluster {
    /// Breaks the leader's connections once it has appended another entry, and heals them when
    /// another node leads. `change` must cause that entry.
    async fn replace_leader_during<T>(&self, change: impl Future<Output = T>) -> T {
        let wal = self.nodes[self.leader].node.wal().clone();
        let leader = self.peer_port(self.leader);
        let last_before_change = wal.last();
        self.network.set_rule(move |from, to| {
            let is_cut = (from == leader || to == leader) && wal.last() > last_before_change;
            if is_cut {
                LinkState::Broken
            } else {
                LinkState::Open
            }
        });

        let heal = async {
            wait_until("another leader", || {
                let except = Some(self.leader);
                find_leader(&self.nodes, except).is_some()
            })
            .await;
            self.network.heal();
        };
        let (result, ()) = tokio::join!(change, heal);
        result
    }

    /// Returns the response to a change whose entry is only in the log of the old leader when
    /// another node takes over.
    async fn error_from_a_replaced_leader(
        self,
        change: impl Future<Output = Result<(), Status>>,
    ) -> (Code, String) {
        let error = grpc_error(self.replace_leader_during(change).await);
        self.stop().await;
        error
    }
}

/// The next leader may or may not have the entries that the old leader appended.
#[tokio::test(flavor = "multi_thread")]
async fn replaced_leader_reports_unknown_outcome_for_a_write() {
    let cluster = TestCluster::start(ELECTION_TIMEOUT_MS).await;
    let write = put(cluster.client(cluster.leader));
    assert_eq!(
        Box::pin(cluster.error_from_a_replaced_leader(write)).await,
        unavailable("etcdserver: request timed out, possibly due to previous leader failure")
    );
}

/// After an unknown outcome, [`TestNode::put`] repeats its write, on the condition that the first
/// attempt had no effect. Other tests count revisions, and rely on the write being executed once.
#[tokio::test(flavor = "multi_thread")]
async fn a_conditional_write_that_is_repeated_after_a_lost_leader_takes_one_revision() {
    let cluster = TestCluster::start(ELECTION_TIMEOUT_MS).await;
    let old_leader = &cluster.nodes[cluster.leader];
    old_leader.put("key", "same").await;
    let revision_before = old_leader.node.store().revision();

    cluster
        .replace_leader_during(old_leader.put("key", "same"))
        .await;
    for test_node in &cluster.nodes {
        assert_eq!(test_node.get("key").await.unwrap(), "same");
        assert_eq!(test_node.node.store().revision(), revision_before + 1);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_leader_reports_unknown_outcome_for_a_membership_change() {
    let cluster = TestCluster::start(ELECTION_TIMEOUT_MS).await;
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
async fn disconnected_follower_reports_unknown_outcome_for_a_write() {
    let cluster = TestCluster::start(LONG_ELECTION_TIMEOUT_MS).await;
    let client = cluster.client(cluster.follower());
    put(client.clone()).await.unwrap();
    let leader = cluster.peer_port(cluster.leader);
    let follower = cluster.peer_port(cluster.follower());

    // The leader receives writes, but cannot commit them.
    let stall_leader = move |from, _| {
        if from == leader {
            LinkState::Stalled
        } else {
            LinkState::Open
        }
    };
    cluster.network.set_rule(stall_leader);

    let pending_write = tokio::spawn(put(client));
    let node = &cluster.nodes[cluster.leader].node;
    wait_until("the write has reached the leader", || {
        node.pending_proposals() > 0
    })
    .await;

    // The connection on which the follower waits for the leader's response breaks.
    cluster.network.set_rule(move |from, to| {
        if (from, to) == (follower, leader) {
            LinkState::Broken
        } else {
            stall_leader(from, to)
        }
    });

    assert_eq!(
        grpc_error(pending_write.await.unwrap()),
        unavailable("etcdserver: request timed out, possibly due to connection lost")
    );
    cluster.network.heal();
    cluster.stop().await;
}

fn put_command() -> Command {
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
    let cluster = TestCluster::start(LONG_ELECTION_TIMEOUT_MS).await;
    let leader = cluster.peer_port(cluster.leader);
    let old_leader = &cluster.nodes[cluster.leader].node;
    let follower = &cluster.nodes[cluster.follower()].node;
    let propose = || {
        let node = follower.clone();
        tokio::spawn(async move {
            node.propose(put_command(), Instant::now() + TEST_TIMEOUT)
                .await
        })
    };

    // The leader receives writes, but cannot commit them.
    cluster.network.set_rule(move |from, _| {
        if from == leader {
            LinkState::Stalled
        } else {
            LinkState::Open
        }
    });

    let mut forwarded_writes = Vec::new();
    for count in 1..=2 {
        forwarded_writes.push(propose());
        wait_until("the write has reached the leader", || {
            old_leader.pending_proposals() >= count
        })
        .await;
    }

    let queued_write = propose();
    wait_until("the third write waits", || {
        follower.pending_proposals() >= 3
    })
    .await;

    // The others elect a new leader at once, and the old one no longer answers.
    cluster
        .network
        .set_rule(move |from, to| match (from == leader, to == leader) {
            (true, _) => LinkState::Broken,
            (false, true) => LinkState::Stalled,
            (false, false) => LinkState::Open,
        });

    queued_write.await.unwrap().unwrap();
    // The outcome of the two writes that reached the old leader is unknown.
    for write in forwarded_writes {
        let error = write.await.unwrap().unwrap_err();
        assert!(error.is_unknown(), "{error:?}");
    }
    cluster.network.heal();
    cluster.stop().await;
}

/// Other nodes can forward writes until the peer port closes, which is after Raft has stopped.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_stops_executes_or_refuses_what_others_forward() {
    let root = tempfile::tempdir().unwrap();
    let machine = Machine::new(root.path(), "n0");
    let bootstrap = static_bootstrap(std::slice::from_ref(&machine));
    let test_node = start(machine.settings("n0", bootstrap)).await;
    test_node.put("first", "").await;

    let identity = test_node.node.identity();
    let member = Member {
        peer_urls: vec![format!("http://{}", machine.peer_address)],
        ..Member::default()
    };
    let tls = None;
    let network = Network::new(identity.cluster_id, identity.member_id, Arc::new(dial), tls);
    let forwarded = ProposeRequest {
        commands: vec![Proposal::new(&put_command()).unwrap().encoded],
    };

    // Each task acts as a follower, and forwards writes until the peer port closes.
    let mut followers = Vec::new();
    for _ in 0..8 {
        let mut leader = network
            .forwarding_client(identity.member_id, &member)
            .unwrap();
        let forwarded = forwarded.clone();
        followers.push(tokio::spawn(async move {
            while let Ok(response) = leader.propose(forwarded.clone()).await {
                let leader_result: Attempt = decode(&response.into_inner().outcomes[0]).unwrap();
                assert!(
                    matches!(leader_result, Attempt::Done(_) | Attempt::NotLeader),
                    "{leader_result:?}"
                );
            }
        }));
    }

    wait_until("writes arrive", || test_node.node.pending_proposals() > 0).await;
    test_node.stop().await;
    for follower in followers {
        follower.await.unwrap();
    }
}

/// A follower that has not learned that authentication was enabled must not let anonymous clients
/// change the members, because the leader trusts the requests that a follower forwards.
#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_rejects_membership_changes() {
    // The follower refuses only when the request times out.
    let cluster = TestCluster::with_timeouts(ELECTION_TIMEOUT_MS, Duration::from_secs(5)).await;
    let leader = cluster.leader;
    let follower = cluster.follower();
    let node = &cluster.nodes[follower].node;
    node.read_barrier(Instant::now() + TEST_TIMEOUT)
        .await
        .unwrap();

    // The link from the third member is stalled too, because that member would otherwise take over.
    let follower_port = cluster.peer_port(follower);
    cluster.network.set_rule(move |_, to| {
        if to == follower_port {
            LinkState::Stalled
        } else {
            LinkState::Open
        }
    });
    enable_auth(&cluster.client(leader)).await;

    let mut members = ClusterClient::new(cluster.client(follower).channel());
    let add = MemberAddRequest {
        peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()],
        is_learner: true,
    };
    let added = members.member_add(add).await.map(drop);
    assert_eq!(grpc_error(added), unavailable("etcdserver: no leader"));
    assert_eq!(cluster.nodes[leader].node.members().len(), 3);
    cluster.network.heal();
    cluster.stop().await;
}

/// The text of the error deliberately differs from etcd's. etcd's client library logs in for every
/// stream, and ends a watch permanently if that fails with etcd's text.
#[tokio::test(flavor = "multi_thread")]
async fn logins_fail_without_a_leader() {
    let cluster = TestCluster::start(SHORT_ELECTION_TIMEOUT_MS).await;
    cluster.network.set_rule(|_, _| LinkState::Broken);

    let mut login = tonic::Request::new(AuthenticateRequest::default());
    // Otherwise, the call would wait for a leader for the whole request timeout.
    login
        .metadata_mut()
        .insert("hasleader", "true".parse().unwrap());

    let client = cluster.client(cluster.follower());
    let rejected = client.auth().authenticate(login).await.map(drop);
    assert_eq!(
        grpc_error(rejected),
        unavailable("quorate: a login needs a leader, try again")
    );
    cluster.network.heal();
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_without_private_key_cannot_issue_tokens() {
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

    let bootstrap = static_bootstrap(std::slice::from_ref(&machine));
    let test_node = start(Settings {
        auth,
        ..machine.settings("n0", bootstrap)
    })
    .await;
    test_node.put("first", "").await;
    let client = Client::new(&machine);
    enable_auth(&client).await;

    let login = AuthenticateRequest {
        name: "alice".into(),
        password: "alice's".into(),
    };
    let rejected = client.auth().authenticate(login).await.map(drop);
    let text = "quorate: this node cannot issue tokens: its --auth-token has no priv-key";
    assert_eq!(
        grpc_error(rejected),
        (Code::FailedPrecondition, text.to_owned())
    );
    test_node.stop().await;
}

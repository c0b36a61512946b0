//! etcd's Lock and Election services. The expected responses were recorded from etcd 3.5.1, except
//! the errors for a lease that ends while its client waits: etcd keeps waiting in that case, and
//! then reports that the election was won.

use std::time::Duration;

use kv_proto::{
    etcdserverpb as pb,
    v3electionpb::{self as election_pb, election_client::ElectionClient},
    v3lockpb::{self as lock_pb, lock_client::LockClient},
};
use tokio::{task::JoinHandle, time::timeout};
use tonic::{Code, Status, transport::Channel};

use crate::api_server::harness::TestServer;
use crate::common::{TEST_TIMEOUT, wait_until};

const UNKNOWN_LEASE: i64 = 9999;

fn grpc_error<T: std::fmt::Debug>(result: Result<T, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_owned())
}

/// The error with which a stopping node ends a pending call. It shows that the node did not wait
/// for the call and then close the connection.
fn server_stopped_error() -> (Code, String) {
    (Code::Unavailable, "etcdserver: server stopped".to_owned())
}

fn assert_fails_with_code_unknown<T: std::fmt::Debug>(result: Result<T, Status>, message: &str) {
    assert_eq!(grpc_error(result), (Code::Unknown, message.to_owned()));
}

impl TestServer {
    fn locks(&self) -> LockClient<Channel> {
        LockClient::new(self.channel())
    }

    fn elections(&self) -> ElectionClient<Channel> {
        ElectionClient::new(self.channel())
    }

    async fn grant_lease(&self, id: i64, ttl: i64) {
        let mut lease = pb::lease_client::LeaseClient::new(self.channel());
        lease
            .lease_grant(pb::LeaseGrantRequest { id, ttl })
            .await
            .unwrap();
    }

    /// Requests the lock `l` in a new task, which returns its key `l/<lease>` once it is acquired.
    fn spawn_lock(&self, lease: i64) -> JoinHandle<Result<Vec<u8>, Status>> {
        let mut locks = self.locks();
        tokio::spawn(async move {
            let request = lock_pb::LockRequest {
                name: "l".into(),
                lease,
            };
            Ok(locks.lock(request).await?.into_inner().key.to_vec())
        })
    }

    async fn unlock(&self, key: &[u8]) -> Result<tonic::Response<lock_pb::UnlockResponse>, Status> {
        let key = key.to_vec().into();
        self.locks().unlock(lock_pb::UnlockRequest { key }).await
    }

    /// Waits until this many clients hold or wait for the lock or election.
    async fn wait_for_queue_length(&self, name: &str, count: i64) {
        let range = kv_core::Range {
            key: format!("{name}/").into(),
            range_end: format!("{name}0").into(),
            ..kv_core::Range::default()
        };
        wait_until("places in the queue", || {
            self.node.store().range(&range).unwrap().result.count == count
        })
        .await;
    }

    /// Campaigns in the election `e` in a new task, which ends once the candidate is elected.
    fn spawn_campaign(
        &self,
        lease: i64,
        value: &'static str,
    ) -> JoinHandle<Result<election_pb::LeaderKey, Status>> {
        let mut elections = self.elections();
        tokio::spawn(async move {
            let request = election_pb::CampaignRequest {
                name: "e".into(),
                lease,
                value: value.into(),
            };
            let response = elections.campaign(request).await?.into_inner();
            assert!(response.header.is_some());
            Ok(response.leader.unwrap())
        })
    }
}

async fn join_task<T>(call: JoinHandle<T>) -> T {
    timeout(TEST_TIMEOUT, call).await.unwrap().unwrap()
}

#[tokio::test]
async fn lock_is_granted_in_request_order() {
    let server = TestServer::start().await;
    for id in 1..=3 {
        server.grant_lease(id, 60).await;
    }

    assert_eq!(join_task(server.spawn_lock(1)).await.unwrap(), b"l/1");
    assert_eq!(
        join_task(server.spawn_lock(1)).await.unwrap(),
        b"l/1",
        "already held"
    );

    let second = server.spawn_lock(2);
    server.wait_for_queue_length("l", 2).await;
    let third = server.spawn_lock(3);
    server.wait_for_queue_length("l", 3).await;
    assert!(!second.is_finished() && !third.is_finished());

    server.unlock(b"l/1").await.unwrap();
    assert_eq!(join_task(second).await.unwrap(), b"l/2");
    assert!(!third.is_finished());
    server.unlock(b"l/2").await.unwrap();
    assert_eq!(join_task(third).await.unwrap(), b"l/3");
    server.stop().await;
}

#[tokio::test]
async fn lease_expiry_releases_the_holder_and_fails_the_waiter() {
    let (server, clock) = TestServer::start_with_manual_clock().await;
    // The holder's lease lasts 3 s, the first waiter's 60 s, and the second waiter's 2 s.
    server.grant_lease(1, 3).await;
    server.grant_lease(2, 60).await;
    server.grant_lease(3, 2).await;

    assert_eq!(join_task(server.spawn_lock(1)).await.unwrap(), b"l/1");
    let second = server.spawn_lock(2);
    server.wait_for_queue_length("l", 2).await;
    let third = server.spawn_lock(3);
    server.wait_for_queue_length("l", 3).await;

    clock.advance(Duration::from_secs(2));
    assert_fails_with_code_unknown(join_task(third).await, "mutex: session is expired");
    assert!(!second.is_finished());

    clock.advance(Duration::from_secs(1));
    assert_eq!(join_task(second).await.unwrap(), b"l/2");
    server.stop().await;
}

#[tokio::test]
async fn canceled_waiter_leaves_the_queue() {
    let server = TestServer::start().await;
    server.grant_lease(1, 60).await;
    server.grant_lease(2, 60).await;
    assert_eq!(join_task(server.spawn_lock(1)).await.unwrap(), b"l/1");

    let second = server.spawn_lock(2);
    server.wait_for_queue_length("l", 2).await;
    second.abort();
    server.wait_for_queue_length("l", 1).await;

    // A node that stops keeps the keys of waiting clients, and sends these clients an error.
    let repeated = server.spawn_lock(2);
    server.wait_for_queue_length("l", 2).await;
    let node = server.node.clone();
    server.stop().await;

    let interrupted = join_task(repeated).await;
    let metadata = interrupted.as_ref().unwrap_err().metadata();
    assert_eq!(metadata.get("quorate-error").unwrap(), "stopped");
    assert_eq!(metadata.get("quorate-outcome").unwrap(), "unknown");
    assert_eq!(grpc_error(interrupted), server_stopped_error());
    assert_eq!(node.store().keys(), 3, "two places and the harness's key");
}

#[tokio::test]
async fn lock_service_matches_etcd() {
    let server = TestServer::start().await;
    // The key ends with the lease ID in hexadecimal, with a sign if it is negative.
    server.grant_lease(-20, 60).await;
    assert_eq!(join_task(server.spawn_lock(-20)).await.unwrap(), b"l/-14");
    server.unlock(b"l/-14").await.unwrap();

    // Without a lease, the server creates one.
    let no_lease = 0;
    let key = join_task(server.spawn_lock(no_lease)).await.unwrap();
    let leases: Vec<i64> = server
        .node
        .store()
        .with_state(|state| state.leases().collect());
    // The first lease is -20.
    let created_lease = leases[1];
    assert_eq!(key, format!("l/{created_lease:x}").as_bytes());

    assert_fails_with_code_unknown(
        join_task(server.spawn_lock(UNKNOWN_LEASE)).await,
        "etcdserver: requested lease not found",
    );
    assert_fails_with_code_unknown(server.unlock(b"").await, "etcdserver: key is not provided");
    server.unlock(b"nothing").await.unwrap();
    server.stop().await;
}

#[tokio::test]
async fn election_service_matches_etcd() {
    let server = TestServer::start().await;
    let mut elections = server.elections();
    server.grant_lease(1, 60).await;
    server.grant_lease(2, 60).await;

    let leader_request = || election_pb::LeaderRequest { name: "e".into() };
    assert_fails_with_code_unknown(
        elections.leader(leader_request()).await,
        "election: no leader",
    );
    let mut observer = elections
        .observe(leader_request())
        .await
        .unwrap()
        .into_inner();

    let first = join_task(server.spawn_campaign(1, "one")).await.unwrap();
    assert_eq!(
        (&first.name[..], &first.key[..], first.lease),
        (&b"e"[..], &b"e/1"[..], 1)
    );
    // A second campaign with the same lease keeps the leadership, and only changes the value.
    let repeated = join_task(server.spawn_campaign(1, "uno")).await.unwrap();
    assert_eq!(repeated, first);

    let second = server.spawn_campaign(2, "two");
    server.wait_for_queue_length("e", 2).await;
    assert!(!second.is_finished());
    let leader_kv = elections
        .leader(leader_request())
        .await
        .unwrap()
        .into_inner()
        .kv
        .unwrap();
    assert_eq!(
        (leader_kv.create_revision, &leader_kv.value[..]),
        (first.rev, &b"uno"[..])
    );

    let proclaim = |leader: Option<election_pb::LeaderKey>, value: &'static str| {
        election_pb::ProclaimRequest {
            leader,
            value: value.into(),
        }
    };
    let missing_leader_error = "\"leader\" field must be provided";
    assert_fails_with_code_unknown(
        elections.proclaim(proclaim(None, "x")).await,
        missing_leader_error,
    );
    assert_fails_with_code_unknown(
        elections
            .resign(election_pb::ResignRequest { leader: None })
            .await,
        missing_leader_error,
    );

    // A key with another create revision is not the leader's. Proclaiming with it fails, and
    // resigning with it succeeds without effect.
    let stale_key = election_pb::LeaderKey {
        rev: first.rev - 1,
        ..first.clone()
    };
    assert_fails_with_code_unknown(
        elections
            .proclaim(proclaim(Some(stale_key.clone()), "x"))
            .await,
        "election: not leader",
    );
    elections
        .resign(election_pb::ResignRequest {
            leader: Some(stale_key),
        })
        .await
        .unwrap();

    elections
        .proclaim(proclaim(Some(first.clone()), "eins"))
        .await
        .unwrap();
    elections
        .resign(election_pb::ResignRequest {
            leader: Some(first),
        })
        .await
        .unwrap();
    let second = join_task(second).await.unwrap();
    assert_eq!(&second.key[..], b"e/2");

    assert_fails_with_code_unknown(
        join_task(server.spawn_campaign(UNKNOWN_LEASE, "x")).await,
        "etcdserver: requested lease not found",
    );

    // A slow observer can miss values that were replaced, but it always sees the last one, and none
    // twice.
    let mut seen = Vec::new();
    while seen.last().is_none_or(|last| last != "two") {
        let response = timeout(TEST_TIMEOUT, observer.message())
            .await
            .unwrap()
            .unwrap();
        seen.push(String::from_utf8(response.unwrap().kv.unwrap().value.to_vec()).unwrap());
    }
    let all_values = ["one", "uno", "eins", "two"];
    // `any` consumes the iterator, so this checks that `seen` is a subsequence of `all_values`.
    let mut remaining = all_values.iter();
    assert!(
        seen.iter().all(|seen| remaining.any(|value| value == seen)),
        "{seen:?}"
    );

    // Stopping the node ends the observer's stream.
    let node = server.node.clone();
    server.stop().await;
    assert_eq!(
        grpc_error(timeout(TEST_TIMEOUT, observer.message()).await.unwrap()),
        server_stopped_error()
    );
    drop(node);
}

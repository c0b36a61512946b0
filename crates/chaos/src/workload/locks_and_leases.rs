//! Clients that use locks with fencing tokens, and keys with leases.
//!
//! They run either in a chaos run, where no other client touches their leases, or in the demo,
//! whose user may change anything.

use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use kv_client::internals::lock_with_lease;
use kv_client::{Client, Error, MutexGuard};
use kv_proto::etcdserverpb::{RangeRequest, RangeResponse};
use kv_proto::mvccpb::KeyValue;
use quorate_checkers::history::{
    Answer, Compare, Keys, Op, Outcome, RecordedCondition, Reply, Request, Txn,
};
use quorate_checkers::wire;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::ClientSession;
use super::execute::answer_from_header;
use super::role::WorkloadRole;

/// TTL of a lock's lease, in seconds. It is longer than a node is ever paused.
const LOCK_TTL_S: u64 = 10;
/// Timeout for acquiring a lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
/// TTLs of leases that are left to expire, in seconds.
const LEASE_TTL_S: std::ops::RangeInclusive<u64> = 2..=5;
/// Pause before a client requests its next lease.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Repeatedly acquires a lock, writes a key on condition that the fencing token is still valid, and
/// releases the lock.
pub(super) async fn run_lock_client(
    mut session: ClientSession,
    mut rng: StdRng,
) -> anyhow::Result<()> {
    while !session.should_stop() {
        let lease = session.recorder.role().new_lease_id(&mut rng);
        let grant = Request::LeaseGrant {
            lease,
            ttl_s: LOCK_TTL_S,
        };
        if let Outcome::Ok(_) = session.send_request(grant).await? {
            write_under_lock(&mut session, lease).await?;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    Ok(())
}

/// The lock takes over the lease, and revokes it both to unlock and to leave the queue.
async fn write_under_lock(session: &mut ClientSession, lease: i64) -> anyhow::Result<()> {
    let name = format!("{}lock/one", session.recorder.prefix());
    let (client, endpoint) = session.client()?;
    let (recorder, client_id) = (session.recorder.clone(), session.client_id);
    // After any error, the request may have been executed, or may still be.
    let record = |start_ns, request, result: anyhow::Result<Answer>| {
        let outcome = result.map_or_else(|error| Outcome::Unknown(error.to_string()), Outcome::Ok);
        recorder.record(client_id, &endpoint, start_ns, request, outcome);
    };
    let revoke = Request::LeaseRevoke { lease };
    let attempt = Request::LockAcquire {
        name: name.clone(),
        lease: Some(lease),
    };

    let start_ns = recorder.now_ns();
    match acquire(&client, lease, &name).await {
        Ok((guard, answer)) => {
            record(start_ns, attempt, Ok(answer));
            session.send_request(fenced_write(session, &guard)).await?;

            let start_ns = recorder.now_ns();
            record(start_ns, revoke, release(&client, guard).await);
        }
        Err(error) => {
            record(start_ns, attempt, Err(error));
            // If this fails, the revocation continues in the background.
            let _ = client.finish_releases(&name).await;
            record(start_ns, revoke, Err(anyhow!("left to the failed attempt")));
        }
    }
    Ok(())
}

/// Acquires the lock, and reads the owner's key to get a revision at which the lock was certainly
/// held.
async fn acquire(client: &Client, lease: i64, name: &str) -> anyhow::Result<(MutexGuard, Answer)> {
    let mutex = client.mutex(name).with_ttl(LOCK_TTL_S.cast_signed());
    let lock = lock_with_lease(&mutex, client.keep_alive(lease).await?);
    let guard = tokio::time::timeout(LOCK_TIMEOUT, lock)
        .await
        .with_context(|| format!("not acquired within {} s", LOCK_TIMEOUT.as_secs()))??;

    let response = read_key(client, guard.key()).await?;
    let is_held = |kv: &KeyValue| kv.create_revision == guard.revision();
    ensure!(
        response.kvs.first().is_some_and(is_held),
        "the lease ended before the lock could be confirmed"
    );

    let reply = Reply::Lock {
        key: wire::text(guard.key()),
        fencing: guard.revision().cast_unsigned(),
    };
    Ok((guard, answer_from_header(response.header, reply)))
}

/// Releases the lock, and reads the owner's key to get a revision at which its lease had ended.
async fn release(client: &Client, guard: MutexGuard) -> anyhow::Result<Answer> {
    let key = guard.key().clone();
    guard.unlock().await?;

    let response = read_key(client, &key).await?;
    Ok(answer_from_header(response.header, Reply::LeaseRevoked))
}

async fn read_key(client: &Client, key: &[u8]) -> Result<RangeResponse, Error> {
    let request = RangeRequest {
        key: key.to_vec().into(),
        ..RangeRequest::default()
    };
    client.range(request).await
}

/// The fencing token is the revision that created the lock's key. The write succeeds only while
/// that key exists.
fn fenced_write(session: &ClientSession, guard: &MutexGuard) -> Request {
    let key = wire::text(guard.key());
    Request::Txn(Txn {
        compares: vec![Compare {
            key: key.clone(),
            is: RecordedCondition::CreateRevision(guard.revision().cast_unsigned()),
        }],
        then: vec![Op::Put {
            key: format!("{}lock-guarded", session.recorder.prefix()),
            value: format!("v{}", session.recorder.next_unique_id()),
            lease: None,
        }],
        otherwise: vec![Op::Read(Keys::Key(key))],
    })
}

/// Repeatedly puts a key with a lease, sometimes renews the lease, and lets it expire.
pub(super) async fn run_lease_client(
    mut session: ClientSession,
    mut rng: StdRng,
) -> anyhow::Result<()> {
    while !session.should_stop() {
        let lease = session.recorder.role().new_lease_id(&mut rng);
        let ttl_s = rng.random_range(LEASE_TTL_S);
        let granted = session
            .send_request(Request::LeaseGrant { lease, ttl_s })
            .await?;
        if let Outcome::Ok(_) = granted {
            let value = format!("v{}", session.recorder.next_unique_id());
            let put = session
                .send_request(Request::Put {
                    key: format!("{}leased/{value}", session.recorder.prefix()),
                    value,
                    lease: Some(lease),
                })
                .await?;

            // A renewal that finds the lease gone counts as an early expiry, unless the demo's user
            // is known to have revoked it. Revoking a lease without keys creates no revision that
            // would show this, so the demo renews only after a successful put.
            let may_renew =
                matches!(put, Outcome::Ok(_)) || session.recorder.role() == WorkloadRole::ChaosRun;
            let wants_to_renew = rng.random_range(0..2) == 0;
            if wants_to_renew && may_renew {
                tokio::time::sleep(Duration::from_millis(rng.random_range(100..1_500))).await;
                session
                    .send_request(Request::LeaseKeepAlive { lease })
                    .await?;
            }
            session
                .send_request(Request::LeaseTimeToLive { lease })
                .await?;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    Ok(())
}

//! Clients that use locks with fencing tokens, and keys with leases.
//!
//! They run either in a chaos run, where no other client touches their leases, or in the demo,
//! whose user may change anything.

use std::time::Duration;

use kv_client::{Client, Error};
use kv_proto::etcdserverpb::RangeRequest;
use quorate_checkers::wire;
use quorate_checkers::{
    history::{Answer, Compare, Keys, Op, Outcome, Reply, Request, Txn},
    internals::RecordedCondition,
};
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
            session.send_request(Request::LeaseRevoke { lease }).await?;
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
    Ok(())
}

async fn write_under_lock(session: &mut ClientSession, lease: i64) -> anyhow::Result<()> {
    let name = format!("{}lock/one", session.recorder.prefix());
    let (client, endpoint) = session.client()?;
    let request = Request::LockAcquire {
        name: name.clone(),
        lease: Some(lease),
    };

    let start_ns = session.recorder.now_ns();
    let acquired = tokio::time::timeout(LOCK_TIMEOUT, acquire(&client, lease, &name)).await;
    let outcome = match acquired {
        Ok(Ok(Some(response))) => Outcome::Ok(response),
        Ok(Ok(None)) => {
            Outcome::Unknown("the lease ended before the lock could be confirmed".to_owned())
        }
        // The client may have joined the queue for the lock despite the error.
        Ok(Err(error)) => Outcome::Unknown(error.to_string()),
        Err(_) => Outcome::Unknown(format!("not acquired within {} s", LOCK_TIMEOUT.as_secs())),
    };
    session.recorder.record(
        session.client_id,
        &endpoint,
        start_ns,
        request,
        outcome.clone(),
    );

    let Outcome::Ok(Answer {
        reply: Reply::Lock { key, fencing },
        ..
    }) = outcome
    else {
        return Ok(());
    };

    // The fencing token is the revision that created the lock's key. The write succeeds only while
    // that key exists.
    let write = Request::Txn(Txn {
        compares: vec![Compare {
            key: key.clone(),
            is: RecordedCondition::CreateRevision(fencing),
        }],
        then: vec![Op::Put {
            key: format!("{}lock-guarded", session.recorder.prefix()),
            value: format!("v{}", session.recorder.next_unique_id()),
            lease: None,
        }],
        otherwise: vec![Op::Read(Keys::Key(key.clone()))],
    });
    session.send_request(write).await?;

    session
        .send_request(Request::LockRelease { name, key })
        .await?;
    Ok(())
}

/// Acquires the lock, and reads the owner's key to get a revision at which the lock was certainly
/// held. `None` if the key is already gone, because its lease has ended.
async fn acquire(client: &Client, lease: i64, name: &str) -> Result<Option<Answer>, Error> {
    let renewed_lease = client.keep_alive(lease).await?;
    let lock = client.lock(&renewed_lease, name.as_bytes()).await?;

    let lookup = RangeRequest {
        key: lock.key().clone(),
        ..RangeRequest::default()
    };
    let response = client.range(lookup).await?;
    let is_held = response
        .kvs
        .first()
        .is_some_and(|kv| kv.create_revision == lock.revision());

    let reply = Reply::Lock {
        key: wire::text(lock.key()),
        fencing: lock.revision().cast_unsigned(),
    };
    Ok(is_held.then(|| answer_from_header(response.header, reply)))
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

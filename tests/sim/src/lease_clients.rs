//! Clients that use leases, for keys and for locks.

use std::time::Duration;

use quorate_checkers::history::{
    Answer, Compare, Keys, Op, Outcome, RecordedCondition, Reply, Request, Txn,
};

use tokio::time::sleep;

use crate::clients::Client;

/// TTL of leases, in seconds.
const TTL_S: std::ops::Range<u64> = 2..20;
/// Number of locks.
const LOCK_COUNT: u64 = 2;

/// Grants leases one after the other. Each is used for a key or for a lock, and is then renewed,
/// revoked, or left to expire.
pub(crate) async fn run(mut client: Client) {
    // A lease ID has the client's number in its upper half, and a counter in its lower half.
    let mut lease = i64::from(client.number) << 32;
    loop {
        client.sleep_up_to(Duration::from_secs(5)).await;
        if client.shutdown.is_cancelled() {
            return;
        }

        lease += 1;
        let ttl_s = client.random.in_range(TTL_S);
        let granted = client
            .send_to_any_node(Request::LeaseGrant { lease, ttl_s })
            .await;
        if !matches!(granted, Outcome::Ok(_)) {
            continue;
        }

        if client.random.chance_percent(50) {
            hold_leased_key(&mut client, lease, ttl_s).await;
        } else {
            hold_lock(&mut client, lease, ttl_s).await;
        }
    }
}

/// Attaches a key to the lease, and then renews and inspects it at random times.
async fn hold_leased_key(client: &mut Client, lease: i64, ttl_s: u64) {
    let lease_counter = lease & 0xffff_ffff;
    let key = format!("l/{}/{}", client.number, lease_counter);
    let value = client.unique_value();
    let put = Request::Put {
        key: key.clone(),
        value,
        lease: Some(lease),
    };
    client.send_to_any_node(put).await;

    for _ in 0..client.random.below(6) {
        if client.random.chance_percent(40) {
            sleep_until_near_expiry(client, ttl_s).await;
        } else {
            // The pause is up to 120% of the TTL, so that the lease sometimes expires first.
            client
                .sleep_up_to(Duration::from_millis(ttl_s * 1200))
                .await;
        }

        let request = match client.random.below(4) {
            0 => Request::LeaseTimeToLive { lease },
            1 => Request::Read {
                keys: Keys::Key(key.clone()),
                serializable: false,
                revision: None,
            },
            _ => Request::LeaseKeepAlive { lease },
        };
        client.send_to_any_node(request).await;
    }

    if client.random.chance_percent(40) {
        client
            .send_to_any_node(Request::LeaseRevoke { lease })
            .await;
    }
}

/// Sleeps for about `ttl_s` seconds, so that the next request races with the expiry of a lease that
/// was just granted or renewed.
async fn sleep_until_near_expiry(client: &mut Client, ttl_s: u64) {
    let margin = Duration::from_millis(200);
    let wait_min = Duration::from_secs(ttl_s) - margin;
    let wait = wait_min + client.random.duration_in(Duration::ZERO..2 * margin);
    tokio::select! {
        biased;
        () = client.shutdown.cancelled() => {}
        () = sleep(wait) => {}
    }
}

/// Holds a lock for a while, and writes the data that it protects. Each write is conditional on the
/// fencing number, the create revision of the lock's key, so it fails once the lock is lost.
async fn hold_lock(client: &mut Client, lease: i64, ttl_s: u64) {
    let name = format!("k/{}", client.random.below(LOCK_COUNT));
    let acquire = Request::LockAcquire {
        name: name.clone(),
        lease: Some(lease),
    };
    let Outcome::Ok(Answer {
        reply: Reply::Lock { key, fencing },
        ..
    }) = client.send_to_any_node(acquire).await
    else {
        return;
    };

    for _ in 0..client.random.below(4) {
        // The pause is up to 70% of the TTL, so two pauses without a renewal can lose the lock.
        client.sleep_up_to(Duration::from_millis(ttl_s * 700)).await;
        let guarded_put = Op::Put {
            key: format!("g/{name}"),
            value: client.unique_value(),
            lease: None,
        };
        let fenced_txn = Request::Txn(Txn {
            compares: vec![Compare {
                key: key.clone(),
                is: RecordedCondition::CreateRevision(fencing),
            }],
            then: vec![guarded_put],
            otherwise: Vec::new(),
        });
        client.send_to_any_node(fenced_txn).await;

        if client.random.chance_percent(50) {
            client
                .send_to_any_node(Request::LeaseKeepAlive { lease })
                .await;
        }
    }

    if client.random.chance_percent(70) {
        client
            .send_to_any_node(Request::LockRelease { name, key })
            .await;
    } else {
        client
            .send_to_any_node(Request::LeaseRevoke { lease })
            .await;
    }
}

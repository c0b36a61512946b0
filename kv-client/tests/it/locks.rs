//! Mutexes and elections.

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use quorate_client::proto::v3lockpb::{LockRequest, UnlockRequest, lock_client::LockClient};
use quorate_client::{Code, Error, LeaseLoss};
use quorate_harness::eventually;

use super::{
    LONG_TTL_S, on_both_stores, patient_client, soon, test_cluster, wait_for_queue_length,
};

#[tokio::test]
async fn tasks_of_one_process_exclude_each_other() {
    on_both_stores(async |client| {
        let mutex = client.mutex("lock").with_ttl(LONG_TTL_S);
        let is_held = AtomicBool::new(false);
        let tokens = parking_lot::Mutex::new(Vec::new());

        let tasks = (0..8).map(|_| async {
            let guard = mutex.lock().await.unwrap();
            assert!(!is_held.swap(true, Ordering::SeqCst));
            tokens.lock().push(guard.revision());
            let write = client.transaction().when(guard.is_current()).put("k", "v");
            write.commit().await.unwrap();
            is_held.store(false, Ordering::SeqCst);
        });
        soon(join_all(tasks)).await;

        let tokens = tokens.into_inner();
        assert!(tokens.is_sorted_by(|a, b| a < b), "{tokens:?}");
    })
    .await;
}

#[tokio::test]
async fn tasks_of_one_process_lead_one_at_a_time() {
    on_both_stores(async |client| {
        let election = client.election("vote").with_ttl(LONG_TTL_S);
        let is_led = AtomicBool::new(false);

        let tasks = (0..8).map(async |task| {
            let value = format!("task-{task}");
            let leader = election.campaign(&value).await.unwrap();
            assert!(!is_led.swap(true, Ordering::SeqCst));
            assert_eq!(election.leader().await.unwrap().unwrap(), value);
            is_led.store(false, Ordering::SeqCst);
            leader.resign().await.unwrap();
        });
        soon(join_all(tasks)).await;
    })
    .await;
}

#[tokio::test]
async fn try_lock_takes_only_a_free_lock() {
    on_both_stores(async |client| {
        let mutex = client.mutex("lock").with_ttl(LONG_TTL_S);
        let attempts = join_all((0..8).map(|_| mutex.try_lock())).await;
        let guards: Vec<_> = attempts.into_iter().filter_map(Result::unwrap).collect();
        assert_eq!(guards.len(), 1);
        assert_eq!(client.keys().list("lock/").await.unwrap().len(), 1);

        drop(guards);
        assert!(mutex.try_lock().await.unwrap().is_some());

        let unnamed = client.mutex("").try_lock().await;
        assert!(matches!(
            unnamed,
            Err(Error::Rejected {
                code: Code::InvalidArgument,
                ..
            })
        ));
    })
    .await;
}

#[tokio::test]
async fn a_guard_reports_its_loss_and_is_fenced() {
    on_both_stores(async |client| {
        for revokes_lease in [false, true] {
            let guard = client.mutex("lock").with_ttl(LONG_TTL_S).lock().await;
            let guard = guard.unwrap();
            assert!(!guard.is_lost());
            if revokes_lease {
                client.lease_revoke(guard.lease_id()).await.unwrap();
            } else {
                client.keys().delete(guard.key()).await.unwrap();
            }

            assert_eq!(soon(guard.lost()).await, LeaseLoss::Ended);
            assert!(guard.is_lost());
            // An undo restores a key only while its lease exists.
            eventually("the end of the lease", async || {
                let lease = client.lease_time_to_live(guard.lease_id(), false).await;
                let ttl_s = lease.unwrap().ttl;
                (ttl_s == -1).then_some(()).ok_or(format!("{ttl_s} s left"))
            })
            .await;

            let write = client.transaction().when(guard.is_current()).put("k", "v");
            let fenced = write.commit().await;
            assert!(
                matches!(fenced, Err(Error::ConditionFailed { key, .. }) if key == guard.key())
            );
            assert!(matches!(guard.unlock().await, Err(Error::LeaseLost(_))));
        }
    })
    .await;
}

#[tokio::test]
async fn deleting_the_queue_fails_both_the_waiter_and_the_release() {
    on_both_stores(async |client| {
        let mutex = client.mutex("lock").with_ttl(LONG_TTL_S);
        let guard = mutex.lock().await.unwrap();

        let delete_waiter = async {
            wait_for_queue_length(&client, "lock", 2).await;
            let queue = client.keys().list("lock/").await.unwrap();
            let waiter = queue.iter().find(|entry| entry.key != guard.key()).unwrap();
            client.keys().delete(&waiter.key).await.unwrap();
        };
        let (waited, ()) = soon(async { tokio::join!(mutex.lock(), delete_waiter) }).await;
        assert!(matches!(waited, Err(Error::LeaseLost(_))), "{waited:?}");

        client.keys().delete(guard.key()).await.unwrap();
        assert!(matches!(guard.unlock().await, Err(Error::LeaseLost(_))));
    })
    .await;
}

#[tokio::test]
async fn a_guard_that_is_cut_off_reports_its_loss() {
    let mut cluster = test_cluster().start().await.unwrap();
    let client = patient_client(cluster.endpoints());
    let guard = client.mutex("lock").with_ttl(5).lock().await.unwrap();

    cluster.kill(0).unwrap();
    assert_eq!(soon(guard.lost()).await, LeaseLoss::Unconfirmed);
}

#[tokio::test]
async fn a_guard_that_is_dropped_during_an_outage_is_released_after_it() {
    let mut cluster = test_cluster().start().await.unwrap();
    let client = patient_client(cluster.endpoints());
    let guard = client.mutex("lock").with_ttl(LONG_TTL_S).lock().await;

    cluster.kill(0).unwrap();
    drop(guard.unwrap());
    cluster.restart(0).await.unwrap();
    wait_for_queue_length(&client, "lock", 0).await;
}

#[tokio::test]
async fn the_queue_is_shared_with_the_lock_service() {
    on_both_stores(async |client| {
        let members = client.member_list(false).await.unwrap().members;
        let url = members[0].client_ur_ls[0].clone();
        let mut service = LockClient::connect(url).await.unwrap();
        let request = LockRequest {
            name: "lock".into(),
            lease: client.lease_grant(LONG_TTL_S, 0).await.unwrap().id,
        };

        let mutex = client.mutex("lock").with_ttl(LONG_TTL_S);
        let guard = mutex.lock().await.unwrap();
        let is_released = AtomicBool::new(false);
        let wait = async {
            let key = service.lock(request).await.unwrap().into_inner().key;
            assert!(is_released.load(Ordering::SeqCst));
            key
        };
        let release = async {
            wait_for_queue_length(&client, "lock", 2).await;
            is_released.store(true, Ordering::SeqCst);
            drop(guard);
        };
        let (key, ()) = soon(async { tokio::join!(wait, release) }).await;

        assert!(mutex.try_lock().await.unwrap().is_none());
        service.unlock(UnlockRequest { key }).await.unwrap();
        assert!(mutex.try_lock().await.unwrap().is_some());
    })
    .await;
}

#[tokio::test]
async fn a_dropped_leader_is_followed_by_the_next_candidate() {
    on_both_stores(async |client| {
        let election = client.election("vote").with_ttl(LONG_TTL_S);
        let mut observer = election.observe();
        assert_eq!(election.leader().await.unwrap(), None);

        let first = election.campaign("a").await.unwrap();
        assert_eq!(observer.next().await.unwrap().value, "a");
        assert!(election.try_campaign("x").await.unwrap().is_none());
        first.proclaim("a2").await.unwrap();
        assert_eq!(observer.next().await.unwrap().value, "a2");

        let first_token = first.revision();
        let step_down = async {
            wait_for_queue_length(&client, "vote", 2).await;
            assert_eq!(election.leader().await.unwrap().unwrap(), "a2");
            drop(first);
        };
        let (second, ()) = soon(async { tokio::join!(election.campaign("b"), step_down) }).await;
        let second = second.unwrap();
        assert!(second.revision() > first_token);
        assert_eq!(observer.next().await.unwrap().value, "b");

        second.resign().await.unwrap();
        assert_eq!(election.leader().await.unwrap(), None);
    })
    .await;
}

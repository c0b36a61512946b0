//! Drops the futures of locks and elections at each of their await points.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use quorate_client::{Client, Mutex};

use quorate_harness::eventually;

use super::{LONG_TTL_S, on_both_stores, soon, wait_for_queue_length};

const NAME: &str = "lock";

/// Runs a future for some steps and drops it. Returns whether it has completed before.
///
/// Each await point has two steps: one ends when the future has sent its request, and one when it
/// is woken, so that the server has executed the request but the future has not seen the response.
async fn run_steps(future: impl Future, mut steps: usize) -> bool {
    let mut future = pin!(future);
    poll_fn(|context| {
        if steps == 0 {
            return Poll::Ready(false);
        }
        if future.as_mut().poll(context).is_ready() {
            return Poll::Ready(true);
        }
        if steps == 1 {
            return Poll::Ready(false);
        }
        steps -= 2;
        Poll::Pending
    })
    .await
}

/// Calls `attempt` with ever more steps until it completes. The lock must be free after each.
async fn at_every_step(client: &Client, steps_min: usize, attempt: impl AsyncFn(usize) -> bool) {
    for steps in 0.. {
        let has_completed = soon(Box::pin(attempt(steps))).await;

        // The queue is empty only if this gets the lock.
        let guard = mutex(client).try_lock().await.unwrap();
        let guard = guard.unwrap_or_else(|| panic!("still held after {steps} steps"));
        guard.unlock().await.unwrap();

        if has_completed {
            assert!(steps >= steps_min, "only {steps} steps were tested");
            break;
        }
    }

    eventually("the end of all leases", async || {
        let leases = client.lease_leases().await.unwrap().leases;
        leases.is_empty().then_some(()).ok_or(format!("{leases:?}"))
    })
    .await;
}

fn mutex(client: &Client) -> Mutex {
    client.mutex(NAME).with_ttl(LONG_TTL_S)
}

#[tokio::test]
async fn a_free_lock_is_left_at_every_await_point() {
    on_both_stores(async |client| {
        // Two steps for each request: the grant, entering the queue, and reading it.
        let mutex = mutex(&client);
        at_every_step(&client, 6, async |steps| {
            run_steps(mutex.lock(), steps).await
        })
        .await;
        at_every_step(&client, 4, async |steps| {
            run_steps(mutex.try_lock(), steps).await
        })
        .await;

        let election = client.election(NAME).with_ttl(LONG_TTL_S);
        let campaign = async |steps| run_steps(election.campaign("value"), steps).await;
        at_every_step(&client, 6, campaign).await;

        let unlock = async |steps| run_steps(mutex.lock().await.unwrap().unlock(), steps).await;
        at_every_step(&client, 2, unlock).await;
    })
    .await;
}

#[tokio::test]
async fn a_held_lock_is_left_at_every_await_point() {
    on_both_stores(async |client| {
        let attempt = async |steps| {
            let mutex = mutex(&client);
            let holder = mutex.lock().await.unwrap();

            // In a task of its own, so that it does not wake the waiting future.
            let observer = client.clone();
            let release = tokio::spawn(async move {
                wait_for_queue_length(&observer, NAME, 2).await;
                // These reads let the waiter get as far as its watch.
                for _ in 0..5 {
                    observer.keys().get(NAME).await.unwrap();
                }
                drop(holder);
            });

            let has_completed = run_steps(mutex.lock(), steps).await;
            release.abort();
            if let Err(error) = release.await {
                assert!(error.is_cancelled(), "{error}");
            }
            has_completed
        };
        at_every_step(&client, 6, attempt).await;
    })
    .await;
}

/// The tests above are helped by `try_lock`, which completes the releases of its own client.
#[tokio::test]
async fn the_queue_empties_without_further_calls() {
    on_both_stores(async |client| {
        let mutex = mutex(&client);
        let holder = mutex.lock().await.unwrap();

        tokio::select! {
            _ = mutex.lock() => panic!("two tasks hold the lock"),
            () = wait_for_queue_length(&client, NAME, 2) => {}
        }
        wait_for_queue_length(&client, NAME, 1).await;

        std::thread::spawn(move || drop(holder)).join().unwrap();
        wait_for_queue_length(&client, NAME, 0).await;
    })
    .await;
}

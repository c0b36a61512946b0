//! Pages that stay open while web apps start and stop.
//!
//! The web app registers names. A `Listener` stands for an open page, which receives each new name
//! as an event. `System::start` runs the given number of nodes, a balancer and two web apps.

use std::time::Instant;

use kv_client::prefix_end;
use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use quorate_harness::{Browser, DEADLINE, Listener, Outcome, System, eventually};

/// Registers a name, with retries, and waits until every listener has received it. The next event
/// must contain only this name.
async fn register_and_expect_event(browser: &Browser, listeners: &mut [Listener], name: &str) {
    let registering = async { while let Outcome::TryAgain(_) = browser.register(name).await {} };
    tokio::time::timeout(DEADLINE, registering)
        .await
        .unwrap_or_else(|_| panic!("{name} was not registered"));

    let registered_at = Instant::now();
    for listener in listeners {
        let event = tokio::time::timeout(DEADLINE, listener.next()).await;
        assert_eq!(
            event.unwrap_or_else(|_| panic!("{name} was not shown")),
            [name]
        );
    }
    println!(
        "{name} shown {:?} after its registration",
        registered_at.elapsed()
    );
}

/// Waits until the balancer has discovered exactly `count` web apps, and all of them are usable.
async fn wait_for_web_apps(system: &System, count: usize) {
    eventually(&format!("{count} web apps"), || async {
        match system.web_app_counts().await? {
            (discovered, usable) if discovered == count && usable == count as u64 => Ok(()),
            (discovered, usable) => Err(format!("{usable} of {discovered} usable")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_pages_show_every_name_once_despite_node_and_web_app_failures() {
    let mut system = System::start(3).await;
    wait_for_web_apps(&system, 2).await;
    let browser = system.browser();

    // The balancer distributes the pages over the instances.
    let mut pages = Vec::new();
    for _ in 0..4 {
        pages.push(browser.listen().await);
    }
    register_and_expect_event(&browser, &mut pages, "Ada").await;

    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    register_and_expect_event(&browser, &mut pages, "Grace").await;

    // The pages of a dead web app reconnect to the other one. The balancer removes the dead one
    // when its lease expires.
    system.web[0].kill();
    register_and_expect_event(&browser, &mut pages, "Barbara").await;
    wait_for_web_apps(&system, 1).await;
    register_and_expect_event(&browser, &mut pages, "Frances").await;

    // A new web app is discovered automatically.
    system.web[0].start_or_restart();
    wait_for_web_apps(&system, 2).await;
    register_and_expect_event(&browser, &mut pages, "Katherine").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn web_apps_announce_themselves_again_after_all_keys_are_deleted() {
    let system = System::start(1).await;
    wait_for_web_apps(&system, 2).await;

    let client = system.client();
    let delete_all = DeleteRangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..Default::default()
    };
    let deleted = client.delete_range(delete_all).await.unwrap();
    let deletion_revision = deleted.header.unwrap().revision;

    // Each web app announces its address to the balancer with a key under this prefix.
    let new_announcements = RangeRequest {
        key: "services/webapp/".into(),
        range_end: prefix_end(b"services/webapp/"),
        min_create_revision: deletion_revision + 1,
        ..Default::default()
    };
    eventually("both announced again", || async {
        let response = client
            .range(new_announcements.clone())
            .await
            .map_err(|e| e.to_string())?;
        match response.count {
            2 => Ok(()),
            other => Err(format!("{other} are announced")),
        }
    })
    .await;

    wait_for_web_apps(&system, 2).await;
    let registering =
        async { while let Outcome::TryAgain(_) = system.browser().register("Ada").await {} };
    tokio::time::timeout(DEADLINE, registering).await.unwrap();
}

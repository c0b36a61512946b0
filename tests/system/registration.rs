//! The web app lets visitors register unique names. These end-to-end tests check its main
//! guarantee: a name that it has confirmed is never lost.
//!
//! `scripts/bench-failover` measures how long a failover takes; these tests do not.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::join_all;
use quorate_harness::{
    Browser, DEADLINE, Outcome, StateHash, System, eventually, http_client_without_redirects,
};

/// The names on the pages, newest first. A read can fail during an election.
async fn list_names(browser: &Browser) -> Vec<String> {
    eventually("the list of names", || browser.names()).await
}

/// Registers a name like a user who tries again until it works. An attempt with an unknown outcome
/// may have stored the name, so a later attempt can find it already registered.
async fn register_with_retries(browser: &Browser, name: &str) {
    let mut may_be_stored = false;
    let started = Instant::now();
    loop {
        match browser.register(name).await {
            Outcome::Registered => return,
            Outcome::Taken if may_be_stored => return,
            Outcome::Taken => panic!("{name:?} is already registered before the first attempt"),
            Outcome::TryAgain(error) => {
                may_be_stored = true;
                assert!(
                    started.elapsed() < DEADLINE,
                    "{name:?} still cannot be registered: {error}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_survive_leader_failure_and_a_full_restart() {
    let mut system = System::start(3).await;
    let browser = system.browser();

    assert_eq!(browser.register("Ada Lovelace").await, Outcome::Registered);
    assert_eq!(
        browser.register("ada lovelace").await,
        Outcome::Taken,
        "names are not case-sensitive"
    );

    let leader = system.cluster.leader().await;
    system.cluster.nodes[leader].kill();
    let killed_at = Instant::now();
    register_with_retries(&browser, "Grace Hopper").await;
    println!(
        "registered again {} ms after the leader was killed",
        killed_at.elapsed().as_millis()
    );
    assert_eq!(
        list_names(&browser).await,
        ["Grace Hopper", "Ada Lovelace"],
        "newest first"
    );

    system.restart_all().await;
    assert_eq!(list_names(&browser).await, ["Grace Hopper", "Ada Lovelace"]);
    register_with_retries(&browser, "Barbara Liskov").await;
    assert_eq!(list_names(&browser).await.len(), 3);

    let hashes: Vec<StateHash> = system.cluster.hashes().await;
    assert!(
        hashes[0].revision > 3,
        "each name needs a revision: {hashes:?}"
    );
    assert!(
        hashes.iter().all(|hash| *hash == hashes[0]),
        "the nodes differ: {hashes:?}"
    );
    // The web app stores one key per name under the prefix `BY_NAME`.
    for node in 0..3 {
        let names = system.cluster.keys_on(node, webapp::BY_NAME).await;
        assert_eq!(names.len(), 3, "on n{}: {names:?}", node + 1);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_registrations_of_a_name_have_one_winner() {
    let system = System::start(3).await;
    for round in 0..5 {
        let name = format!("contested {round}");
        let browsers: Vec<Browser> = (0..4).map(|_| system.browser()).collect();
        let attempts = browsers.into_iter().map(|browser| {
            let name = name.clone();
            tokio::spawn(async move { browser.register(&name).await })
        });

        let mut winners = 0;
        for attempt in attempts.collect::<Vec<_>>() {
            match attempt.await.unwrap() {
                Outcome::Registered => winners += 1,
                Outcome::Taken => {}
                Outcome::TryAgain(error) => panic!("{name}: {error}"),
            }
        }
        assert_eq!(winners, 1, "{name}");
    }
}

/// Sends the form, and returns the final status. On a busy machine, an election can last so long
/// that the app responds with its outage page (503 or 504). The form on that page is then sent, as
/// the page's script would do.
async fn submit_form(http: &reqwest::Client, site: &str, name: &str) -> u16 {
    /// How long the app must try to learn whether a write succeeded before it may respond with 504.
    const RESOLUTION_TIME_MIN: Duration = Duration::from_secs(8);

    let started = Instant::now();
    let mut action = "/names".to_owned();
    loop {
        let form = http.post(format!("{site}{action}")).form(&[("name", name)]);
        let response = form.send().await.unwrap();
        match response.status().as_u16() {
            503 => {}
            504 => assert!(
                started.elapsed() >= RESOLUTION_TIME_MIN,
                "{name}: the app gave up early"
            ),
            status => return status,
        }

        let page = response.text().await.unwrap();
        assert!(started.elapsed() < DEADLINE, "{name}: {page}");
        // Extract the URL to which the outage page's form posts.
        let (_, rest) = page.split_once("method=\"post\" action=\"").expect(&page);
        let (escaped_action, _) = rest.split_once('"').unwrap();
        action = escaped_action.replace("&#38;", "&");
    }
}

/// Kills and restarts leaders until at least two have died, and a web app has lost the response to
/// a write. `name_count` is incremented concurrently, and paces the steps.
async fn kill_leaders(system: &mut System, name_count: &Cell<usize>) {
    const KILLS_MAX: usize = 8;
    const NAMES_BETWEEN_STEPS: usize = 20;
    let wait_for_progress = async || {
        let goal = name_count.get() + NAMES_BETWEEN_STEPS;
        eventually("further names", || async {
            if name_count.get() >= goal {
                Ok(())
            } else {
                Err(format!("{name_count:?} of {goal}"))
            }
        })
        .await;
    };

    for kills in 1..=KILLS_MAX {
        wait_for_progress().await;
        let leader = system.cluster.leader().await;
        system.cluster.nodes[leader].kill();
        wait_for_progress().await;
        system.cluster.nodes[leader].start_or_restart();
        system.ready().await;

        if kills >= 2
            && system
                .web
                .iter()
                .any(|web| web.log().contains("lost the response"))
        {
            return;
        }
    }
    panic!("no response was lost, so there was nothing to settle");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn registrations_have_one_winner_and_definite_outcomes_during_leader_failures() {
    /// Number of pairs of visitors. Both visitors of a pair submit the same name at the same time.
    const PAIRS: usize = 4;
    let mut system = System::start(3).await;
    let site = system.site();
    register_with_retries(&system.browser(), "first").await;
    let http = http_client_without_redirects();

    // The count includes the name "first".
    let name_count = Cell::new(1);
    let is_finished = Cell::new(false);
    let visitors = (0..PAIRS).map(|_| async {
        while !is_finished.get() {
            let number = name_count.get();
            name_count.set(number + 1);
            let name = format!("visitor {number}");
            let mut statuses = join_all([
                submit_form(&http, &site, &name),
                submit_form(&http, &site, &name),
            ])
            .await;
            statuses.sort_unstable();
            // One is redirected to the confirmation, and the other is told that the name is taken.
            assert_eq!(statuses, [303, 409], "{name}");
        }
    });
    let faults = async {
        kill_leaders(&mut system, &name_count).await;
        is_finished.set(true);
    };
    tokio::join!(join_all(visitors), faults);

    let mut listed = list_names(&system.browser()).await;
    assert_eq!(listed.len(), name_count.get());
    listed.sort();
    listed.dedup();
    assert_eq!(listed.len(), name_count.get(), "a name is listed twice");

    let lost_responses = system
        .web
        .iter()
        .map(|web| web.log().matches("lost the response").count());
    println!(
        "{} names, {} lost responses",
        name_count.get(),
        lost_responses.sum::<usize>()
    );
}

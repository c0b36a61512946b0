//! Failures of the store (no quorum, lost responses, no space), and the limits of the server.

use crate::common::store::{Fault, Store};
use crate::common::{Web, header, read, read_json, skipping_timeouts};
use reqwest::Method;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use webapp::Server;

const KEYS_PER_NAME: usize = 3;

async fn start() -> (Store, Web) {
    let store = Store::start().await;
    let web = Web::start(&store, "web-1").await;
    (store, web)
}

fn code(answer: &(u16, Value)) -> (u16, &str) {
    (answer.0, answer.1["error"].as_str().unwrap_or_default())
}

#[tokio::test]
async fn without_a_quorum_nothing_is_stored_and_clients_get_an_error() {
    let (store, web) = start().await;
    store.set_no_leader(true);
    // Each request waits for a leader until its timeout, so they run at the same time.
    let (registered, listed, response, home) = tokio::join!(
        web.register("Ada"),
        web.json("/api/names"),
        web.submit("Ada"),
        web.page("/")
    );
    assert_eq!(code(&registered), (503, "no_quorum"));
    assert_eq!(code(&listed), (503, "no_quorum"));
    assert_eq!(header(&response, "retry-after"), "1");
    let (status, page) = read(response).await;
    assert_eq!(status, 503);
    assert!(
        page.contains("A majority of the storage nodes") && page.contains("Nothing was stored"),
        "{page}"
    );
    assert!(page.contains("value=\"Ada\""), "the form keeps the name");
    assert_eq!(home.0, 503);
    assert!(store.values("").is_empty());
    store.set_no_leader(false);
    assert_eq!(web.register("Ada").await.0, 201);
}

#[tokio::test]
async fn an_unreachable_store_has_no_quorum() {
    // There is no server: the system never assigns this port automatically.
    let web = Web::start_at("127.0.0.1:1", "web-1", None).await;
    assert_eq!(code(&web.register("Ada").await), (503, "no_quorum"));
}

#[tokio::test]
async fn a_registration_with_a_lost_response_is_recognized() {
    let (store, web) = start().await;
    store.next_txn(Fault::LoseAnswer);
    // The next attempt fails as well.
    store.next_txn(Fault::NoLeader);
    let (status, entry) = web.register("Ada").await;
    assert_eq!((status, entry["name"].as_str()), (201, Some("Ada")));
    assert_eq!(entry.get("id"), None, "the id is not public");
    store.next_txn(Fault::LoseAnswer);
    assert_eq!(web.submit("Grace").await.status(), 303);
    assert_eq!(store.values("").len(), 2 * KEYS_PER_NAME);
}

#[tokio::test]
async fn a_conflict_with_a_lost_response_is_recognized() {
    let (store, web) = start().await;
    assert_eq!(web.register("Ada").await.0, 201);
    store.next_txn(Fault::LoseAnswer);
    assert_eq!(code(&web.register("ada").await), (409, "taken"));
}

#[tokio::test]
async fn a_lost_registration_of_a_name_taken_since_is_a_conflict() {
    let (store, web) = start().await;
    let theirs = json!({ "name": "Ada", "registered_at": "2026-11-20T09:00:00.000Z", "host": "web-9", "id": "7" });
    store.next_txn(Fault::Overtaken(theirs.to_string().into_bytes()));
    let answer = web.register("Ada").await;
    assert_eq!(code(&answer), (409, "taken"));
    assert_eq!(answer.1["entry"]["host"], "web-9");
}

#[tokio::test]
async fn a_registration_that_is_lost_or_hangs_is_sent_again() {
    let (store, web) = start().await;
    for fault in [Fault::LoseRequest, Fault::Hang, Fault::LoseAnswer] {
        store.next_txn(fault);
    }
    assert_eq!(skipping_timeouts(&store, web.register("Ada")).await.0, 201);
    assert_eq!(store.values("").len(), KEYS_PER_NAME);
}

#[tokio::test]
async fn a_first_attempt_that_commits_after_the_second_has_no_effect() {
    let (store, web) = start().await;
    store.next_txn(Fault::Delay);
    assert_eq!(web.register("Ada").await.0, 201);
    assert!(!store.commit_delayed());
    assert_eq!(store.values("").len(), KEYS_PER_NAME);
}

/// Both visitors have the same host, time and spelling, so only the id tells their entries apart.
#[tokio::test]
async fn of_a_delayed_visitor_and_another_one_the_first_to_commit_wins() {
    for (is_overtaken, expected) in [(false, [201, 409]), (true, [409, 201])] {
        let (store, web) = start().await;
        store.next_txn(Fault::Delay);
        let (delayed, go) = stuck_registration(&store, &web).await;
        if !is_overtaken {
            assert!(store.commit_delayed());
        }
        let other = web.register("Ada").await;
        if is_overtaken {
            assert!(!store.commit_delayed());
        }
        go.notify_one();
        assert_eq!([delayed.await.unwrap().0, other.0], expected);
        assert_eq!(store.values("").len(), KEYS_PER_NAME);
    }
}

#[tokio::test]
async fn a_refused_second_attempt_does_not_hide_the_first() {
    let (store, web) = start().await;
    store.next_txn(Fault::LoseAnswer);
    store.next_txn(Fault::NoSpace);
    assert_eq!(web.register("Ada").await.0, 201);
    assert_eq!(store.txns(), 1);
}

#[tokio::test]
async fn an_outcome_that_cannot_be_settled_is_reported_as_unknown() {
    let (store, web) = start().await;
    store.next_txn(Fault::LoseAnswer);
    store.set_no_leader(true);
    let answer = skipping_timeouts(&store, web.register("Ada")).await;
    assert_eq!(code(&answer), (504, "outcome_unknown"));
}

#[tokio::test]
async fn a_form_that_outlasts_an_outage_recognizes_its_entry_on_any_host() {
    let (store, web) = start().await;
    store.next_txn(Fault::Delay);
    store.set_no_leader(true);
    let mut action = "/names".to_owned();
    // The second request is certainly not executed, but the first one still can be.
    for _ in 0..2 {
        let (status, page) =
            read(skipping_timeouts(&store, web.submit_to(&action, "Ada")).await).await;
        assert_eq!(status, 504);
        assert!(
            page.contains("not confirmed yet") && page.contains("value=\"Ada\""),
            "{page}"
        );
        let form = page.split_once("method=\"post\" action=\"").unwrap().1;
        action = form.split_once('"').unwrap().0.replace("&#38;", "&");
    }
    store.set_no_leader(false);
    assert!(store.commit_delayed());
    let other = Web::start(&store, "web-2").await;
    assert_eq!(other.submit_to(&action, "Ada").await.status(), 303);
    assert_eq!(other.submit("Ada").await.status(), 409, "another visitor");
    // Reusing the ticket in the same millisecond must not replace Ada in the list.
    assert_eq!(other.submit_to(&action, "Grace").await.status(), 303);
    assert_eq!(store.values("").len(), 2 * KEYS_PER_NAME);
    assert_eq!(header(&other.get(&action).await, "location"), "/");
}

#[tokio::test]
async fn pages_that_time_out_explain_it_and_reload_without_scripts() {
    let (store, web) = start().await;
    for path in ["/", "/names/Ada"] {
        store.next_range(Fault::Hang);
        let (status, page) = skipping_timeouts(&store, web.page(path)).await;
        assert_eq!(status, 504);
        assert!(page.contains("A majority of the storage nodes"), "{page}");
        assert!(
            page.contains("<noscript><meta http-equiv=\"refresh\""),
            "{page}"
        );
    }
}

#[tokio::test]
async fn a_resent_form_is_confirmed_although_the_store_has_become_full() {
    let (store, web) = start().await;
    assert_eq!(web.submit_to("/names?ticket=1", "Ada").await.status(), 303);

    store.next_txn(Fault::NoSpace);
    assert_eq!(
        web.submit_to("/names?ticket=1&unsure=1", "Ada")
            .await
            .status(),
        303
    );
    store.next_txn(Fault::NoSpace);
    assert_eq!(
        web.submit_to("/names?ticket=2&unsure=1", "Ada")
            .await
            .status(),
        409
    );
}

#[tokio::test]
async fn a_form_waits_for_space_and_names_the_cause() {
    let (store, web) = start().await;
    for (action, outcome) in [
        ("/names", "Nothing was stored"),
        ("/names?unsure=1", "is not confirmed yet"),
    ] {
        store.next_txn(Fault::NoSpace);
        let (status, page) = read(web.submit_to(action, "Ada").await).await;
        assert_eq!(status, 503);
        for expected in [
            outcome,
            "data-registering",
            "database space exceeded",
            "value=\"Ada\"",
        ] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
    }
}

#[tokio::test]
async fn a_full_store_refuses() {
    let (store, web) = start().await;
    store.next_txn(Fault::NoSpace);
    let answer = web.register("Ada").await;
    assert_eq!(code(&answer), (503, "store_refused"));
    assert!(
        answer.1["message"]
            .as_str()
            .unwrap()
            .contains("database space exceeded")
    );
    assert_eq!(web.register("Ada").await.0, 201);
}

#[tokio::test]
async fn a_read_that_hangs_times_out() {
    let (store, web) = start().await;
    store.next_range(Fault::Hang);
    let answer = skipping_timeouts(&store, web.json("/api/names")).await;
    assert_eq!(code(&answer), (504, "timeout"));
}

/// A registration that has reached the store and waits there.
async fn stuck_registration(
    store: &Store,
    web: &Web,
) -> (tokio::task::JoinHandle<(u16, Value)>, Arc<Notify>) {
    let begun = Arc::new(Notify::new());
    let go = Arc::new(Notify::new());
    store.next_txn(Fault::Wait {
        begun: begun.clone(),
        go: go.clone(),
    });
    let request = web
        .request(Method::POST, "/api/names")
        .json(&json!({ "name": "Ada" }));
    let answer =
        tokio::spawn(async move { read_json(request.send().await.expect("an answer")).await });
    begun.notified().await;
    (answer, go)
}

#[tokio::test]
async fn excess_requests_are_rejected_at_once() {
    let store = Store::start().await;
    let web = Web::start_at(&store.endpoint(), "web-1", Some(1)).await;
    let (stuck, go) = stuck_registration(&store, &web).await;
    assert_eq!(code(&web.json("/api/names").await), (503, "busy"));
    assert_eq!(web.page("/").await.0, 503);
    let (status, page) = read(web.submit_to("/names?ticket=abc", "Grace").await).await;
    assert_eq!(status, 503);
    assert!(
        page.contains("value=\"Grace\"") && page.contains("0abc&"),
        "{page}"
    );
    assert_eq!(
        web.page("/livez").await.0,
        200,
        "health checks are not limited"
    );
    go.notify_one();
    assert_eq!(stuck.await.unwrap().0, 201);
    assert_eq!(web.json("/api/names").await.0, 200);
}

#[tokio::test]
async fn requests_in_flight_finish_on_shutdown() {
    let (store, mut web) = start().await;
    let address = web.address;
    let (stuck, go) = stuck_registration(&store, &web).await;
    // An idle connection must not delay the shutdown.
    let mut idle = TcpStream::connect(address).await.unwrap();
    idle.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    assert!(idle.read(&mut [0; 1024]).await.unwrap() > 0);
    web.begin_stop();
    // Wait until the listener is gone.
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    // The idle connection is closed first. The drain timeout would end the request as well.
    idle.read_to_end(&mut Vec::new()).await.unwrap();
    go.notify_one();
    assert_eq!(stuck.await.unwrap().0, 201);
    web.stop().await;
}

#[tokio::test]
async fn a_taken_port_is_named_with_its_flag() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    let error = Server::bind(&address).await.err().unwrap().to_string();
    assert_eq!(
        error,
        format!("cannot listen on {address}: the port is in use; choose another with --listen")
    );
    let error = Server::bind("nonsense").await.err().unwrap().to_string();
    assert!(
        error.contains("nonsense") && error.contains("--listen"),
        "{error}"
    );
}

//! Failures of the store (no quorum, lost responses, no space), and the limits of the server.
//!
//! `app.register` registers a name through the JSON API, and `app.submit` through the HTML form. In
//! the form's URL, `ticket` is an idempotency key, and `unsure` says that an earlier attempt may
//! have stored the name.

use crate::common::store::{FakeStore, Fault};
use crate::common::{TestApp, fast_forward_timeouts, header, read_json, read_text};
use reqwest::Method;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use webapp::Server;

/// The entry, and its rows in the two indexes.
const KEYS_PER_NAME: usize = 3;

async fn start_store_and_app() -> (FakeStore, TestApp) {
    let store = FakeStore::start().await;
    let app = TestApp::start(&store, "web-1").await;
    (store, app)
}

fn status_and_code(response: &(u16, Value)) -> (u16, &str) {
    (response.0, response.1["error"].as_str().unwrap_or_default())
}

#[tokio::test]
async fn without_a_quorum_nothing_is_stored_and_clients_get_an_error() {
    let (store, app) = start_store_and_app().await;
    store.set_no_leader(true);

    // Each request waits for a leader until its timeout, so they run at the same time.
    let (api_registration, api_list, form_response, (home_status, _)) = tokio::join!(
        app.register("Ada"),
        app.get_json("/api/names"),
        app.submit("Ada"),
        app.get_page("/")
    );

    assert_eq!(status_and_code(&api_registration), (503, "no_quorum"));
    assert_eq!(status_and_code(&api_list), (503, "no_quorum"));
    assert_eq!(header(&form_response, "retry-after"), "1");

    let (status, page) = read_text(form_response).await;
    assert_eq!(status, 503);
    assert!(
        page.contains("A majority of the storage nodes") && page.contains("Nothing was stored"),
        "{page}"
    );
    assert!(page.contains("value=\"Ada\""), "the form keeps the name");
    assert_eq!(home_status, 503);
    assert!(store.entries_with_prefix("").is_empty());

    store.set_no_leader(false);
    assert_eq!(app.register("Ada").await.0, 201);
}

#[tokio::test]
async fn an_unreachable_store_has_no_quorum() {
    let requests_max = None;
    // There is no server: the system never assigns this port automatically.
    let app = TestApp::start_with_endpoint("127.0.0.1:1", "web-1", requests_max).await;
    assert_eq!(
        status_and_code(&app.register("Ada").await),
        (503, "no_quorum")
    );
}

#[tokio::test]
async fn a_registration_with_a_lost_response_is_recognized() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::LoseResponse);
    // The next attempt fails as well.
    store.fail_next_txn(Fault::NoLeader);

    let (status, entry) = app.register("Ada").await;
    assert_eq!((status, entry["name"].as_str()), (201, Some("Ada")));
    assert_eq!(entry.get("id"), None, "the id is not public");

    store.fail_next_txn(Fault::LoseResponse);
    assert_eq!(app.submit("Grace").await.status(), 303);
    assert_eq!(store.entries_with_prefix("").len(), 2 * KEYS_PER_NAME);
}

#[tokio::test]
async fn a_conflict_with_a_lost_response_is_recognized() {
    let (store, app) = start_store_and_app().await;
    assert_eq!(app.register("Ada").await.0, 201);
    store.fail_next_txn(Fault::LoseResponse);
    assert_eq!(status_and_code(&app.register("ada").await), (409, "taken"));
}

#[tokio::test]
async fn a_lost_registration_of_a_name_taken_since_is_a_conflict() {
    let (store, app) = start_store_and_app().await;
    let competing_entry = json!({ "name": "Ada", "registered_at": "2026-11-20T09:00:00.000Z", "host": "web-9", "id": "7" });
    store.fail_next_txn(Fault::ConcurrentWrite(
        competing_entry.to_string().into_bytes(),
    ));

    let response = app.register("Ada").await;
    assert_eq!(status_and_code(&response), (409, "taken"));
    assert_eq!(response.1["entry"]["host"], "web-9");
}

#[tokio::test]
async fn a_registration_that_is_lost_or_hangs_is_sent_again() {
    let (store, app) = start_store_and_app().await;
    for fault in [Fault::LoseRequest, Fault::Hang, Fault::LoseResponse] {
        store.fail_next_txn(fault);
    }

    assert_eq!(
        fast_forward_timeouts(&store, app.register("Ada")).await.0,
        201
    );
    assert_eq!(store.entries_with_prefix("").len(), KEYS_PER_NAME);
}

#[tokio::test]
async fn a_first_attempt_that_commits_after_the_second_has_no_effect() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::Delay);
    assert_eq!(app.register("Ada").await.0, 201);
    assert!(!store.commit_delayed());
    assert_eq!(store.entries_with_prefix("").len(), KEYS_PER_NAME);
}

/// Both visitors have the same host, time and spelling, so only the id tells their entries apart.
#[tokio::test]
async fn first_commit_wins_between_a_delayed_and_a_competing_registration() {
    // The statuses are those of the delayed and of the competing registration.
    for (other_commits_first, expected_statuses) in [(false, [201, 409]), (true, [409, 201])] {
        let (store, app) = start_store_and_app().await;
        store.fail_next_txn(Fault::Delay);
        // The first attempt is delayed by that fault, so it is the app's retry that is blocked.
        let (delayed, resume) = start_blocked_registration(&store, &app).await;

        if !other_commits_first {
            assert!(store.commit_delayed());
        }
        let other_response = app.register("Ada").await;
        if other_commits_first {
            assert!(!store.commit_delayed());
        }
        resume.notify_one();

        assert_eq!(
            [delayed.await.unwrap().0, other_response.0],
            expected_statuses
        );
        assert_eq!(store.entries_with_prefix("").len(), KEYS_PER_NAME);
    }
}

#[tokio::test]
async fn a_refused_second_attempt_does_not_hide_the_first() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::LoseResponse);
    store.fail_next_txn(Fault::NoSpace);
    assert_eq!(app.register("Ada").await.0, 201);
    assert_eq!(store.txn_count(), 1);
}

#[tokio::test]
async fn unresolved_outcome_is_reported_as_unknown() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::LoseResponse);
    store.set_no_leader(true);

    let response = fast_forward_timeouts(&store, app.register("Ada")).await;
    assert_eq!(status_and_code(&response), (504, "outcome_unknown"));
}

#[tokio::test]
async fn a_form_that_outlasts_an_outage_recognizes_its_entry_on_any_host() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::Delay);
    store.set_no_leader(true);

    let mut action = "/names".to_owned();
    // The second request is certainly not executed, but the first one still can be.
    for _ in 0..2 {
        let (status, page) =
            read_text(fast_forward_timeouts(&store, app.submit_to(&action, "Ada")).await).await;
        assert_eq!(status, 504);
        assert!(
            page.contains("not confirmed yet") && page.contains("value=\"Ada\""),
            "{page}"
        );
        // The next request goes to the `action` of the form on this page, as in a browser.
        let (_, from_action) = page.split_once("method=\"post\" action=\"").unwrap();
        let (escaped_action, _) = from_action.split_once('"').unwrap();
        action = escaped_action.replace("&#38;", "&");
    }

    store.set_no_leader(false);
    assert!(store.commit_delayed());
    let other_app = TestApp::start(&store, "web-2").await;
    assert_eq!(other_app.submit_to(&action, "Ada").await.status(), 303);
    assert_eq!(
        other_app.submit("Ada").await.status(),
        409,
        "another visitor"
    );

    // Reusing the ticket in the same millisecond must not replace Ada in the list.
    assert_eq!(other_app.submit_to(&action, "Grace").await.status(), 303);
    assert_eq!(store.entries_with_prefix("").len(), 2 * KEYS_PER_NAME);
    // Opening the form's address, as from the address bar, leads to the start page.
    assert_eq!(header(&other_app.get(&action).await, "location"), "/");
}

#[tokio::test]
async fn pages_that_time_out_explain_it_and_reload_without_scripts() {
    let (store, app) = start_store_and_app().await;
    for path in ["/", "/names/Ada"] {
        store.fail_next_range(Fault::Hang);
        let (status, page) = fast_forward_timeouts(&store, app.get_page(path)).await;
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
    let (store, app) = start_store_and_app().await;
    assert_eq!(app.submit_to("/names?ticket=1", "Ada").await.status(), 303);

    // A retry with the same ticket finds its own entry by a read, and is confirmed.
    store.fail_next_txn(Fault::NoSpace);
    assert_eq!(
        app.submit_to("/names?ticket=1&unsure=1", "Ada")
            .await
            .status(),
        303
    );

    // With another ticket, the name is taken.
    store.fail_next_txn(Fault::NoSpace);
    assert_eq!(
        app.submit_to("/names?ticket=2&unsure=1", "Ada")
            .await
            .status(),
        409
    );
}

#[tokio::test]
async fn a_form_waits_for_space_and_names_the_cause() {
    let (store, app) = start_store_and_app().await;
    for (action, outcome) in [
        ("/names", "Nothing was stored"),
        ("/names?unsure=1", "is not confirmed yet"),
    ] {
        store.fail_next_txn(Fault::NoSpace);
        let (status, page) = read_text(app.submit_to(action, "Ada").await).await;
        assert_eq!(status, 503);
        for expected in [
            outcome,
            // Tells the page's script that the registration is still pending.
            "data-registering",
            "database space exceeded",
            "value=\"Ada\"",
        ] {
            assert!(page.contains(expected), "{expected}: {page}");
        }
    }
}

#[tokio::test]
async fn full_store_rejects_a_registration() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_txn(Fault::NoSpace);

    let response = app.register("Ada").await;
    assert_eq!(status_and_code(&response), (503, "store_refused"));
    assert!(
        response.1["message"]
            .as_str()
            .unwrap()
            .contains("database space exceeded")
    );

    assert_eq!(app.register("Ada").await.0, 201);
}

#[tokio::test]
async fn a_read_that_hangs_times_out() {
    let (store, app) = start_store_and_app().await;
    store.fail_next_range(Fault::Hang);
    let response = fast_forward_timeouts(&store, app.get_json("/api/names")).await;
    assert_eq!(status_and_code(&response), (504, "timeout"));
}

/// Starts a registration that waits in the store. Returns its task, and the signal to resume it.
async fn start_blocked_registration(
    store: &FakeStore,
    app: &TestApp,
) -> (tokio::task::JoinHandle<(u16, Value)>, Arc<Notify>) {
    let started = Arc::new(Notify::new());
    let resume = Arc::new(Notify::new());
    store.fail_next_txn(Fault::Wait {
        started: started.clone(),
        resume: resume.clone(),
    });

    let request = app
        .request(Method::POST, "/api/names")
        .json(&json!({ "name": "Ada" }));
    let response =
        tokio::spawn(async move { read_json(request.send().await.expect("an answer")).await });
    started.notified().await;
    (response, resume)
}

#[tokio::test]
async fn excess_requests_are_rejected_at_once() {
    let store = FakeStore::start().await;
    let requests_max = Some(1);
    let app = TestApp::start_with_endpoint(&store.endpoint(), "web-1", requests_max).await;
    let (blocked_request, resume) = start_blocked_registration(&store, &app).await;

    assert_eq!(
        status_and_code(&app.get_json("/api/names").await),
        (503, "busy")
    );
    assert_eq!(app.get_page("/").await.0, 503);

    let (status, page) = read_text(app.submit_to("/names?ticket=abc", "Grace").await).await;
    assert_eq!(status, 503);
    // The form keeps the name and the ticket, which is padded with zeros.
    assert!(
        page.contains("value=\"Grace\"") && page.contains("0abc&"),
        "{page}"
    );
    assert_eq!(
        app.get_page("/livez").await.0,
        200,
        "health checks are not limited"
    );

    resume.notify_one();
    assert_eq!(blocked_request.await.unwrap().0, 201);
    assert_eq!(app.get_json("/api/names").await.0, 200);
}

#[tokio::test]
async fn requests_in_flight_finish_on_shutdown() {
    let (store, mut app) = start_store_and_app().await;
    let address = app.address;
    let (blocked_request, resume) = start_blocked_registration(&store, &app).await;

    // An idle connection must not delay the shutdown.
    let mut idle = TcpStream::connect(address).await.unwrap();
    idle.write_all(b"GET /livez HTTP/1.1\r\nhost: x\r\n\r\n")
        .await
        .unwrap();
    assert!(idle.read(&mut [0; 1024]).await.unwrap() > 0);

    app.begin_stop();
    // Wait until the listener is gone.
    while TcpStream::connect(address).await.is_ok() {
        tokio::task::yield_now().await;
    }

    // The idle connection must be closed while the request is still in flight. If only the drain
    // timeout closed it, that would abort the request too.
    idle.read_to_end(&mut Vec::new()).await.unwrap();
    resume.notify_one();
    assert_eq!(blocked_request.await.unwrap().0, 201);
    app.stop().await;
}

#[tokio::test]
async fn bind_error_names_the_address_and_the_flag() {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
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

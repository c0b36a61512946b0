//! The pages over a real listener, used without JavaScript.
//!
//! `TestApp::submit` registers a name through the form, and `register` through the JSON API.
//! `FakeStore::take_range_sizes` returns the number of keys of each range read since its last call.

use crate::common::store::{FakeStore, Fault};
use crate::common::{TestApp, header, read_text};
use jiff::SignedDuration;
use reqwest::Method;
use std::sync::Arc;
use tokio::sync::Notify;

/// The number of names on a full page.
const PAGE_LEN: usize = 20;
/// The app reads one key more than a page, to learn whether there are further names.
const KEYS_PER_READ_MAX: usize = PAGE_LEN + 1;

async fn start_store_and_app() -> (FakeStore, TestApp) {
    let store = FakeStore::start().await;
    let app = TestApp::start(&store, "web-1").await;
    (store, app)
}

/// The target of the link with this text.
fn link_target(page: &str, text: &str) -> Option<String> {
    let before = &page[..page.find(&format!(">{text}</a>"))?];
    let (_, href) = before.rsplit_once("href=\"")?;
    Some(href[..href.find('"')?].to_owned())
}

/// The names of the list, in order.
fn listed_names(page: &str) -> Vec<String> {
    let rows = page.split("<td class=\"name\">").skip(1);
    rows.map(|row| {
        let name_start = row.find("<bdi>").expect("a page of this app") + "<bdi>".len();
        let name_end = row.find("</bdi>").expect("a page of this app");
        row[name_start..name_end].to_owned()
    })
    .collect()
}

#[tokio::test]
async fn submitted_form_redirects_to_a_confirmation() {
    let (_store, app) = start_store_and_app().await;
    let (status, page) = app.get_page("/").await;
    assert_eq!(status, 200);
    assert!(page.contains("No names yet"));
    let body = &page[page.find("<body>").unwrap()..];
    assert!(
        body.find("<strong>web-1</strong>") < body.find("<main"),
        "the host is at the top"
    );

    let response = app.submit("Ada Lovelace").await;
    assert_eq!(response.status(), 303);
    let location = header(&response, "location").to_owned();
    assert_eq!(location, "/?registered=Ada%20Lovelace");

    app.clock.advance(SignedDuration::from_mins(3));
    let (status, page) = app.get_page(&location).await;
    assert_eq!(status, 200);
    assert!(page.contains("</a> is registered: <time"));
    assert_eq!(listed_names(&page), ["Ada Lovelace"]);
    assert!(page.contains("2026-11-20T10:00:00.000Z") && page.contains("3 minutes ago"));
    assert!(page.contains("1 registered"));
}

#[tokio::test]
async fn a_link_cannot_confirm_an_unregistered_name() {
    let (_store, app) = start_store_and_app().await;
    let (status, page) = app.get_page("/?registered=Mallory&utm_source=x").await;
    assert_eq!(status, 200);
    assert!(!page.contains("Mallory") && !page.contains("is registered:"));

    let (status, page) = app
        .get_page("/?registered=%3Cscript%3Ealert(1)%3C/script%3E")
        .await;
    assert_eq!(status, 200);
    assert!(!page.contains("alert"));
}

#[tokio::test]
async fn a_conflict_shows_the_existing_entry() {
    let (store, app) = start_store_and_app().await;
    app.submit("Ada").await;
    let other_app = TestApp::start(&store, "web-2").await;
    other_app.clock.advance(SignedDuration::from_hours(2));

    let (status, page) = read_text(other_app.submit("ADA").await).await;
    assert_eq!(status, 409);
    assert!(
        page.contains("“ADA” is taken") && page.contains(">2 hours ago</time>, on"),
        "{page}"
    );
    assert!(page.contains("2026-11-20T10:00:00.000Z") && page.contains("<bdi>web-1</bdi>"));
    assert!(
        page.contains("<strong>web-2</strong>"),
        "the answering host"
    );
    assert!(page.contains("value=\"ADA\""), "what was typed is kept");
}

#[tokio::test]
async fn an_invalid_name_stays_in_the_field() {
    let (store, app) = start_store_and_app().await;
    let input = "x\"><script>".repeat(10);

    let (status, page) = read_text(app.submit(&input).await).await;
    assert_eq!(status, 422);
    assert!(
        page.contains("A name has at most 64 characters, this one has 110."),
        "{page}"
    );
    assert!(
        page.contains("value=\"x&#34;&#62;&#60;script&#62;"),
        "{page}"
    );
    assert!(!page.contains("<script>"));

    let (status, page) = read_text(app.submit("").await).await;
    assert_eq!(status, 422);
    assert!(page.contains("A name needs at least one character."));
    assert!(store.entries_with_prefix("").is_empty());
}

#[tokio::test]
async fn all_text_is_escaped() {
    let store = FakeStore::start().await;
    let app = TestApp::start(&store, "<i>web</i>&").await;
    let names = [
        "<script>alert(1)</script>",
        "\"onmouseover=x",
        "'><img src=x onerror=y>",
        "{{ name }}",
        "a&amp;b",
    ];

    for name in names {
        assert_eq!(app.submit(name).await.status(), 303, "{name}");
        let (conflict_status, conflict_page) = read_text(app.submit(name).await).await;
        assert_eq!(conflict_status, 409);

        let lookup_response = app
            .request(Method::GET, "/names")
            .query(&[("name", name)])
            .send()
            .await
            .unwrap();
        let (entry_status, entry_page) = app.get_page(header(&lookup_response, "location")).await;
        assert_eq!(entry_status, 200);

        for page in [conflict_page, entry_page, app.get_page("/").await.1] {
            for fragment in ["<script>", "<img", "<i>", "\"onmouseover", " onerror=y>"] {
                assert!(!page.contains(fragment), "{fragment} in {page}");
            }
        }
    }

    let stored = app.get_json("/api/names").await.1;
    let mut stored: Vec<_> = stored["names"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| entry["name"].as_str().unwrap())
        .collect();
    stored.sort_unstable();
    let mut expected = names;
    expected.sort_unstable();
    assert_eq!(stored, expected, "stored unchanged");

    let (_, page) = app.get_page("/").await;
    for name in listed_names(&page) {
        assert!(!name.contains(['<', '>', '"', '\'']), "{name}");
    }
    assert!(
        page.contains("a&#38;amp;b"),
        "an entity in a name is escaped as well"
    );
}

#[tokio::test]
async fn lookup_works_through_the_form_and_the_name_page() {
    let (_store, app) = start_store_and_app().await;
    app.submit("Ada/Æ").await;

    let response = app.get("/names?name=ADA%2F%C3%A6").await;
    assert_eq!(
        (response.status().as_u16(), header(&response, "location")),
        (303, "/names/ADA%2F%C3%A6")
    );

    let (status, page) = app.get_page("/names/ADA%2F%C3%A6").await;
    assert_eq!(status, 200);
    assert!(page.contains("<bdi>Ada/Æ</bdi>") && page.contains("2026-11-20T10:00:00.000Z"));

    let (status, page) = app.get_page("/names/Grace").await;
    assert_eq!(status, 404);
    assert!(page.contains("“Grace” is not registered") && page.contains("value=\"Grace\""));

    assert_eq!(
        header(&app.get("/names").await, "location"),
        "/",
        "without a name, the form leads to the start page"
    );
    assert_eq!(app.get("/names?name=").await.status(), 422);
}

#[tokio::test]
async fn lookup_matches_a_prefix() {
    let (store, app) = start_store_and_app().await;
    for name in ["Ada Lovelace", "Adam Ries", "Adb", "Ad", "Nevada"] {
        app.submit(name).await;
    }
    store.put("names/by-name/ada junk", b"junk");

    let (status, page) = app.get_page("/names/ADA").await;
    assert_eq!(listed_names(&page), ["Ada Lovelace", "Adam Ries"]);
    assert_eq!(status, 404, "the name itself is free");
    assert!(page.contains("value=\"ADA\""));
    assert_eq!(app.get_json("/api/names/Ada").await.0, 404);

    // The directional marks around the name are trimmed, so this registers `Ada` itself.
    app.submit("\u{202A}Ada\u{202C}").await;
    let (status, page) = app.get_page("/names/ADA").await;
    assert_eq!(listed_names(&page), ["Ada Lovelace", "Adam Ries"]);
    assert_eq!(status, 200);
    assert!(page.contains("<bdi>Ada</bdi></h1>") && !page.contains("still available"));
}

#[tokio::test]
async fn a_lookup_reads_a_few_pages_however_many_names_match() {
    let (store, app) = start_store_and_app().await;
    app.submit("Ada").await;

    for count in 1..=90 {
        app.submit(&format!("Ada {count}")).await;
        for (path, match_count) in [("/names/Ada", count), ("/names/Ad", count + 1)] {
            let (_, page) = app.get_page(path).await;
            assert_eq!(listed_names(&page).len(), usize::min(match_count, PAGE_LEN));
            assert_eq!(
                page.contains("Type more of the name"),
                match_count > PAGE_LEN
            );
            let ranges = store.take_range_sizes();
            assert!(
                ranges.len() <= 4 && ranges.iter().all(|keys| *keys <= KEYS_PER_READ_MAX),
                "{ranges:?}"
            );
        }
    }
}

/// Stores a name with the keys and values that every release writes. A higher `id` is newer.
fn store_name(store: &FakeStore, name: &str, id: u128) {
    let unix_ms: u64 = 1_795_168_800_000;
    let entry = serde_json::json!({
        "name": name, "registered_at": "2026-11-20T10:00:00.000Z", "host": "old", "id": format!("{id:032x}")
    });
    let value = entry.to_string().into_bytes();

    store.put(&format!("names/by-name/{}", name.to_lowercase()), &value);
    // The newest-first index inverts all bits of the time and the id.
    store.put(
        &format!("names/by-time/{:016x}{:032x}", !unix_ms, !id),
        &value,
    );
    store.put(&format!("names/by-time-asc/{unix_ms:016x}{id:032x}"), b"");
}

#[tokio::test]
async fn lookup_ignores_case_accents_and_apostrophe_variants() {
    let (_store, app) = start_store_and_app().await;
    // Each registered name, with a query that must find it.
    let cases = [
        ("Ada Lovelace", "ADA L"),
        ("Flann O\u{2019}Brien", "Flann O'B"),
        ("Ann D'Arcy", "Ann D\u{2019}A"),
        ("Tim O\u{b4}Neill", "tim o'n"),
        ("\u{130}pek Demir", "ipek"),
        ("José", "jose"),
        ("Rene Thom", "René"),
        ("Łukasz", "luk"),
    ];
    for (name, _) in cases {
        assert_eq!(app.register(name).await.0, 201);
    }

    for (name, input) in cases {
        let request = app.request(Method::GET, "/names").query(&[("name", input)]);
        let response = request.send().await.unwrap();
        let (_, page) = app.get_page(header(&response, "location")).await;
        assert_eq!(
            listed_names(&page),
            [name.replace('\'', "&#39;")],
            "{input}"
        );
    }

    assert_eq!(app.register("Jose").await.0, 201, "another registration");
}

#[tokio::test]
async fn among_many_names_a_lookup_reads_few_and_shows_the_closest_first() {
    let (store, app) = start_store_and_app().await;
    for id in 0..20_000_u128 {
        let first_name = ["Ada", "Joan", "Joseph", "Zoë"][id as usize % 4];
        store_name(&store, &format!("{first_name} {id}"), id);
    }
    store_name(&store, "José", 20_000);

    let (_, page) = app.get_page("/names/jose").await;
    assert_eq!(listed_names(&page)[..2], ["José", "Joseph 10"]);
    assert!(store.take_range_sizes().iter().sum::<usize>() < 200);
    assert!(app.get_page("/").await.1.contains("20,001 registered"));
}

#[tokio::test]
async fn an_unchanged_front_page_costs_one_read_without_keys() {
    let (store, app) = start_store_and_app().await;
    store_name(&store, "Ada", 1);
    app.get_page("/").await;
    store.take_range_sizes();

    app.clock.advance(SignedDuration::from_mins(3));
    let (_, page) = app.get_page("/").await;
    assert_eq!(store.take_range_sizes(), [0]);
    assert_eq!(listed_names(&page), ["Ada"]);
    assert!(page.contains("3 minutes ago"));

    store_name(&store, "Grace", 2);
    assert_eq!(listed_names(&app.get_page("/").await.1), ["Grace", "Ada"]);
}

#[tokio::test]
async fn the_front_page_follows_another_cluster_at_the_same_revision() {
    let (store, app) = start_store_and_app().await;
    store_name(&store, "Ada", 1);
    assert_eq!(listed_names(&app.get_page("/").await.1), ["Ada"]);

    store.replace_cluster();
    store_name(&store, "Grace", 1);
    assert_eq!(listed_names(&app.get_page("/").await.1), ["Grace"]);
}

#[tokio::test]
async fn the_front_page_survives_a_compaction_between_its_reads() {
    let (store, app) = start_store_and_app().await;
    store_name(&store, "Ada", 1);
    let (started, resume) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    for _ in 0..2 {
        store.fail_next_range(Fault::Wait {
            started: started.clone(),
            resume: resume.clone(),
        });
    }

    let write_before_second_read = async {
        started.notified().await;
        resume.notify_one();
        started.notified().await;
        store_name(&store, "Grace", 2);
        resume.notify_one();
    };
    let ((_, page), ()) = tokio::join!(app.get_page("/"), write_before_second_read);
    assert_eq!(listed_names(&page), ["Grace", "Ada"]);
}

#[tokio::test]
async fn name_is_listed_only_while_its_primary_key_exists() {
    let (store, app) = start_store_and_app().await;
    for name in ["Ada", "Grace"] {
        app.register(name).await;
        app.clock.advance(SignedDuration::from_secs(1));
    }

    let (key, value) = store.entries_with_prefix("names/by-name/ada").remove(0);
    store.delete(&key);
    let (_, page) = app.get_page("/").await;
    assert_eq!(listed_names(&page), ["Grace"]);
    assert!(page.contains(">1 registered"));
    assert_eq!(app.get_json("/api/names/Ada").await.0, 404);

    // The name is registered again, and is listed once, at its new position.
    assert_eq!(app.register("Ada").await.0, 201);
    assert_eq!(listed_names(&app.get_page("/").await.1), ["Ada", "Grace"]);

    store.put(&key, value.as_bytes());
    assert_eq!(
        listed_names(&app.get_page("/").await.1),
        ["Grace", "Ada"],
        "the first entry is restored"
    );
}

#[tokio::test]
async fn an_entry_that_was_edited_to_another_name_is_neither_listed_nor_counted() {
    let (store, app) = start_store_and_app().await;
    store_name(&store, "Ada", 1);
    store_name(&store, "Grace", 2);

    let (key, value) = store.entries_with_prefix("names/by-name/ada").remove(0);
    store.put(&key, value.replace("Ada", "Eve").as_bytes());

    let (_, page) = app.get_page("/").await;
    assert_eq!(listed_names(&page), ["Grace"]);
    assert!(page.contains(">1 registered"), "{page}");
}

#[tokio::test]
async fn names_stay_listed_after_a_range_deletion_has_removed_the_indexes() {
    let (store, app) = start_store_and_app().await;
    store_name(&store, "Ada", 1);
    for (key, _) in store.entries_with_prefix("names/by-time") {
        store.delete(&key);
    }

    assert_eq!(listed_names(&app.get_page("/").await.1), ["Ada"]);
    store_name(&store, "Grace", 2);
    assert_eq!(listed_names(&app.get_page("/").await.1), ["Grace", "Ada"]);
}

#[tokio::test]
async fn a_cursor_beyond_the_end_of_the_index_reads_all_names_only_if_rows_are_missing() {
    let (store, app) = start_store_and_app().await;
    // Fill the first page, and add the older name `n0`, which is alone on the second page.
    for id in 1..=20 {
        store_name(&store, &format!("n{id}"), id);
    }
    let first_page_rows = store.entries_with_prefix("names/by-time");
    store_name(&store, "n0", 0);
    let second_page_url = link_target(&app.get_page("/").await.1, "Older →").unwrap();

    // Without its index rows, `n0` is still found by a scan of the primary keys.
    for row in store.entries_with_prefix("names/by-time") {
        if !first_page_rows.contains(&row) {
            let (key, _) = &row;
            store.delete(key);
        }
    }
    assert_eq!(
        listed_names(&app.get_page(&second_page_url).await.1),
        ["n0"]
    );

    // Once the name itself is deleted, the index is complete again, and no scan is needed.
    store.delete("names/by-name/n0");
    store.take_range_sizes();
    assert!(listed_names(&app.get_page(&second_page_url).await.1).is_empty());
    let ranges = store.take_range_sizes();
    assert!(ranges.iter().all(|keys| *keys <= 1), "{ranges:?}");
}

#[tokio::test]
async fn pages_are_full_in_both_directions_however_many_names_are_deleted() {
    // One name in `step` remains. With 2, the app checks the rows of the index. With 400, it scans
    // the primary keys instead.
    for step in [2_u128, 400] {
        let (store, app) = start_store_and_app().await;
        for id in 0..step * 50 {
            store_name(&store, &format!("n{id}"), id);
            if !id.is_multiple_of(step) {
                store.delete(&format!("names/by-name/n{id}"));
            }
        }
        let remaining_names: Vec<String> = (0..50_u128)
            .rev()
            .map(|n| format!("n{}", n * step))
            .collect();

        let mut page = app.get_page("/").await.1;
        assert!(store.take_range_sizes().iter().sum::<usize>() < 300);

        // Each case has the link to follow, and the names on the page before it is followed.
        for (link_text, expected_range) in [
            ("Older →", 0..20),
            ("Older →", 20..40),
            ("← Newer", 40..50),
            ("← Newer", 20..40),
        ] {
            assert_eq!(listed_names(&page), remaining_names[expected_range]);
            page = app
                .get_page(&link_target(&page, link_text).unwrap())
                .await
                .1;
        }
        assert_eq!(listed_names(&page), remaining_names[..20]);
        assert!(link_target(&page, "← Newer").is_none());
    }
}

#[tokio::test]
async fn the_console_is_at_the_host_that_the_browser_visits() {
    let (_store, app) = start_store_and_app().await;
    let (_, page) = app.get_page("/").await;
    let console = link_target(&page, "Console").unwrap();
    assert_eq!(link_target(&page, "view their status").unwrap(), console);

    let request = app
        .request(Method::GET, &console)
        .header("host", "names.example:8080");
    let response = request.send().await.unwrap();
    assert_eq!(response.status(), 303);
    assert_eq!(
        header(&response, "location"),
        "http://names.example:2379/console/"
    );
}

#[tokio::test]
async fn pagination_reaches_the_oldest_name_and_returns() {
    let (store, app) = start_store_and_app().await;
    for n in 0..50 {
        // Up to four names per millisecond.
        if n % 4 == 0 {
            app.clock.advance(SignedDuration::from_millis(1));
        }
        assert_eq!(app.register(&format!("name {n}")).await.0, 201);
    }

    let mut pages = vec![app.get_page("/").await.1];
    assert!(pages[0].contains("50 registered") && link_target(&pages[0], "← Newer").is_none());
    while let Some(older) = link_target(pages.last().unwrap(), "Older →") {
        pages.push(app.get_page(&older).await.1);
    }
    let names_by_page: Vec<_> = pages.iter().map(|page| listed_names(page)).collect();
    assert_eq!(
        names_by_page.iter().map(Vec::len).collect::<Vec<_>>(),
        [20, 20, 10]
    );

    // Discard the reads so far, so that only those of the way back are checked.
    store.take_range_sizes();
    let mut page = pages.pop().unwrap();
    for expected in [&names_by_page[1], &names_by_page[0]] {
        page = app
            .get_page(&link_target(&page, "← Newer").unwrap())
            .await
            .1;
        assert_eq!(&listed_names(&page), expected);
        assert!(link_target(&page, "Older →").is_some());
    }
    assert!(
        store
            .take_range_sizes()
            .iter()
            .all(|keys| *keys <= KEYS_PER_READ_MAX),
        "the way back also reads only one page at a time"
    );
    assert!(link_target(&page, "← Newer").is_none());

    let (status, page) = app.get_page("/?cursor=nonsense").await;
    assert_eq!(status, 400);
    assert!(page.contains("This is not a cursor of this list"));
}

#[tokio::test]
async fn invalid_forms_are_rejected() {
    let (store, app) = start_store_and_app().await;
    let form_type = "application/x-www-form-urlencoded";
    for (content_type, body, status, fragment) in [
        (form_type, "name=%FF", 400, "not UTF-8"),
        (form_type, "name=%4", 400, "percent"),
        (
            form_type,
            "name=a&admin=1",
            400,
            "unknown field &#34;admin&#34;",
        ),
        (form_type, "name=a&name=b", 400, "twice"),
        ("text/plain", "name=a", 415, form_type),
        (form_type, "", 422, "at least one character"),
    ] {
        let request = app
            .request(Method::POST, "/names")
            .header("content-type", content_type)
            .body(body);
        let (actual_status, page) = read_text(request.send().await.unwrap()).await;
        assert_eq!(actual_status, status, "{body}");
        assert!(page.contains(fragment), "{body}: {page}");
    }

    let oversized_request = app
        .request(Method::POST, "/names")
        .header("content-type", form_type)
        .body("x".repeat(webapp::BODY_BYTES_MAX + 1));
    assert_eq!(oversized_request.send().await.unwrap().status(), 413);
    assert!(store.entries_with_prefix("").is_empty());
}

/// Over plain HTTP, browsers identify the page only by `Origin`.
#[tokio::test]
async fn cross_origin_registrations_are_rejected() {
    let (store, app) = start_store_and_app().await;
    let app_origin = format!("http://{}", app.address);
    for (name, value, status) in [
        ("sec-fetch-site", "cross-site", 403),
        ("sec-fetch-site", "same-site", 403),
        ("origin", "http://evil.example", 403),
        ("origin", "null", 403),
        ("origin", &app_origin, 303),
    ] {
        let form = app.request(Method::POST, "/names").header(name, value);
        let form = form.form(&[("name", "a")]).send().await.unwrap();
        assert_eq!(form.status(), status, "{value}");

        let api = app.request(Method::POST, "/api/names").header(name, value);
        let api = api
            .json(&serde_json::json!({ "name": "b" }))
            .send()
            .await
            .unwrap();
        assert_eq!(api.status() == 403, status == 403, "{value}");
        // A proxy that drops the port causes the same error, so the message must name that cause.
        let body = api.text().await.unwrap();
        assert_eq!(body.contains("Host header"), status == 403, "{body}");
        assert_eq!(
            store.entries_with_prefix("").is_empty(),
            status == 403,
            "{value}"
        );
    }
}

#[tokio::test]
async fn every_response_has_the_security_headers() {
    let (_store, app) = start_store_and_app().await;
    for path in [
        "/",
        "/names/x",
        "/nowhere",
        "/api/names",
        "/assets/style.css",
        "/livez",
        "/api/names?limit=0",
    ] {
        let response = app.get(path).await;
        let policy = header(&response, "content-security-policy");
        for fragment in [
            "default-src 'none'",
            "style-src 'self'",
            "script-src 'self'",
            "connect-src 'self'",
            "form-action 'self'",
            "frame-ancestors 'none'",
        ] {
            assert!(policy.contains(fragment), "{path}: {policy}");
        }
        assert!(!policy.contains("unsafe"), "{path}: {policy}");

        assert_eq!(
            header(&response, "x-content-type-options"),
            "nosniff",
            "{path}"
        );
        assert_eq!(
            header(&response, "referrer-policy"),
            "same-origin",
            "{path}"
        );
        assert!(!header(&response, "content-type").is_empty(), "{path}");
    }

    let (_, page) = app.get_page("/").await;
    assert!(!page.contains("<style") && !page.contains("style=\""));
    // There are no inline scripts: each one is a file of this app.
    for script in page.split("<script").skip(1) {
        assert!(
            script.starts_with(" src=\"/assets/") && script.contains("\" defer></script>"),
            "{script}"
        );
    }

    let style = app.get(&stylesheet_href(&page)).await;
    assert_eq!(
        (style.status().as_u16(), header(&style, "content-type")),
        (200, "text/css; charset=utf-8")
    );
}

fn stylesheet_href(page: &str) -> String {
    let (_, href) = page
        .split_once("rel=\"stylesheet\" href=\"")
        .expect("a page of this app");
    href[..href.find('"').expect("a page of this app")].to_owned()
}

#[tokio::test]
async fn every_address_begins_with_the_prefix_of_a_proxy() {
    let (_store, app) = start_store_and_app().await;
    let behind_proxy = |method, path| {
        app.request(method, path)
            .header("x-forwarded-prefix", "/guests/")
    };
    for number in 0..=PAGE_LEN {
        let form = behind_proxy(Method::POST, "/names").form(&[("name", format!("n{number}"))]);
        let response = form.send().await.unwrap();
        assert!(header(&response, "location").starts_with("/guests/?registered=n"));
    }

    let redirect = behind_proxy(Method::GET, "/names?name=n1").send().await;
    assert_eq!(header(&redirect.unwrap(), "location"), "/guests/names/n1");
    for path in ["/?registered=n1", "/names/n", "/names/n1", "/no/such/page"] {
        let (_, page) = read_text(behind_proxy(Method::GET, path).send().await.unwrap()).await;
        let paths = page.matches("=\"/").count();
        assert!(paths > 5, "{page}");
        assert_eq!(page.matches("=\"/guests").count(), paths, "{page}");
    }
}

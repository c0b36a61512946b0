//! The pages over a real listener, used without JavaScript.

use crate::common::store::Store;
use crate::common::{Web, header, read};
use chrono::TimeDelta;
use reqwest::Method;

async fn start() -> (Store, Web) {
    let store = Store::start().await;
    let web = Web::start(&store, "web-1").await;
    (store, web)
}

/// The target of the link with this text.
fn link(page: &str, text: &str) -> Option<String> {
    let before = &page[..page.find(&format!(">{text}</a>"))?];
    let href = &before[before.rfind("href=\"")? + 6..];
    Some(href[..href.find('"')?].to_owned())
}

/// The names of the list, in order.
fn listed(page: &str) -> Vec<String> {
    let rows = page.split("<td class=\"name\">").skip(1);
    rows.map(|row| {
        row[row.find("<bdi>").expect("a page of this app") + 5
            ..row.find("</bdi>").expect("a page of this app")]
            .to_owned()
    })
    .collect()
}

#[tokio::test]
async fn post_redirect_get() {
    let (_store, web) = start().await;
    let (status, page) = web.page("/").await;
    assert_eq!(status, 200);
    assert!(page.contains("No names yet"));
    let body = &page[page.find("<body>").unwrap()..];
    assert!(
        body.find("<strong>web-1</strong>") < body.find("<main"),
        "the host is at the top"
    );

    let response = web.submit("Ada Lovelace").await;
    assert_eq!(response.status(), 303);
    let location = header(&response, "location").to_owned();
    assert_eq!(location, "/?registered=Ada%20Lovelace");
    web.clock.advance(TimeDelta::minutes(3));
    let (status, page) = web.page(&location).await;
    assert_eq!(status, 200);
    assert!(page.contains("</a> is registered: <time"));
    assert_eq!(listed(&page), ["Ada Lovelace"]);
    assert!(page.contains("2026-11-20T10:00:00.000Z") && page.contains("3 minutes ago"));
    assert!(page.contains("1 registered"));
}

#[tokio::test]
async fn a_link_cannot_confirm_an_unregistered_name() {
    let (_store, web) = start().await;
    let (status, page) = web.page("/?registered=Mallory&utm_source=x").await;
    assert_eq!(status, 200);
    assert!(!page.contains("Mallory") && !page.contains("is registered:"));
    let (status, page) = web
        .page("/?registered=%3Cscript%3Ealert(1)%3C/script%3E")
        .await;
    assert_eq!(status, 200);
    assert!(!page.contains("alert"));
}

#[tokio::test]
async fn a_conflict_shows_the_existing_entry() {
    let (store, web) = start().await;
    web.submit("Ada").await;
    let other = Web::start(&store, "web-2").await;
    other.clock.advance(TimeDelta::hours(2));
    let (status, page) = read(other.submit("ADA").await).await;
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
    let (store, web) = start().await;
    let typed = "x\"><script>".repeat(10);
    let (status, page) = read(web.submit(&typed).await).await;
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
    let (status, page) = read(web.submit("").await).await;
    assert_eq!(status, 422);
    assert!(page.contains("A name needs at least one character."));
    assert!(store.values("").is_empty());
}

#[tokio::test]
async fn all_text_is_escaped() {
    let store = Store::start().await;
    let web = Web::start(&store, "<i>web</i>&").await;
    let names = [
        "<script>alert(1)</script>",
        "\"onmouseover=x",
        "'><img src=x onerror=y>",
        "{{ name }}",
        "a&amp;b",
    ];
    for name in names {
        assert_eq!(web.submit(name).await.status(), 303, "{name}");
        let conflict = read(web.submit(name).await).await;
        assert_eq!(conflict.0, 409);
        let look_up = web
            .request(Method::GET, "/names")
            .query(&[("name", name)])
            .send()
            .await
            .unwrap();
        let entry = web.page(header(&look_up, "location")).await;
        assert_eq!(entry.0, 200);
        for page in [conflict.1, entry.1, web.page("/").await.1] {
            for part in ["<script>", "<img", "<i>", "\"onmouseover", " onerror=y>"] {
                assert!(!page.contains(part), "{part} in {page}");
            }
        }
    }
    let stored = web.json("/api/names").await.1;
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
    let (_, page) = web.page("/").await;
    for name in listed(&page) {
        assert!(!name.contains(['<', '>', '"', '\'']), "{name}");
    }
    assert!(
        page.contains("a&#38;amp;b"),
        "an entity in a name is escaped as well"
    );
}

#[tokio::test]
async fn look_up_by_form_and_by_page() {
    let (_store, web) = start().await;
    web.submit("Ada/Æ").await;
    let response = web.get("/names?name=ADA%2F%C3%A6").await;
    assert_eq!(
        (response.status().as_u16(), header(&response, "location")),
        (303, "/names/ADA%2F%C3%A6")
    );
    let (status, page) = web.page("/names/ADA%2F%C3%A6").await;
    assert_eq!(status, 200);
    assert!(page.contains("<bdi>Ada/Æ</bdi>") && page.contains("2026-11-20T10:00:00.000Z"));
    let (status, page) = web.page("/names/Grace").await;
    assert_eq!(status, 404);
    assert!(page.contains("“Grace” is not registered") && page.contains("value=\"Grace\""));
    assert_eq!(
        header(&web.get("/names").await, "location"),
        "/",
        "without a name, the form leads to the start page"
    );
    assert_eq!(web.get("/names?name=").await.status(), 422);
}

#[tokio::test]
async fn the_beginning_of_a_name_finds_it() {
    let (store, web) = start().await;
    for name in ["Ada Lovelace", "Adam Ries", "Adb", "Ad", "Nevada"] {
        web.submit(name).await;
    }
    store.put("names/by-name/ada junk", b"junk");
    let (status, page) = web.page("/names/ADA").await;
    assert_eq!(listed(&page), ["Ada Lovelace", "Adam Ries"]);
    assert_eq!(status, 404, "the name itself is free");
    assert!(page.contains("value=\"ADA\""));
    assert_eq!(web.json("/api/names/Ada").await.0, 404);

    web.submit("\u{202A}Ada\u{202C}").await;
    let (status, page) = web.page("/names/ADA").await;
    assert_eq!(listed(&page), ["Ada Lovelace", "Adam Ries"]);
    assert_eq!(status, 200);
    assert!(page.contains("<bdi>Ada</bdi></h1>") && !page.contains("still available"));
}

#[tokio::test]
async fn a_lookup_reads_a_few_pages_however_many_names_match() {
    let (store, web) = start().await;
    web.submit("Ada").await;
    for count in 1..=90 {
        web.submit(&format!("Ada {count}")).await;
        for (path, longer) in [("/names/Ada", count), ("/names/Ad", count + 1)] {
            let (_, page) = web.page(path).await;
            assert_eq!(listed(&page).len(), usize::min(longer, 20));
            assert_eq!(page.contains("Type more of the name"), longer > 20);
            let ranges = store.take_ranges();
            assert!(
                ranges.len() <= 4 && ranges.iter().all(|keys| *keys <= 21),
                "{ranges:?}"
            );
        }
    }
}

/// Stores a name with the keys and values that every release writes. A higher number is newer.
fn store_name(store: &Store, name: &str, id: u128) {
    let unix_ms: u64 = 1_795_168_800_000;
    let entry = serde_json::json!({
        "name": name, "registered_at": "2026-11-20T10:00:00.000Z", "host": "old", "id": format!("{id:032x}")
    });
    let value = entry.to_string().into_bytes();
    store.put(&format!("names/by-name/{}", name.to_lowercase()), &value);
    store.put(
        &format!("names/by-time/{:016x}{:032x}", !unix_ms, !id),
        &value,
    );
    store.put(&format!("names/by-time-asc/{unix_ms:016x}{id:032x}"), b"");
}

#[tokio::test]
async fn the_lookup_finds_names_as_people_type_them() {
    let (_store, web) = start().await;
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
        assert_eq!(web.register(name).await.0, 201);
    }
    for (name, typed) in cases {
        let request = web.request(Method::GET, "/names").query(&[("name", typed)]);
        let response = request.send().await.unwrap();
        let (_, page) = web.page(header(&response, "location")).await;
        assert_eq!(listed(&page), [name.replace('\'', "&#39;")], "{typed}");
    }
    assert_eq!(web.register("Jose").await.0, 201, "another registration");
}

#[tokio::test]
async fn among_many_names_a_lookup_reads_few_and_shows_the_closest_first() {
    let (store, web) = start().await;
    for id in 0..20_000_u128 {
        let first = ["Ada", "Joan", "Joseph", "Zoë"][id as usize % 4];
        store_name(&store, &format!("{first} {id}"), id);
    }
    store_name(&store, "José", 20_000);
    let (_, page) = web.page("/names/jose").await;
    assert_eq!(listed(&page)[..2], ["José", "Joseph 10"]);
    assert!(store.take_ranges().iter().sum::<usize>() < 200);
    assert!(web.page("/").await.1.contains("20,001 registered"));
}

#[tokio::test]
async fn the_own_key_of_a_name_decides_whether_it_is_listed() {
    let (store, web) = start().await;
    for name in ["Ada", "Grace"] {
        web.register(name).await;
        web.clock.advance(TimeDelta::seconds(1));
    }
    let (key, value) = store.values("names/by-name/ada").remove(0);
    store.delete(&key);
    let (_, page) = web.page("/").await;
    assert_eq!(listed(&page), ["Grace"]);
    assert!(page.contains(">1 registered"));
    assert_eq!(web.json("/api/names/Ada").await.0, 404);

    assert_eq!(web.register("Ada").await.0, 201);
    assert_eq!(listed(&web.page("/").await.1), ["Ada", "Grace"]);
    store.put(&key, value.as_bytes());
    assert_eq!(
        listed(&web.page("/").await.1),
        ["Grace", "Ada"],
        "the first entry is restored"
    );
}

#[tokio::test]
async fn names_stay_listed_after_a_range_deletion_has_removed_the_indexes() {
    let (store, web) = start().await;
    store_name(&store, "Ada", 1);
    for (key, _) in store.values("names/by-time") {
        store.delete(&key);
    }
    assert_eq!(listed(&web.page("/").await.1), ["Ada"]);
    store_name(&store, "Grace", 2);
    assert_eq!(listed(&web.page("/").await.1), ["Grace", "Ada"]);
}

#[tokio::test]
async fn a_cursor_beyond_the_end_of_the_index_reads_all_names_only_if_rows_are_missing() {
    let (store, web) = start().await;
    for id in 1..=20 {
        store_name(&store, &format!("n{id}"), id);
    }
    let others = store.values("names/by-time");
    store_name(&store, "n0", 0);
    let older = link(&web.page("/").await.1, "Older →").unwrap();
    for row in store.values("names/by-time") {
        if !others.contains(&row) {
            store.delete(&row.0);
        }
    }
    assert_eq!(listed(&web.page(&older).await.1), ["n0"]);

    store.delete("names/by-name/n0");
    store.take_ranges();
    assert!(listed(&web.page(&older).await.1).is_empty());
    let ranges = store.take_ranges();
    assert!(ranges.iter().all(|keys| *keys <= 1), "{ranges:?}");
}

#[tokio::test]
async fn pages_are_full_in_both_directions_however_many_names_are_deleted() {
    for step in [2_u128, 400] {
        let (store, web) = start().await;
        for id in 0..step * 50 {
            store_name(&store, &format!("n{id}"), id);
            if !id.is_multiple_of(step) {
                store.delete(&format!("names/by-name/n{id}"));
            }
        }
        let kept: Vec<String> = (0..50_u128)
            .rev()
            .map(|n| format!("n{}", n * step))
            .collect();
        let mut page = web.page("/").await.1;
        assert!(store.take_ranges().iter().sum::<usize>() < 300);
        for (text, rows) in [
            ("Older →", 0..20),
            ("Older →", 20..40),
            ("← Newer", 40..50),
            ("← Newer", 20..40),
        ] {
            assert_eq!(listed(&page), kept[rows]);
            page = web.page(&link(&page, text).unwrap()).await.1;
        }
        assert_eq!(listed(&page), kept[..20]);
        assert!(link(&page, "← Newer").is_none());
    }
}

#[tokio::test]
async fn the_console_is_at_the_host_that_the_browser_visits() {
    let (_store, web) = start().await;
    let (_, page) = web.page("/").await;
    let console = link(&page, "Console").unwrap();
    assert_eq!(link(&page, "view their status").unwrap(), console);
    let request = web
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
async fn pages_lead_to_the_oldest_and_back() {
    let (store, web) = start().await;
    for n in 0..50 {
        // Up to four names per millisecond.
        if n % 4 == 0 {
            web.clock.advance(TimeDelta::milliseconds(1));
        }
        assert_eq!(web.register(&format!("name {n}")).await.0, 201);
    }
    let mut pages = vec![web.page("/").await.1];
    assert!(pages[0].contains("50 registered") && link(&pages[0], "← Newer").is_none());
    while let Some(older) = link(pages.last().unwrap(), "Older →") {
        pages.push(web.page(&older).await.1);
    }
    let down: Vec<_> = pages.iter().map(|page| listed(page)).collect();
    assert_eq!(down.iter().map(Vec::len).collect::<Vec<_>>(), [20, 20, 10]);
    store.take_ranges();
    let mut page = pages.pop().unwrap();
    for expected in [&down[1], &down[0]] {
        page = web.page(&link(&page, "← Newer").unwrap()).await.1;
        assert_eq!(&listed(&page), expected);
        assert!(link(&page, "Older →").is_some());
    }
    assert!(
        store.take_ranges().iter().all(|keys| *keys <= 21),
        "the way back also reads only one page at a time"
    );
    assert!(link(&page, "← Newer").is_none());
    let (status, page) = web.page("/?cursor=nonsense").await;
    assert_eq!(status, 400);
    assert!(page.contains("This is not a cursor of this list"));
}

#[tokio::test]
async fn bad_forms() {
    let (store, web) = start().await;
    let form = "application/x-www-form-urlencoded";
    for (kind, body, status, part) in [
        (form, "name=%FF", 400, "not UTF-8"),
        (form, "name=%4", 400, "percent"),
        (form, "name=a&admin=1", 400, "unknown field &#34;admin&#34;"),
        (form, "name=a&name=b", 400, "twice"),
        ("text/plain", "name=a", 415, form),
        (form, "", 422, "at least one character"),
    ] {
        let request = web
            .request(Method::POST, "/names")
            .header("content-type", kind)
            .body(body);
        let (got, page) = read(request.send().await.unwrap()).await;
        assert_eq!(got, status, "{body}");
        assert!(page.contains(part), "{body}: {page}");
    }
    let large = web
        .request(Method::POST, "/names")
        .header("content-type", form)
        .body("x".repeat(16 * 1024 + 1));
    assert_eq!(large.send().await.unwrap().status(), 413);
    assert!(store.values("").is_empty());
}

/// Over plain HTTP, browsers identify the page only by `Origin`.
#[tokio::test]
async fn only_its_own_pages_register_names() {
    let (store, web) = start().await;
    let own = format!("http://{}", web.address);
    for (name, value, status) in [
        ("sec-fetch-site", "cross-site", 403),
        ("sec-fetch-site", "same-site", 403),
        ("origin", "http://evil.example", 403),
        ("origin", "null", 403),
        ("origin", &own, 303),
    ] {
        let form = web.request(Method::POST, "/names").header(name, value);
        let form = form.form(&[("name", "a")]).send().await.unwrap();
        assert_eq!(form.status(), status, "{value}");
        let api = web.request(Method::POST, "/api/names").header(name, value);
        let api = api
            .json(&serde_json::json!({ "name": "b" }))
            .send()
            .await
            .unwrap();
        assert_eq!(api.status() == 403, status == 403, "{value}");
        assert_eq!(store.values("").is_empty(), status == 403, "{value}");
    }
}

#[tokio::test]
async fn every_response_has_the_security_headers() {
    let (_store, web) = start().await;
    for path in [
        "/",
        "/names/x",
        "/nowhere",
        "/api/names",
        "/assets/style.css",
        "/livez",
        "/api/names?limit=0",
    ] {
        let response = web.get(path).await;
        let policy = header(&response, "content-security-policy");
        for part in [
            "default-src 'none'",
            "style-src 'self'",
            "script-src 'self'",
            "connect-src 'self'",
            "form-action 'self'",
            "frame-ancestors 'none'",
        ] {
            assert!(policy.contains(part), "{path}: {policy}");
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
    let (_, page) = web.page("/").await;
    assert!(!page.contains("<style") && !page.contains("style=\""));
    // There are no inline scripts: each one is a file of this app.
    for script in page.split("<script").skip(1) {
        assert!(
            script.starts_with(" src=\"/assets/") && script.contains("\" defer></script>"),
            "{script}"
        );
    }
    let style = web.get(&link_to_style(&page)).await;
    assert_eq!(
        (style.status().as_u16(), header(&style, "content-type")),
        (200, "text/css; charset=utf-8")
    );
}

fn link_to_style(page: &str) -> String {
    let href = &page[page
        .find("rel=\"stylesheet\" href=\"")
        .expect("a page of this app")
        + 23..];
    href[..href.find('"').expect("a page of this app")].to_owned()
}

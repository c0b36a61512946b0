//! The form for names, in a real browser. With `QUORATE_SCREENSHOTS=DIR`, a test also saves
//! pictures of it for `scripts/screenshots`.

mod faults;
mod typing;

use std::collections::BTreeSet;
use std::path::PathBuf;

use kv_proto::etcdserverpb::DeleteRangeRequest;
use quorate_browser::Browser;
use quorate_harness::{Outcome, System, eventually, put};
use serde_json::json;

const SCREENSHOT_WIDTH: u32 = 900;
const SCREENSHOT_HEIGHT: u32 = 784;
const NODE_COUNT: usize = 3;
const WEB_APP_COUNT: usize = 2;
const NAME_INPUT: &str = "//input[@id='name']";
const READ_NAME_INPUT_JS: &str = "return document.getElementById('name').value";

/// Starts three nodes, and opens the form once the balancer uses all its backends.
async fn open_form() -> (System, Browser) {
    let is_javascript_enabled = true;
    let browser = Browser::open(SCREENSHOT_WIDTH, is_javascript_enabled).await;
    // The timeout is long, so that a busy machine does not take a backend out of the rotation.
    let system = System::start_with_balancer_flags(NODE_COUNT, &["--check-timeout", "60s"]).await;

    // Unlike `browser`, the harness's `Browser` is only an HTTP client that simulates a user.
    let stats = quorate_harness::Browser::new(format!("http://{}", system.stats_address()));
    eventually("three nodes and two web apps", || async {
        let (_, text) = stats.page("/stats.json").await?;
        let report: serde_json::Value = serde_json::from_str(&text).unwrap();
        let pools = report["pools"].as_array().unwrap();
        let usable: u64 = pools
            .iter()
            .filter_map(|pool| pool["usable"].as_u64())
            .sum();
        if usable == (NODE_COUNT + WEB_APP_COUNT) as u64 {
            Ok(())
        } else {
            Err(text)
        }
    })
    .await;

    browser.go(&system.site()).await;
    (system, browser)
}

/// Types into the name field without submitting the form.
async fn type_name(browser: &Browser, text: &str) {
    // `value` is WebDriver's command for sending keys to an element.
    browser
        .act(NAME_INPUT, "value", json!({"text": text}))
        .await;
}

/// Waits for the confirmation of a name, and returns the web app and the storage node in it.
async fn wait_for_confirmation(browser: &Browser, name: &str) -> [String; 2] {
    browser
        .wait_for_text(&format!("{name} is registered"))
        .await;
    let script =
        "return [...document.querySelectorAll('[role=status] > bdi')].map((it) => it.textContent)";
    serde_json::from_value(browser.run(script).await).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_go_through_every_host_and_node_and_are_found() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (_system, browser) = open_form().await;
    let mut servers_used = BTreeSet::new();
    for name in [
        "Leslie Lamport",
        "Barbara Liskov",
        "Kurt Gödel",
        "Grace Hopper",
        "Alan Turing",
        "Ada Lovelace",
    ] {
        browser.fill("Your name", &[("name", name)]).await;
        servers_used.extend(wait_for_confirmation(&browser, name).await);
    }
    assert_eq!(
        Vec::from_iter(servers_used),
        ["n1", "n2", "n3", "web1", "web2"]
    );

    let shows_seconds_js =
        r"return /\d:\d\d:\d\d/.test(document.querySelector('td .at').textContent)";
    assert_eq!(browser.run(shows_seconds_js).await, true);

    if let Some(dir) = std::env::var_os("QUORATE_SCREENSHOTS").map(PathBuf::from) {
        browser
            .run("document.documentElement.style.overflow = 'hidden'")
            .await;
        browser.resize(SCREENSHOT_WIDTH, SCREENSHOT_HEIGHT).await;
        for (file, is_dark) in [("form-light.png", false), ("form-dark.png", true)] {
            browser.set_dark_mode(is_dark).await;
            browser.save_screenshot(&dir.join(file)).await;
        }
    }

    browser.fill("Look up a name", &[("name", "Ada")]).await;
    browser.wait_for_text("Names that begin with “Ada”").await;
    browser.wait_for_element("//td[.='Ada Lovelace']").await;

    // A double click sends the form twice.
    browser
        .run("const form = document.querySelector('.register'); form.requestSubmit(); form.requestSubmit()")
        .await;
    wait_for_confirmation(&browser, "Ada").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_quorum_the_page_explains_keeps_the_name_and_recovers() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (mut system, browser) = open_form().await;
    // The leader survives, so it may append the name to its log, and commit it after the outage.
    let leader = system.cluster.leader().await;
    let follower = (leader + 1) % 3;
    type_name(&browser, "Ada Lovelace").await;

    system.cluster.nodes[(leader + 2) % 3].kill();
    system.cluster.nodes[follower].kill();
    browser.press("Register").await;
    browser
        .wait_for_text("A majority of the storage nodes")
        .await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Ada Lovelace");

    // An edited name is not sent automatically, unless the edit is taken back.
    type_name(&browser, "x").await;
    browser.wait_for_text("You have edited the name").await;
    let backspace = "\u{e003}";
    type_name(&browser, backspace).await;
    browser.wait_for_text("it finishes the registration").await;

    system.cluster.nodes[follower].start_or_restart();
    wait_for_confirmation(&browser, "Ada Lovelace").await;

    // A visitor who arrives during an outage can continue typing when it ends.
    system.cluster.nodes[follower].kill();
    browser.go(&system.site()).await;
    browser
        .wait_for_text("A majority of the storage nodes")
        .await;
    type_name(&browser, "Grace").await;
    system.cluster.nodes[follower].start_or_restart();
    browser.wait_for_element("//td[.='Ada Lovelace']").await;
    browser.type_keys(" Hopper").await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Grace Hopper");

    // A second visitor, simulated with plain HTTP requests.
    let other_browser = system.browser();
    assert_eq!(
        other_browser.register("Alan Turing").await,
        Outcome::Registered
    );
    browser.wait_for_element("//td[.='Alan Turing']").await;
    assert_eq!(
        other_browser.names().await.unwrap(),
        ["Alan Turing", "Ada Lovelace"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_pages_follow_a_deletion_and_its_reversal_and_keep_the_focus() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (system, browser) = open_form().await;
    for name in ["Ada", "Adam"] {
        browser
            .wait_for_element("//input[@id='name'][@autofocus]")
            .await;
        browser.fill("Your name", &[("name", name)]).await;
        wait_for_confirmation(&browser, name).await;
    }

    for path in ["/", "/names/ad"] {
        browser.go(&format!("{}{path}", system.site())).await;
        browser.tab_to("Adam").await;

        // Delete Ada and restore her. The table must follow, and the focus must stay on Adam.
        let request = DeleteRangeRequest {
            key: "names/by-name/ada".into(),
            prev_kv: true,
            ..Default::default()
        };
        let deleted = system
            .client()
            .delete_range(request)
            .await
            .unwrap()
            .prev_kvs
            .remove(0);
        browser
            .wait_for_element("//tbody[count(tr)=1][tr/td='Adam']")
            .await;

        put(system.client(), deleted.key, deleted.value)
            .await
            .unwrap();
        browser
            .wait_for_element("//tbody[count(tr)=2][tr/td='Ada']")
            .await;
        assert_eq!(
            browser
                .run("return document.activeElement.textContent")
                .await,
            "Adam"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn name_row_tolerates_a_wrong_browser_clock_and_stacked_accents() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (system, browser) = open_form().await;
    // Set the browser's clock more than a year ahead.
    browser
        .add_init_script("{ const now = Date.now; Date.now = () => now() + 4e10; }")
        .await;
    browser.go(&system.site()).await;

    // One letter with 60 combining accents.
    let name = format!("Z{}", "\u{301}\u{302}\u{303}\u{304}".repeat(15));
    browser.fill("Your name", &[("name", name.as_str())]).await;
    browser
        .wait_for_element("//td//*[@class='at'][@title]")
        .await;
    let age = browser
        .run("return document.querySelector('td .ago').textContent")
        .await;
    assert!(!age.as_str().unwrap().contains("year"), "{age}");

    // The cell must clip the accents, so that they do not cover other rows.
    let clip_path_js = "return getComputedStyle(document.querySelector('td.name')).clipPath";
    assert_eq!(browser.run(clip_path_js).await, "inset(1px 0px)");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn taken_name_stays_editable_and_a_lost_connection_is_shown() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (system, browser) = open_form().await;
    assert_eq!(system.browser().register("Ada").await, Outcome::Registered);

    browser.fill("Your name", &[("name", "Ada")]).await;
    browser.wait_for_text("Try another name").await;
    eventually("the caret after the name", || async {
        let caret = browser
            .run("return document.activeElement.selectionStart ?? null")
            .await;
        if caret == 3 {
            Ok(())
        } else {
            Err(caret.to_string())
        }
    })
    .await;

    browser.go(&system.site()).await;
    drop(system);
    browser.wait_for_text("this page may be out of date").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_reads_its_list_again_after_it_was_disconnected() {
    if !quorate_browser::is_installed() {
        return;
    }

    let (mut system, browser) = open_form().await;
    browser.fill("Your name", &[("name", "Ada")]).await;
    wait_for_confirmation(&browser, "Ada").await;
    // The revision stays, so no event can correct the list. A restore can have the same effect.
    browser
        .run("document.querySelector('tbody tr').remove()")
        .await;

    system.balancer.kill();
    system.balancer.start_or_restart();
    browser.wait_for_element("//td[.='Ada']").await;
}

//! The tour of a demo with web apps, for a user without a mouse.
//!
//! The tour is the web console's step-by-step introduction, in which the user kills and isolates
//! nodes of `quorate demo`.

use quorate_browser::{Browser, ENTER, TAB};
use serde_json::json;

use super::{ConsoleFixture, FOCUSED_LABEL_SCRIPT};

/// The size of a page in a maximized browser on a screen of 1366×768 pixels.
const LAPTOP_VIEWPORT_WIDTH: u32 = 1366;
const LAPTOP_VIEWPORT_HEIGHT: u32 = 650;
/// The parts of the nodes' cards that are below the fold, or not level with those of the other
/// cards.
const MISPLACED_PARTS_SCRIPT: &str = "
    return ['header', '.faults', '.strip', '.indexes', 'dl > :last-child'].filter((part) => {
        const shown = [...document.querySelectorAll(`.member ${part}`)].filter((it) => it.checkVisibility());
        const boxes = shown.map((it) => it.getBoundingClientRect());
        return !boxes.length || boxes.some(({ top, bottom }) => top !== boxes[0].top || bottom + scrollY > innerHeight);
    })";

/// Tabs to the button of the tour whose label begins with `text`, and presses Enter. The focus must
/// be within the tour the whole time.
async fn press_tour_button(browser: &Browser, text: &str) {
    let tour = "//section[contains(@class, 'lesson')]/div[1]";
    browser
        .wait_for_element(&format!(
            "{tour}//button[starts-with(., '{text}')][not(@disabled)]"
        ))
        .await;

    loop {
        let focused = browser.run(FOCUSED_LABEL_SCRIPT).await;
        let is_inside = browser
            .run("return document.activeElement.matches('.lesson *')")
            .await;
        assert_eq!(
            is_inside,
            json!(true),
            "on the way to {text}, the focus is on {focused}"
        );

        if focused.as_str().unwrap().starts_with(text) {
            return browser.type_keys(ENTER).await;
        }
        browser.type_keys(TAB).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tour_registers_a_name_and_keeps_the_focus() {
    if !quorate_browser::is_installed() {
        return;
    }

    // With `--ephemeral`, the demo keeps its data in a temporary directory.
    let with_tour = true;
    let console = ConsoleFixture::open_with_flags(with_tour, &["--ephemeral"]).await;
    let browser = &console.browser;
    browser
        .resize(LAPTOP_VIEWPORT_WIDTH, LAPTOP_VIEWPORT_HEIGHT)
        .await;
    browser
        .wait_for_element("//form[@class='register'][not(@hidden)]")
        .await;

    browser.tab_to("Name").await;
    for message in ["sent “<i>Ada” to the web app web", "The name is taken."] {
        browser.type_keys(&format!("<i>Ada{ENTER}")).await;
        browser.wait_for_text(message).await;
        console
            .wait_for_value(MISPLACED_PARTS_SCRIPT, json!([]))
            .await;
    }

    for (buttons, result) in [
        (&["Next", "Kill n"][..], "got the votes of a majority"),
        (&["Next", "Start n"], "It asked the leader for everything"),
        (&["Next", "Kill n1"], "Take away the majority"),
        (&["Kill n2"], "no leader can be elected"),
        (&["Next", "Start n1"], "Cut the leader off"),
        (&["Start n2"], "can lose 1 node"),
        (&["Cut off n"], "is the new leader. Press Compare reads"),
        (&["Compare reads"], "The old leader still runs"),
        (&["Reconnect n"], "can lose 1 node"),
        (&["Finish"], "Tour complete"),
    ] {
        for button in buttons {
            press_tour_button(browser, button).await;
        }
        browser.wait_for_text(result).await;
        console
            .wait_for_value(MISPLACED_PARTS_SCRIPT, json!([]))
            .await;
        // The pressed button disappears, so the focus must move to the tour's text.
        console
            .wait_for_value(
                "return document.activeElement.matches('.lesson h2 + p')",
                json!(true),
            )
            .await;
    }

    // The finished tour links to the web app, which must list the registered name.
    let link = browser
        .run("return document.querySelector('.lesson a').href")
        .await;
    press_tour_button(browser, "Start over").await;
    press_tour_button(browser, "Next").await;
    browser.go(link.as_str().unwrap()).await;
    browser.wait_for_text("<i>Ada").await;

    let web_port = console.demo.base_port + 1;
    // Unlike the real browser above, this one is only an HTTP client for the web app.
    let site = quorate_harness::Browser::new(format!("http://127.0.0.1:{web_port}"));
    assert_eq!(site.names().await.unwrap(), ["<i>Ada"]);
    console.stop().await;
}

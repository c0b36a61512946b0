//! The selected key is highlighted, and is part of the page's address.

use quorate_harness::put;
use serde_json::json;

use super::{ConsoleFixture, click};

/// Returns the URL's fragment, the text of the highlighted row, and the displayed value.
const SELECTION_SCRIPT: &str = "const text = (part) => document.querySelector(part)?.textContent;
    return [location.hash, text('.tree [aria-current]'), text('.viewer pre')]";

/// Each case is a key, the URL path of its folder, the text of its row, and its own URL path.
/// The text of the row is also stored as the key's value.
const KEYS: [(&[u8], &str, &str, &str); 5] = [
    (b"app/color", "app/", "color", "app/color"),
    (b"app/", "app/", "(empty name)", "app/?key=app/"),
    (
        b"a?key=#%41 +",
        "",
        "a?key=#%41 +",
        "a%3fkey%3d%23%2541%20%2b",
    ),
    (b"\xff/a\n", "%ff/", "a\\u000a", "%ff/a%0a"),
    (b"..", "", "..", ".."),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_selection_survives_a_reload_and_follows_the_back_button() {
    if !quorate_browser::is_installed() {
        return;
    }

    // The console's guided tour would start a background load.
    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    for (key, _, row, _) in KEYS {
        put(&console.client(), key, row).await.unwrap();
    }

    for (_, folder, row, address) in KEYS {
        let selected = json!([format!("#/keys/{address}"), row, row]);
        browser.go(&console.url(&format!("keys/{folder}"))).await;
        click(browser, &format!("//button[@class='key'][.='{row}']")).await;
        console
            .wait_for_value(SELECTION_SCRIPT, selected.clone())
            .await;

        browser.run("history.back()").await;
        console
            .wait_for_value(
                SELECTION_SCRIPT,
                json!([format!("#/keys/{folder}"), null, null]),
            )
            .await;

        browser.go("about:blank").await;
        browser.go(&console.url(&format!("keys/{address}"))).await;
        console.wait_for_value(SELECTION_SCRIPT, selected).await;
    }
    console.stop().await;
}

//! Views, diffs, previews and the editor show a value as it is stored.

use kv_proto::etcdserverpb::RangeRequest;
use quorate_harness::put;
use serde_json::json;

use super::{ConsoleFixture, click, type_into};

const VIEW_SCRIPT: &str = "return document.querySelector('.viewer pre')?.textContent";
const DIFF_SCRIPT: &str = "return document.querySelector('.revisions .diff')?.textContent";
const PREVIEW_SCRIPT: &str = "return document.querySelector('dialog .diff')?.textContent";
/// Keeps the next file that the page saves, as `window.saved`: its name and its bytes.
const CAPTURE_DOWNLOAD: &str = "
    let blob;
    URL.createObjectURL = (created) => ((blob = created), 'blob:');
    HTMLAnchorElement.prototype.click = async function () {
        window.saved = [this.download, [...new Uint8Array(await blob.arrayBuffer())]];
    };";

/// Writes the values one after the other, and opens their key.
async fn write_and_open_key(console: &ConsoleFixture, key: &str, values: &[&[u8]]) {
    for value in values {
        put(&console.client(), key.to_owned(), value.to_vec())
            .await
            .unwrap();
    }

    console
        .browser
        .go(&console.url(&format!("keys/{key}")))
        .await;
    console
        .browser
        .wait_for_element(&format!("//h2[.='{key}']"))
        .await;
}

async fn check_views(console: &ConsoleFixture) {
    // Parsing and serializing this JSON would change its numbers, escapes, order and duplicate key.
    let stored = br#"{"id":9007199254740993,"2":1.0,"1":[1e3,-0,{}],"id":"\u00e9\/\", \\"}"#;
    let formatted = r#"{
  "id": 9007199254740993,
  "2": 1.0,
  "1": [
    1e3,
    -0,
    {}
  ],
  "id": "\u00e9\/\", \\"
}"#;
    write_and_open_key(console, "json", &[stored]).await;
    console.wait_for_value(VIEW_SCRIPT, json!(formatted)).await;

    // Invisible characters are shown as escapes, and so are bytes that are not valid UTF-8.
    write_and_open_key(
        console,
        "hidden",
        &["\u{feff}a\r\0\u{202e}\u{fffd}".as_bytes()],
    )
    .await;
    console
        .wait_for_value(VIEW_SCRIPT, json!("\\ufeffa\\r\\u0000\\u202e\u{fffd}"))
        .await;

    write_and_open_key(console, "invalid", &[b"\xc3\xa9\xe9"]).await;
    console.browser.press("Text").await;
    console.wait_for_value(VIEW_SCRIPT, json!("é\\xe9")).await;
}

async fn check_excerpts(console: &ConsoleFixture) {
    // The limit of 65,536 UTF-16 code units lies inside the emoji. Indentation adds three units.
    let beginning = "x".repeat(65_536 - 6);
    let stored = format!("[\"{beginning}😀\"]");
    write_and_open_key(console, "long", &[stored.as_bytes()]).await;
    console
        .wait_for_value(VIEW_SCRIPT, json!(format!("[\n  \"{beginning}")))
        .await;

    click(&console.browser, "//button[starts-with(., 'Show all')]").await;
    console
        .wait_for_value(VIEW_SCRIPT, json!(format!("[\n  \"{beginning}😀\"\n]")))
        .await;
}

async fn check_download(console: &ConsoleFixture) {
    let stored: &[u8] = b"\xef\xbb\xbfa\r\n\0\xff";
    write_and_open_key(console, "files/logo.bin", &[stored]).await;

    console.browser.run(CAPTURE_DOWNLOAD).await;
    console.browser.press("Download").await;
    console
        .wait_for_value("return window.saved", json!(["logo.bin", stored]))
        .await;
}

async fn check_diffs(console: &ConsoleFixture) {
    write_and_open_key(console, "spaces", &[b"[1]", b"[ 1]"]).await;
    console
        .wait_for_value(
            DIFF_SCRIPT,
            json!("old: [1]\nnew: [ 1]\n     (only white space differs)\n"),
        )
        .await;

    // These two numbers differ, but are equal as JavaScript numbers.
    let diff = |old, new| json!(format!("     [\nold:   {old}\nnew:   {new}\n     ]\n"));
    write_and_open_key(
        console,
        "id",
        &[b"[9007199254740992]", b"[9007199254740993]"],
    )
    .await;
    console
        .wait_for_value(DIFF_SCRIPT, diff("9007199254740992", "9007199254740993"))
        .await;

    console.browser.press("Restore").await;
    console.browser.press("Allow changes").await;
    console
        .wait_for_value(PREVIEW_SCRIPT, diff("9007199254740993", "9007199254740992"))
        .await;
    console.browser.press("Cancel").await;
}

async fn check_editor(console: &ConsoleFixture) {
    let browser = &console.browser;
    // The typed line break must be stored with the line ending that the value already uses.
    for (key, value, added) in [
        ("windows", "\u{feff}a\r\nb", "\r\nc"),
        ("unix", "\n1.0\0\u{a0}\u{202e} ", "\nc"),
    ] {
        write_and_open_key(console, key, &[value.as_bytes()]).await;
        browser.press("Edit").await;
        type_into(browser, "//dialog[@open]//textarea", "\nc").await;
        browser.press("Write").await;
        browser.wait_for_text("written 2 times").await;

        let read = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        let stored = console.client().range(read).await.unwrap().kvs.remove(0);
        assert_eq!(stored.value, format!("{value}{added}"));
    }

    // A text area cannot preserve mixed line endings or bytes that are not UTF-8.
    for (key, value) in [("mixed", &b"a\r\nb\n"[..]), ("latin", b"caf\xe9")] {
        write_and_open_key(console, key, &[value]).await;
        browser.press("Edit").await;
        browser
            .wait_for_element("//dialog[@open]//h2[.='This value cannot be edited here']")
            .await;
        browser.press("Close").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_are_shown_and_edited_exactly() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    check_views(&console).await;
    check_excerpts(&console).await;
    check_download(&console).await;
    check_diffs(&console).await;
    check_editor(&console).await;
    console.stop().await;
}

//! Undo in the console: with a request that times out, and after later changes.
//!
//! The console is the web UI of a node, and an undo reverses one revision.

use kv_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use quorate_harness::put;

use super::{ConsoleFixture, click, write_keys_in_folders};

/// Intercepts the next change that the user confirms, which has `previewed=` in its path. It runs
/// the code that is substituted for `MEANWHILE`, and then responds with a timeout error. With a
/// real timeout, the test could not control whether the change is applied.
const FAKE_TIMEOUT: &str = "
    const send = window.fetch;
    window.fetch = async (path, options) => {
        if (!path.includes('previewed=')) return send(path, options);
        window.fetch = send;
        MEANWHILE;
        return Response.json({ message: 'etcdserver: request timed out', outcome: 'unknown' }, { status: 504 });
    };";
const APPLY_REQUEST: &str = "await send(path, options)";
const CONCURRENT_WRITE: &str =
    "await send('/v1/kv/many/0000000/x', { method: 'PUT', body: 'other' })";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undo_that_times_out_takes_effect_once_and_is_shown() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    let client = console.client();
    let key = "many/0000000/x";
    // Writes a single folder, which contains `key`.
    write_keys_in_folders(&client, 1).await;

    // Before the timeout, the undo is applied, or nothing happens, or another client writes the
    // key.
    for (script_before_timeout, expected_element, expected_value) in [
        (APPLY_REQUEST, "//a[.='many/']", "1"),
        ("", "//a[.='many/']", "1"),
        (
            CONCURRENT_WRITE,
            "//dialog//h2[.='The outcome is unknown']",
            "other",
        ),
    ] {
        let delete = DeleteRangeRequest {
            key: key.into(),
            ..DeleteRangeRequest::default()
        };
        let deletion_revision = client
            .delete_range(delete)
            .await
            .unwrap()
            .header
            .unwrap()
            .revision;

        // Leave the console first, so that the next navigation reloads it.
        browser.go("about:blank").await;
        browser.go(&console.url("keys")).await;
        browser
            .run(&FAKE_TIMEOUT.replace("MEANWHILE", script_before_timeout))
            .await;
        let undo_button = "//ol[@class='revisions']/li[1]//button[.='Undo']";
        click(browser, undo_button).await;
        browser.press("Allow changes").await;
        click(browser, "//dialog//button[.='Undo']").await;
        browser.wait_for_element(expected_element).await;

        let read = RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        };
        let kv = client.range(read).await.unwrap().kvs.remove(0);
        // In each case, exactly one write has followed the deletion.
        assert_eq!(
            (kv.value, kv.mod_revision),
            (expected_value.into(), deletion_revision + 1)
        );
    }
    console.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undo_keeps_later_changes_and_shows_kubernetes_fields() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    let client = console.client();
    let pod = include_bytes!("../../../kv-client/cli/src/bench/kube/samples/web-ready.bin");
    put(&client, "pod", pod.as_slice()).await.unwrap();
    put(&client, "port", "80").await.unwrap();
    let delete_both = DeleteRangeRequest {
        key: "po".into(),
        range_end: "pp".into(),
        prev_kv: false,
    };
    client.delete_range(delete_both).await.unwrap();
    put(&client, "port", "81").await.unwrap();

    // Undo the deletion, which is the second newest revision. Only `pod` must be restored.
    browser.go("about:blank").await;
    browser.go(&console.url("keys")).await;
    click(browser, "//ol[@class='revisions']/li[2]//button[.='Undo']").await;
    browser.press("Allow changes").await;
    browser.press("Preview").await;
    browser
        .wait_for_element("//dialog//p[starts-with(., 'It keeps later changes to 1 key')]")
        .await;
    click(browser, "//dialog//button[.='Undo']").await;

    click(browser, "//button[@class='key'][.='pod']").await;
    browser
        .wait_for_element("//pre[@class='kubernetes'][contains(., 'metadata.namespace: shop')]")
        .await;
    browser
        .wait_for_element("//ol[@class='revisions']//p[contains(., 'undo of revision')]")
        .await;

    let port = client
        .range(RangeRequest {
            key: "port".into(),
            ..RangeRequest::default()
        })
        .await;
    assert_eq!(port.unwrap().kvs[0].value, "81");
    console.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_undo_does_not_offer_to_overwrite() {
    if !quorate_browser::is_installed() {
        return;
    }

    let with_tour = false;
    let console = ConsoleFixture::open(with_tour).await;
    let browser = &console.browser;
    let client = console.client();
    put(&client, "port", "80").await.unwrap();
    let revision = put(&client, "port", "81").await.unwrap();
    let force = false;
    let undo = kv_client::Rewrite::undo(revision, force);
    client.rewrite(&undo, None).await.unwrap();

    // The newest revision is the undo, and the one below it has been undone.
    browser.go("about:blank").await;
    browser.go(&console.url("keys")).await;
    click(browser, "//ol[@class='revisions']/li[2]//button[.='Undo']").await;
    browser.press("Allow changes").await;
    browser
        .wait_for_text("The keys already have their previous values.")
        .await;
    console.stop().await;
}

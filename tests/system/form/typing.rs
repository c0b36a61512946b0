//! An impatient visitor on a slow link. Stopping the balancer holds a response back for exactly as
//! long as the visitor needs.

use quorate_browser::{Browser, ENTER};
use quorate_harness::{Outcome, System, run_client};
use rustix::process::Signal;

use super::READ_NAME_INPUT_JS;

async fn open_form(balancer_flags: &[&str]) -> (System, Browser) {
    let (width, is_javascript_enabled) = (900, true);
    let browser = Browser::open(width, is_javascript_enabled).await;
    let flags = [&["--check-timeout=60s"], balancer_flags].concat();
    let system = System::start_with_balancer_flags(1, &flags).await;

    browser.go(&system.site()).await;
    browser.wait_for_text("No names yet").await;
    (system, browser)
}

/// Types wherever the focus is, while the site does not respond.
async fn type_before_the_response(system: &System, browser: &Browser, keys: &str) {
    system.balancer.signal(Signal::STOP);
    browser.type_keys(keys).await;
    system.balancer.signal(Signal::CONT);
}

async fn sorted_names(system: &System) -> Vec<String> {
    let mut names = system.browser().names().await.unwrap();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn typing_ahead_loses_nothing_and_registers_only_what_was_sent() {
    if !quorate_browser::is_installed() {
        return;
    }
    let (system, browser) = open_form(&[]).await;

    // The next name is neither appended to the first, nor erased by its confirmation or a reload.
    type_before_the_response(&system, &browser, &format!("Ada{ENTER}{ENTER}Gra")).await;
    browser.wait_for_text("Ada is registered").await;
    browser.type_keys("ce").await;
    browser.go(&system.site()).await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Grace");

    // A correction edits the name, and is not sent while the first spelling is on its way.
    let backspace = "\u{e003}";
    browser.run("document.getElementById('name').focus()").await;
    type_before_the_response(&system, &browser, &format!("{ENTER}{backspace}ie{ENTER}")).await;
    browser.wait_for_text("has not been sent yet").await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Gracie");

    // With a second press, two names are on their way at once, and the page reports both.
    type_before_the_response(&system, &browser, &format!("{ENTER}Alan{ENTER}{ENTER}")).await;
    browser.wait_for_text("Alan is registered").await;
    browser.wait_for_text("“Gracie” is registered").await;

    // An error does not put the rejected name back over the next one.
    assert_eq!(system.browser().register("Kurt").await, Outcome::Registered);
    type_before_the_response(&system, &browser, &format!("Kurt{ENTER}Barbara")).await;
    browser.wait_for_text("Try another name").await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Barbara");

    // A response does not move a search into the form.
    system.balancer.signal(Signal::STOP);
    browser.type_keys(ENTER).await;
    browser
        .run("document.getElementById('lookup').focus()")
        .await;
    type_before_the_response(&system, &browser, "A").await;
    browser.wait_for_text("Barbara is registered").await;
    browser.type_keys(&format!("l{ENTER}")).await;
    browser.wait_for_text("Names that begin with “Al”").await;

    let expected = ["Ada", "Alan", "Barbara", "Grace", "Gracie", "Kurt"];
    assert_eq!(sorted_names(&system).await, expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_visitor_keeps_the_name_and_an_open_page_follows_a_block() {
    if !quorate_browser::is_installed() {
        return;
    }
    let (system, browser) = open_form(&["--max-writes-per-minute=1"]).await;

    // One of the names must exceed the limit, even if a minute passes before the second.
    browser.type_keys(&format!("Ada{ENTER}")).await;
    browser.wait_for_text("Ada is registered").await;
    browser
        .type_keys(&format!("Grace{ENTER}Alan{ENTER}{ENTER}"))
        .await;
    browser
        .wait_for_text("Too many names have come from your network")
        .await;
    assert_eq!(browser.run(READ_NAME_INPUT_JS).await, "Alan");

    browser.go(&format!("{}/names/Ada", system.site())).await;
    run_client(&system.kv_address(), "names block ada");
    browser
        .wait_for_text("This site does not accept this name")
        .await;
    run_client(&system.kv_address(), "names unblock ada");
    browser.wait_for_text("This name is still available").await;
}

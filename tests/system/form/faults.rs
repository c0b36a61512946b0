//! A browser registers names while web apps and the balancer fail.

use quorate_browser::Browser;
use quorate_harness::{DEADLINE, System, eventually};
use rustix::process::Signal;

async fn open_form(is_javascript_enabled: bool) -> (System, Browser) {
    let window_width = 900;
    let browser = Browser::open(window_width, is_javascript_enabled).await;
    // Only the health checks can end a request to a frozen web app before the test gives up.
    let flags = [
        "--check-timeout=2s",
        "--response-timeout=10m",
        "--drain-timeout=10m",
    ];
    let node_count = 1;
    let system = System::start_with_balancer_flags(node_count, &flags).await;
    wait_for_usable_web_apps(&system, 2).await;

    browser.go(&system.site()).await;
    browser.wait_for_text("No names yet").await;
    (system, browser)
}

async fn wait_for_usable_web_apps(system: &System, expected_count: u64) {
    eventually("usable web apps", || async {
        let (_, usable) = system.web_app_counts().await?;
        if usable == expected_count {
            Ok(())
        } else {
            Err(format!("{usable} of {expected_count}"))
        }
    })
    .await;
}

async fn register(browser: &Browser, name: &str) {
    browser.fill("Your name", &[("name", name)]).await;
    browser
        .wait_for_text(&format!("{name} is registered"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_resends_a_name_until_the_balancer_is_back() {
    if !quorate_browser::is_installed() {
        return;
    }
    let is_javascript_enabled = true;
    let (mut system, browser) = open_form(is_javascript_enabled).await;

    // The page's stream of live updates and the web apps' watches must not delay the exit.
    assert!(system.balancer.terminate(DEADLINE).await.success());
    browser.fill("Your name", &[("name", "Ada")]).await;
    browser.wait_for_text("Not confirmed yet").await;

    system.balancer.start_or_restart();
    browser.wait_for_text("Ada is registered").await;
    // Unlike `browser`, `system.browser()` is a plain HTTP client of the site.
    assert_eq!(system.browser().names().await.unwrap(), ["Ada"]);

    // The previous page must list the name, but not show the confirmation.
    browser.run("history.back()").await;
    browser
        .wait_for_element("//main[not(*[@id='confirmation'])]//td[.='Ada']")
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_form_without_scripts_survives_frozen_and_dead_web_apps() {
    if !quorate_browser::is_installed() {
        return;
    }
    let is_javascript_enabled = false;
    let (mut system, browser) = open_form(is_javascript_enabled).await;

    // Round-robin sends one of two names to the frozen instance.
    system.web[0].signal(Signal::STOP);
    register(&browser, "Ada").await;
    register(&browser, "Grace").await;

    // With no web app left, the error page keeps the name, so that it can be sent again.
    system.web[0].kill();
    system.web[1].kill();
    browser.fill("Your name", &[("name", "Kurt Gödel")]).await;
    browser
        .wait_for_text("This page has kept what you entered")
        .await;

    wait_for_usable_web_apps(&system, 0).await;
    system.web[0].start_or_restart();
    wait_for_usable_web_apps(&system, 1).await;
    browser.press("Try again").await;
    browser.wait_for_text("Kurt Gödel is registered").await;
    assert_eq!(
        system.browser().names().await.unwrap(),
        ["Kurt Gödel", "Grace", "Ada"]
    );
}

//! The profile, the orders for staff and the removal of a product, while their services are killed.
//!
//! With `SCREENSHOTS=DIR`, the test saves pictures of these pages.

use std::path::Path;

use kv_process::child::Signal;
use quorate_browser::Browser;
use serde_json::json;

use super::{DESKTOP_WIDTH, PHONE_HEIGHT, PHONE_WIDTH, WITH_SCRIPTS, assert_fits_viewport};
use crate::shop::{Customer, Shipping, Shop, wait_until};

/// Whether the second click of a double click on the first button is ignored.
const IGNORES_SECOND_CLICK: &str =
    "const click = new MouseEvent('click', {detail: 2, bubbles: true, cancelable: true});
    return !document.querySelector('button').dispatchEvent(click)";

async fn save_screenshot(browser: &Browser, name: &str) {
    if let Some(dir) = std::env::var_os("SCREENSHOTS") {
        let file = Path::new(&dir).join(format!("{name}.png"));
        browser.save_screenshot(&file).await;
    }
}

/// Kills these instances, which the demo then starts again.
fn kill(shop: &Shop, instances: &[&str]) {
    for name in instances {
        shop.signal(name, Signal::KILL);
    }
}

/// Presses a button until the page confirms it, and goes back after each error, as a person would.
async fn press_until(browser: &Browser, page: &str, button: &str, confirmation: &str) {
    wait_until(confirmation, async || {
        let text = browser.run("return document.body.innerText").await;
        let text = text.as_str().unwrap();
        if text.contains(confirmation) {
            return true;
        }
        let find = format!("return [...document.querySelectorAll('button')].some(it => (it.ariaLabel ?? it.textContent) == '{button}')");
        if browser.run(&find).await == true {
            browser.press(button).await;
        } else {
            save_screenshot(browser, &format!("error before {confirmation}")).await;
            browser.go(page).await;
        }
        false
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn staff_ship_and_remove_while_services_are_killed() {
    if !quorate_browser::is_installed() {
        return;
    }

    let shop = Shop::start_with(Shipping::ByStaff, &[]).await;
    let ada = shop.register_customer("ada").await;
    let grace = shop.register_customer("grace").await;
    let id = shop.place_order(&ada, "linen-shirt", 2).await;
    shop.place_order(&ada, "silk-scarf", 1).await;
    shop.place_order(&grace, "work-jacket", 1).await;
    shop.place_order(&grace, "rain-jacket", 8).await;
    shop.wait_for_status(&ada, &id, "paid").await;

    let customer_browser = Browser::open(DESKTOP_WIDTH, WITH_SCRIPTS).await;
    enter_address(&customer_browser, &shop).await;
    let browser = Browser::open(DESKTOP_WIDTH, WITH_SCRIPTS).await;
    browser.go(&format!("{}/admin", shop.url)).await;
    let login = [("username", "staff"), ("password", &shop.password("staff"))];
    browser.fill("Staff login", &login).await;
    ship(&browser, &shop, &ada, &id).await;
    remove_product(&browser, &shop).await;
    customer_browser
        .go(&format!("{}/my-orders/{id}", shop.url))
        .await;
    customer_browser.wait_for_text("Countess of Lovelace").await;
    save_screenshot(&customer_browser, "order").await;

    browser.resize(PHONE_WIDTH, PHONE_HEIGHT).await;
    for (page, name) in [("/account/profile", "profile"), ("/admin/orders", "orders")] {
        assert_fits_viewport(&browser, &shop, page).await;
        save_screenshot(&browser, &format!("phone {name}")).await;
    }
}

async fn enter_address(browser: &Browser, shop: &Shop) {
    browser.go(&format!("{}/account", shop.url)).await;
    browser
        .fill(
            "Log in",
            &[("username", "ada"), ("password", "correct horse")],
        )
        .await;
    browser.press("ada").await;
    browser.press("Your profile").await;
    browser.wait_for_text("ada@example.com").await;

    let address = [
        ("name", "Ada King, Countess of Lovelace"),
        ("street", "12 St James’s Square"),
        ("postal_code", "SW1Y 4LB"),
        ("city", "London"),
        ("country", "United Kingdom"),
    ];
    for (name, text) in address {
        let field = format!("//input[@name='{name}']");
        browser.act(&field, "value", json!({ "text": text })).await;
    }

    // The form keeps what was typed, so pressing Save again is enough.
    kill(shop, &["storefront-1", "accounts-1", "accounts-2"]);
    browser.press("Save").await;
    browser
        .wait_for_element("//*[contains(@class, 'notice')]")
        .await;
    save_screenshot(browser, "profile after kill").await;
    let page = format!("{}/account/profile", shop.url);
    press_until(browser, &page, "Save", "Your address has been saved").await;
    save_screenshot(browser, "profile").await;
}

async fn ship(browser: &Browser, shop: &Shop, customer: &Customer, id: &str) {
    browser.press("All orders").await;
    browser.wait_for_text("Countess of Lovelace").await;
    assert_eq!(browser.run(IGNORES_SECOND_CLICK).await, true);

    kill(shop, &["admin-1", "orders-1", "orders-2"]);
    let page = format!("{}/admin/orders", shop.url);
    let button = format!("Mark as shipped: order {id}");
    press_until(browser, &page, &button, "has been marked as shipped").await;
    save_screenshot(browser, "orders").await;
    shop.wait_for_status(customer, id, "shipped").await;
}

async fn remove_product(browser: &Browser, shop: &Shop) {
    browser.press("Products").await;
    browser.press("Edit Silk scarf").await;
    browser.wait_for_text("Remove Silk scarf").await;
    save_screenshot(browser, "edit").await;

    kill(shop, &["catalogue-admin"]);
    let page = format!("{}/admin?edit=silk-scarf", shop.url);
    press_until(browser, &page, "Remove Silk scarf", "has been removed").await;
    let text = browser.run("return document.body.innerText").await;
    assert!(!text.as_str().unwrap().contains("Silk scarf"), "{text}");
}

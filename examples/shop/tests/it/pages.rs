//! The pages of the shop, in a real browser.
//!
//! `Browser::act` sends a WebDriver command to the element at an XPath. `fill` completes and
//! submits the form that has the given heading, and `run` executes JavaScript.

mod staff;

use quorate_browser::{Browser, ENTER};
use serde_json::json;

use crate::shop::{ANONYMOUS, Shipping, Shop, wait_until};

const WITH_SCRIPTS: bool = true;
const WITHOUT_SCRIPTS: bool = false;
const DESKTOP_WIDTH: u32 = 1200;
const PHONE_HEIGHT: u32 = 900;
const PHONE_WIDTH: u32 = 390;
/// Records when the new item appears. The recorded time is lost if the page is reloaded.
const RECORD_APPEARANCE_TIME: &str = "new MutationObserver(() => { \
                                   if (document.body.textContent.includes('Night cap')) window.appearedAt ??= Date.now() \
                               }).observe(document.body, {childList: true, subtree: true})";
/// Makes the first event stream get an error response. Browsers do not reconnect after that, so the
/// page's script must.
const FAIL_FIRST_STREAM: &str = "const Source = EventSource;
    window.EventSource = function () {
        window.EventSource = Source;
        return new Source('/events/missing');
    }";
/// Whether the time of an order is shown in the browser's time zone, and not as the server's UTC.
const IS_TIME_LOCAL: &str = "const time = document.querySelector('time');
    return time.textContent.endsWith(new Date(time.dateTime).toTimeString().slice(0, 5))";
/// Records when a form is sent.
const RECORD_SUBMISSION_TIME: &str =
    "addEventListener('submit', () => sessionStorage.sentAt = Date.now())";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn people_can_buy() {
    if !quorate_browser::is_installed() {
        return;
    }

    let shop = Shop::start().await;
    let visitor = Browser::open(DESKTOP_WIDTH, WITH_SCRIPTS).await;
    visitor.add_init_script(FAIL_FIRST_STREAM).await;
    visitor.go(&shop.url).await;
    visitor.run(RECORD_APPEARANCE_TIME).await;
    visitor.tab_to("Add Canvas shoes to the cart").await;
    visitor.run("window.before = document.activeElement").await;

    // Staff add an item, which appears on the open page, even while the focus is among the goods.
    let staff = Browser::open(DESKTOP_WIDTH, WITH_SCRIPTS).await;
    staff.go(&format!("{}/admin", shop.url)).await;
    staff
        .fill(
            "Staff login",
            &[("username", "staff"), ("password", &shop.password("staff"))],
        )
        .await;

    let cap = [
        ("name", "Night cap"),
        ("category", "Accessories"),
        ("price", "12,50"),
        ("quantity", "7"),
    ];
    staff.wait_for_text("Add or update").await;
    staff.run(RECORD_SUBMISSION_TIME).await;
    staff.fill("Add or update", &cap).await;
    staff.wait_for_text("“Night cap” has been saved").await;
    visitor.wait_for_text("Night cap").await;

    let sent = staff.run("return Number(sessionStorage.sentAt)").await;
    let appeared = visitor.run("return window.appearedAt").await;
    let took_ms = appeared.as_u64().expect("the page was loaded again") - sent.as_u64().unwrap();
    // The goal is a second. It is not asserted, because a busy machine can miss it.
    println!("the new item appeared after {took_ms} ms");

    let focused = visitor.run("return document.activeElement.ariaLabel").await;
    assert_eq!(focused, "Add Canvas shoes to the cart");
    let is_same_element = visitor.run("return window.before.isConnected").await;
    assert_eq!(is_same_element, true, "an unchanged product was replaced");

    check_description_and_image(&staff, &visitor, &shop).await;
    staff.resize(PHONE_WIDTH, PHONE_HEIGHT).await;
    assert_fits_viewport(&staff, &shop, "/admin?edit=night-cap").await;
    assert_fits_viewport(&staff, &shop, "/admin").await;

    // The visitor registers, buys two products, and sees the status of the order change.
    visitor.press("Log in or register").await;
    let account = [
        ("username", "grace"),
        ("email", "grace@example.com"),
        ("password", "correct horse"),
    ];
    visitor.fill("New here?", &account).await;
    visitor.wait_for_text("grace").await;
    check_reloads_alternate_storefronts(&visitor, &shop).await;

    visitor.press("Add Night cap to the cart").await;
    visitor.press("Add Silk scarf to the cart").await;
    visitor.press("Cart 2").await;
    visitor.wait_for_text("47.40").await;
    visitor.press("Buy now").await;
    visitor.wait_for_text("paid").await;
    visitor.wait_for_text("It is on its way to you").await;

    // The checkout has redirected to this page. A reload would have reset the count to 0.
    let redirects = "return performance.getEntriesByType('navigation')[0].redirectCount";
    assert_eq!(
        visitor.run(redirects).await,
        1,
        "the order page was reloaded"
    );
    assert_eq!(visitor.run(IS_TIME_LOCAL).await, true);

    check_phone_without_scripts(&shop).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forms_keep_input_and_scroll_position() {
    if !quorate_browser::is_installed() {
        return;
    }

    // `--monolith` runs all services of the shop in one process.
    let shop = Shop::start_with(Shipping::Automatic, &["--monolith"]).await;
    shop.register_customer("ada").await;
    let browser = Browser::open(DESKTOP_WIDTH, WITH_SCRIPTS).await;
    browser.go(&shop.url).await;
    check_adding_keeps_scroll_position(&browser).await;
    browser.press("Add Canvas shoes to the cart").await;
    browser.press("Cart 2").await;

    // Each button also submits the quantity typed into the first line, whose product stays in the
    // cart. The badge in the page's header shows the total quantity.
    type_quantity(&browser, "4").await;
    browser.press("Remove Canvas shoes").await;
    browser.wait_for_element("//*[@class='badge'][.='4']").await;

    type_quantity(&browser, &format!("5{ENTER}")).await;
    browser.wait_for_element("//*[@class='badge'][.='5']").await;

    type_quantity(&browser, "2").await;
    browser.press("Log in and buy").await;
    browser
        .fill(
            "Log in",
            &[("username", "ada"), ("password", "correct horse")],
        )
        .await;
    browser.wait_for_text("Your cart").await;
    browser.wait_for_element("//*[@class='badge'][.='2']").await;

    // If the quantity has changed, "Buy now" first shows the new total, and must be pressed again.
    type_quantity(&browser, "3").await;
    browser.press("Buy now").await;
    browser.wait_for_text("nothing has been bought yet").await;
    browser.press("Buy now").await;
    browser.wait_for_text("3 × ").await;

    check_saving_is_confirmed_in_the_list(&browser, &shop).await;
}

async fn check_adding_keeps_scroll_position(browser: &Browser) {
    let record_position = "addEventListener('submit', () => sessionStorage.before = scrollY)";
    browser.run(record_position).await;
    browser
        .act(
            "//ul[@class='goods']/li[last()]//button",
            "click",
            json!({}),
        )
        .await;

    browser.wait_for_text("1 in cart").await;
    let is_position_restored = "const before = Number(sessionStorage.before); \
                   return before > 0 && Math.abs(scrollY - before) < 2 \
                       && document.activeElement.matches('.goods li:last-child button')";
    wait_until("the page keeps its place", async || {
        browser.run(is_position_restored).await == true
    })
    .await;
}

async fn type_quantity(browser: &Browser, text: &str) {
    let field = "//input[@name='quantity']";
    browser.act(field, "clear", json!({})).await;
    browser.act(field, "value", json!({ "text": text })).await;
}

async fn check_saving_is_confirmed_in_the_list(browser: &Browser, shop: &Shop) {
    browser.go(&format!("{}/account", shop.url)).await;
    browser.press("Log out").await;
    browser.wait_for_text("Log in or register").await;
    browser.go(&format!("{}/admin", shop.url)).await;
    let password = shop.password("staff");
    browser
        .fill(
            "Staff login",
            &[("username", "staff"), ("password", &password)],
        )
        .await;

    let row = "//li[.//input[@value='Straw hat']]";
    let price = format!("{row}//input[@name='price']");
    browser.act(&price, "clear", json!({})).await;
    browser
        .act(&price, "value", json!({ "text": format!("19,99{ENTER}") }))
        .await;

    browser
        .wait_for_element(&format!("{row}//*[@id='saved']"))
        .await;
    assert_eq!(browser.run("return location.hash").await, "#saved");
    shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
        hat["price"] == 19.99
    })
    .await;
}

/// The description stays text, and an image from another server passes the content security policy.
async fn check_description_and_image(staff: &Browser, visitor: &Browser, shop: &Shop) {
    // For the browser, `localhost` is another server than `127.0.0.1`.
    let url = format!(
        "{}/pictures/hat.svg",
        shop.url.replace("127.0.0.1", "localhost")
    );
    staff.press("Edit Night cap").await;
    let fields = [("description", "<b>Warm</b> & soft"), ("image_url", &url)];
    staff.fill("Edit Night cap", &fields).await;
    visitor.wait_for_text("<b>Warm</b> & soft").await;

    let image = format!(
        "const image = document.querySelector('img[src=\"{url}\"]'); image.loading = 'eager'"
    );
    let is_loaded = format!("{image}; return image.naturalWidth > 0");
    wait_until("the image is shown", async || {
        visitor.run(&is_loaded).await == true
    })
    .await;

    // The browser also sends the empty fields, which must not reset the hat's picture.
    staff.wait_for_text("Add or update").await;
    staff
        .fill(
            "Add or update",
            &[("name", "Straw hat"), ("quantity", "60")],
        )
        .await;
    let hat = shop
        .poll_until("/products/straw-hat", ANONYMOUS, |hat| {
            hat["quantity"] == 60
        })
        .await;
    assert_eq!(hat["image_url"], "/pictures/hat.svg");
}

/// Pictures, the script and its requests must not disturb the round-robin order of the pages.
async fn check_reloads_alternate_storefronts(shopper: &Browser, shop: &Shop) {
    // A busy machine can make a storefront miss its health checks for a moment, so one series
    // without a repetition is enough.
    wait_until(
        "six pages in a row come from the storefronts in turn",
        async || {
            let mut hosts = Vec::new();
            for _ in 0..6 {
                shopper.go(&shop.url).await;
                hosts.push(
                    shopper
                        .run("return document.querySelector('.host').textContent")
                        .await,
                );
            }
            hosts.windows(2).all(|pair| pair[0] != pair[1])
        },
    )
    .await;
}

/// Everything works without JavaScript and without a mouse, and fits on a narrow screen.
async fn check_phone_without_scripts(shop: &Shop) {
    let phone = Browser::open(PHONE_WIDTH, WITHOUT_SCRIPTS).await;
    phone.go(&format!("{}/account", shop.url)).await;
    phone
        .fill(
            "Log in",
            &[("username", "grace"), ("password", "correct horse")],
        )
        .await;
    phone.wait_for_text("grace").await;

    phone.tab_to("Search").await;
    phone.type_keys("straw").await;
    phone.type_keys(ENTER).await;
    phone
        .wait_for_element("//input[@name='from' and @value='q=straw']")
        .await;

    phone.tab_to("Add Straw hat to the cart").await;
    phone.type_keys(ENTER).await;
    phone.wait_for_text("Cart 1").await;
    phone.tab_to("1 in cart: Straw hat").await;
    phone.type_keys(ENTER).await;
    phone.wait_for_text("Your cart").await;
    phone.tab_to("Buy now").await;
    phone.type_keys(ENTER).await;
    phone.wait_for_text("on its way").await;

    for page in ["/", "/cart", "/my-orders", "/account", "/admin"] {
        assert_fits_viewport(&phone, shop, page).await;
    }
}

async fn assert_fits_viewport(browser: &Browser, shop: &Shop, page: &str) {
    browser.go(&format!("{}{page}", shop.url)).await;
    let overflow = browser
        .run("return document.documentElement.scrollWidth - innerWidth")
        .await;
    assert!(
        overflow.as_i64().unwrap() <= 0,
        "{page} is {overflow} pixels too wide"
    );
}

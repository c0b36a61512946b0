//! The page of the library, in a real browser.

use kv_client::Documents;
use quorate_browser::{Browser, ENTER};
use serde_json::{Value, json};

use crate::Library;

const PHONE_WIDTH: u32 = 360;
const MARKUP: &str = "<img src=x onerror=alert(1)> &amp; <b>";
/// The browser's clock is 30 days ahead.
const WRONG_CLOCK: &str = "const realNow = Date.now; Date.now = () => realNow() + 30 * 86_400_000";
/// Loses the response to the next change, after the service has made it.
const LOSE_RESPONSE: &str = "const ask = window.fetch;
    window.fetch = async (path, options) => {
        const response = await ask(path, options);
        if (options.method === 'GET') return response;
        window.fetch = ask;
        throw new TypeError('Failed to fetch');
    }";

/// Waits until the element with this ID contains a text.
async fn shows(browser: &Browser, id: &str, text: &str) {
    let path = format!("//*[@id='{id}'][not(@hidden)][contains(., '{text}')]");
    browser.finds(&path).await;
}

/// Presses the button of a book in the catalogue, once its last action has ended.
async fn press(browser: &Browser, label: &str) {
    let path = format!("//*[@id='catalogue']//li[not(@aria-busy)]//button[@aria-label='{label}']");
    browser.act(&path, "click", json!({})).await;
}

/// From an empty library to the first loan, with the keyboard alone.
async fn begins(browser: &Browser) {
    shows(browser, "no-books", "There are no books yet").await;
    shows(browser, "own", "Add a user to borrow books").await;
    browser.tab_to("Add a user").await;
    browser.type_keys(&format!("{ENTER}Ada{ENTER}")).await;
    shows(browser, "own", "You have no books").await;

    // A mistake is named, and what was typed stays.
    browser.tab_to("Add a book").await;
    browser.type_keys(&format!("{ENTER}Villette")).await;
    browser.tab_to("Author").await;
    browser.type_keys(&format!(" {ENTER}")).await;
    shows(
        browser,
        "new-book-problem",
        "Author: Expected 1 to 200 characters",
    )
    .await;
    browser.type_keys(&format!("Charlotte Brontë{ENTER}")).await;
    shows(browser, "catalogue", "1 of 1 available").await;

    browser.tab_to("Borrow Villette").await;
    browser.type_keys(ENTER).await;
    shows(browser, "own", "Due in 14 days").await;
    shows(browser, "catalogue", "Yours until").await;
    let focused = browser.run("return document.activeElement.ariaLabel").await;
    assert_eq!(focused, "Return Villette");
    browser.press("Dismiss").await;
    assert_eq!(
        browser.run("return document.activeElement.id").await,
        "catalogue"
    );
}

/// Another user cannot get the only copy, and sees that its loan is overdue.
async fn knows_what_is_overdue(library: &Library, browser: &Browser) {
    let loans: Documents<Value> = Documents::new(&library.store, "library/loans/");
    let mut of_ada = loans.list(None, 1).await.unwrap().remove(0);
    of_ada.value[0]["due_at"] = json!(chrono::Utc::now() - chrono::TimeDelta::days(3));
    loans.update(of_ada).await.unwrap();
    shows(browser, "own", "Overdue since").await;

    browser.press("Add a user").await;
    browser.fill("New user", &[("name", MARKUP)]).await;
    shows(browser, "catalogue", "No copy available").await;
    shows(browser, "overdue", "VilletteAdaOverdue").await;
    press(browser, "Borrow Villette").await;
    shows(browser, "message", "All copies are taken").await;

    browser.act("//option[.='Ada']", "click", json!({})).await;
    let of_loan = "//*[@id='own']//button[@aria-label='Return Villette']";
    browser.act(of_loan, "click", json!({})).await;
    shows(browser, "catalogue", "1 of 1 available").await;
    browser.finds("//*[@id='overdue'][@hidden]").await;
}

/// Titles and names are text, however long they are.
async fn shows_any_text(library: &Library, browser: &Browser) {
    let title = format!("{MARKUP}{}", "W".repeat(150));
    library.add_book(&title).await;
    browser.resize(PHONE_WIDTH, 800).await;
    press(browser, &format!("Borrow {title}")).await;
    for id in ["message", "own", "catalogue"] {
        shows(browser, id, &title).await;
    }
    shows(browser, "user", MARKUP).await;
    let harm = "const { scrollWidth, clientWidth } = document.documentElement;
        return [document.querySelectorAll('b, img[src=x]').length, scrollWidth - clientWidth]";
    assert_eq!(browser.run(harm).await, json!([0, 0]));
}

async fn searches(browser: &Browser) {
    let search = "//input[@type='search']";
    browser
        .act(search, "value", json!({"text": "bronte"}))
        .await;
    shows(browser, "count", "1 match").await;
    // After a reload, the search is still there, and so is the title of a loan that it does not
    // find.
    let address = browser.run("return location.href").await;
    browser.go("about:blank").await;
    browser.go(address.as_str().unwrap()).await;
    shows(browser, "count", "1 match").await;
    shows(browser, "own", MARKUP).await;
    browser.act(search, "value", json!({"text": " emma"})).await;
    shows(browser, "no-books", "No book matches").await;
    browser.press("Show all books").await;
    shows(browser, "count", "2 books").await;
}

async fn asks_before_adding_a_duplicate(browser: &Browser) {
    browser.press("Add a book").await;
    browser
        .fill(
            "New book",
            &[("title", "VILLETTE"), ("author", "charlotte  bronte")],
        )
        .await;
    shows(
        browser,
        "new-book-problem",
        "The library already has 1 copy",
    )
    .await;
    shows(browser, "count", "2 books").await;
    browser
        .act("//*[@id='new-book']//*[@name='anyway']", "click", json!({}))
        .await;
    browser.press("Add the book").await;
    shows(browser, "count", "3 books").await;

    browser.press("Add a user").await;
    browser.fill("New user", &[("name", "ada")]).await;
    shows(browser, "new-user-problem", "There is already a user named").await;
    browser
        .act(
            "//*[@id='new-user']//button[.='Cancel']",
            "click",
            json!({}),
        )
        .await;
}

/// The page never calls an unknown outcome a failure, names a service that is missing, and
/// recovers.
async fn survives_failures(library: &Library, browser: &Browser) {
    browser.run(LOSE_RESPONSE).await;
    press(browser, "Borrow Villette").await;
    shows(browser, "message", "may or may not have worked").await;
    shows(browser, "own", "Villette").await;

    let services: Documents<Value> = Documents::new(&library.store, "services/");
    services
        .create("other", json!({"path": "/books"}))
        .await
        .unwrap();
    shows(
        browser,
        "problems",
        "The service for books is not available",
    )
    .await;
    shows(browser, "own", "Villette").await;
    let freed = vec![services.remove("other")];
    library.store.change_if(vec![], freed).await.unwrap();
    browser.finds("//*[@id='problems'][.='']").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn people_can_borrow_books() {
    if !quorate_browser::exists() {
        return;
    }
    let library = Library::open(&["users", "books", "loans"], 14).await;
    let browser = Browser::open(1200, true).await;
    browser.prepare(WRONG_CLOCK).await;
    browser.go(&library.url).await;
    begins(&browser).await;
    knows_what_is_overdue(&library, &browser).await;
    shows_any_text(&library, &browser).await;
    searches(&browser).await;
    asks_before_adding_a_duplicate(&browser).await;
    survives_failures(&library, &browser).await;
}

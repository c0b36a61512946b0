//! The page of the library, in a real browser.
//!
//! `Browser::fill` fills in a form and submits it, and `Browser::run` executes JavaScript.

use kv_client::Documents;
use quorate_browser::{Browser, ENTER};
use serde_json::{Value, json};

use crate::Library;

const PHONE_WIDTH: u32 = 360;
/// The ID of the section that lists the loans of the selected user.
const OWN_LOANS_ID: &str = "own";
const MARKUP: &str = "<img src=x onerror=alert(1)> &amp; <b>";
/// Sets the browser's clock 30 days ahead. The page must compute due dates by the server's clock.
const WRONG_CLOCK_SCRIPT: &str =
    "const realNow = Date.now; Date.now = () => realNow() + 30 * 86_400_000";
/// Loses the response to the next change, after the service has made it.
const LOSE_RESPONSE_SCRIPT: &str = "const ask = window.fetch;
    window.fetch = async (path, options) => {
        const response = await ask(path, options);
        if (options.method === 'GET') return response;
        window.fetch = ask;
        throw new TypeError('Failed to fetch');
    }";

/// Waits until the element with this ID contains a text.
async fn wait_for_text(browser: &Browser, id: &str, text: &str) {
    let path = format!("//*[@id='{id}'][not(@hidden)][contains(., '{text}')]");
    browser.wait_for_element(&path).await;
}

/// Waits for the element at an XPath, and clicks it.
async fn click(browser: &Browser, xpath: &str) {
    browser.act(xpath, "click", json!({})).await;
}

/// Waits for the input at an XPath, and types a text into it.
async fn type_into(browser: &Browser, xpath: &str, text: &str) {
    browser.act(xpath, "value", json!({"text": text})).await;
}

/// Presses the button of a book in the catalogue, once its last action has ended.
async fn press_book_button(browser: &Browser, label: &str) {
    let path = format!("//*[@id='catalogue']//li[not(@aria-busy)]//button[@aria-label='{label}']");
    click(browser, &path).await;
}

/// From an empty library to the first loan, with the keyboard alone.
async fn check_first_loan(browser: &Browser) {
    wait_for_text(browser, "no-books", "There are no books yet").await;
    wait_for_text(browser, OWN_LOANS_ID, "Add a user to borrow books").await;
    browser.tab_to("Add a user").await;
    browser.type_keys(&format!("{ENTER}Ada{ENTER}")).await;
    wait_for_text(browser, OWN_LOANS_ID, "You have no books").await;

    // The form names the invalid field, and keeps the title that was already typed.
    browser.tab_to("Add a book").await;
    browser.type_keys(&format!("{ENTER}Villette")).await;
    browser.tab_to("Author").await;
    browser.type_keys(&format!(" {ENTER}")).await;
    wait_for_text(
        browser,
        "new-book-problem",
        "Author: Expected 1 to 200 characters",
    )
    .await;
    browser.type_keys(&format!("Charlotte Brontë{ENTER}")).await;
    wait_for_text(browser, "catalogue", "1 of 1 available").await;

    browser.tab_to("Borrow Villette").await;
    browser.type_keys(ENTER).await;
    wait_for_text(browser, OWN_LOANS_ID, "Due in 14 days").await;
    wait_for_text(browser, "catalogue", "Yours until").await;
    let focused = browser.run("return document.activeElement.ariaLabel").await;
    assert_eq!(focused, "Return Villette");

    browser.press("Dismiss").await;
    assert_eq!(
        browser.run("return document.activeElement.id").await,
        "catalogue"
    );
}

/// Another user cannot get the only copy, and sees that its loan is overdue.
async fn check_overdue_loan(library: &Library, browser: &Browser) {
    // `Documents` reads and writes the JSON values below a key prefix.
    let loans: Documents<Value> = Documents::new(&library.store, "library/loans/");
    let (after, limit) = (None, 1);
    let mut ada_loans = loans.list(after, limit).await.unwrap().remove(0);
    ada_loans.value[0]["due_at"] = json!(chrono::Utc::now() - chrono::TimeDelta::days(3));
    loans.update(ada_loans).await.unwrap();
    wait_for_text(browser, OWN_LOANS_ID, "Overdue since").await;

    browser.press("Add a user").await;
    browser.fill("New user", &[("name", MARKUP)]).await;
    wait_for_text(browser, "catalogue", "No copy available").await;
    // The texts of title, user and state follow each other without spaces.
    wait_for_text(browser, "overdue", "VilletteAdaOverdue").await;
    press_book_button(browser, "Borrow Villette").await;
    wait_for_text(browser, "message", "All copies are taken").await;

    click(browser, "//option[.='Ada']").await;
    let return_button = "//*[@id='own']//button[@aria-label='Return Villette']";
    click(browser, return_button).await;
    wait_for_text(browser, "catalogue", "1 of 1 available").await;
    browser
        .wait_for_element("//*[@id='overdue'][@hidden]")
        .await;
}

/// Titles and names are text, however long they are.
async fn check_text_is_escaped_and_fits(library: &Library, browser: &Browser) {
    let title = format!("{MARKUP}{}", "W".repeat(150));
    library.add_book(&title).await;
    browser.resize(PHONE_WIDTH, 800).await;
    press_book_button(browser, &format!("Borrow {title}")).await;

    for id in ["message", OWN_LOANS_ID, "catalogue"] {
        wait_for_text(browser, id, &title).await;
    }
    wait_for_text(browser, "user", MARKUP).await;

    // No element may have been created from the markup, and the page must not scroll sideways.
    let count_markup_and_overflow = "const { scrollWidth, clientWidth } = document.documentElement;
        return [document.querySelectorAll('b, img[src=x]').length, scrollWidth - clientWidth]";
    assert_eq!(browser.run(count_markup_and_overflow).await, json!([0, 0]));
}

async fn check_search(browser: &Browser) {
    let search = "//input[@type='search']";
    type_into(browser, search, "bronte").await;
    wait_for_text(browser, "count", "1 match").await;

    // A reload keeps the search. The list of loans still shows the title of a borrowed book that
    // the search does not match.
    let address = browser.run("return location.href").await;
    browser.go("about:blank").await;
    browser.go(address.as_str().unwrap()).await;
    wait_for_text(browser, "count", "1 match").await;
    wait_for_text(browser, OWN_LOANS_ID, MARKUP).await;

    type_into(browser, search, " emma").await;
    wait_for_text(browser, "no-books", "No book matches").await;
    browser.press("Show all books").await;
    wait_for_text(browser, "count", "2 books").await;
}

async fn check_duplicate_warnings(browser: &Browser) {
    browser.press("Add a book").await;
    browser
        .fill(
            "New book",
            &[("title", "VILLETTE"), ("author", "charlotte  bronte")],
        )
        .await;
    wait_for_text(
        browser,
        "new-book-problem",
        "The library already has 1 copy",
    )
    .await;
    wait_for_text(browser, "count", "2 books").await;

    click(browser, "//*[@id='new-book']//*[@name='anyway']").await;
    browser.press("Add the book").await;
    wait_for_text(browser, "count", "3 books").await;

    browser.press("Add a user").await;
    browser.fill("New user", &[("name", "ada")]).await;
    wait_for_text(browser, "new-user-problem", "There is already a user named").await;
    click(browser, "//*[@id='new-user']//button[.='Cancel']").await;
}

/// The page reports a lost response as an unknown outcome, not as a failure. It names a service
/// that is unavailable, and recovers when the service is back.
async fn check_failure_handling(library: &Library, browser: &Browser) {
    browser.run(LOSE_RESPONSE_SCRIPT).await;
    press_book_button(browser, "Borrow Villette").await;
    wait_for_text(browser, "message", "may or may not have worked").await;
    wait_for_text(browser, OWN_LOANS_ID, "Villette").await;

    // Make the balancer route `/books` to a service that has no instances.
    let services: Documents<Value> = Documents::new(&library.store, "services/");
    services
        .create("other", json!({"path": "/books"}))
        .await
        .unwrap();
    wait_for_text(
        browser,
        "problems",
        "The service for books is not available",
    )
    .await;
    wait_for_text(browser, OWN_LOANS_ID, "Villette").await;

    let changes = vec![services.remove("other")];
    // A transaction without conditions.
    library.store.change_if(vec![], changes).await.unwrap();
    browser.wait_for_element("//*[@id='problems'][.='']").await;
}

/// Replaces the text of a field in the dialog with this ID, and submits its form.
async fn retype(browser: &Browser, dialog: &str, field: &str, text: &str) {
    let path = format!("//*[@id='{dialog}']//*[@name='{field}']");
    browser.act(&path, "clear", json!({})).await;
    type_into(browser, &path, &format!("{text}{ENTER}")).await;
}

async fn press_in(browser: &Browser, id: &str, label: &str) {
    let path = format!("//*[@id='{id}']//button[.='{label}'][not(ancestor::*[@aria-busy])]");
    click(browser, &path).await;
}

async fn check_login(library: &Library, browser: &Browser) {
    let password = library.switch_login("on");
    browser.go(&library.url).await;
    press_in(browser, "account", "Log in").await;
    retype(browser, "login", "password", "wröng").await;
    wait_for_text(browser, "login-problem", "not the password").await;
    retype(browser, "login", "password", &password).await;
    wait_for_text(browser, "account", "Log out").await;
}

/// A form that is sent again after a lost response adds nothing, and shows no warning.
async fn check_repeated_form(browser: &Browser) {
    browser.press("Add a book").await;
    browser.run(LOSE_RESPONSE_SCRIPT).await;
    let book = [("title", "Emma"), ("author", "Jane Austin")];
    browser.fill("New book", &book).await;
    wait_for_text(browser, "new-book-problem", "may or may not have worked").await;
    press_in(browser, "new-book", "Add the book").await;
    wait_for_text(browser, "message", "has been added").await;
    wait_for_text(browser, "count", "1 book").await;
}

async fn check_corrections(browser: &Browser) {
    press_book_button(browser, "Edit Emma").await;
    retype(browser, "edit-book", "author", "Jane\u{200B} Austen").await;
    wait_for_text(browser, "edit-book-problem", "invisible character").await;
    retype(browser, "edit-book", "author", "Jane Austen").await;
    wait_for_text(browser, "catalogue", "Jane Austen").await;

    browser.press("Edit user").await;
    retype(browser, "edit-user", "name", "Ada Lovelace").await;
    wait_for_text(browser, "user", "Ada Lovelace").await;
}

async fn check_renewal_and_removals(browser: &Browser) {
    press_book_button(browser, "Borrow Emma").await;
    press_in(browser, OWN_LOANS_ID, "Renew").await;
    wait_for_text(browser, OWN_LOANS_ID, "Due in 28 days").await;

    browser.press("Edit user").await;
    press_in(browser, "edit-user", "Remove …").await;
    press_in(browser, "remove", "Remove").await;
    wait_for_text(browser, "remove-problem", "still has books").await;
    press_in(browser, "remove", "Cancel").await;
    press_in(browser, OWN_LOANS_ID, "Return").await;
    wait_for_text(browser, OWN_LOANS_ID, "You have no books").await;

    press_book_button(browser, "Edit Emma").await;
    press_in(browser, "edit-book", "Remove …").await;
    // The second click of a double click must not confirm the removal.
    let second_click = "const form = document.querySelector('#remove form');
        const click = new MouseEvent('click', { detail: 2, bubbles: true, cancelable: true });
        form.querySelector('.danger').dispatchEvent(click);
        return form.ariaBusy";
    assert_eq!(browser.run(second_click).await, Value::Null);
    press_in(browser, "remove", "Remove").await;
    wait_for_text(browser, "no-books", "There are no books yet").await;

    browser.press("Edit user").await;
    press_in(browser, "edit-user", "Remove …").await;
    press_in(browser, "remove", "Remove").await;
    wait_for_text(browser, OWN_LOANS_ID, "Add a user to borrow books").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn librarians_can_correct_and_remove() {
    if !quorate_browser::is_installed() {
        return;
    }

    let loan_days = 14;
    let library = Library::open(&["all"], loan_days).await;
    library.add("/users", json!({"name": "Ada"})).await;
    let (width, has_scripts) = (1200, true);
    let browser = Browser::open(width, has_scripts).await;

    check_login(&library, &browser).await;
    check_repeated_form(&browser).await;
    check_corrections(&browser).await;
    check_renewal_and_removals(&browser).await;

    press_in(&browser, "account", "Log out").await;
    wait_for_text(&browser, "message", "You are logged out").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn people_can_borrow_books() {
    if !quorate_browser::is_installed() {
        return;
    }

    let loan_days = 14;
    let library = Library::open(&["users", "books", "loans"], loan_days).await;
    let (width, has_scripts) = (1200, true);
    let browser = Browser::open(width, has_scripts).await;
    browser.add_init_script(WRONG_CLOCK_SCRIPT).await;
    browser.go(&library.url).await;

    check_first_loan(&browser).await;
    check_overdue_loan(&library, &browser).await;
    check_text_is_escaped_and_fits(&library, &browser).await;
    check_search(&browser).await;
    check_duplicate_warnings(&browser).await;
    check_failure_handling(&library, &browser).await;
}

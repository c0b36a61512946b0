//! Addresses, shipping and removing products, with the forms that are sent twice by a double click.

use kv_client::Documents;
use kv_process::child::Signal;
use serde_json::{Value, json};

use crate::shop::{ANONYMOUS, Customer, Shop};

const EMPTY_CART: &str = "";
const ADDRESS: &str = "name=Ada&street=12+St+James%27s+Square&city=%3Cb%3ELondon&country=England";

/// Sends a form twice, and returns the page that follows the second click.
async fn double_click(shop: &Shop, path: &str, user: &Customer, form: &str) -> String {
    let mut page = String::new();
    for _ in 0..2 {
        let response = shop.submit_form(path, user, EMPTY_CART, form).await;
        let status = response.status();
        page = response.text().await.unwrap();
        assert!(status == 200 && !page.contains("role=\"alert\""), "{page}");
    }
    page
}

/// The order in the list for staff.
async fn listed_order(shop: &Shop, staff: &Customer, id: &str) -> Value {
    let (_, orders) = shop.get("/staff/orders", Some(staff)).await.unwrap();
    let mut orders = orders.as_array().unwrap().iter();
    orders
        .find(|order| order["order_id"] == id)
        .unwrap()
        .clone()
}

pub(crate) async fn check_shipping(shop: &Shop, staff: &Customer, ada: &Customer) {
    shop.signal("provider", Signal::STOP);
    let id = shop.place_order(ada, "wool-trousers", 1).await;
    assert_eq!(shop.ship(staff, ada, &id).await, 409, "not paid");
    shop.signal("provider", Signal::CONT);
    shop.wait_for_status(ada, &id, "paid").await;
    assert_eq!(shop.ship(ada, ada, &id).await, 403);
    assert_eq!(shop.ship(staff, ada, "unknown").await, 404);
    assert_eq!(shop.get("/staff/orders", Some(ada)).await.unwrap().0, 403);

    // Ada enters her address while staff have a page without it.
    let form = |order: Value| {
        let revision = &order["address_revision"];
        format!(
            "user_id={}&order_id={id}&address_revision={revision}",
            ada.id
        )
    };
    let outdated = form(listed_order(shop, staff, &id).await);
    let page = double_click(shop, "/account/profile", ada, ADDRESS).await;
    assert!(page.contains("Your address has been saved"), "{page}");
    let response = shop
        .submit_form("/admin/orders", staff, EMPTY_CART, &outdated)
        .await;
    assert_eq!(response.status(), 409);
    let page = response.text().await.unwrap();
    assert!(
        page.contains("has changed the address") && page.contains("London"),
        "{page}"
    );
    assert!(!page.contains("<b>"), "{page}");

    let current = form(listed_order(shop, staff, &id).await);
    double_click(shop, "/admin/orders", staff, &current).await;

    // A shipped order keeps its address.
    double_click(
        shop,
        "/account/profile",
        ada,
        &ADDRESS.replace("London", "Bath"),
    )
    .await;
    let shipped = shop.wait_for_status(ada, &id, "shipped").await;
    assert_eq!(shipped["shipped_to"]["city"], "<b>London");
}

/// The shoes are removed while they are in a cart, and in an order that is about to be declined.
pub(crate) async fn check_removal(shop: &Shop, staff: &Customer, ada: &Customer) {
    shop.signal("provider", Signal::STOP);
    let id = shop.place_order(ada, "leather-shoes", 9).await;
    let removal = json!({"product_id": "leather-shoes"});
    let denied = shop
        .post("/admin/products/remove", Some(ada), removal)
        .await;
    assert_eq!(denied.unwrap().0, 403);
    let page = double_click(shop, "/admin/remove", staff, "product_id=leather-shoes").await;
    assert!(
        page.contains("has been removed") && !page.contains("Leather shoes"),
        "{page}"
    );

    shop.signal("provider", Signal::CONT);
    let cancelled = shop.wait_for_status(ada, &id, "cancelled").await;
    assert_eq!(cancelled["products"][0]["name"], "Leather shoes");
    assert_eq!(shop.ship(staff, ada, &id).await, 409);
    let stock: Documents<Value> = Documents::new(&shop.store_client_as("orders"), "shop/stock/");
    let stock = stock.get("leather-shoes").await.unwrap().unwrap();
    assert_eq!(stock.value, json!({"quantity": 0, "is_removed": true}));

    let cart = "cart-2.leather-shoes=1&straw-hat=1";
    let form =
        "product_id=leather-shoes&quantity=1&product_id=straw-hat&quantity=1&total_price=158.90";
    let response = shop.submit_form("/checkout", ada, cart, form).await;
    let page = response.text().await.unwrap();
    assert!(
        page.contains("no longer sold") && page.contains("<strong>€29.90"),
        "{page}"
    );

    // The setup runs at every start, and must not bring the sample back: 201 means a new product.
    shop.run_setup().await;
    let shoes = json!({"name": "Leather shoes", "category": "Shoes", "price": 99, "quantity": 2});
    let added = shop.post("/admin/products", Some(staff), shoes).await;
    assert_eq!(added.unwrap().0, 201);
    shop.poll_until("/products/leather-shoes", ANONYMOUS, |shoes| {
        shoes["quantity"] == 2
    })
    .await;
}

pub(crate) async fn check_other_double_clicks(shop: &Shop, staff: &Customer, ada: &Customer) {
    let anonymous = Customer::default();
    let account = "username=twice&password=correct+horse&email=twice@example.com";
    double_click(shop, "/account/register", &anonymous, account).await;
    let other_password = account.replace("correct", "wrong");
    let taken = shop.submit_form("/account/register", &anonymous, EMPTY_CART, &other_password);
    assert_eq!(taken.await.status(), 409);

    let row = "name=Work+jacket&price=99&quantity=5&expected_price=119&expected_quantity=12";
    double_click(shop, "/admin", staff, row).await;

    // These are second clicks, with the cookie that the first one has set.
    let edited = "product_id=straw-hat&shown_quantity=1&quantity=2&total_price=29.90";
    let response = shop
        .submit_form("/checkout", ada, "cart-3.straw-hat=2", edited)
        .await;
    assert_eq!(response.url().query(), Some("after=checkout"));

    let no_redirects = reqwest::Client::builder()
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none());
    let request = no_redirects
        .build()
        .unwrap()
        .post(format!("{}/cart", shop.url));
    let request = request.header("cookie", "cart=cart-3.straw-hat=2");
    let form = [("product_id", "straw-hat"), ("in_cart", "1")];
    let response = request.form(&form).send().await.unwrap();
    let cookie = response.headers()["set-cookie"].to_str().unwrap();
    assert!(cookie.starts_with("cart=cart-3.straw-hat=2;"), "{cookie}");
}

pub(crate) async fn check_invisible_characters(shop: &Shop, staff: &Customer) {
    for (path, form) in [
        ("/account/profile", &*ADDRESS.replace("Ada", "A_da")),
        ("/account/login", "username=a_da&password=correct+horse"),
        (
            "/account/register",
            "username=zoe&password=correct+horse&email=z_oe@example.com",
        ),
        ("/admin", "name=Straw_+hat&price=1"),
    ] {
        let form = form.replace('_', "%E2%80%8B");
        let response = shop.submit_form(path, staff, EMPTY_CART, &form).await;
        assert_eq!(response.status(), 422, "{path}");
        assert!(response.text().await.unwrap().contains("U+200B"), "{path}");
    }
    assert_eq!(shop.get_page("/?q=h%E2%80%8Bat", staff).await.0, 422);
}

//! The shop opens what earlier builds have stored, and continues to sell. tests/fixtures/README.md
//! describes the data.
//!
//! `unpack_for_each_build` yields a directory with the data of each earlier build, and
//! `read_json_lines` reads the JSON lines with that build's responses. `first_difference` finds the
//! first mismatch between two responses, and ignores additional fields.

use std::fs;

use quorate_harness::eventually;
use quorate_harness::fixtures::{demo, first_difference, read_json_lines, unpack_for_each_build};
use serde_json::{Value, json};

use crate::grpc;
use crate::shop::{ANONYMOUS, Customer, Shipping, Shop, wait_until};

async fn log_in(shop: &Shop, name: &str) -> Customer {
    shop.log_in(name, &format!("{name}-secret")).await
}

async fn ship_once_paid(shop: &Shop, customer: &Customer, order_id: &str) -> Value {
    shop.wait_for_status(customer, order_id, "paid").await;
    let staff = shop.log_in("staff", &shop.password("staff")).await;
    // Shipping reads the address, for which the old data has no permission.
    eventually("staff ship the order", || async {
        match shop.ship(&staff, customer, order_id).await {
            204 => Ok(()),
            status => Err(status.to_string()),
        }
    })
    .await;
    shop.wait_for_status(customer, order_id, "shipped").await
}

/// Repeats each recorded request, and expects the recorded response. A recording has the path in
/// `get` and the response in `answer`. One with a `username` lists that user's orders, of which the
/// unfinished ones are now shipped.
async fn check_recorded_responses(shop: &Shop, recordings: Vec<Value>) {
    for mut recording in recordings {
        let mut customer = None;
        if let Some(name) = recording["username"].as_str() {
            let logged_in = log_in(shop, name).await;
            assert_eq!(recording["user_id"], logged_in.id);
            for order in recording["answer"].as_array_mut().unwrap() {
                if order["status"] == "new" || order["status"] == "paid" {
                    ship_once_paid(shop, &logged_in, order["order_id"].as_str().unwrap()).await;
                    order["status"] = "shipped".into();
                }
            }
            customer = Some(logged_in);
        }

        let path = recording["get"].as_str().unwrap();
        let (status, response) = shop.get(path, customer.as_ref()).await.unwrap();
        assert_eq!(status, 200, "{path}: {response}");
        assert_eq!(
            first_difference(&recording["answer"], &response),
            None,
            "{path}"
        );
    }
}

/// Only the order that was not paid yet is charged, and a repeated order is still the same one. In
/// the old data, this customer's two orders have their status as their ID: `new` and `paid`.
async fn check_no_double_charge(shop: &Shop) {
    let customer = log_in(shop, "customer-3").await;
    let token = format!("Bearer {}", customer.access_token);
    let headers = [("authorization", &*token), ("idempotency-key", "paid")];
    let order = customer.order_body(&[("wool-trousers", 1)]);
    let repeated = shop.send(reqwest::Method::POST, "/orders", &headers, order);
    assert_eq!(repeated.await.unwrap().0, 201);
    let (_, order) = shop.get("/orders/paid", Some(&customer)).await.unwrap();
    assert_eq!(order["status"], "shipped");

    let charges = shop.charges().await;
    let charged: Vec<&String> = charges.as_object().unwrap().keys().collect();
    assert_eq!(charged, [&format!("{}/new", customer.id)]);
}

/// A browser is still logged in, and buys the cart that it has filled. A session that had ended
/// stays invalid.
async fn check_old_session_and_cart(shop: &Shop, cookies: &Value) {
    let refresh_with_cookie = |name: &str| {
        shop.post(
            "/refresh",
            ANONYMOUS,
            json!({"refresh_token": cookies[name]}),
        )
    };
    assert_eq!(refresh_with_cookie("logged_out").await.unwrap().0, 401);
    let (status, tokens) = refresh_with_cookie("refresh").await.unwrap();
    assert_eq!(status, 200, "{tokens}");
    let customer = Customer::from_tokens(&tokens);

    // Poll without the refresh token: a storefront that cannot check access tokens yet would
    // replace it with a new one.
    let visitor = Customer {
        refresh_token: String::new(),
        ..customer.clone()
    };
    wait_until(
        "the storefront knows the goods and the customer",
        async || {
            let (status, page) = shop.get_page("/", &visitor).await;
            status == 200 && page.contains("Béret") && page.contains("customer-1")
        },
    )
    .await;

    let cart = cookies["cart"].as_str().unwrap();
    let (order_id, _) = cart.split_once('.').unwrap();
    let bought = shop
        .submit_form("/checkout", &customer, cart, "total_price=59.40")
        .await;
    assert_eq!(bought.url().path(), format!("/my-orders/{order_id}"));

    let order = ship_once_paid(shop, &customer, order_id).await;
    let lines = json!([{"product_id": "béret", "quantity": 1}, {"product_id": "silk-scarf", "quantity": 1}]);
    assert_eq!(first_difference(&lines, &order["products"]), None);
    shop.poll_until("/products/béret", ANONYMOUS, |item| item["quantity"] == 4)
        .await;
}

async fn check_staff_can_change_a_price(shop: &Shop, password: &str) {
    let staff = shop.log_in("staff", password).await;
    // The service answers an invalid token with 401 only once it has the key for checking tokens.
    wait_until("products can be changed", async || {
        let invalid_token = [("authorization", "Bearer wrong")];
        let response = shop.send(
            reqwest::Method::POST,
            "/admin/products",
            &invalid_token,
            json!({}),
        );
        matches!(response.await, Ok((401, _)))
    })
    .await;

    let hat = json!({
        "name": "Béret", "category": "Accessories", "price": 26, "picture": "/pictures/hat.svg", "quantity": 9,
    });
    let (status, saved) = shop
        .post("/admin/products", Some(&staff), hat)
        .await
        .unwrap();
    assert_eq!(status, 200, "{saved}");
    shop.poll_until("/products/béret", ANONYMOUS, |item| {
        item["price"] == 26.0 && item["quantity"] == 9
    })
    .await;
}

/// The setup has granted the permissions and reserved the paths that the old data lacks.
async fn check_address_and_grpc(shop: &Shop) {
    let customer = log_in(shop, "customer-3").await;
    let address = json!({"name": "C", "street": "1 Mill Lane", "city": "Leeds", "country": "UK"});
    let saved = shop
        .post("/profile/address", Some(&customer), address)
        .await;
    assert_eq!(saved.unwrap(), (204, Value::Null));
    wait_until("payments answers", async || {
        grpc::pay(shop, &customer, "paid").await == Ok(true)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_opens_data_of_earlier_releases() {
    for dir in unpack_for_each_build("shop") {
        let recordings = read_json_lines(&dir.path().join("answers.jsonl"));
        let cookies = read_json_lines(&dir.path().join("cookies.json")).remove(0);
        let password = fs::read_to_string(dir.path().join("secrets/staff")).unwrap();

        // The nodes must get the ports that are recorded in their data.
        let (port, _port_lock) = demo::base_port(dir.path()).await;
        // `--monolith` runs one instance of each service, so one response proves that it is ready.
        let shop = Shop::start_in(dir, port, Shipping::ByStaff, &["--monolith"]).await;
        // The setup runs at every start, and must not undo what staff have changed.
        wait_until("the setup has ended", async || {
            shop.process_log("setup").contains("the shop is ready")
        })
        .await;

        check_recorded_responses(&shop, recordings).await;
        check_address_and_grpc(&shop).await;
        check_no_double_charge(&shop).await;
        check_old_session_and_cart(&shop, &cookies).await;
        check_staff_can_change_a_price(&shop, &password).await;
        shop.register_customer("customer-4").await;
        shop.stop().await;
    }
}

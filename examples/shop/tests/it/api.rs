//! The shop's JSON API, which other programs rely on.

use std::collections::BTreeSet;

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use kv_client::proto::authpb::{Permission, permission::Type};
use kv_client::proto::etcdserverpb::{AuthRoleRevokePermissionRequest, PutRequest};
use kv_client::{Documents, prefix_end};
use kv_process::child::Signal;
use reqwest::Method;
use serde_json::{Value, json};

use crate::shop::{ANONYMOUS, Customer, Shipping, Shop, wait_until};
use crate::{goods, grpc, staff};

const EMPTY_CART: &str = "";

fn field_names(value: &Value) -> BTreeSet<&str> {
    value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn programs_can_buy() {
    let shop = Shop::start().await;

    // The catalogue needs no login.
    let (_, hat) = shop.get("/products/straw-hat", ANONYMOUS).await.unwrap();
    let expected = json!({
        "product_id": "straw-hat", "name": "Straw hat", "category": "Accessories", "price": 29.9,
        "picture": "/pictures/hat.svg", "quantity": 50,
        "description": "A wide brim against the sun.", "image_url": "/pictures/hat.svg",
    });
    assert_eq!(hat, expected);

    let (_, all) = shop.get("/products", ANONYMOUS).await.unwrap();
    assert_eq!(field_names(&all), BTreeSet::from(["products"]));
    assert!(all["products"].as_array().unwrap().contains(&hat), "{all}");
    wait_for_cache_status(&shop, "hit").await;

    // A customer places an order, which is charged and shipped.
    let ada = shop.register_customer("Ada").await;
    let order = ada.order_body(&[("straw-hat", 2), ("merino-socks", 3)]);
    let (status, placed) = shop.post("/orders", Some(&ada), order).await.unwrap();
    assert_eq!(
        (status, field_names(&placed)),
        (201, BTreeSet::from(["order_id", "total_price", "user_id"])),
        "{placed}"
    );
    assert_eq!(placed["total_price"], json!(98.5));

    let path = format!("/orders/{}", placed["order_id"].as_str().unwrap());
    let shipped = shop
        .poll_until(&path, Some(&ada), |order| order["status"] == "shipped")
        .await;
    let expected = json!({
        "order_id": placed["order_id"], "user_id": ada.id, "total_price": 98.5, "status": "shipped",
        "created_at": shipped["created_at"].as_str().unwrap(),
        "products": [
            {"product_id": "straw-hat", "name": "Straw hat", "quantity": 2, "price": 29.9},
            {"product_id": "merino-socks", "name": "Merino socks", "quantity": 3, "price": 12.9},
        ],
    });
    assert_eq!(shipped, expected);

    check_accounts_are_private(&shop, &path).await;
    shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
        hat["quantity"] == 48
    })
    .await;
    let (_, history) = shop.get("/orders", Some(&ada)).await.unwrap();
    assert_eq!(history[0], shipped);

    // The provider declines amounts above €1000, and the shoes return to the stock.
    let (_, declined) = shop
        .post(
            "/orders",
            Some(&ada),
            ada.order_body(&[("leather-shoes", 9)]),
        )
        .await
        .unwrap();
    let path = format!("/orders/{}", declined["order_id"].as_str().unwrap());
    shop.poll_until(&path, Some(&ada), |order| order["status"] == "cancelled")
        .await;
    shop.poll_until("/products/leather-shoes", ANONYMOUS, |shoes| {
        shoes["quantity"] == 10
    })
    .await;

    check_idempotency_keys_are_per_customer(&shop, &ada).await;
    check_rejected_requests_change_nothing(&shop).await;
    check_refresh_and_logout(&shop).await;
    check_cache_miss_reads_from_the_store(&shop).await;
}

/// Mallory can neither take Ada's name, nor log in as her, nor read her order.
async fn check_accounts_are_private(shop: &Shop, order_of_ada: &str) {
    let register = async |name: &str| {
        let account =
            json!({"username": name, "password": "wrong horse", "email": "mallory@example.com"});
        shop.post("/register", ANONYMOUS, account).await.unwrap()
    };
    let log_in = async |name: &str| {
        let login = json!({"username": name, "password": "wrong horse"});
        shop.post("/login", ANONYMOUS, login).await.unwrap()
    };

    let taken = json!({"error": "this name is taken: choose another one", "field": "username"});
    assert_eq!(register("Staff").await, (409, taken.clone()));
    assert_eq!(register("ADA").await, (409, taken));
    assert_eq!(
        log_in("ada").await,
        (401, json!({"error": "wrong user name or password"}))
    );

    let (status, registered) = register("mallory").await;
    assert_eq!(
        (status, field_names(&registered)),
        (201, BTreeSet::from(["message", "user_id"]))
    );
    let (status, tokens) = log_in("mallory").await;
    let expected = BTreeSet::from(["access_token", "refresh_token", "user_id"]);
    assert_eq!((status, field_names(&tokens)), (200, expected));
    assert_eq!(tokens["user_id"], registered["user_id"]);

    let mallory = Customer::from_tokens(&tokens);
    let unknown = json!({"error": "there is no such order"});
    assert_eq!(
        shop.get(order_of_ada, Some(&mallory)).await.unwrap(),
        (404, unknown)
    );
    assert_eq!(
        shop.get("/orders", Some(&mallory)).await.unwrap(),
        (200, json!([]))
    );
}

/// Two customers use the same key. Both get their goods, and both pay.
async fn check_idempotency_keys_are_per_customer(shop: &Shop, ada: &Customer) {
    let bob = shop.register_customer("bob").await;
    let order = async |customer: &Customer, product: &str| {
        let token = format!("Bearer {}", customer.access_token);
        let headers = [("authorization", &*token), ("idempotency-key", "same")];
        let order = customer.order_body(&[(product, 1)]);
        shop.send(Method::POST, "/orders", &headers, order)
            .await
            .unwrap()
    };

    for customer in [ada, &bob] {
        let (status, placed) = order(customer, "silk-scarf").await;
        assert_eq!(
            (status, &placed["order_id"]),
            (201, &json!("same")),
            "{placed}"
        );
    }

    let (status, problem) = order(ada, "merino-socks").await;
    assert_eq!(
        (status, &problem["field"]),
        (409, &json!("Idempotency-Key"))
    );

    for customer in [ada, &bob] {
        shop.poll_until("/orders/same", Some(customer), |order| {
            order["status"] == "shipped"
        })
        .await;
        let charges = shop.charges().await;
        assert_eq!(
            charges[format!("{}/same", customer.id)]["verdict"],
            "approved"
        );
    }
}

/// Staff can change the price on a page that shows an outdated quantity, and the quantity on a page
/// that shows an outdated price. Changing the outdated field itself is a conflict.
async fn check_price_and_quantity_are_independent(shop: &Shop) {
    let staff = shop.log_in("staff", &shop.password("staff")).await;
    let save = async |price: f64, quantity: u32, expected_quantity: u32| {
        let row = json!({
            "name": "Rain jacket", "category": "Jackets", "picture": "/pictures/jacket.svg",
            "price": price, "quantity": quantity, "expected_price": 149, "expected_quantity": expected_quantity,
        });
        shop.post("/admin/products", Some(&staff), row)
            .await
            .unwrap()
    };
    let wait_for_jacket = async |price: f64, quantity: u32| {
        let is_saved = |jacket: &Value| jacket["price"] == price && jacket["quantity"] == quantity;
        shop.poll_until("/products/rain-jacket", ANONYMOUS, is_saved)
            .await;
    };

    // The stock is 8, but the page shows 9. The page shows the price 149 in all requests.
    // Staff edit only the price, so the stock is not overwritten.
    let (price, quantity, shown_quantity) = (139.5, 9, 9);
    assert_eq!(save(price, quantity, shown_quantity).await.0, 200);
    wait_for_jacket(139.5, 8).await;

    // Now the page's price is outdated. Staff edit only the quantity, so the new price remains.
    let (price, quantity, shown_quantity) = (149.0, 20, 8);
    assert_eq!(save(price, quantity, shown_quantity).await.0, 200);
    wait_for_jacket(139.5, 20).await;

    // Both values on that page are now outdated, so editing either one is a conflict.
    for (price, quantity, field) in [(149.0, 30, "quantity"), (129.0, 8, "price")] {
        let (status, problem) = save(price, quantity, shown_quantity).await;
        assert_eq!((status, &problem["field"]), (409, &json!(field)));
    }
}

/// Waits until a catalogue finds a product in its memory ("hit"), or has to ask the store for it
/// ("miss").
async fn wait_for_cache_status(shop: &Shop, expected: &str) {
    let url = format!("{}/products/straw-hat", shop.url);
    wait_until(expected, async || {
        let Ok(response) = reqwest::get(&url).await else {
            return false;
        };
        response
            .headers()
            .get("x-cache")
            .is_some_and(|status| status == expected)
    })
    .await;
}

async fn check_cache_miss_reads_from_the_store(shop: &Shop) {
    // Restrict the catalogue's role to one product, so that it can read that product, but cannot
    // load its cache.
    let root = shop.store_client_as("root");
    let role = "catalogue";
    for prefix in ["shop/products/", "shop/stock/"] {
        let all = AuthRoleRevokePermissionRequest {
            role: role.to_owned(),
            key: prefix.into(),
            range_end: prefix_end(prefix.as_bytes()),
        };
        root.role_revoke_permission(all).await.unwrap();
        let single_product = Permission {
            perm_type: Type::Read.into(),
            key: format!("{prefix}straw-hat").into(),
            ..Permission::default()
        };
        root.role_grant_permission(role, single_product)
            .await
            .unwrap();
    }

    // The instance is restarted automatically, and then cannot load its cache.
    shop.signal("catalogue-1", Signal::KILL);
    wait_for_cache_status(shop, "miss").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_process_can_run_all_services() {
    let shop = Shop::start_with(Shipping::ByStaff, &["--monolith"]).await;
    let ada = shop.register_customer("ada").await;
    let id = shop.place_order(&ada, "straw-hat", 1).await;
    shop.wait_for_status(&ada, &id, "paid").await;

    let output = shop.script_output();
    let (_, addresses) = output.split_once("Ready after").unwrap();
    for expected_text in ["the staff page", "log in as \"root\" with the password in "] {
        assert!(addresses.contains(expected_text), "{addresses}");
    }

    check_page_messages(&shop, &ada).await;
    goods::check_search(&shop).await;
    check_malformed_requests_get_json(&shop, &ada).await;
    check_invalid_forms_change_nothing(&shop, &ada).await;
    goods::check_updates_keep_omitted_fields(&shop).await;

    let staff = shop.log_in("staff", &shop.password("staff")).await;
    grpc::check_pay(&shop, &ada, &staff).await;
    staff::check_shipping(&shop, &staff, &ada).await;
    staff::check_removal(&shop, &staff, &ada).await;
    staff::check_other_double_clicks(&shop, &staff, &ada).await;
    staff::check_invisible_characters(&shop, &staff).await;
    check_registration_survives_failed_login(&shop).await;
}

async fn check_malformed_requests_get_json(shop: &Shop, customer: &Customer) {
    let token = format!("Bearer {}", customer.access_token);
    for (method, path, status) in [
        (Method::GET, "/products/", 404),
        (Method::GET, "/products/straw-hat/more", 404),
        (Method::GET, "/products/%ff", 400),
        (Method::GET, "/products?q=a&q=b", 400),
        (Method::DELETE, "/products/straw-hat", 405),
        (Method::GET, "/orders/%ff", 400),
        (Method::GET, "/orders/a/b", 404),
        (Method::PUT, "/orders", 405),
        (Method::POST, "/login/now", 404),
        (Method::GET, "/refresh", 405),
        (Method::GET, "/admin/products", 405),
        (Method::POST, "/admin/products/straw-hat", 404),
    ] {
        let request = reqwest::Client::new().request(method, format!("{}{path}", shop.url));
        let response = request
            .header("authorization", &token)
            .send()
            .await
            .unwrap();

        assert_eq!(response.status(), status, "{path}");
        assert_eq!(
            response.headers().contains_key("allow"),
            status == 405,
            "{path}"
        );
        let problem: Value = response.json().await.expect(path);
        assert_eq!(field_names(&problem), BTreeSet::from(["error"]), "{path}");
    }
}

async fn check_invalid_forms_change_nothing(shop: &Shop, ada: &Customer) {
    let staff = shop.log_in("staff", &shop.password("staff")).await;
    let state = async || {
        let orders = shop.get("/orders", Some(ada)).await.unwrap();
        (orders, shop.get("/products", ANONYMOUS).await.unwrap())
    };
    // Wait until the catalogue shows the hat that the caller has bought, one of 50.
    shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
        hat["quantity"] == 49
    })
    .await;
    let before = state().await;

    // Sends a form with one straw hat in the cart, and expects an explanation and no new cookies.
    let assert_rejected =
        async |customer: &Customer, path: &str, form: &str, status: u16, expected_text: &str| {
            let response = shop
                .submit_form(path, customer, "cart-1.straw-hat=1", form)
                .await;
            let actual = (
                response.status().as_u16(),
                response.headers().contains_key("set-cookie"),
            );
            let page = response.text().await.unwrap();
            let is_explained = page.contains("role=\"alert\"") && page.contains(expected_text);
            assert!(
                actual == (status, false) && is_explained,
                "{path} {form}: {actual:?} {page}"
            );
        };

    let bad_quantity = "Enter a number of pieces";
    let malformed = "The form or the address is not valid";
    for (path, form, status, expected_text) in [
        ("/checkout", "total_price=abc", 422, "price is not valid"),
        ("/checkout", "total_price=", 422, "price is not valid"),
        ("/checkout", "total_price=1", 409, "price has changed"),
        ("/checkout", "", 422, malformed),
        ("/checkout", "total_price=29.90&quantity=3", 422, malformed),
        (
            "/checkout",
            "total_price=29.90&product_id=straw-hat&quantity=",
            422,
            bad_quantity,
        ),
        ("/cart/quantity", "", 422, malformed),
        ("/cart", "product_id=yacht", 422, "We do not sell"),
        ("/cart", "", 422, malformed),
        (
            "/cart/quantity",
            "product_id=yacht&quantity=1",
            422,
            "We do not sell",
        ),
        (
            "/cart/quantity",
            "product_id=straw-hat&quantity=-1",
            422,
            bad_quantity,
        ),
        (
            "/cart/quantity",
            "product_id=straw-hat&quantity=abc",
            422,
            bad_quantity,
        ),
        (
            "/cart/quantity",
            "product_id=straw-hat&quantity=1001",
            422,
            "up to 1000",
        ),
        ("/admin/login", "username=staff", 422, malformed),
        (
            "/admin/login",
            "username=staff&password=x",
            401,
            "Wrong user name",
        ),
    ] {
        assert_rejected(ada, path, form, status, expected_text).await;
    }

    let anonymous = Customer::default();
    assert_rejected(&anonymous, "/account/login", "", 401, "Wrong user name").await;
    assert_rejected(
        &anonymous,
        "/account/register",
        "username=<b>",
        422,
        "Username: ",
    )
    .await;

    for (fields, expected_text) in [
        ("price=abc&quantity=1", "Price: "),
        ("price=1.000&quantity=1", "Price: 1.000 is ambiguous"),
        ("price=1&quantity=-1", "Quantity: "),
        ("price=1&quantity=1&expected_price=abc", "Expected price: "),
        (
            "price=1&quantity=1&expected_quantity=abc",
            "Expected quantity: ",
        ),
        ("price=1&image_url=javascript:alert(1)", "Image URL: "),
        ("price=1&price=2", malformed),
    ] {
        let form = format!("name=Straw+hat&category=Hats&picture=/pictures/hat.svg&{fields}");
        assert_rejected(&staff, "/admin", &form, 422, expected_text).await;
    }

    assert_eq!(state().await, before);
}

/// Registering works, but the login that follows does not, because no session can be stored.
async fn check_registration_survives_failed_login(shop: &Shop) {
    let sessions = AuthRoleRevokePermissionRequest {
        role: "accounts".to_owned(),
        key: "shop/sessions/".into(),
        range_end: prefix_end(b"shop/sessions/"),
    };
    shop.store_client_as("root")
        .role_revoke_permission(sessions)
        .await
        .unwrap();

    let form = "username=grace&password=correct+horse&email=grace@example.com";
    let response = shop
        .submit_form("/account/register", &Customer::default(), EMPTY_CART, form)
        .await;

    let page = response.text().await.unwrap();
    assert!(
        page.contains("Your account has been created, but"),
        "{page}"
    );
}

/// Pages show the expected text, and invalid URLs get a page that explains the error.
async fn check_page_messages(shop: &Shop, customer: &Customer) {
    for (path, status, expected_text) in [
        ("/nowhere", 404, "There is no such page."),
        ("/admin/nowhere", 404, "There is no such page."),
        ("/register", 200, "Hello, "),
        ("/admin", 200, "This page is for staff only"),
        ("/my-orders", 200, "up to 50 orders"),
        ("/", 200, "€29.90"),
        ("/my-orders/%ff", 400, "the address is not valid"),
        // The parameter `products` is the minimum revision of the products that the page must show.
        ("/?products=abc", 400, "the address is not valid"),
        // The storefront does not wait for a version that may never come.
        ("/?products=999999999", 409, "try again in a moment"),
    ] {
        let (actual, page) = shop.get_page(path, customer).await;
        assert!(
            actual == status && page.contains(expected_text),
            "{path}: {actual} {page}"
        );
    }
}

/// A token of the shop that expired two seconds ago.
async fn expired_token(shop: &Shop, user_id: &str) -> String {
    let keys: Documents<Value> =
        Documents::new(&shop.store_client_as("accounts"), "shop/private-keys/");
    let key = keys.get("accounts").await.unwrap().unwrap();
    let key = EncodingKey::from_ec_pem(key.value["pem"].as_str().unwrap().as_bytes()).unwrap();
    let exp = jsonwebtoken::get_current_timestamp() - 2;
    let claims = json!({"sub": user_id, "username": "ada", "is_staff": false, "exp": exp});
    jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key).unwrap()
}

async fn check_rejected_requests_change_nothing(shop: &Shop) {
    let ada = shop.log_in("ada", "correct horse").await;
    let eve = shop.register_customer("eve").await;
    let (_, before) = shop.get("/products", ANONYMOUS).await.unwrap();

    // Invalid orders are rejected with the name of the invalid field.
    let order_with_quantity = |quantity: Value| json!({"user_id": ada.id, "products": [{"product_id": "straw-hat", "quantity": quantity}]});
    for (body, status, field) in [
        (order_with_quantity(json!(-1)), 422, "products[0].quantity"),
        (order_with_quantity(json!(0)), 422, "products[0].quantity"),
        (
            order_with_quantity(json!("many")),
            422,
            "products[0].quantity",
        ),
        (
            ada.order_body(&[("no-such-thing", 1)]),
            422,
            "products[0].product_id",
        ),
        (
            ada.order_body(&[("straw-hat", 999)]),
            409,
            "products[0].quantity",
        ),
        (ada.order_body(&[]), 422, "products"),
        (
            json!({"user_id": ada.id, "products": [{"product_id": "straw-hat", "quantity": 1}], "total_price": 1}),
            409,
            "total_price",
        ),
        (ada.order_body(&[("straw-hat", 1); 10_000]), 422, "products"),
        (eve.order_body(&[("straw-hat", 1)]), 403, "user_id"),
    ] {
        let (actual, problem) = shop
            .post("/orders", Some(&ada), body.clone())
            .await
            .unwrap();
        assert_eq!(
            (actual, problem["field"].as_str()),
            (status, Some(field)),
            "{body}: {problem}"
        );
    }

    // At 40 bytes per line, this is just above the limit of 512 KiB. With a much larger body, the
    // service could close the connection before its response arrives.
    let huge = ada.order_body(&[("straw-hat", 1); 13_120]);
    let (status, problem) = shop.post("/orders", Some(&ada), huge).await.unwrap();
    assert!(status == 413 && problem["error"].is_string(), "{problem}");

    // Ordering needs an access token that has not expired.
    let mut expired_customer = shop.log_in("ada", "correct horse").await;
    expired_customer.access_token = expired_token(shop, &expired_customer.id).await;
    for customer in [None, Some(&expired_customer)] {
        let order = ada.order_body(&[("straw-hat", 1)]);
        let (status, problem) = shop.post("/orders", customer, order).await.unwrap();
        assert_eq!(status, 401, "{problem}");
    }

    // Invalid products are rejected too.
    let product = |name: &str, price: Value, quantity: Value| json!({"name": name, "category": "Hats", "price": price, "quantity": quantity, "picture": "/pictures/hat.svg"});
    let staff = shop.log_in("staff", &shop.password("staff")).await;
    for (body, field) in [
        (product("Cap", json!("abc"), json!(1)), "price"),
        (product("Cap", json!(-1), json!(1)), "price"),
        (product("Cap", json!(1.999), json!(1)), "price"),
        (product("Cap", json!(1), json!(-1)), "quantity"),
        (product("", json!(1), json!(1)), "name"),
        (product("<b>Cap</b>", json!(1), json!(1)), "name"),
    ] {
        let (status, problem) = shop
            .post("/admin/products", Some(&staff), body.clone())
            .await
            .unwrap();
        assert_eq!(
            (status, problem["field"].as_str()),
            (422, Some(field)),
            "{body}: {problem}"
        );
    }

    // Only staff can change products.
    let (status, _) = shop
        .post(
            "/admin/products",
            Some(&eve),
            product("Cap", json!(1), json!(1)),
        )
        .await
        .unwrap();
    assert_eq!(status, 403);

    // This is another name than that of the straw hat, but it maps to the same product ID.
    let similar = product("Straw hat++", json!(1), json!(1));
    let (status, problem) = shop
        .post("/admin/products", Some(&staff), similar)
        .await
        .unwrap();
    assert_eq!((status, problem["field"].as_str()), (409, Some("name")));

    assert_eq!(shop.get("/products", ANONYMOUS).await.unwrap().1, before);
    check_price_and_quantity_are_independent(shop).await;
    check_services_cannot_write_other_services_keys(shop).await;
}

/// The store's permissions restrict each service to its own keys.
async fn check_services_cannot_write_other_services_keys(shop: &Shop) {
    let payments = shop.store_client_as("payments");
    for key in [
        "shop/products/straw-hat",
        "services/storefront/intruder",
        // This would reserve paths.
        "services/payments",
    ] {
        let put = PutRequest {
            key: key.into(),
            ..PutRequest::default()
        };
        let denied = payments.put(put).await.unwrap_err();
        assert!(denied.to_string().contains("permission denied"), "{denied}");
    }
}

async fn check_refresh_and_logout(shop: &Shop) {
    let ada = shop.log_in("ada", "correct horse").await;
    let refresh = async |token: &str| {
        shop.post("/refresh", ANONYMOUS, json!({"refresh_token": token}))
            .await
            .unwrap()
    };

    let (status, refreshed) = refresh(&ada.refresh_token).await;
    assert_eq!(
        (status, field_names(&refreshed)),
        (
            200,
            BTreeSet::from(["access_token", "refresh_token", "user_id"])
        )
    );

    // The old token stays valid for a few seconds, for concurrent requests. Until it expires, it
    // yields the same new token each time.
    wait_until("the old token ends", async || {
        let (status, repeated) = refresh(&ada.refresh_token).await;
        assert!(
            status == 401 || repeated["refresh_token"] == refreshed["refresh_token"],
            "{repeated}"
        );
        status == 401
    })
    .await;

    // Concurrent refreshes get the same new token.
    let replaced = refreshed["refresh_token"].as_str().unwrap();
    let ((_, newest), (_, concurrent)) = tokio::join!(refresh(replaced), refresh(replaced));
    assert_eq!(newest["refresh_token"], concurrent["refresh_token"]);

    // Logging out invalidates both the new token and the one that it replaced, and is idempotent.
    for token in [newest["refresh_token"].as_str().unwrap(), replaced] {
        let logout = shop.post("/logout", ANONYMOUS, json!({"refresh_token": token}));
        assert_eq!(logout.await.unwrap().0, 204);
        assert_eq!(refresh(token).await.0, 401);
        assert_eq!(refresh(replaced).await.0, 401);
    }
}

//! Parts of the shop fail while customers buy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::StreamExt;
use kv_process::child::Signal;
use reqwest::Method;
use serde_json::{Value, json};

use crate::shop::{Customer, Shop, TIMEOUT, wait_until};

const BUYERS: u32 = 200;
/// The straw hats of the sample goods.
const HATS_IN_STOCK: usize = 50;
/// Customers who buy on the pages while an instance dies.
const CHECKOUTS: u32 = 24;
/// How many of them buy at the same time. With more, a busy machine can make some wait for longer
/// than a page may take.
const CONCURRENCY: usize = 4;
/// Pause before a buyer tries again.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);
/// For requests without a login.
const ANONYMOUS: Option<&Customer> = None;
/// Makes `Shop::payments_leader` accept any instance, instead of waiting for a successor.
const NO_PREVIOUS_LEADER: &str = "";

/// Orders as a program would. True if the order was placed, false if the hats are sold out, and
/// none without a clear answer.
async fn order_hat(shop: &Shop, customer: &Customer, key: &str) -> Option<bool> {
    let token = format!("Bearer {}", customer.access_token);
    let headers = [("authorization", &*token), ("idempotency-key", key)];
    let order = customer.order(&[("straw-hat", 1)]);

    match shop.send(Method::POST, "/orders", &headers, order).await {
        Ok((201, placed))
            if placed == json!({"order_id": key, "user_id": customer.id, "total_price": 29.9}) =>
        {
            Some(true)
        }
        Ok((409, problem)) if problem["error"] == "Straw hat is sold out" => Some(false),
        Ok((500.., _)) | Err(_) => None,
        Ok(other) => panic!("{other:?}"),
    }
}

/// Like [`order_hat`], but through the storefront's pages.
async fn check_out_hat(shop: &Shop, customer: &Customer, key: &str) -> Option<bool> {
    let (path, page) = shop.check_out(customer, key).await;
    if path == format!("/my-orders/{key}") {
        Some(true)
    } else if page.contains("Straw hat is sold out") {
        Some(false)
    } else {
        None
    }
}

/// Buyers come several at a time, half of them as programs and half on the pages, and try until
/// they have a clear answer. When the first one has it, the victims are killed. Returns the orders
/// that were confirmed, as `USER/ORDER`.
async fn buy_while_killing(
    shop: &Shop,
    [program, person]: &[Customer; 2],
    buyers: Range<u32>,
    victims: &[&str],
) -> Vec<String> {
    let buy = async |number: u32| {
        let key = format!("hat-{number}");
        loop {
            let (customer, outcome) = match number % 2 {
                0 => (program, order_hat(shop, program, &key).await),
                _ => (person, check_out_hat(shop, person, &key).await),
            };
            match outcome {
                Some(is_placed) => return is_placed.then(|| format!("{}/{key}", customer.id)),
                None => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    };

    let mut buyers = futures::stream::iter(buyers)
        .map(buy)
        .buffer_unordered(2 * CONCURRENCY);

    let outcomes = async {
        let first = buyers.next().await;
        for victim in victims {
            shop.signal(victim, Signal::KILL);
        }
        let others: Vec<_> = buyers.collect().await;
        first.into_iter().chain(others).flatten().collect()
    };
    tokio::time::timeout(2 * TIMEOUT, outcomes).await.unwrap()
}

fn is_shipped(order: &Value) -> bool {
    order["status"] == "shipped"
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_sold_or_charged_twice() {
    let shop = Shop::open().await;
    let customers = [
        shop.register_customer("program").await,
        shop.register_customer("person").await,
    ];

    // The first two groups of buyers are small, so that there are hats left at every failure.
    let mut confirmed = BTreeSet::new();
    let node = shop.leader_node().await;
    confirmed.extend(buy_while_killing(&shop, &customers, 0..16, &[&node]).await);
    confirmed
        .extend(buy_while_killing(&shop, &customers, 16..32, &["storefront-1", "orders-1"]).await);
    let payments = shop.payments_leader(NO_PREVIOUS_LEADER).await;
    confirmed.extend(buy_while_killing(&shop, &customers, 32..BUYERS, &[&payments]).await);
    assert_eq!(confirmed.len(), HATS_IN_STOCK);
    shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| hat["quantity"] == 0)
        .await;

    // Every answer was true: exactly the confirmed orders exist, and exactly they are charged.
    let mut shipped = BTreeSet::new();
    for customer in &customers {
        let history = shop
            .poll_until("/orders", Some(customer), |orders| {
                orders.as_array().unwrap().iter().all(is_shipped)
            })
            .await;
        for order in history.as_array().unwrap() {
            let order_id = order["order_id"].as_str().unwrap();
            shipped.insert(format!("{}/{}", customer.id, order_id));
        }
    }
    assert_eq!(shipped, confirmed);

    let mut amounts: BTreeMap<_, _> = confirmed
        .into_iter()
        .map(|order| (order, json!(29.9)))
        .collect();
    assert_eq!(approved_charges(&shop).await, amounts);

    let socks = pause_payments_leader_during_charge(&shop, &customers[0]).await;
    amounts.insert(socks, json!(12.9));
    assert_eq!(approved_charges(&shop).await, amounts);
}

/// The amounts that the provider has charged, by `USER/ORDER`.
async fn approved_charges(shop: &Shop) -> BTreeMap<String, Value> {
    let charges = shop.charges().await;
    let mut amounts = BTreeMap::new();
    for (order, charge) in charges.as_object().unwrap() {
        assert_eq!(charge["verdict"], "approved");
        amounts.insert(order.clone(), charge["amount"].clone());
    }
    amounts
}

/// The leader is paused after it has sent a charge, and before it gets the answer. The other
/// instance takes over, and then the first wakes up. Returns the order as `USER/ORDER`.
async fn pause_payments_leader_during_charge(shop: &Shop, customer: &Customer) -> String {
    shop.signal("provider", Signal::STOP);
    let order = customer.order(&[("merino-socks", 1)]);
    let (status, placed) = shop.post("/orders", Some(customer), order).await.unwrap();
    assert_eq!(status, 201, "{placed}");
    let id = placed["order_id"].as_str().unwrap();
    let path = format!("/orders/{id}");

    wait_until("the charge is sent", async || {
        shop.provider_has_unread_request()
    })
    .await;
    let paused = shop.payments_leader(NO_PREVIOUS_LEADER).await;
    shop.signal(&paused, Signal::STOP);
    assert_eq!(
        shop.get(&path, Some(customer)).await.unwrap().1["status"],
        "new"
    );

    shop.signal("provider", Signal::CONT);
    shop.poll_until(&path, Some(customer), is_shipped).await;

    let leadership_losses = || shop.log(&paused).matches("no longer leads").count();
    let before = leadership_losses();
    shop.signal(&paused, Signal::CONT);
    wait_until("the old leader gives up", async || {
        leadership_losses() > before
    })
    .await;
    let (_, order) = shop.get(&path, Some(customer)).await.unwrap();
    assert!(is_shipped(&order), "{order}");
    format!("{}/{id}", customer.id)
}

/// People who buy on the pages do not notice that one of two instances dies while it works on their
/// orders.
async fn check_checkouts_survive_a_crash(shop: &Shop, customer: &Customer) {
    let kill = async {
        // The first of them are buying by now.
        shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
            hat["quantity"] != HATS_IN_STOCK
        })
        .await;
        shop.signal("orders-1", Signal::KILL);
    };
    let checkouts = futures::stream::iter(0..CHECKOUTS)
        .map(|number: u32| async move { shop.check_out(customer, &format!("hat-{number}")).await })
        .buffered(CONCURRENCY);
    let (pages, ()) = tokio::join!(checkouts.collect::<Vec<_>>(), kill);

    for (number, (path, page)) in pages.iter().enumerate() {
        assert_eq!(*path, format!("/my-orders/hat-{number}"), "{page}");
    }
    let remaining = HATS_IN_STOCK - CHECKOUTS as usize;
    shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
        hat["quantity"] == remaining
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shop_keeps_serving_while_a_service_is_down() {
    let shop = Shop::open().await;
    let ada = shop.register_customer("ada").await;
    check_checkouts_survive_a_crash(&shop, &ada).await;

    // While `payments` is paused, an order is accepted and waits. It ships when `payments` resumes.
    for name in ["payments-1", "payments-2"] {
        shop.signal(name, Signal::STOP);
    }
    let order = ada.order(&[("straw-hat", 1)]);
    let (status, placed) = shop.post("/orders", Some(&ada), order).await.unwrap();
    assert_eq!(status, 201, "{placed}");

    let path = format!("/orders/{}", placed["order_id"].as_str().unwrap());
    let (_, waiting) = shop.get(&path, Some(&ada)).await.unwrap();
    assert_eq!(waiting["status"], "new");
    wait_until("the page says that payments are missing", async || {
        let (_, page) = shop
            .page(&path.replace("/orders", "/my-orders"), &ada)
            .await;
        page.contains("Payments are delayed") && page.contains("Your order is safe")
    })
    .await;

    for name in ["payments-1", "payments-2"] {
        shop.signal(name, Signal::CONT);
    }
    shop.poll_until(&path, Some(&ada), |order| order["status"] == "shipped")
        .await;

    // While `orders` and `accounts` are paused, the list of orders fails, but products are shown.
    for name in ["orders-1", "orders-2", "accounts-1", "accounts-2"] {
        shop.signal(name, Signal::STOP);
    }
    // With an invalid access token, the storefront must ask `accounts` to refresh it.
    let expired_customer = Customer {
        access_token: "expired".to_owned(),
        ..ada.clone()
    };

    let (orders, goods) = tokio::join!(
        shop.page("/my-orders", &ada),
        shop.page("/", &expired_customer)
    );
    for part in ["<h1>Sorry</h1>", "Ordering "] {
        assert!(orders.0 >= 500 && orders.1.contains(part), "{orders:?}");
    }
    for part in ["Straw hat", "We cannot verify your login"] {
        assert!(goods.0 == 200 && goods.1.contains(part), "{goods:?}");
    }
}

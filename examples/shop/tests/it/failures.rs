//! Parts of the shop fail while customers buy.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use futures::StreamExt;
use kv_process::child::Signal;
use reqwest::Method;
use serde_json::{Value, json};

use crate::shop::{ANONYMOUS, Customer, Shop, TIMEOUT, wait_until};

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
/// Makes `Shop::payments_leader` accept any instance, instead of waiting for a successor.
const NO_PREVIOUS_LEADER: &str = "";

enum OrderOutcome {
    Placed,
    SoldOut,
    Unknown,
}

/// Orders a hat through the JSON API. `order_id` is also the idempotency key.
async fn order_hat(shop: &Shop, customer: &Customer, order_id: &str) -> OrderOutcome {
    let token = format!("Bearer {}", customer.access_token);
    let headers = [("authorization", &*token), ("idempotency-key", order_id)];
    let order = customer.order_body(&[("straw-hat", 1)]);

    match shop.send(Method::POST, "/orders", &headers, order).await {
        Ok((201, placed))
            if placed
                == json!({"order_id": order_id, "user_id": customer.id, "total_price": 29.9}) =>
        {
            OrderOutcome::Placed
        }
        Ok((409, problem)) if problem["error"] == "Straw hat is sold out" => OrderOutcome::SoldOut,
        Ok((500.., _)) | Err(_) => OrderOutcome::Unknown,
        Ok(other) => panic!("{other:?}"),
    }
}

/// Like [`order_hat`], but through the storefront's pages.
async fn check_out_hat(shop: &Shop, customer: &Customer, order_id: &str) -> OrderOutcome {
    let (path, page) = shop.check_out_straw_hat(customer, order_id).await;
    if path == format!("/my-orders/{order_id}") {
        OrderOutcome::Placed
    } else if page.contains("Straw hat is sold out") {
        OrderOutcome::SoldOut
    } else {
        OrderOutcome::Unknown
    }
}

/// Orders one hat for each number in `buyers`, several at a time, half through the API and half
/// through the pages. Each buyer retries until the outcome is known. When the first has finished,
/// the processes in `victims` are killed. Returns the confirmed orders, as `USER/ORDER`.
async fn buy_while_killing(
    shop: &Shop,
    [api_customer, page_customer]: &[Customer; 2],
    buyers: Range<u32>,
    victims: &[&str],
) -> Vec<String> {
    let buy = async |number: u32| {
        let order_id = format!("hat-{number}");
        loop {
            let (customer, outcome) = match number % 2 {
                0 => (api_customer, order_hat(shop, api_customer, &order_id).await),
                _ => (
                    page_customer,
                    check_out_hat(shop, page_customer, &order_id).await,
                ),
            };
            match outcome {
                OrderOutcome::Placed => return Some(format!("{}/{order_id}", customer.id)),
                OrderOutcome::SoldOut => return None,
                OrderOutcome::Unknown => tokio::time::sleep(RETRY_INTERVAL).await,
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
async fn orders_are_never_sold_or_charged_twice() {
    let shop = Shop::start().await;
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

    let socks_order = pause_payments_leader_during_charge(&shop, &customers[0]).await;
    amounts.insert(socks_order, json!(12.9));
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
    // Pause the payment provider, so that the charge stays unanswered.
    shop.signal("provider", Signal::STOP);
    let order = customer.order_body(&[("merino-socks", 1)]);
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

    let leadership_losses = || shop.process_log(&paused).matches("no longer leads").count();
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
        // Wait for the first sale, so that checkouts are in progress.
        shop.poll_until("/products/straw-hat", ANONYMOUS, |hat| {
            hat["quantity"] != HATS_IN_STOCK
        })
        .await;
        shop.signal("orders-1", Signal::KILL);
    };
    let checkouts = futures::stream::iter(0..CHECKOUTS)
        .map(|number: u32| async move {
            shop.check_out_straw_hat(customer, &format!("hat-{number}"))
                .await
        })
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
    let shop = Shop::start().await;
    let ada = shop.register_customer("ada").await;
    check_checkouts_survive_a_crash(&shop, &ada).await;

    // While `payments` is paused, an order is accepted and waits. It ships when `payments` resumes.
    for name in ["payments-1", "payments-2"] {
        shop.signal(name, Signal::STOP);
    }
    let order = ada.order_body(&[("straw-hat", 1)]);
    let (status, placed) = shop.post("/orders", Some(&ada), order).await.unwrap();
    assert_eq!(status, 201, "{placed}");

    let path = format!("/orders/{}", placed["order_id"].as_str().unwrap());
    let (_, waiting) = shop.get(&path, Some(&ada)).await.unwrap();
    assert_eq!(waiting["status"], "new");
    wait_until("the page says that payments are missing", async || {
        let (_, page) = shop
            .get_page(&path.replace("/orders", "/my-orders"), &ada)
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

    let (orders_response, home_response) = tokio::join!(
        shop.get_page("/my-orders", &ada),
        shop.get_page("/", &expired_customer)
    );
    let (status, page) = &orders_response;
    for part in ["<h1>Sorry</h1>", "Ordering "] {
        assert!(*status >= 500 && page.contains(part), "{orders_response:?}");
    }
    let (status, page) = &home_response;
    for part in ["Straw hat", "We cannot verify your login"] {
        assert!(*status == 200 && page.contains(part), "{home_response:?}");
    }
}

//! The service `orders`: customers place orders, and query their status.
//!
//! | request | response |
//! | --- | --- |
//! | `POST /orders` `{"user_id", "products": [{"product_id", "quantity"}]}` | 201 `{"order_id", "user_id", "total_price"}` |
//! | `GET /orders/{id}` | `{"order_id", "user_id", "products": […], "total_price", "created_at", "status"}` |
//! | `GET /orders` | the newest 50 orders of the user, in the same form |
//!
//! All requests need an access token. Stock and order change in one transaction, so nothing is sold
//! twice. A client that sets the header `Idempotency-Key` can repeat an order after an error: the
//! key becomes the ID of the order, and there is only one. With `"total_price"`, an order is placed
//! only if it costs exactly that.
//!
//! The service calls `payments` for each new order, and staff ship it: see [`shipping`].
//!
//! `Documents` are JSON values under a key prefix: `below` narrows the prefix, and a `LiveCopy`
//! follows them in memory. A `Problem` is an HTTP error response.

pub(crate) mod shipping;

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use example_service::{Input, Problem, RequestId, Service, new_id, retry};
use http::{HeaderMap, StatusCode};
use kv_client::{Client, Document, Documents, Error, LiveCopy};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::backend;
use crate::cache::GoodsCache;
use crate::documents::{addresses, orders, products, statuses, stock, tasks};
use crate::payments::grpc::PaymentsClient;
use crate::rules::address::Address;
use crate::rules::goods::{Product, Stock};
use crate::rules::money::Cents;
use crate::rules::order::{Order, QueuedTask, Status, Task, Wish as RequestedItem, validate_items};
use crate::token::{User, Verifier};

/// The longest that placing an order takes.
const PLACE_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause after the store has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The most orders that `GET /orders` returns. The pages of orders state this number.
const LISTED_ORDERS_MAX: u32 = 50;
/// The `field` of the `Problem` that is returned if the idempotency key belongs to another order.
pub(crate) const IDEMPOTENCY_KEY_FIELD: &str = "Idempotency-Key";
const IDEMPOTENCY_KEY_BYTES_MAX: usize = 64;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewOrder {
    user_id: String,
    products: Vec<RequestedItem>,
    /// The price that the customer has seen. `None` accepts any price.
    total_price: Option<Cents>,
}

/// What the customer learns about a new order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OrderReceipt {
    /// For `GET /orders/{id}`.
    pub(crate) order_id: String,
    /// Who has placed it. During an upgrade, the storefront may get a response without it.
    #[serde(default)]
    pub(crate) user_id: String,
    /// What will be charged.
    pub(crate) total_price: Cents,
}

/// An order with its status.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OrderView {
    /// The ID.
    pub(crate) order_id: String,
    /// As in [`OrderReceipt`].
    #[serde(default)]
    pub(crate) user_id: String,
    /// The order.
    #[serde(flatten)]
    pub(crate) order: Order,
    /// Its current status.
    pub(crate) status: Status,
}

#[derive(Clone)]
struct Orders {
    store: Client,
    products: Documents<Product>,
    stock: Documents<Stock>,
    /// The products and their stock, in memory.
    goods: GoodsCache,
    orders: Documents<Order>,
    statuses: Documents<Status>,
    tasks: Documents<QueuedTask>,
    /// The tasks, in memory.
    queue: LiveCopy<QueuedTask>,
    addresses: Documents<Address>,
    payments: PaymentsClient,
    verifier: Verifier,
    /// Held by the one order that tries again after a conflict. Otherwise many buyers of one
    /// product would make each other fail over and over.
    retry_lock: Arc<Mutex<()>>,
}

impl FromRef<Orders> for Verifier {
    fn from_ref(service: &Orders) -> Verifier {
        service.verifier.clone()
    }
}

/// Runs the service.
pub(crate) async fn run(service: Service, args: backend::Args) -> anyhow::Result<()> {
    let store = &service.store;
    let orders = Orders {
        store: store.clone(),
        products: products(store),
        stock: stock(store),
        goods: GoodsCache::watch(&service),
        orders: orders(store),
        statuses: statuses(store),
        tasks: tasks(store),
        queue: service.live_copy(&tasks(store)),
        addresses: addresses(store),
        payments: PaymentsClient::new(&args.balancer)?,
        verifier: Verifier::watch(&service),
        retry_lock: Arc::default(),
    };

    let router = Router::new()
        .route("/orders", get(list_orders).post(place_order))
        .route("/orders/{id}", get(get_order))
        .route("/staff/orders", get(shipping::list_orders))
        .route("/staff/orders/ship", post(shipping::ship_order))
        .with_state(orders.clone());
    tokio::select! {
        served = service.serve_api(&["/orders", "/staff/orders"], router) => served,
        () = orders.restock_declined_orders() => Ok(()),
    }
}

async fn place_order(
    State(service): State<Orders>,
    user: User,
    headers: HeaderMap,
    Input(request): Input<NewOrder>,
) -> Result<(StatusCode, Json<OrderReceipt>), Problem> {
    if request.user_id != user.id {
        let message = "the access token belongs to another user";
        return Err(Problem {
            status: StatusCode::FORBIDDEN,
            ..Problem::invalid("user_id", message)
        });
    }
    validate_items(&request.products)?;

    let order_id = order_id(&headers)?;
    let order_name = format!("{}/{order_id}", user.id);
    let placing = service.place(&order_name, &request);
    let order = tokio::time::timeout(PLACE_TIMEOUT, placing)
        .await
        .map_err(|_| {
            let message = format!("the store did not answer in time: check GET /orders/{order_id}");
            Problem::new(StatusCode::GATEWAY_TIMEOUT, message)
        })??;

    tracing::info!(order = order_name, total_price = %order.total_price, "placed");
    service.payments.start_payment(&order_id, &headers);
    let receipt = OrderReceipt {
        order_id,
        user_id: user.id,
        total_price: order.total_price,
    };
    Ok((StatusCode::CREATED, Json(receipt)))
}

/// The ID of a new order: chosen by the client, so that it can repeat the request, or generated.
fn order_id(headers: &HeaderMap) -> Result<String, Problem> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(new_id());
    };
    let key = key.to_str().unwrap_or_default();
    if !is_valid_id(key) {
        let message = format!(
            "Idempotency-Key: expected up to {IDEMPOTENCY_KEY_BYTES_MAX} letters, digits and hyphens"
        );
        return Err(Problem::new(StatusCode::BAD_REQUEST, message));
    }
    Ok(key.to_owned())
}

fn is_valid_id(id: &str) -> bool {
    (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&id.len())
        && id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

async fn get_order(
    State(service): State<Orders>,
    user: User,
    Path(id): Path<String>,
) -> Result<Json<OrderView>, Problem> {
    let order = service.orders.below(&user.id).get(&id).await?;
    let order = order.ok_or_else(|| Problem::not_found("such order"))?;
    service.with_status(&user, order).await.map(Json)
}

async fn list_orders(
    State(service): State<Orders>,
    user: User,
) -> Result<Json<Vec<OrderView>>, Problem> {
    let orders = service
        .orders
        .below(&user.id)
        .newest(LISTED_ORDERS_MAX)
        .await?;
    let views = orders
        .into_iter()
        .map(|order| service.with_status(&user, order));
    futures::future::try_join_all(views).await.map(Json)
}

/// The sale of one product, with the product and its stock as they were read.
struct PendingSale {
    product: Document<Product>,
    stock: Document<Stock>,
    /// The stock after the sale.
    remaining: Stock,
}

impl PendingSale {
    /// Checks that the stock covers `item`, which is at `index` in the order. `product_with_stock`
    /// is `None` if the product does not exist.
    fn new(
        index: usize,
        item: &RequestedItem,
        product_with_stock: Option<(Document<Product>, Document<Stock>)>,
    ) -> Result<PendingSale, Problem> {
        let Some((product, stock)) = product_with_stock else {
            let message = format!("there is no product {:?}", item.product_id);
            return Err(Problem::invalid(
                format!("products[{index}].product_id"),
                message,
            ));
        };

        let field = format!("products[{index}].quantity");
        let remaining = stock
            .value
            .sell(item.quantity, &product.value.name, &field)?;
        Ok(PendingSale {
            product,
            stock,
            remaining,
        })
    }
}

impl NewOrder {
    /// Builds the order at the prices that were read. Fails if the customer expects another total.
    fn to_order(&self, sales: &[PendingSale]) -> Result<Order, Problem> {
        let products = sales.iter().map(|sale| &sale.product);
        let lines = products
            .zip(&self.products)
            .map(|(product, item)| (product.name.as_str(), &product.value, item.quantity));
        let order = Order::new(lines, chrono::Utc::now())?;

        if self
            .total_price
            .is_some_and(|expected_price| expected_price != order.total_price)
        {
            let message = format!("the price has changed: it is €{} now", order.total_price);
            return Err(Problem::conflict("total_price", message));
        }
        Ok(order)
    }
}

impl Orders {
    /// Places an order, at most once for each `name`, which is `USER/ORDER`. It tries again when
    /// a concurrent order has changed the stock, and when the outcome is unknown.
    async fn place(&self, name: &str, request: &NewOrder) -> Result<Order, Problem> {
        let mut retry_guard = None;
        let mut may_be_placed = false;
        let mut attempt = self.try_place_from_cache(name, request).await;
        if matches!(attempt, Ok(None)) {
            // The cache may be stale.
            attempt = self.try_place_from_store(name, request).await;
        }

        loop {
            match attempt {
                Ok(Some(order)) => return Ok(order),
                // The transaction conflicted with another write. Retry while holding the lock.
                Ok(None) if retry_guard.is_none() => {
                    retry_guard = Some(self.retry_lock.lock().await)
                }
                Ok(None) => {}
                // The answer of the store was lost. Keep trying until the outcome is known, or the
                // caller gives up.
                Err(problem) if problem.status == StatusCode::GATEWAY_TIMEOUT => {
                    may_be_placed = true
                }
                // This error would tell the client that nothing has changed, but an earlier attempt
                // may have placed the order.
                Err(problem)
                    if may_be_placed && problem.status == StatusCode::SERVICE_UNAVAILABLE =>
                {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                Err(problem) => return Err(problem),
            }
            attempt = self.try_place_from_store(name, request).await;
        }
    }

    /// Tries to place an order with the goods in memory, which saves the reads for most orders.
    /// Returns `None` if the transaction's conditions fail, or if the goods in memory do not allow
    /// the order: they may be stale, so only the store can tell for sure.
    async fn try_place_from_cache(
        &self,
        name: &str,
        request: &NewOrder,
    ) -> Result<Option<Order>, Problem> {
        let items = request.products.iter().enumerate();
        let sales = items.map(|(index, item)| {
            PendingSale::new(index, item, self.goods.product_with_stock(&item.product_id))
        });
        let Ok(sales) = sales.collect::<Result<Vec<_>, _>>() else {
            return Ok(None);
        };

        match request.to_order(&sales) {
            Ok(order) => self.commit_order(name, order, &sales).await,
            Err(_) => Ok(None),
        }
    }

    /// Reads the goods from the store and commits the order, or returns the order if it already
    /// exists. Returns `None` if the transaction conflicts with another write.
    async fn try_place_from_store(
        &self,
        name: &str,
        request: &NewOrder,
    ) -> Result<Option<Order>, Problem> {
        let items = &request.products;
        let (existing, sales) = tokio::join!(self.orders.get(name), self.prepare_sales(items));
        if let Some(existing) = existing? {
            return ensure_same_products(existing.value, items).map(Some);
        }

        let sales = match sales {
            Ok(sales) => sales,
            // Another attempt to place the same order may have taken the last piece in stock after
            // the lookup above, so look for the order again.
            Err(problem) => {
                let existing = self.orders.get(name).await?.ok_or(problem)?;
                return ensure_same_products(existing.value, items).map(Some);
            }
        };
        self.commit_order(name, request.to_order(&sales)?, &sales)
            .await
    }

    /// Reads the product and stock of each item, and checks that the stock suffices.
    async fn prepare_sales(&self, items: &[RequestedItem]) -> Result<Vec<PendingSale>, Problem> {
        let reads = items
            .iter()
            .enumerate()
            .map(|(index, item)| self.prepare_sale(index, item));
        futures::future::try_join_all(reads).await
    }

    async fn prepare_sale(
        &self,
        index: usize,
        item: &RequestedItem,
    ) -> Result<PendingSale, Problem> {
        let (product, stock) = tokio::try_join!(
            self.products.get(&item.product_id),
            self.stock.get(&item.product_id)
        )?;
        PendingSale::new(index, item, product.zip(stock))
    }

    /// Stores an order, and takes its products from the stock. Returns `None` if the order already
    /// exists, or if a product or its stock has changed since it was read.
    async fn commit_order(
        &self,
        name: &str,
        order: Order,
        sales: &[PendingSale],
    ) -> Result<Option<Order>, Problem> {
        let amount = order.total_price;
        let mut conditions = vec![self.orders.absent(name)];
        let mut changes = vec![
            self.orders.put(name, &order)?,
            self.statuses.put(name, &Status::New)?,
            self.tasks
                .put(name, &QueuedTask::new(Task::Charge { amount }))?,
        ];

        for PendingSale {
            product,
            stock,
            remaining,
        } in sales
        {
            conditions.extend([
                self.products.unchanged(product),
                self.stock.unchanged(stock),
            ]);
            changes.push(self.stock.put(&stock.name, remaining)?);
        }

        let revision = self.store.change_if(conditions, changes).await?;
        Ok(revision.map(|_| order))
    }

    /// Adds the status to an order of `user`. `order.name` must be the ID, without `USER/`.
    async fn with_status(&self, user: &User, order: Document<Order>) -> Result<OrderView, Problem> {
        let status = self.statuses.below(&user.id).get(&order.name).await?;
        Ok(OrderView {
            order_id: order.name,
            user_id: user.id.clone(),
            order: order.value,
            status: status.map_or(Status::New, |status| status.value),
        })
    }

    /// Returns the goods of declined orders to the stock. All instances do this, and the
    /// transaction makes sure that it happens once.
    async fn restock_declined_orders(&self) {
        let mut tasks = self.queue.clone();
        loop {
            // The copy logs its own problems.
            let Ok(queued) = tasks.changed().await else {
                continue;
            };
            for task in queued
                .values()
                .filter(|task| task.value.task == Task::Return)
            {
                let action = format!("return the goods of {}", task.name);
                let restocking = retry(&action, || self.restock_order(task));
                RequestId::scope(task.value.request_id.clone(), restocking).await;
            }
        }
    }

    /// Returns the goods of one order to the stock, and marks the order as cancelled. Does nothing
    /// if the task is no longer queued, because another instance has done it.
    async fn restock_order(&self, task: &Document<QueuedTask>) -> Result<(), Problem> {
        loop {
            let (current_task, order) =
                tokio::try_join!(self.tasks.get(&task.name), self.orders.get(&task.name))?;
            let is_still_queued =
                current_task.is_some_and(|current_task| current_task.revision == task.revision);
            if !is_still_queued {
                return Ok(());
            }
            // Only the order records which goods were taken, so without it there is nothing to do.
            let Some(order) = order else {
                return Ok(());
            };

            let mut transaction = self
                .store
                .transaction()
                .when(self.tasks.unchanged(task))
                .change(self.tasks.remove(&task.name))
                .change(self.statuses.put(&task.name, &Status::Cancelled)?);
            for line in &order.value.products {
                let stock = self.stock.get(&line.product_id).await?;
                // Returning the pieces must not bring a removed product's stock back.
                if let Some(mut stock) = stock.filter(|stock| !stock.value.is_removed) {
                    stock.value = stock.value.restock(line.quantity);
                    transaction = transaction
                        .when(self.stock.unchanged(&stock))
                        .change(self.stock.put_back(&stock)?);
                }
            }

            match transaction.commit().await {
                Ok(_) => break,
                Err(Error::ConditionFailed { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        tracing::info!(order = task.name, "cancelled, and the goods returned");
        Ok(())
    }
}

/// Returns `existing` if it has the requested items. Otherwise the idempotency key has been reused
/// for a different order, which is a conflict.
fn ensure_same_products(existing: Order, items: &[RequestedItem]) -> Result<Order, Problem> {
    let is_same = existing.products.len() == items.len()
        && existing.products.iter().zip(items).all(|(line, item)| {
            line.product_id == item.product_id && line.quantity == item.quantity
        });
    if is_same {
        return Ok(existing);
    }

    let message =
        "there is another order with this Idempotency-Key: check your orders, and use a new key";
    Err(Problem::conflict(IDEMPOTENCY_KEY_FIELD, message))
}

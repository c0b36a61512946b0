//! The service `orders`: customers place orders, and see what became of them.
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
//! `Documents` are JSON values under a key prefix: `below` narrows the prefix, and `mirror` follows
//! them in memory. A `Wish` is a requested product with its quantity, and a `Problem` is an HTTP
//! error response.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{FromRef, Path, State};
use axum::{Json, Router, routing::get};
use example_service::{Input, Problem, RequestId, Service, new_id, retry};
use http::{HeaderMap, StatusCode};
use kv_client::{Client, Document, Documents};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::cache::GoodsCache;
use crate::documents::{orders, products, statuses, stock, tasks};
use crate::rules::goods::{Product, Stock};
use crate::rules::money::Cents;
use crate::rules::order::{Order, QueuedTask, Status, Task, Wish, validate_items};
use crate::token::{User, Verifier};

/// The longest that placing an order takes.
const PLACE_TIMEOUT: Duration = Duration::from_secs(8);
/// Pause after the store has failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The most orders that `GET /orders` returns. The storefront's page of orders states this number.
const HISTORY_MAX: u32 = 50;
/// The `field` of the `Problem` that is returned if the idempotency key belongs to another order.
pub(crate) const KEY_FIELD: &str = "Idempotency-Key";
const KEY_BYTES_MAX: usize = 64;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NewOrder {
    user_id: String,
    products: Vec<Wish>,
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
    /// How far it has come.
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
pub(crate) async fn run(service: Service) -> anyhow::Result<()> {
    let store = &service.store;
    let orders = Orders {
        store: store.clone(),
        products: products(store),
        stock: stock(store),
        goods: GoodsCache::watch(&service),
        orders: orders(store),
        statuses: statuses(store),
        tasks: tasks(store),
        verifier: Verifier::watch(&service),
        retry_lock: Arc::default(),
    };

    let router = Router::new()
        .route("/orders", get(list_orders).post(place_order))
        .route("/orders/{id}", get(get_order))
        .with_state(orders.clone());
    tokio::select! {
        served = service.serve_api(&["/orders"], router) => served,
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
    let name = format!("{}/{order_id}", user.id);
    let placing = service.place(&name, &request);
    let order = tokio::time::timeout(PLACE_TIMEOUT, placing)
        .await
        .map_err(|_| {
            let message = format!("the store did not answer in time: check GET /orders/{order_id}");
            Problem::new(StatusCode::GATEWAY_TIMEOUT, message)
        })??;

    tracing::info!(order = name, total_price = %order.total_price, "placed");
    let receipt = OrderReceipt {
        order_id,
        user_id: user.id,
        total_price: order.total_price,
    };
    Ok((StatusCode::CREATED, Json(receipt)))
}

/// The ID of a new order: chosen by the client, so that it can repeat the request, or by us.
fn order_id(headers: &HeaderMap) -> Result<String, Problem> {
    let Some(key) = headers.get("idempotency-key") else {
        return Ok(new_id());
    };
    let key = key.to_str().unwrap_or_default();
    if key.is_empty()
        || key.len() > KEY_BYTES_MAX
        || !key.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    {
        let message =
            format!("Idempotency-Key: expected up to {KEY_BYTES_MAX} letters, digits and hyphens");
        return Err(Problem::new(StatusCode::BAD_REQUEST, message));
    }
    Ok(key.to_owned())
}

async fn get_order(
    State(service): State<Orders>,
    user: User,
    Path(id): Path<String>,
) -> Result<Json<OrderView>, Problem> {
    let order = service.orders.below(&user.id).get(&id).await?;
    let order = order.ok_or_else(|| Problem::not_found("such order"))?;
    service.view(&user, order).await.map(Json)
}

async fn list_orders(
    State(service): State<Orders>,
    user: User,
) -> Result<Json<Vec<OrderView>>, Problem> {
    let orders = service.orders.below(&user.id).newest(HISTORY_MAX).await?;
    let views = orders.into_iter().map(|order| service.view(&user, order));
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
    /// Checks that there is enough for the item at this position of an order. `found` is `None` if
    /// the product does not exist.
    fn new(
        index: usize,
        item: &Wish,
        found: Option<(Document<Product>, Document<Stock>)>,
    ) -> Result<PendingSale, Problem> {
        let Some((product, stock)) = found else {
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
    /// The order at the prices that were read, unless the customer has seen others.
    fn to_order(&self, sales: &[PendingSale]) -> Result<Order, Problem> {
        let products = sales.iter().map(|sale| &sale.product);
        let quantities = self.products.iter().map(|item| item.quantity);
        let order = Order::new(products.zip(quantities), chrono::Utc::now())?;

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
    /// somebody else has bought the same product, and when the outcome is unknown.
    async fn place(&self, name: &str, request: &NewOrder) -> Result<Order, Problem> {
        let mut retry_guard = None;
        let mut may_be_placed = false;
        let mut attempt = self.place_from_memory(name, request).await;
        if matches!(attempt, Ok(None)) {
            attempt = self.try_place(name, request).await;
        }

        loop {
            match attempt {
                Ok(Some(order)) => return Ok(order),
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
            attempt = self.try_place(name, request).await;
        }
    }

    /// Tries to place an order with the goods in memory, which saves the reads for most orders.
    /// Returns `None` if the transaction's conditions fail, or if the goods in memory do not allow
    /// the order: they may be stale, so only the store can tell for sure.
    async fn place_from_memory(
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

    /// Takes the goods and stores the order in one transaction, unless it is there already. None if
    /// something has changed meanwhile.
    async fn try_place(&self, name: &str, request: &NewOrder) -> Result<Option<Order>, Problem> {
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

    /// Reads what is wanted, and checks that there is enough of it.
    async fn prepare_sales(&self, items: &[Wish]) -> Result<Vec<PendingSale>, Problem> {
        let reads = items
            .iter()
            .enumerate()
            .map(|(index, item)| self.prepare_sale(index, item));
        futures::future::try_join_all(reads).await
    }

    async fn prepare_sale(&self, index: usize, item: &Wish) -> Result<PendingSale, Problem> {
        let (product, stock) = tokio::try_join!(
            self.products.get(&item.product_id),
            self.stock.get(&item.product_id)
        )?;
        PendingSale::new(index, item, product.zip(stock))
    }

    /// Stores an order, and takes its products from the stock. None if something has changed in
    /// the meantime.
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

    /// An order of this user, named by its ID alone, with its status.
    async fn view(&self, user: &User, order: Document<Order>) -> Result<OrderView, Problem> {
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
        let mut tasks = self.tasks.mirror();
        loop {
            let due = tasks.changed().await;
            for task in due.values().filter(|task| task.value.task == Task::Return) {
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
            let is_due =
                current_task.is_some_and(|current_task| current_task.revision == task.revision);
            if !is_due {
                return Ok(());
            }
            // Only the order records which goods were taken, so without it there is nothing to do.
            let Some(order) = order else {
                return Ok(());
            };

            let mut conditions = vec![self.tasks.unchanged(task)];
            let mut changes = vec![
                self.tasks.remove(&task.name),
                self.statuses.put(&task.name, &Status::Cancelled)?,
            ];
            for line in &order.value.products {
                // A product that is no longer sold has no stock.
                let Some(stock) = self.stock.get(&line.product_id).await? else {
                    continue;
                };
                let restocked = stock.value.restock(line.quantity);
                conditions.push(self.stock.unchanged(&stock));
                changes.push(self.stock.put(&stock.name, &restocked)?);
            }

            if self.store.change_if(conditions, changes).await?.is_some() {
                tracing::info!(order = task.name, "cancelled, and the goods returned");
                return Ok(());
            }
        }
    }
}

/// An order that was placed before, if it is for the same products.
fn ensure_same_products(existing: Order, items: &[Wish]) -> Result<Order, Problem> {
    let is_same = existing.products.len() == items.len()
        && existing.products.iter().zip(items).all(|(line, item)| {
            line.product_id == item.product_id && line.quantity == item.quantity
        });
    if is_same {
        return Ok(existing);
    }

    let message =
        "there is another order with this Idempotency-Key: check your orders, and use a new key";
    Err(Problem::conflict(KEY_FIELD, message))
}

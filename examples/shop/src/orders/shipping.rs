//! What staff do with orders. Both requests need the access token of a member of staff.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /staff/orders` | the 50 orders that have waited longest to be shipped, and the newest 50; each with `"address"` and `"address_revision"` |
//! | `POST /staff/orders/ship` `{"user_id", "order_id"}` | 204, also if the order has already been shipped |
//!
//! Customers can correct their address until the order is shipped. With `"address_revision"`, an
//! order is shipped only if the address is still the one that staff have seen.

use std::collections::BTreeSet;

use axum::{Json, extract::State};
use example_service::{Input, Problem};
use http::StatusCode;
use kv_client::{Document, Error};
use serde::{Deserialize, Serialize};

use super::{LISTED_ORDERS_MAX, OrderView, Orders, is_valid_id};
use crate::rules::address::Address;
use crate::rules::order::{Status, Task};
use crate::token::User;

/// An order as staff see it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StaffOrder {
    #[serde(flatten)]
    pub(crate) view: OrderView,
    /// The customer's current address.
    pub(crate) address: Option<Address>,
    /// 0 if there is no address.
    pub(crate) address_revision: i64,
}

/// A request to mark an order as shipped.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Shipment {
    user_id: String,
    order_id: String,
    address_revision: Option<i64>,
}

pub(super) async fn list_orders(
    State(service): State<Orders>,
    user: User,
) -> Result<Json<Vec<StaffOrder>>, Problem> {
    user.require_staff("see the orders of others")?;
    let newest = service.orders.newest(LISTED_ORDERS_MAX).await?;
    let mut names = service.longest_waiting();
    names.extend(newest.into_iter().map(|order| order.name));

    let reads = names.iter().map(|name| service.staff_order(name));
    let orders = futures::future::try_join_all(reads).await?;
    let mut orders: Vec<StaffOrder> = orders.into_iter().flatten().collect();
    orders.sort_by_key(|order| order.view.order.created_at);
    Ok(Json(orders))
}

pub(super) async fn ship_order(
    State(service): State<Orders>,
    user: User,
    Input(shipment): Input<Shipment>,
) -> Result<StatusCode, Problem> {
    user.require_staff("ship orders")?;
    if !is_valid_id(&shipment.user_id) || !is_valid_id(&shipment.order_id) {
        return Err(Problem::not_found("such order"));
    }

    let name = format!("{}/{}", shipment.user_id, shipment.order_id);
    loop {
        let status = service.statuses.get(&name).await?;
        let status = status.ok_or_else(|| Problem::not_found("such order"))?;
        if !status.value.needs_shipping()? {
            return Ok(StatusCode::NO_CONTENT);
        }
        if service.try_ship(&shipment, &status).await? {
            tracing::info!(order = name, staff = user.username, "shipped");
            return Ok(StatusCode::NO_CONTENT);
        }
    }
}

fn revision_of(address: Option<&Document<Address>>) -> i64 {
    address.map_or(0, |address| address.revision)
}

impl Orders {
    /// The names of the paid orders that have waited longest.
    fn longest_waiting(&self) -> BTreeSet<String> {
        let queue = self.queue.documents().unwrap_or_default();
        let to_ship = queue.values().filter(|task| task.value.task == Task::Ship);
        let mut to_ship: Vec<_> = to_ship.collect();
        to_ship.sort_by_key(|task| task.revision);
        to_ship.truncate(LISTED_ORDERS_MAX as usize);
        to_ship.iter().map(|task| task.name.clone()).collect()
    }

    /// Reads from the store, so that staff see at once what they have shipped.
    async fn staff_order(&self, name: &str) -> Result<Option<StaffOrder>, Problem> {
        let (user_id, order_id) = name.split_once('/').unwrap_or_default();
        let (order, status, address) = tokio::try_join!(
            self.orders.get(name),
            self.statuses.get(name),
            self.addresses.get(user_id)
        )?;
        Ok(order.map(|order| StaffOrder {
            view: OrderView {
                order_id: order_id.to_owned(),
                user_id: user_id.to_owned(),
                order: order.value,
                status: status.map_or(Status::New, |status| status.value),
            },
            address_revision: revision_of(address.as_ref()),
            address: address.map(|address| address.value),
        }))
    }

    /// Ships a paid order, and records the address in it. Returns false after a conflict.
    async fn try_ship(
        &self,
        shipment: &Shipment,
        paid: &Document<Status>,
    ) -> Result<bool, Problem> {
        let (name, user_id) = (&paid.name, &shipment.user_id);
        let (order, address) =
            tokio::try_join!(self.orders.get(name), self.addresses.get(user_id))?;
        let mut order = order.ok_or_else(|| Problem::not_found("such order"))?;
        let revision = revision_of(address.as_ref());
        if shipment
            .address_revision
            .is_some_and(|seen| seen != revision)
        {
            let message = "the customer has changed the address: check it, and try again";
            return Err(Problem::conflict("address_revision", message));
        }

        order.value.shipped_to = address.as_ref().map(|address| address.value.clone());
        let transaction = self
            .store
            .transaction()
            .when(self.statuses.unchanged(paid))
            .when(self.addresses.as_read(user_id, address.as_ref()))
            .when(self.orders.unchanged(&order))
            .change(self.orders.put_back(&order)?)
            .change(self.statuses.put(name, &Status::Shipped)?)
            .change(self.tasks.remove(name));
        match transaction.commit().await {
            Ok(_) => Ok(true),
            Err(Error::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

//! Where the store keeps the documents that several services use.

use kv_client::{Client, Documents};

use crate::rules::address::Address;
use crate::rules::goods::{Product, Stock};
use crate::rules::order::{Order, QueuedTask, Status};

/// All products by ID.
pub(crate) fn products(store: &Client) -> Documents<Product> {
    Documents::new(store, "shop/products/")
}

/// The quantity in stock, by product ID.
pub(crate) fn stock(store: &Client) -> Documents<Stock> {
    Documents::new(store, "shop/stock/")
}

/// The address of each customer who has entered one, by user ID. Addresses are separate from
/// accounts, so that the service `orders` can read them without the hashes of passwords.
pub(crate) fn addresses(store: &Client) -> Documents<Address> {
    Documents::new(store, "shop/addresses/")
}

/// The orders, named `USER/ORDER` after the IDs of the user and the order.
pub(crate) fn orders(store: &Client) -> Documents<Order> {
    Documents::new(store, "shop/orders/")
}

/// The status of each order.
pub(crate) fn statuses(store: &Client) -> Documents<Status> {
    Documents::new(store, "shop/order-status/")
}

/// The next task of each unfinished order, such as charging or shipping, by `USER/ORDER`.
pub(crate) fn tasks(store: &Client) -> Documents<QueuedTask> {
    Documents::new(store, "shop/tasks/")
}

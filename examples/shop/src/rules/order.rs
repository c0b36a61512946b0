//! What an order is, and the steps that it goes through.
//!
//! ```text
//!  new ──► Task::Charge ──► paid ──► Task::Ship ──► shipped
//!               │ declined
//!               └──► Task::Return ──► cancelled
//! ```
//!
//! An order is three documents under the same name, `USER/ORDER`: the order itself, its status, and
//! the [`Task`] that is due next. Services watch the tasks, so that they only see orders that need
//! work.

use std::fmt;

use chrono::{DateTime, TimeDelta, Utc};
use serde::{Deserialize, Serialize};

use example_service::{Problem, RequestId};

use super::address::Address;
use super::goods::Product;
use super::money::{self, Cents};

/// The most different products in an order or a cart.
pub(crate) const LINES_MAX: usize = 50;
/// The most pieces of a product in an order.
pub(crate) const PIECES_MAX: u32 = 1000;
/// If an order is still unpaid after this time, the customer is told that payments are delayed.
const PAYMENT_DELAY_THRESHOLD: TimeDelta = TimeDelta::seconds(3);

/// An order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Order {
    /// What was bought.
    pub(crate) products: Vec<OrderLine>,
    /// The sum.
    pub(crate) total_price: Cents,
    /// When it was placed.
    pub(crate) created_at: DateTime<Utc>,
    /// The customer's address at the time when staff shipped the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shipped_to: Option<Address>,
}

/// A product in an order, with its name and price at that time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct OrderLine {
    /// The ID of the product.
    pub(crate) product_id: String,
    /// The product's name.
    pub(crate) name: String,
    /// The number of pieces.
    pub(crate) quantity: u32,
    /// The price of one piece.
    pub(crate) price: Cents,
}

/// The status of an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Status {
    /// Placed, and not paid yet.
    New,
    /// Paid, and not sent yet.
    Paid,
    /// On its way to the customer.
    Shipped,
    /// The payment was declined, and the stock returned.
    Cancelled,
}

impl Status {
    /// Whether nothing more will happen.
    pub(crate) fn is_final(self) -> bool {
        matches!(self, Status::Shipped | Status::Cancelled)
    }

    /// False if the order has already been shipped. Fails if it must not be.
    pub(crate) fn needs_shipping(self) -> Result<bool, Problem> {
        let message = match self {
            Status::Paid => return Ok(true),
            Status::Shipped => return Ok(false),
            Status::New => "this order has not been paid yet: do not ship it",
            Status::Cancelled => "this order has been cancelled: do not ship it",
        };
        Err(Problem::conflict("order_id", message))
    }

    /// The text that the order page shows for this status. `age` is the time since the order.
    pub(crate) fn explanation(self, age: TimeDelta) -> &'static str {
        match self {
            Status::New if age > PAYMENT_DELAY_THRESHOLD => {
                "Payments are delayed at the moment. Your order is safe: we keep the goods for you, and you need not do anything."
            }
            Status::New => "We are processing your payment.",
            Status::Paid => "Thank you! We are packing your order.",
            Status::Shipped => "It is on its way to you.",
            Status::Cancelled => "Your payment was declined, and you have not been charged.",
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Status::New => "new",
            Status::Paid => "paid",
            Status::Shipped => "shipped",
            Status::Cancelled => "cancelled",
        })
    }
}

/// What is due next for an order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", tag = "due")]
pub(crate) enum Task {
    /// Charge the customer.
    Charge {
        /// The total price.
        amount: Cents,
    },
    /// Send the goods. This task waits for staff.
    Ship,
    /// Return the goods to the stock.
    Return,
}

/// A task as it waits in the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueuedTask {
    /// What is due.
    #[serde(flatten)]
    pub(crate) task: Task,
    /// The request that has placed the order, for the logs. Tasks of earlier releases have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) request_id: Option<RequestId>,
}

impl QueuedTask {
    /// Tags `task` with the ID of the current request.
    pub(crate) fn new(task: Task) -> QueuedTask {
        QueuedTask {
            task,
            request_id: RequestId::current(),
        }
    }
}

/// A requested item: a product and its quantity. Serde quotes the name of this type in error
/// responses, so other modules import it as `RequestedItem`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Wish {
    /// The ID of the product.
    pub(crate) product_id: String,
    /// The number of pieces.
    pub(crate) quantity: u32,
}

/// Checks the number of items and their quantities, and that no product is listed twice.
pub(crate) fn validate_items(items: &[Wish]) -> Result<(), Problem> {
    if items.is_empty() || items.len() > LINES_MAX {
        let message = format!("expected 1 to {LINES_MAX} products, not {}", items.len());
        return Err(Problem::invalid("products", message));
    }

    for (index, item) in items.iter().enumerate() {
        if item.quantity == 0 || item.quantity > PIECES_MAX {
            let message = format!("expected 1 to {PIECES_MAX} pieces of a product");
            return Err(Problem::invalid(
                format!("products[{index}].quantity"),
                message,
            ));
        }

        if items[..index]
            .iter()
            .any(|other| other.product_id == item.product_id)
        {
            let message = "this product is listed twice: add up the quantities";
            return Err(Problem::invalid(
                format!("products[{index}].product_id"),
                message,
            ));
        }
    }
    Ok(())
}

impl Order {
    /// The names of the products, separated by commas.
    pub(crate) fn product_names(&self) -> String {
        let names: Vec<&str> = self.products.iter().map(|line| &*line.name).collect();
        names.join(", ")
    }

    /// Builds an order at the products' current prices, from the ID, product and quantity of each
    /// line. Fails if the total exceeds `money::MAX`.
    pub(crate) fn new<'a>(
        lines: impl IntoIterator<Item = (&'a str, &'a Product, u32)>,
        created_at: DateTime<Utc>,
    ) -> Result<Order, Problem> {
        let products: Vec<OrderLine> = lines
            .into_iter()
            .map(|(id, product, quantity)| OrderLine {
                product_id: id.to_owned(),
                name: product.name.clone(),
                quantity,
                price: product.price,
            })
            .collect();

        let subtotals = products
            .iter()
            .map(|line| line.price.0 * u64::from(line.quantity));
        let total_price = Cents(subtotals.sum());
        if total_price > money::MAX {
            let message = format!("an order can cost up to €{}", money::MAX);
            return Err(Problem::invalid("products", message));
        }

        Ok(Order {
            products,
            total_price,
            created_at,
            shipped_to: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items(ids_with_quantities: &[(&str, u32)]) -> Vec<Wish> {
        ids_with_quantities
            .iter()
            .map(|(id, quantity)| Wish {
                product_id: (*id).to_owned(),
                quantity: *quantity,
            })
            .collect()
    }

    #[test]
    fn orders_have_limits() {
        assert_eq!(validate_items(&items(&[("hat", 4), ("sock", 2)])), Ok(()));
        for (invalid_items, field) in [
            (items(&[]), "products"),
            (items(&[("hat", 1); 10_000]), "products"),
            (items(&[("hat", 1), ("sock", 0)]), "products[1].quantity"),
            (items(&[("hat", u32::MAX)]), "products[0].quantity"),
            (
                items(&[("hat", 1), ("sock", 1), ("hat", 1)]),
                "products[2].product_id",
            ),
        ] {
            assert_eq!(
                validate_items(&invalid_items).unwrap_err().field.as_deref(),
                Some(field)
            );
        }
    }

    #[test]
    fn most_expensive_order_round_trips_through_json() {
        let yacht = Product {
            name: "Yacht".to_owned(),
            category: "Boats".to_owned(),
            price: money::MAX,
            ..Product::default()
        };

        let order = Order::new([("yacht", &yacht, 1)], Utc::now()).unwrap();
        let json = serde_json::to_string(&order).unwrap();
        assert_eq!(serde_json::from_str::<Order>(&json).unwrap(), order);
        assert!(Order::new([("yacht", &yacht, 2)], Utc::now()).is_err());
    }
}

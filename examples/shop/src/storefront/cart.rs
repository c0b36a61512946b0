//! The cart, kept in a cookie. So it survives the loss of any service, and visitors need no account
//! to fill it.

use example_service::{Problem, new_id};
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::rules::money::Cents;
use crate::rules::order::{LINES_MAX, PIECES_MAX, Wish as RequestedItem};
use crate::web::{MALFORMED_REQUEST, cookie, set_cookie};

const COOKIE_NAME: &str = "cart";
/// Browsers drop cookies of more than 4096 bytes.
const COOKIE_BYTES_MAX: usize = 3800;

/// What a visitor wants to buy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cart {
    /// The ID of the order that this cart becomes. It stays the same until the order is confirmed,
    /// so that buying again after an error makes no second order.
    pub(crate) order_id: String,
    /// The lines of the cart.
    pub(crate) items: Vec<RequestedItem>,
}

impl Cart {
    /// The cart of a request; empty if the cookie is missing or malformed. The cookie has the form
    /// `ORDER_ID.PRODUCT=QUANTITY&PRODUCT=QUANTITY`. Without an order ID, the cart gets a new one.
    pub(crate) fn from_headers(headers: &HeaderMap) -> Cart {
        let text = cookie(headers, COOKIE_NAME).unwrap_or_default();
        let (order_id, pairs) = match text.split_once('.') {
            Some((order_id, pairs)) => (order_id.to_owned(), pairs),
            None => (new_id(), &*text),
        };

        let pairs: Vec<(String, u32)> = serde_urlencoded::from_str(pairs).unwrap_or_default();
        let items = pairs
            .into_iter()
            .map(|(product_id, quantity)| RequestedItem {
                product_id,
                quantity,
            });
        Cart {
            order_id,
            items: items.take(LINES_MAX).collect(),
        }
    }

    /// Pieces in the cart.
    pub(crate) fn total_quantity(&self) -> u32 {
        self.items
            .iter()
            .fold(0, |sum, item| sum.saturating_add(item.quantity))
    }

    /// Sets how many pieces of a product are in the cart; 0 removes it. Fails if the cart is full.
    pub(crate) fn set_quantity(&mut self, product_id: &str, quantity: u32) -> Result<(), Problem> {
        if quantity > PIECES_MAX {
            return Err(Problem::invalid(
                "quantity",
                format!("you can buy up to {PIECES_MAX} pieces at once"),
            ));
        }

        match self
            .items
            .iter_mut()
            .find(|item| item.product_id == product_id)
        {
            Some(item) => item.quantity = quantity,
            None => self.items.push(RequestedItem {
                product_id: product_id.to_owned(),
                quantity,
            }),
        }
        self.items.retain(|item| item.quantity > 0);

        if self.items.len() > LINES_MAX || self.cookie_value().len() > COOKIE_BYTES_MAX {
            return Err(Problem::invalid(
                "product_id",
                "your cart is full: buy or remove something first",
            ));
        }
        Ok(())
    }

    /// Adds a piece of a product.
    pub(crate) fn add_one(&mut self, product_id: &str) -> Result<(), Problem> {
        self.set_quantity(product_id, self.quantity(product_id).saturating_add(1))
    }

    /// Pieces of a product in the cart.
    pub(crate) fn quantity(&self, product_id: &str) -> u32 {
        let existing = self.items.iter().find(|item| item.product_id == product_id);
        existing.map_or(0, |item| item.quantity)
    }

    /// The cookie that stores the cart, or deletes it if it is empty. `None` if the cookie is not a
    /// valid header value.
    pub(crate) fn to_cookie(&self) -> Option<HeaderValue> {
        set_cookie(COOKIE_NAME, &self.cookie_value())
    }

    fn cookie_value(&self) -> String {
        let pairs = self
            .items
            .iter()
            .map(|item| (&*item.product_id, item.quantity));
        match serde_urlencoded::to_string(pairs.collect::<Vec<_>>()) {
            Ok(pairs) if !pairs.is_empty() => format!("{}.{pairs}", self.order_id),
            _ => String::new(),
        }
    }
}

/// The form on the page of the cart. All its buttons send all lines, so that no typed quantity is
/// lost.
///
/// It holds the names and values of the fields, in order, because names repeat for each line.
#[derive(Debug)]
pub(super) struct CartForm(pub(super) Vec<(String, String)>);

impl CartForm {
    /// The quantity of each line. It is 0 for a line whose Remove button was pressed.
    pub(super) fn items(&self) -> Result<Vec<RequestedItem>, Problem> {
        let ids = self.values("product_id");
        let quantities = self.values("quantity");
        if ids.len() != quantities.len() {
            return Err(malformed_form());
        }

        let removed = self.values("remove");
        let mut items = Vec::new();
        for (id, input) in ids.into_iter().zip(quantities) {
            let input = if removed.contains(&id) { "0" } else { input };
            let Ok(quantity) = input.parse::<u32>() else {
                let message = "enter a number of pieces, or 0 to remove the product";
                return Err(Problem::invalid("quantity", message));
            };
            items.push(RequestedItem {
                product_id: id.to_owned(),
                quantity,
            });
        }
        Ok(items)
    }

    /// Whether the quantities differ from those that the page has shown. The cookie cannot tell,
    /// because the first request of a double click may already have changed it.
    pub(super) fn is_edited(&self) -> bool {
        let shown = self.values("shown_quantity");
        !shown.is_empty() && shown != self.values("quantity")
    }

    /// The total that the page has shown.
    pub(super) fn total_price(&self) -> Result<Cents, Problem> {
        let values = self.values("total_price");
        let [total] = values.as_slice() else {
            return Err(malformed_form());
        };

        total.parse::<Cents>().map_err(|error| {
            Problem::invalid(
                "total_price",
                format!("the total price is not valid: {error}"),
            )
        })
    }

    fn values(&self, name: &str) -> Vec<&str> {
        let fields = self.0.iter().filter(|(field, _)| field == name);
        fields.map(|(_, value)| value.as_str()).collect()
    }
}

/// The problem with a form that lacks a field.
pub(super) fn malformed_form() -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, MALFORMED_REQUEST)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cart_round_trips_through_its_cookie() {
        let mut cart = Cart::from_headers(&HeaderMap::new());
        cart.add_one("hat").unwrap();
        cart.add_one("hat").unwrap();
        cart.set_quantity("écharpe-n-5", 3).unwrap();
        cart.set_quantity("shoes", 1).unwrap();
        cart.set_quantity("shoes", 0).unwrap();
        assert_eq!(cart.total_quantity(), 5);

        let cookie = cart.to_cookie().unwrap();
        // A browser sends back only `NAME=VALUE`, without the attributes.
        let pair = cookie
            .to_str()
            .unwrap()
            .split(';')
            .next()
            .unwrap()
            .to_owned();
        let mut headers = HeaderMap::new();
        headers.insert("cookie", format!("a=b; {pair}").parse().unwrap());
        assert_eq!(Cart::from_headers(&headers), cart);
    }

    #[test]
    fn a_form_has_a_quantity_for_each_line() {
        for (form, expected) in [
            ("quantity=3&product_id=hat", Some(vec![3])),
            (
                "product_id=hat&quantity=3&product_id=cap&quantity=2",
                Some(vec![3, 2]),
            ),
            (
                "product_id=hat&quantity=&remove=hat&product_id=cap&quantity=2",
                Some(vec![0, 2]),
            ),
            ("product_id=hat&quantity=", None),
            ("product_id=hat&product_id=cap&quantity=2", None),
        ] {
            let items = CartForm(serde_urlencoded::from_str(form).unwrap()).items();
            let quantities: Option<Vec<u32>> = items
                .ok()
                .map(|items| items.iter().map(|item| item.quantity).collect());
            assert_eq!(quantities, expected, "{form}");
        }
    }

    #[test]
    fn a_cart_has_limits() {
        let mut cart = Cart::from_headers(&HeaderMap::new());
        for index in 0..LINES_MAX {
            cart.add_one(&format!("product-{index}")).unwrap();
        }

        assert!(cart.clone().add_one("one-more").is_err());
        assert!(cart.set_quantity("product-1", PIECES_MAX + 1).is_err());
        assert!(
            Cart::from_headers(&HeaderMap::new())
                .add_one(&"é".repeat(700))
                .is_err(),
            "no browser would keep the cookie"
        );
    }
}

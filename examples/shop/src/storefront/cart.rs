//! The cart, kept in a cookie. So it survives the loss of any service, and visitors need no account
//! to fill it.

use example_service::{Problem, new_id};
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::rules::money::Cents;
use crate::rules::order::{LINES_MAX, PIECES_MAX, Wish};
use crate::web::{UNREADABLE, cookie, set_cookie};

const NAME: &str = "cart";
/// Browsers drop cookies of more than 4096 bytes.
const BYTES_MAX: usize = 3800;

/// What a visitor wants to buy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cart {
    /// The ID of the order that this cart becomes. It stays the same until the order is confirmed,
    /// so that buying again after an error makes no second order.
    pub(crate) order_id: String,
    pub(crate) wishes: Vec<Wish>,
}

impl Cart {
    /// The cart of a request; empty if there is none, or if somebody has tampered with it.
    pub(crate) fn of(headers: &HeaderMap) -> Cart {
        let text = cookie(headers, NAME).unwrap_or_default();
        let (order_id, pairs) = match text.split_once('.') {
            Some((order_id, pairs)) => (order_id.to_owned(), pairs),
            None => (new_id(), &*text),
        };
        let pairs: Vec<(String, u32)> = serde_urlencoded::from_str(pairs).unwrap_or_default();
        let wishes = pairs.into_iter().map(|(product_id, quantity)| Wish {
            product_id,
            quantity,
        });
        Cart {
            order_id,
            wishes: wishes.take(LINES_MAX).collect(),
        }
    }

    /// Pieces in the cart.
    pub(crate) fn pieces(&self) -> u32 {
        self.wishes
            .iter()
            .fold(0, |sum, wish| sum.saturating_add(wish.quantity))
    }

    /// Sets how many pieces of a product are in the cart; 0 removes it. Fails if the cart is full.
    pub(crate) fn set(&mut self, product_id: &str, quantity: u32) -> Result<(), Problem> {
        if quantity > PIECES_MAX {
            return Err(Problem::invalid(
                "quantity",
                format!("you can buy up to {PIECES_MAX} pieces at once"),
            ));
        }
        match self
            .wishes
            .iter_mut()
            .find(|wish| wish.product_id == product_id)
        {
            Some(wish) => wish.quantity = quantity,
            None => self.wishes.push(Wish {
                product_id: product_id.to_owned(),
                quantity,
            }),
        }
        self.wishes.retain(|wish| wish.quantity > 0);
        if self.wishes.len() > LINES_MAX || self.text().len() > BYTES_MAX {
            return Err(Problem::invalid(
                "product_id",
                "your cart is full: buy or remove something first",
            ));
        }
        Ok(())
    }

    /// Adds a piece of a product.
    pub(crate) fn add(&mut self, product_id: &str) -> Result<(), Problem> {
        self.set(product_id, self.quantity(product_id).saturating_add(1))
    }

    /// Pieces of a product in the cart.
    pub(crate) fn quantity(&self, product_id: &str) -> u32 {
        let known = self
            .wishes
            .iter()
            .find(|wish| wish.product_id == product_id);
        known.map_or(0, |wish| wish.quantity)
    }

    /// The cookie that stores the cart, or deletes it if it is empty.
    pub(crate) fn cookie(&self) -> Option<HeaderValue> {
        set_cookie(NAME, &self.text())
    }

    fn text(&self) -> String {
        let pairs = self
            .wishes
            .iter()
            .map(|wish| (&*wish.product_id, wish.quantity));
        match serde_urlencoded::to_string(pairs.collect::<Vec<_>>()) {
            Ok(pairs) if !pairs.is_empty() => format!("{}.{pairs}", self.order_id),
            _ => String::new(),
        }
    }
}

/// The form on the page of the cart. All its buttons send all lines, so that no typed quantity is
/// lost.
#[derive(Debug)]
pub(super) struct CartForm(pub(super) Vec<(String, String)>);

impl CartForm {
    /// The quantity of each line. It is 0 for a line whose Remove button was pressed.
    pub(super) fn wishes(&self) -> Result<Vec<Wish>, Problem> {
        let ids = self.values("product_id");
        let quantities = self.values("quantity");
        if ids.len() != quantities.len() {
            return Err(unreadable());
        }
        let removed = self.values("remove");
        let mut wishes = Vec::new();
        for (id, typed) in ids.into_iter().zip(quantities) {
            let typed = if removed.contains(&id) { "0" } else { typed };
            let Ok(quantity) = typed.parse::<u32>() else {
                let message = "enter a number of pieces, or 0 to remove the product";
                return Err(Problem::invalid("quantity", message));
            };
            wishes.push(Wish {
                product_id: id.to_owned(),
                quantity,
            });
        }
        Ok(wishes)
    }

    /// The total that the page has shown.
    pub(super) fn total_price(&self) -> Result<Cents, Problem> {
        let values = self.values("total_price");
        let [total] = values.as_slice() else {
            return Err(unreadable());
        };
        total.parse::<Cents>().map_err(|advice| {
            Problem::invalid(
                "total_price",
                format!("the total price is not valid: {advice}"),
            )
        })
    }

    fn values(&self, name: &str) -> Vec<&str> {
        let fields = self.0.iter().filter(|(known, _)| known == name);
        fields.map(|(_, value)| value.as_str()).collect()
    }
}

/// The problem with a form that lacks a field.
pub(super) fn unreadable() -> Problem {
    Problem::new(StatusCode::UNPROCESSABLE_ENTITY, UNREADABLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cart_survives_in_its_cookie() {
        let mut cart = Cart::of(&HeaderMap::new());
        cart.add("hat").unwrap();
        cart.add("hat").unwrap();
        cart.set("écharpe-n-5", 3).unwrap();
        cart.set("shoes", 1).unwrap();
        cart.set("shoes", 0).unwrap();
        assert_eq!(cart.pieces(), 5);
        let cookie = cart.cookie().unwrap();
        let pair = cookie
            .to_str()
            .unwrap()
            .split(';')
            .next()
            .unwrap()
            .to_owned();
        let mut headers = HeaderMap::new();
        headers.insert("cookie", format!("a=b; {pair}").parse().unwrap());
        assert_eq!(Cart::of(&headers), cart);
    }

    #[test]
    fn a_form_has_a_quantity_for_each_line() {
        let quantities = |form: &str| {
            let wishes = CartForm(serde_urlencoded::from_str(form).unwrap())
                .wishes()
                .ok()?;
            Some(
                wishes
                    .iter()
                    .map(|wish| wish.quantity)
                    .collect::<Vec<u32>>(),
            )
        };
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
            assert_eq!(quantities(form), expected, "{form}");
        }
    }

    #[test]
    fn a_cart_has_limits() {
        let mut cart = Cart::of(&HeaderMap::new());
        for at in 0..LINES_MAX {
            cart.add(&format!("product-{at}")).unwrap();
        }
        assert!(cart.clone().add("one-more").is_err());
        assert!(cart.set("product-1", PIECES_MAX + 1).is_err());
        assert!(
            Cart::of(&HeaderMap::new()).add(&"é".repeat(700)).is_err(),
            "no browser would keep the cookie"
        );
    }
}

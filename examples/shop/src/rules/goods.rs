//! The goods: products, and how many pieces of each are in stock.
//!
//! Prices and stock are in separate documents because different services write them: prices belong
//! to the catalogue, and every order changes the stock.

use std::collections::BTreeSet;
use std::fmt::Display;

use http::Uri;
use kv_client::Document;
use kv_process::plain::is_control;
use serde::{Deserialize, Serialize};

use example_service::{Problem, check_visible};

use super::money::Cents;

/// The longest name of a product or a category, in characters.
const NAME_CHARS_MAX: usize = 80;
/// The longest description, in characters.
const DESCRIPTION_CHARS_MAX: usize = 1000;
/// The longest URL of an image.
const URL_BYTES_MAX: usize = 2000;
/// The longest path of a picture.
const PICTURE_BYTES_MAX: usize = 200;
/// The longest text to search for, in characters.
const SEARCH_CHARS_MAX: usize = 200;
/// The most pieces of a product.
const QUANTITY_MAX: u32 = 1_000_000;

/// A product, stored under its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Product {
    /// The name as people see it.
    pub(crate) name: String,
    /// The category under which it is listed.
    pub(crate) category: String,
    /// The price of one piece.
    pub(crate) price: Cents,
    /// The path of a drawing, for products without an image.
    pub(crate) picture: String,
    /// Plain text, which may be empty.
    #[serde(default)]
    pub(crate) description: String,
    /// The URL of a photo. If there is none, it is empty in the store, and [`Item::new`] replaces
    /// it with `picture`.
    #[serde(default)]
    pub(crate) image_url: String,
}

/// The pieces in stock, stored under the product's ID.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stock {
    /// How many there are.
    pub(crate) quantity: u32,
    /// Whether the product has been removed. Its stock remains as a record with a revision, from
    /// which caches can tell whether they have seen the removal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_removed: bool,
}

/// A product with its stock, as customers see it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    /// The ID.
    pub(crate) product_id: String,
    /// The product.
    #[serde(flatten)]
    pub(crate) product: Product,
    /// The pieces in stock.
    pub(crate) quantity: u32,
}

impl Item {
    /// A product with its stock.
    pub(crate) fn new(product: &Document<Product>, stock: Option<&Document<Stock>>) -> Item {
        let mut shown = product.value.clone();
        if shown.image_url.is_empty() {
            shown.image_url.clone_from(&shown.picture);
        }

        Item {
            // A document's `name` is its key without the prefix, not the name of the product.
            product_id: product.name.clone(),
            product: shown,
            quantity: stock.map_or(0, |stock| stock.value.quantity),
        }
    }
}

/// A case-insensitive product search: the query of the home page and of `GET /products`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Filter {
    /// Words that must all occur in the name or the description.
    pub(crate) q: String,
    /// The category; empty for all.
    pub(crate) category: String,
}

impl Filter {
    /// The items that match.
    pub(crate) fn select(&self, mut items: Vec<Item>) -> Result<Vec<Item>, Problem> {
        if self.q.chars().count() > SEARCH_CHARS_MAX {
            let message = format!("search for up to {SEARCH_CHARS_MAX} characters");
            return Err(Problem::invalid("q", message));
        }
        check_visible("q", self.q.trim())?;

        let q = self.q.to_lowercase();
        let category = self.category.trim().to_lowercase();
        if !category.is_empty() {
            items.retain(|item| item.product.category.to_lowercase() == category);
        }
        if !q.is_empty() {
            items.retain(|Item { product, .. }| {
                let text = format!("{} {}", product.name, product.description).to_lowercase();
                q.split_whitespace().all(|word| text.contains(word))
            });
        }
        Ok(items)
    }

    /// The query of the page with this filter.
    pub(crate) fn to_query(&self) -> String {
        let all = [("q", &self.q), ("category", &self.category)];
        let non_empty: Vec<_> = all
            .into_iter()
            .filter(|(_, value)| !value.is_empty())
            .collect();
        serde_urlencoded::to_string(non_empty).unwrap_or_default()
    }
}

/// Three-way merge of a form field: the page showed `expected`, staff submitted `new`, and the
/// store now has `current`. If `expected` is `None`, the result is always `new`.
pub(crate) fn merge_edit<T>(
    field: &str,
    current: T,
    expected: Option<T>,
    new: T,
) -> Result<T, Problem>
where
    T: PartialEq + Display,
{
    match expected {
        // Staff did not edit the field.
        Some(expected) if expected == new => Ok(current),
        // Staff edited the field, but it has also changed in the store. After a double click, it
        // has changed to the same value.
        Some(expected) if expected != current && new != current => {
            let message = format!("it is {current} now: enter yours again");
            Err(Problem::conflict(field, message))
        }
        _ => Ok(new),
    }
}

/// The distinct categories of `items`.
pub(crate) fn categories(items: &[Item]) -> BTreeSet<String> {
    let categories = items.iter().map(|item| &item.product.category);
    categories.cloned().collect()
}

/// The ID of a product: its name in lower case with hyphens, so that `T-shirt` and `t shirt` are
/// the same product.
pub(crate) fn product_id_from_name(name: &str) -> String {
    let name = name.to_lowercase();
    let words = name.split(|c: char| !c.is_alphanumeric());
    words
        .filter(|word| !word.is_empty())
        .collect::<Vec<_>>()
        .join("-")
}

/// Checks the name of a product.
pub(crate) fn validate_name(name: &str) -> Result<(), Problem> {
    if !is_valid_label(name) || product_id_from_name(name).is_empty() {
        let message = format!(
            "expected up to {NAME_CHARS_MAX} characters, with letters or digits, without < and >"
        );
        return Err(Problem::invalid("name", message));
    }
    Ok(())
}

fn is_valid_label(text: &str) -> bool {
    text.trim() == text
        && !text.contains(|c: char| c.is_control() || c == '<' || c == '>')
        && (1..=NAME_CHARS_MAX).contains(&text.chars().count())
}

/// Whether browsers interpret `text` as a path on the shop's own host, or as an HTTP(S) URL.
fn is_image_url(text: &str) -> bool {
    // Browsers skip tabs and line breaks, and read a backslash as a slash: `/\host` is another
    // server. Unlike `char::is_control`, `is_control` also matches line separators and characters
    // that change the direction of text.
    if text.len() > URL_BYTES_MAX
        || text.contains(|c: char| c.is_whitespace() || is_control(c) || "\\<>\"".contains(c))
    {
        return false;
    }
    if text.starts_with('/') {
        return !text.starts_with("//");
    }

    // `Uri` accepts only ASCII. Browsers encode other characters, so substitute a valid one.
    let ascii = text.replace(|c: char| !c.is_ascii(), "x");
    ascii.parse::<Uri>().is_ok_and(|url| {
        // Reject `user:password@host`, because every visitor could read the password in the URL.
        let has_user = url
            .authority()
            .is_some_and(|authority| authority.as_str().contains('@'));
        let has_host = url.host().is_some_and(|host| !host.is_empty());
        matches!(url.scheme_str(), Some("http" | "https")) && has_host && !has_user
    })
}

impl Product {
    /// Whether `name` is the product's name, ignoring case, spaces and hyphens. This is stricter
    /// than comparing IDs: `C++ shirt` and `C# shirt` have the same ID, but not the same name.
    pub(crate) fn has_name(&self, name: &str) -> bool {
        let normalize = |name: &str| name.to_lowercase().replace([' ', '-'], "");
        normalize(&self.name) == normalize(name)
    }

    /// Checks the lengths and characters of the text fields.
    pub(crate) fn validate(&self) -> Result<(), Problem> {
        validate_name(&self.name)?;
        if !is_valid_label(&self.category) {
            let message = format!("expected up to {NAME_CHARS_MAX} characters, without < and >");
            return Err(Problem::invalid("category", message));
        }

        let has_valid_chars = self
            .picture
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "/-_.".contains(c));
        let is_path = self.picture.starts_with('/') && !self.picture.starts_with("//");
        if !is_path || !has_valid_chars || self.picture.len() > PICTURE_BYTES_MAX {
            let message = "expected a path such as /pictures/shirt.svg";
            return Err(Problem::invalid("picture", message));
        }

        let has_control_char = self
            .description
            .contains(|c: char| c.is_control() && c != '\n' && c != '\t');
        if self.description.chars().count() > DESCRIPTION_CHARS_MAX || has_control_char {
            let message = format!(
                "expected up to {DESCRIPTION_CHARS_MAX} characters, without control characters"
            );
            return Err(Problem::invalid("description", message));
        }

        if !self.image_url.is_empty() && !is_image_url(&self.image_url) {
            let message = format!(
                "expected a URL such as https://example.com/hat.jpg or a path such as /pictures/hat.svg, \
                 of up to {URL_BYTES_MAX} bytes, without a password, and with %20 for a space"
            );
            return Err(Problem::invalid("image_url", message));
        }
        Ok(())
    }
}

impl Stock {
    /// What remains of a removed product.
    pub(crate) const REMOVED: Stock = Stock {
        quantity: 0,
        is_removed: true,
    };

    /// The stock of a product that is for sale.
    pub(crate) fn new(quantity: u32) -> Stock {
        Stock {
            quantity,
            is_removed: false,
        }
    }

    /// The stock as staff have counted it. `expected` is the quantity that their page showed, so
    /// that sales in the meantime are not lost. If it is `None`, the stock is overwritten.
    pub(crate) fn with_quantity(
        self,
        quantity: u32,
        expected: Option<u32>,
    ) -> Result<Stock, Problem> {
        if quantity > QUANTITY_MAX {
            let message = format!("expected 0 to {QUANTITY_MAX} pieces");
            return Err(Problem::invalid("quantity", message));
        }
        let quantity = merge_edit("quantity", self.quantity, expected, quantity)?;
        Ok(Stock::new(quantity))
    }

    /// Returns the stock after a sale. If there are too few pieces, the error names `error_field`
    /// as the invalid field of the request.
    pub(crate) fn sell(
        self,
        pieces: u32,
        product_name: &str,
        error_field: &str,
    ) -> Result<Stock, Problem> {
        let message = match self.quantity.checked_sub(pieces) {
            Some(quantity) => return Ok(Stock::new(quantity)),
            None if self.quantity == 0 => format!("{product_name} is sold out"),
            None => format!("only {} of {product_name} left", self.quantity),
        };
        Err(Problem::conflict(error_field, message))
    }

    /// The stock after the pieces of a cancelled order have been returned.
    pub(crate) fn restock(self, pieces: u32) -> Stock {
        Stock {
            quantity: (self.quantity + pieces).min(QUANTITY_MAX),
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stock_is_neither_sold_twice_nor_overwritten() {
        let stock = Stock::new;
        assert_eq!(stock(3).sell(3, "Hat", "quantity"), Ok(stock(0)));
        assert_eq!(
            stock(3).sell(4, "Hat", "quantity").unwrap_err().message,
            "only 3 of Hat left"
        );
        assert_eq!(
            stock(0).sell(1, "Hat", "quantity").unwrap_err().message,
            "Hat is sold out"
        );
        assert_eq!(stock(QUANTITY_MAX).restock(1), stock(QUANTITY_MAX));

        assert_eq!(stock(3).with_quantity(20, None), Ok(stock(20)));
        assert_eq!(stock(3).with_quantity(20, Some(3)), Ok(stock(20)));
        assert_eq!(stock(20).with_quantity(20, Some(3)), Ok(stock(20)));
        assert_eq!(
            stock(3).with_quantity(4, Some(4)),
            Ok(stock(3)),
            "staff left it alone"
        );
        for (quantity, expected) in [(QUANTITY_MAX + 1, None), (20, Some(4))] {
            let problem = stock(3).with_quantity(quantity, expected).unwrap_err();
            assert_eq!(problem.field.as_deref(), Some("quantity"));
        }
    }

    #[test]
    fn images_come_from_the_shop_or_from_web_servers() {
        for url in [
            "/pictures/hat.svg",
            "/photos/béret.jpg?size=2",
            "http://127.0.0.1:9000/hat.png",
            "HTTPS://Example.com/a%20b.jpg?w=1&h=2#top",
            "https://bücher.example/écharpe@2x.jpg",
            "https://[::1]/hat.png",
        ] {
            assert!(is_image_url(url), "{url}");
        }

        for url in [
            "hat.jpg",
            "example.com/hat.jpg",
            "//example.com/hat.jpg",
            "/\\example.com/hat.jpg",
            "/\t/example.com/hat.jpg",
            "javascript:alert(1)",
            "javascript://example.com/%0aalert(1)",
            "data:image/png;base64,AAAA",
            "ftp://example.com/hat.jpg",
            "https://",
            "https://:443/hat.jpg",
            "https://ada:secret@example.com/hat.jpg",
            "https://example.com/a b.jpg",
            "https://example.com/\"onerror=\"x",
            &format!("/{}", "x".repeat(URL_BYTES_MAX)),
        ] {
            assert!(!is_image_url(url), "{url}");
        }
    }

    #[test]
    fn names_map_to_ids_and_invalid_products_are_rejected() {
        let product = |name: &str| Product {
            name: name.to_owned(),
            category: "Tops".to_owned(),
            price: Cents(1999),
            picture: "/pictures/shirt.svg".to_owned(),
            ..Product::default()
        };

        for (name, id) in [
            ("T-shirt", "t-shirt"),
            ("t  shirt", "t-shirt"),
            ("Écharpe n° 5", "écharpe-n-5"),
        ] {
            assert_eq!(product_id_from_name(name), id);
            assert_eq!(product(name).validate(), Ok(()));
        }

        for name in ["", " hat", "!!!", "a\nb", "<b>hat</b>", &"x".repeat(81)] {
            assert_eq!(
                product(name).validate().unwrap_err().field.as_deref(),
                Some("name"),
                "{name:?}"
            );
        }

        for picture in [
            "shirt.svg",
            "//elsewhere/x.svg",
            "https://elsewhere/x.svg",
            "/a b.svg",
        ] {
            let product = Product {
                picture: picture.to_owned(),
                ..product("Hat")
            };
            assert_eq!(
                product.validate().unwrap_err().field.as_deref(),
                Some("picture"),
                "{picture}"
            );
        }
    }
}

//! What staff enter to add or update a product.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use example_service::Problem;

use super::goods::{Product, Stock, check_name, edited, id_of};
use super::money::Cents;

/// The picture of a new product for which staff have chosen none.
pub(crate) const NEUTRAL_PICTURE: &str = "/pictures/hanger.svg";

/// A new product, or changes to the one with this name. What is left out stays as it is.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Delivery {
    name: String,
    category: Option<String>,
    price: Option<Cents>,
    picture: Option<String>,
    description: Option<String>,
    image_url: Option<String>,
    #[serde(default, deserialize_with = "pieces")]
    quantity: Option<u32>,
    expected_quantity: Option<u32>,
    expected_price: Option<Cents>,
}

/// Staff see the message beside the field.
fn pieces<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u32>, D::Error> {
    Option::deserialize(input)
        .map_err(|_| D::Error::custom("expected a number of pieces, such as 20"))
}

fn missing(field: &str) -> Problem {
    Problem::invalid(
        field,
        "there is no product of this name yet, and a new one needs this field",
    )
}

impl Delivery {
    /// The ID of the product.
    pub(crate) fn product_id(&self) -> Result<String, Problem> {
        check_name(&self.name)?;
        Ok(id_of(&self.name))
    }

    /// The product after this delivery; `known` is the one with the same ID.
    pub(crate) fn product(&self, known: Option<&Product>) -> Result<Product, Problem> {
        let mut product = match known {
            Some(known) => self.updated(known)?,
            None => Product {
                name: self.name.clone(),
                category: self.category.clone().ok_or_else(|| missing("category"))?,
                price: self.price.ok_or_else(|| missing("price"))?,
                picture: self
                    .picture
                    .as_deref()
                    .unwrap_or(NEUTRAL_PICTURE)
                    .to_owned(),
                ..Product::default()
            },
        };
        if let Some(description) = &self.description {
            // Forms send line breaks as CR LF.
            product.description = description.trim().replace("\r\n", "\n");
        }
        if let Some(url) = self.image_url.as_deref().map(str::trim) {
            // A client that sends back what it has read has not chosen an image, which would hide
            // the next picture.
            product.image_url = if url == product.picture { "" } else { url }.to_owned();
        }
        product.check()?;
        Ok(product)
    }

    fn updated(&self, known: &Product) -> Result<Product, Problem> {
        if !known.has_name(&self.name) {
            let message = format!(
                "this is too similar to \"{}\": choose another name",
                known.name
            );
            return Err(Problem::conflict("name", message));
        }
        let mut product = known.clone();
        if let Some(price) = self.price {
            product.price = edited("price", known.price, self.expected_price, price)?;
        }
        if self.expected_price.is_none() {
            product.name.clone_from(&self.name);
            product.category = self.category.clone().unwrap_or(product.category);
            product.picture = self.picture.clone().unwrap_or(product.picture);
        }
        Ok(product)
    }

    /// The stock after this delivery.
    pub(crate) fn stock(&self, known: Option<Stock>) -> Result<Stock, Problem> {
        match self.quantity {
            Some(quantity) => known
                .unwrap_or_default()
                .count(quantity, self.expected_quantity),
            None => known.ok_or_else(|| missing("quantity")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn deliver(
        fields: &Value,
        known: Option<&(Product, Stock)>,
    ) -> Result<(Product, Stock), Problem> {
        let delivery: Delivery = serde_json::from_value(fields.clone()).unwrap();
        let product = delivery.product(known.map(|(product, _)| product))?;
        Ok((product, delivery.stock(known.map(|(_, stock)| *stock))?))
    }

    fn hat() -> Value {
        json!({
            "name": "Hat", "category": "Hats", "price": 20.0, "quantity": 3,
            "picture": "/pictures/hat.svg", "description": "Wide", "image_url": "https://example.com/hat.jpg",
        })
    }

    #[test]
    fn an_update_changes_only_the_fields_that_it_has() {
        let known = deliver(&hat(), None).unwrap();
        let changes = [
            ("category", json!("Sale")),
            ("price", json!(9.5)),
            ("quantity", json!(0)),
            ("picture", json!("/pictures/scarf.svg")),
            ("description", json!("")),
            ("image_url", json!("")),
        ];
        for subset in 0..1 << changes.len() {
            let mut update = json!({"name": "Hat"});
            let mut expected = hat();
            let chosen = changes
                .iter()
                .enumerate()
                .filter(|(at, _)| subset >> at & 1 == 1);
            for (_, (field, value)) in chosen {
                update[field] = value.clone();
                expected[field] = value.clone();
            }
            let (product, stock) = deliver(&update, Some(&known)).unwrap();
            let mut found = json!(product);
            found["quantity"] = stock.quantity.into();
            assert_eq!(found, expected, "{update}");
        }
    }

    #[test]
    fn a_new_product_needs_category_price_and_quantity() {
        for field in [
            "category",
            "price",
            "quantity",
            "picture",
            "description",
            "image_url",
        ] {
            let mut fields = hat();
            fields.as_object_mut().unwrap().remove(field);
            let wrong = deliver(&fields, None)
                .err()
                .and_then(|problem| problem.field);
            let is_needed = ["category", "price", "quantity"].contains(&field);
            assert_eq!(wrong.as_deref(), is_needed.then_some(field));
        }
    }

    #[test]
    fn pasted_text_is_cleaned() {
        let mut pasted = hat();
        pasted["description"] = " Wide\r\nand <light>\r\n".into();
        pasted["image_url"] = " https://example.com/hat.jpg\n".into();
        let (product, _) = deliver(&pasted, None).unwrap();
        assert_eq!(product.description, "Wide\nand <light>");
        assert_eq!(product.image_url, "https://example.com/hat.jpg");
    }
}

//! What staff enter to add or update a product.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use example_service::{Problem, check_visible};

use super::goods::{Product, Stock, merge_edit, product_id_from_name, validate_name};
use super::money::Cents;

/// The picture of a new product for which staff have chosen none.
pub(crate) const DEFAULT_PICTURE: &str = "/pictures/hanger.svg";

/// A product update: a new product, or changes to the one with this name. Omitted fields do not
/// change. Serde quotes the name of this type in error responses, so other modules import it as
/// `ProductUpdate`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Delivery {
    name: String,
    category: Option<String>,
    price: Option<Cents>,
    picture: Option<String>,
    description: Option<String>,
    image_url: Option<String>,
    #[serde(default, deserialize_with = "deserialize_quantity")]
    quantity: Option<u32>,
    /// The quantity that the staff's page showed, to detect concurrent changes.
    expected_quantity: Option<u32>,
    /// The price that the staff's page showed.
    expected_price: Option<Cents>,
}

/// Parses a quantity, with a plainer error message than serde's: staff see it beside the field.
fn deserialize_quantity<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u32>, D::Error> {
    Option::deserialize(input)
        .map_err(|_| D::Error::custom("expected a number of pieces, such as 20"))
}

fn missing_field(field: &str) -> Problem {
    Problem::invalid(
        field,
        "there is no product of this name yet, and a new one needs this field",
    )
}

/// Rejects invisible characters in the fields that have changed. Earlier releases have stored such
/// characters, and staff must still be able to update those products.
fn check_new_text(new: &Product, old: &Product) -> Result<(), Problem> {
    for (field, new, old) in [
        ("name", &new.name, &old.name),
        ("category", &new.category, &old.category),
        ("description", &new.description, &old.description),
        ("image_url", &new.image_url, &old.image_url),
    ] {
        if new != old {
            // `Product::validate` allows line breaks and tabs only in the description.
            check_visible(field, &new.replace(['\n', '\t'], " "))?;
        }
    }
    Ok(())
}

impl Delivery {
    /// The ID of the product.
    pub(crate) fn product_id(&self) -> Result<String, Problem> {
        validate_name(&self.name)?;
        Ok(product_id_from_name(&self.name))
    }

    /// The product after these changes; `existing` is the one with the same ID.
    pub(crate) fn apply_to_product(&self, existing: Option<&Product>) -> Result<Product, Problem> {
        let mut product = match existing {
            Some(existing) => self.update_existing(existing)?,
            None => Product {
                name: self.name.clone(),
                category: self
                    .category
                    .clone()
                    .ok_or_else(|| missing_field("category"))?,
                price: self.price.ok_or_else(|| missing_field("price"))?,
                picture: self
                    .picture
                    .as_deref()
                    .unwrap_or(DEFAULT_PICTURE)
                    .to_owned(),
                ..Product::default()
            },
        };

        if let Some(description) = &self.description {
            // Forms send line breaks as CR LF.
            product.description = description.trim().replace("\r\n", "\n");
        }
        if let Some(url) = self.image_url.as_deref().map(str::trim) {
            // A product without an image is served with its picture as `image_url`. If a client
            // sends that back, it is not stored, because it would hide a later change of picture.
            product.image_url = if url == product.picture { "" } else { url }.to_owned();
        }

        product.validate()?;
        check_new_text(&product, existing.unwrap_or(&Product::default()))?;
        Ok(product)
    }

    fn update_existing(&self, existing: &Product) -> Result<Product, Problem> {
        // Different names, such as `C++ shirt` and `C# shirt`, can map to the same ID.
        if !existing.has_name(&self.name) {
            // With an invisible character, both names would look the same in the message.
            check_visible("name", &self.name)?;
            let message = format!(
                "this is too similar to \"{}\": choose another name",
                existing.name
            );
            return Err(Problem::conflict("name", message));
        }

        let mut product = existing.clone();
        if let Some(price) = self.price {
            // Fails if both staff and a concurrent request have changed the price.
            product.price = merge_edit("price", existing.price, self.expected_price, price)?;
        }
        // A request with `expected_price` comes from a row of the product list, which may be out of
        // date. It must not undo concurrent changes to the name, category or picture.
        if self.expected_price.is_none() {
            product.name.clone_from(&self.name);
            product.category = self.category.clone().unwrap_or(product.category);
            product.picture = self.picture.clone().unwrap_or(product.picture);
        }
        Ok(product)
    }

    /// The stock after these changes. `existing` is `None` for a new product.
    pub(crate) fn apply_to_stock(&self, existing: Option<Stock>) -> Result<Stock, Problem> {
        match self.quantity {
            Some(quantity) => existing
                .unwrap_or_default()
                .with_quantity(quantity, self.expected_quantity),
            None => existing.ok_or_else(|| missing_field("quantity")),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn apply_update(
        fields: &Value,
        existing: Option<&(Product, Stock)>,
    ) -> Result<(Product, Stock), Problem> {
        let update: Delivery = serde_json::from_value(fields.clone()).unwrap();
        let product = update.apply_to_product(existing.map(|(product, _)| product))?;
        Ok((
            product,
            update.apply_to_stock(existing.map(|(_, stock)| *stock))?,
        ))
    }

    fn hat() -> Value {
        json!({
            "name": "Hat", "category": "Hats", "price": 20.0, "quantity": 3,
            "picture": "/pictures/hat.svg", "description": "Wide", "image_url": "https://example.com/hat.jpg",
        })
    }

    #[test]
    fn an_update_changes_only_the_fields_that_it_has() {
        let existing = apply_update(&hat(), None).unwrap();
        let changes = [
            ("category", json!("Sale")),
            ("price", json!(9.5)),
            ("quantity", json!(0)),
            ("picture", json!("/pictures/scarf.svg")),
            ("description", json!("")),
            ("image_url", json!("")),
        ];

        // Each bit of `subset` selects one of the changes.
        for subset in 0..1 << changes.len() {
            let mut update = json!({"name": "Hat"});
            let mut expected = hat();
            let chosen = changes
                .iter()
                .enumerate()
                .filter(|(index, _)| subset >> index & 1 == 1);
            for (_, (field, value)) in chosen {
                update[field] = value.clone();
                expected[field] = value.clone();
            }

            let (product, stock) = apply_update(&update, Some(&existing)).unwrap();
            let mut actual = json!(product);
            actual["quantity"] = stock.quantity.into();
            assert_eq!(actual, expected, "{update}");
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

            let rejected_field = apply_update(&fields, None)
                .err()
                .and_then(|problem| problem.field);
            let is_needed = ["category", "price", "quantity"].contains(&field);
            assert_eq!(rejected_field.as_deref(), is_needed.then_some(field));
        }
    }

    #[test]
    fn invisible_characters_are_rejected_unless_they_are_already_stored() {
        for field in ["name", "category", "description", "image_url"] {
            let mut fields = hat();
            fields[field] = format!("{}\u{200B}s", fields[field].as_str().unwrap()).into();
            let problem = apply_update(&fields, None).unwrap_err();
            assert_eq!(problem.field.as_deref(), Some(field));

            let stored = (
                serde_json::from_value(fields.clone()).unwrap(),
                Stock::new(3),
            );
            fields["price"] = 25.into();
            assert!(apply_update(&fields, Some(&stored)).is_ok(), "{field}");
        }
    }

    #[test]
    fn pasted_text_is_cleaned() {
        let mut pasted = hat();
        pasted["description"] = " Wide\r\nand <light>\r\n".into();
        pasted["image_url"] = " https://example.com/hat.jpg\n".into();
        let (product, _) = apply_update(&pasted, None).unwrap();
        assert_eq!(product.description, "Wide\nand <light>");
        assert_eq!(product.image_url, "https://example.com/hat.jpg");
    }
}

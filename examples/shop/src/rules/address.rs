//! Where a customer's orders are sent.

use example_service::{Problem, check_visible};
use serde::{Deserialize, Serialize};

/// The longest field of an address, in characters. The profile page has the same limit.
const FIELD_CHARS_MAX: usize = 100;

/// A postal address, stored under the ID of its user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Address {
    /// The name of the recipient.
    pub(crate) name: String,
    pub(crate) street: String,
    /// May be empty, because some countries have no postal codes.
    pub(crate) postal_code: String,
    pub(crate) city: String,
    pub(crate) country: String,
}

impl Address {
    /// Checks all fields, and removes the spaces around them.
    pub(crate) fn validated(&self) -> Result<Address, Problem> {
        Ok(Address {
            name: required("name", &self.name)?,
            street: required("street", &self.street)?,
            postal_code: optional("postal_code", &self.postal_code)?,
            city: required("city", &self.city)?,
            country: required("country", &self.country)?,
        })
    }
}

fn required(field: &str, text: &str) -> Result<String, Problem> {
    if text.trim().is_empty() {
        return Err(Problem::invalid(field, "this field is required"));
    }
    optional(field, text)
}

fn optional(field: &str, text: &str) -> Result<String, Problem> {
    let text = text.trim();
    if text.chars().count() > FIELD_CHARS_MAX {
        let message = format!("expected up to {FIELD_CHARS_MAX} characters");
        return Err(Problem::invalid(field, message));
    }
    check_visible(field, text)?;
    Ok(text.to_owned())
}

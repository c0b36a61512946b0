//! The service `catalogue-admin`: lets staff change what there is to buy.
//!
//! `POST /admin/products` `{"name", "category", "price", "picture", "quantity"}` adds a product, or updates the one with this name. It
//! answers 201 or 200 with `{"product_id", "revision"}`, and needs the access token of a member of staff.
//!
//! With `"expected_quantity"`, the stock changes only if exactly so many pieces are there, so that sales in the meantime are not lost. If it is
//! the same as `"quantity"`, the stock stays as it is. `"expected_price"` does the same for the price, and then no other field changes.

use axum::extract::{FromRef, State};
use axum::{Json, Router, routing::post};
use example_service::{Input, Problem, Service};
use http::StatusCode;
use kv_client::{Client, Documents};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::documents::{products, stock};
use crate::rules::goods::{Product, Stock, edited};
use crate::rules::money::Cents;
use crate::token::{User, Verifier};

/// What staff enter.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Delivery {
    name: String,
    category: String,
    price: Cents,
    picture: String,
    #[serde(deserialize_with = "pieces")]
    quantity: u32,
    expected_quantity: Option<u32>,
    expected_price: Option<Cents>,
}

/// Staff see the message beside the field.
fn pieces<'de, D: Deserializer<'de>>(input: D) -> Result<u32, D::Error> {
    u32::deserialize(input).map_err(|_| D::Error::custom("expected a number of pieces, such as 20"))
}

/// The response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    /// The ID of the product.
    pub(crate) product_id: String,
    /// The revision of the store with this change.
    pub(crate) revision: i64,
}

#[derive(Clone)]
struct CatalogueAdmin {
    store: Client,
    products: Documents<Product>,
    stock: Documents<Stock>,
    verifier: Verifier,
}

impl FromRef<CatalogueAdmin> for Verifier {
    fn from_ref(service: &CatalogueAdmin) -> Verifier {
        service.verifier.clone()
    }
}

/// Runs the service.
pub(crate) async fn run(service: Service) -> anyhow::Result<()> {
    let admin = CatalogueAdmin {
        products: products(&service.store),
        stock: stock(&service.store),
        verifier: Verifier::follow(&service),
        store: service.store.clone(),
    };
    let router = Router::new()
        .route("/admin/products", post(put))
        .with_state(admin);
    service.serve(&["/admin/products"], router).await
}

async fn put(
    State(service): State<CatalogueAdmin>,
    user: User,
    Input(delivery): Input<Delivery>,
) -> Result<(StatusCode, Json<Saved>), Problem> {
    if !user.is_staff {
        let message = "only staff can change products";
        return Err(Problem::new(StatusCode::FORBIDDEN, message));
    }
    let entered = Product {
        name: delivery.name,
        category: delivery.category,
        price: delivery.price,
        picture: delivery.picture,
    };
    entered.check()?;
    let id = entered.id();
    loop {
        let (known, stock) = tokio::try_join!(service.products.get(&id), service.stock.get(&id))?;
        if let Some(known) = known
            .as_ref()
            .filter(|known| !known.value.has_name(&entered.name))
        {
            let message = format!(
                "this is too similar to \"{}\": choose another name",
                known.value.name
            );
            return Err(Problem::conflict("name", message));
        }
        let mut product = entered.clone();
        if let (Some(known), Some(seen)) = (&known, delivery.expected_price) {
            product = known.value.clone();
            product.price = edited("price", product.price, Some(seen), entered.price)?;
        }
        let old = stock.as_ref().map(|stock| stock.value).unwrap_or_default();
        let new = old.count(delivery.quantity, delivery.expected_quantity)?;
        let conditions = vec![
            service.products.as_read(&id, known.as_ref()),
            service.stock.as_read(&id, stock.as_ref()),
        ];
        let changes = vec![
            service.products.put(&id, &product)?,
            service.stock.put(&id, &new)?,
        ];
        if let Some(revision) = service.store.change_if(conditions, changes).await? {
            let quantity = new.quantity;
            tracing::info!(product = id, quantity, staff = user.username, "stored");
            let status = match stock {
                Some(_) => StatusCode::OK,
                None => StatusCode::CREATED,
            };
            let saved = Saved {
                product_id: id,
                revision,
            };
            return Ok((status, Json(saved)));
        }
    }
}

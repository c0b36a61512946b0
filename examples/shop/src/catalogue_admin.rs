//! The service `catalogue-admin`: lets staff add, update and remove products.
//!
//! `POST /admin/products` `{"name", "category", "price", "quantity", "picture", "description",
//! "image_url"}` adds a product, or updates the one with this name. It answers 201 or 200 with
//! `{"product_id", "revision"}`, and needs the access token of a member of staff. A new product
//! needs the first four fields. An update needs only the name, and omitted fields do not change.
//! An empty `"description"` or `"image_url"` removes it.
//!
//! With `"expected_quantity"`, the stock changes only if it still has that quantity, so that
//! concurrent sales are not lost. If it is the same as `"quantity"`, the stock stays as it is.
//! `"expected_price"` does the same for the price, and then name, category and picture do not
//! change.
//!
//! `POST /admin/products/remove` `{"product_id"}` removes a product, and answers 200 in the same
//! form, also if it has already been removed. Orders keep their own copy of its name and price.

use axum::extract::{FromRef, State};
use axum::{Json, Router, routing::post};
use example_service::{Input, Problem, Service};
use http::StatusCode;
use kv_client::{Client, Documents};
use serde::{Deserialize, Serialize};

use crate::documents::{products, stock};
use crate::rules::goods::{Product, Stock};
use crate::rules::product_update::Delivery as ProductUpdate;
use crate::token::{User, Verifier};

/// More than the ID of the longest name has.
const PRODUCT_ID_BYTES_MAX: usize = 512;

/// The response.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SavedProduct {
    /// The ID of the product.
    pub(crate) product_id: String,
    /// The revision of the store with this change.
    pub(crate) revision: i64,
}

/// A request to remove a product.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Removal {
    product_id: String,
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
        // Checks access tokens against the public key in the store.
        verifier: Verifier::watch(&service),
        store: service.store.clone(),
    };

    let router = Router::new()
        .route("/admin/products", post(save_product))
        .route("/admin/products/remove", post(remove_product))
        .with_state(admin);
    // The balancer routes requests for the listed paths to this service.
    service.serve_api(&["/admin/products"], router).await
}

async fn save_product(
    State(service): State<CatalogueAdmin>,
    user: User,
    Input(update): Input<ProductUpdate>,
) -> Result<(StatusCode, Json<SavedProduct>), Problem> {
    user.require_staff("change products")?;
    let id = update.product_id()?;
    loop {
        let (existing, stock) =
            tokio::try_join!(service.products.get(&id), service.stock.get(&id))?;
        let product = update.apply_to_product(existing.as_ref().map(|existing| &existing.value))?;
        let old_stock = stock.as_ref().map(|stock| stock.value);
        let old_stock = old_stock.filter(|stock| !stock.is_removed);
        let new_stock = update.apply_to_stock(old_stock)?;

        // `as_read` requires that a document is unchanged since it was read, or is still absent.
        // Otherwise the loop tries again.
        let conditions = vec![
            service.products.as_read(&id, existing.as_ref()),
            service.stock.as_read(&id, stock.as_ref()),
        ];
        let changes = vec![
            service.products.put(&id, &product)?,
            service.stock.put(&id, &new_stock)?,
        ];

        if let Some(revision) = service.store.change_if(conditions, changes).await? {
            let quantity = new_stock.quantity;
            tracing::info!(product = id, quantity, staff = user.username, "stored");
            let status = match old_stock {
                Some(_) => StatusCode::OK,
                None => StatusCode::CREATED,
            };
            let saved = SavedProduct {
                product_id: id,
                revision,
            };
            return Ok((status, Json(saved)));
        }
    }
}

async fn remove_product(
    State(service): State<CatalogueAdmin>,
    user: User,
    Input(Removal { product_id }): Input<Removal>,
) -> Result<Json<SavedProduct>, Problem> {
    user.require_staff("remove products")?;
    if product_id.len() > PRODUCT_ID_BYTES_MAX {
        return Err(Problem::not_found("such product"));
    }

    // The stock outlives the product, so a repeated request finds it too.
    let stock = service.stock.get(&product_id).await?;
    stock.ok_or_else(|| Problem::not_found("such product"))?;

    // An order requires that its products are unchanged, so none is placed after this.
    let removal = service
        .store
        .transaction()
        .change(service.products.remove(&product_id))
        .change(service.stock.put(&product_id, &Stock::REMOVED)?);
    let revision = removal.commit().await?;
    tracing::info!(product = product_id, staff = user.username, "removed");
    Ok(Json(SavedProduct {
        product_id,
        revision,
    }))
}

//! The service `catalogue`: lists the products as JSON.
//!
//! | request | response |
//! | --- | --- |
//! | `GET /products` | `{"products": [{"product_id", "name", "category", "price", "picture", "description", "image_url", "quantity"}]}` |
//! | `GET /products?q=WORDS&category=NAME` | those with all the words in their name or description, and in this category |
//! | `GET /products/{id}` | one product in the same form |
//!
//! Responses come from a cache that a watch keeps up to date (`x-cache: hit`). The store is read
//! only for a product that is not in the cache yet (`x-cache: miss`).

use axum::extract::{Path, Query, State};
use axum::{Json, Router, routing::get};
use example_service::{Problem, Service};
use http::HeaderName;
use kv_client::Documents;
use serde::{Deserialize, Serialize};

use crate::cache::GoodsCache;
use crate::documents::{products, stock};
use crate::rules::goods::{Filter, Item, Product, Stock};

const X_CACHE: HeaderName = HeaderName::from_static("x-cache");

type ResponseWithCacheStatus<T> = ([(HeaderName, &'static str); 1], Json<T>);

/// The goods that match.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ProductList {
    /// In the order of their IDs.
    pub(crate) products: Vec<Item>,
}

#[derive(Clone)]
struct Catalogue {
    goods: GoodsCache,
    products: Documents<Product>,
    stock: Documents<Stock>,
}

/// Runs the service.
pub(crate) async fn run(service: Service) -> anyhow::Result<()> {
    let catalogue = Catalogue {
        goods: GoodsCache::watch_in_background(&service.store),
        products: products(&service.store),
        stock: stock(&service.store),
    };

    let router = Router::new()
        .route("/products", get(list_products))
        .route("/products/{id}", get(get_product))
        .with_state(catalogue);
    // The balancer routes requests for the listed paths to this service.
    service.serve_api(&["/products"], router).await
}

async fn list_products(
    State(catalogue): State<Catalogue>,
    Query(filter): Query<Filter>,
) -> Result<ResponseWithCacheStatus<ProductList>, Problem> {
    let products = filter.select(catalogue.goods.items()?)?;
    Ok(([(X_CACHE, "hit")], Json(ProductList { products })))
}

async fn get_product(
    State(catalogue): State<Catalogue>,
    Path(id): Path<String>,
) -> Result<ResponseWithCacheStatus<Item>, Problem> {
    // The cache fails until it has been loaded, which counts as a miss.
    if let Some(item) = catalogue.goods.item(&id).unwrap_or_default() {
        return Ok(([(X_CACHE, "hit")], Json(item)));
    }

    let (product, stock) = tokio::try_join!(catalogue.products.get(&id), catalogue.stock.get(&id))?;
    let product = product.ok_or_else(|| Problem::not_found("such product"))?;
    Ok((
        [(X_CACHE, "miss")],
        Json(Item::new(&product, stock.as_ref())),
    ))
}

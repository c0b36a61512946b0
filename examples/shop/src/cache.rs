//! The goods in memory. Watches keep them up to date, so reading them needs no request to the
//! store.
//!
//! A `LiveCopy` is the client library's in-memory copy of a collection of documents, and a
//! `DocumentMap` holds its contents at one moment, by ID. A `Problem` is an HTTP error response.

use std::time::Duration;

use example_service::{Problem, Service};
use http::StatusCode;
use kv_client::{Client, Document, DocumentMap, LiveCopy};
use serde::Deserialize;

use crate::documents::{products, stock};
use crate::rules::goods::{Item, Product, Stock};

/// How long the staff page waits for the cache to include a change that was just saved.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The revisions of the newest product and the newest stock. In the query of a page, they are the
/// minimum revisions that the page must show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub(crate) struct GoodsVersion {
    /// The highest revision of any product, or of the removal of one.
    pub(crate) products: i64,
    /// The highest revision of any product's stock.
    pub(crate) stock: i64,
}

impl GoodsVersion {
    /// The query that asks for this version.
    pub(crate) fn to_query(self) -> String {
        format!("products={}&stock={}", self.products, self.stock)
    }
}

fn latest_revision<T>(copy: &LiveCopy<T>, is_counted: impl Fn(&T) -> bool) -> i64 {
    let documents = copy.documents().unwrap_or_default();
    let counted = documents
        .values()
        .filter(|document| is_counted(&document.value));
    counted
        .map(|document| document.revision)
        .max()
        .unwrap_or_default()
}

/// `None` if the stock records the product's removal, which may arrive before its deletion.
fn item_for_sale(product: &Document<Product>, stock: &DocumentMap<Stock>) -> Option<Item> {
    let stock = stock.get(&product.name);
    let is_removed = stock.is_some_and(|stock| stock.value.is_removed);
    (!is_removed).then(|| Item::new(product, stock))
}

/// All goods in memory, kept up to date by watches. Asking for them fails until they have been read
/// for the first time.
#[derive(Clone, Debug)]
pub(crate) struct GoodsCache {
    products: LiveCopy<Product>,
    stock: LiveCopy<Stock>,
}

impl GoodsCache {
    /// Starts to load and watch the goods. The service is not ready until they have been loaded.
    pub(crate) fn watch(service: &Service) -> GoodsCache {
        GoodsCache {
            products: service.live_copy(&products(&service.store)),
            stock: service.live_copy(&stock(&service.store)),
        }
    }

    /// Like [`GoodsCache::watch`], but does not delay readiness. For a service that reads from the
    /// store until the goods have been loaded.
    pub(crate) fn watch_in_background(store: &Client) -> GoodsCache {
        GoodsCache {
            products: products(store).live_copy_in_background(),
            stock: stock(store).live_copy_in_background(),
        }
    }

    /// One item; none if there is no such product.
    pub(crate) fn item(&self, id: &str) -> Result<Option<Item>, Problem> {
        let (products, stock) = self.documents()?;
        let product = products.get(id);
        Ok(product.and_then(|product| item_for_sale(product, &stock)))
    }

    /// A product and its stock, with their revisions; none if one of them is not known.
    pub(crate) fn product_with_stock(
        &self,
        id: &str,
    ) -> Option<(Document<Product>, Document<Stock>)> {
        let (products, stock) = self.documents().ok()?;
        Some((products.get(id)?.clone(), stock.get(id)?.clone()))
    }

    /// All items in the order of their IDs.
    pub(crate) fn items(&self) -> Result<Vec<Item>, Problem> {
        let (products, stock) = self.documents()?;
        let items = products
            .values()
            .filter_map(|product| item_for_sale(product, &stock));
        Ok(items.collect())
    }

    fn documents(&self) -> Result<(DocumentMap<Product>, DocumentMap<Stock>), Problem> {
        let message = "the goods have not been read from the store yet: try again in a moment";
        let both = self.products.documents().zip(self.stock.documents());
        both.ok_or_else(|| Problem::new(StatusCode::SERVICE_UNAVAILABLE, message))
    }

    /// The revisions that this cache has reached.
    pub(crate) fn version(&self) -> GoodsVersion {
        let latest_removal = latest_revision(&self.stock, |stock| stock.is_removed);
        GoodsVersion {
            products: latest_revision(&self.products, |_| true).max(latest_removal),
            stock: latest_revision(&self.stock, |_| true),
        }
    }

    /// Whether this cache has reached `version`, which may come from another instance.
    pub(crate) fn has_version(&self, version: GoodsVersion) -> bool {
        let local = self.version();
        local.products >= version.products && local.stock >= version.stock
    }

    /// Waits up to `CATCH_UP_TIMEOUT` for `version`, so that staff see what they have just saved.
    pub(crate) async fn wait_for_version(&mut self, version: GoodsVersion) {
        let reached = async {
            while !self.has_version(version) {
                self.changed().await;
            }
        };
        // A page that is a little old is better than none.
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, reached).await;
    }

    /// Waits until something has changed.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            _ = self.products.changed() => {}
            _ = self.stock.changed() => {}
        }
    }
}

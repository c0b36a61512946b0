//! Caches the first page of the list, which most visitors ask for.
//!
//! The cached page is served only after a linearizable read has shown that the store has not
//! changed, so a visitor sees every name that was confirmed before the request.

use crate::list::{self, Page, StoreVersion};
use crate::registry::{Registry, StoreError};
use crate::shared_read::SharedRead;
use std::sync::Arc;

/// The first page of the list, as of the latest read.
pub(crate) struct FirstPageCache {
    page_len: usize,
    cached: SharedRead<CachedPage>,
}

#[derive(Clone)]
struct CachedPage {
    page: Arc<Page>,
    version: StoreVersion,
}

impl FirstPageCache {
    pub(crate) fn new(page_len: usize) -> FirstPageCache {
        FirstPageCache {
            page_len,
            cached: SharedRead::new(),
        }
    }

    /// The first page, as it was at some moment during this call.
    ///
    /// # Errors
    /// [`StoreError`], but not [`StoreError::OutcomeUnknown`].
    pub(crate) async fn read(&self, registry: &Registry) -> Result<Arc<Page>, StoreError> {
        let current = self.cached.get(|cached| self.refresh(registry, cached));
        Ok(current.await?.page)
    }

    /// Returns the cached page if the store has not changed, and otherwise reads the page again.
    async fn refresh(
        &self,
        registry: &Registry,
        cached: Option<CachedPage>,
    ) -> Result<CachedPage, StoreError> {
        let version = list::read_version(registry).await?;
        if let Some(cached) = cached.filter(|cached| cached.version.is_same_state_as(&version)) {
            return Ok(cached);
        }

        let page = Arc::new(list::read_first_page(registry, &version, self.page_len).await?);
        Ok(CachedPage { page, version })
    }
}

//! The pages in the cache, by address.
//!
//! A response that was requested before a write can arrive after it. So writes are numbered, a
//! request notes the latest number, and its response is dropped if the address has been written
//! since.

use std::borrow::Cow;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use parking_lot::Mutex;
use quick_cache::sync::DefaultLifecycle;
use quick_cache::{DefaultHashBuilder, Equivalent, OptionsBuilder, Weighter, sync};

use super::page::CachedPage;

/// Size of all pages together.
pub(super) const BYTES_MAX: usize = 32 << 20;
/// Pages per address, which differ in the headers that `Vary` names or in what a trusted proxy has
/// said.
const VARIANTS_MAX: usize = 4;
/// Each shard has an equal part of the memory, and all variants of an address must fit into one.
const SHARDS: usize = 4;
/// Expected size of a page, from which the size of the tables follows.
const TYPICAL_PAGE_BYTES: usize = 8 << 10;
/// The number of write counters that addresses share. A collision costs at most a cache miss.
const STRIPES: usize = 4096;

/// The host, in lower case, and the path with the query.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Address<'a> {
    pub host: Cow<'a, str>,
    pub target: Cow<'a, str>,
}

impl Address<'_> {
    pub(super) fn to_static(&self) -> Address<'static> {
        Address {
            host: self.host.to_string().into(),
            target: self.target.to_string().into(),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Key(Address<'static>);

// Allows a request to be looked up without copying its address.
impl Equivalent<Key> for Address<'_> {
    fn equivalent(&self, key: &Key) -> bool {
        *self == key.0
    }
}

/// The pages of one address, the latest first.
type Variants = Arc<[Arc<CachedPage>]>;

#[derive(Debug, Clone)]
struct PageWeighter;

impl Weighter<Key, Variants> for PageWeighter {
    fn weight(&self, Key(address): &Key, pages: &Variants) -> u64 {
        let pages: usize = pages.iter().map(|page| page.size_bytes()).sum();
        (size_of::<Key>() + address.host.len() + address.target.len() + pages) as u64
    }
}

/// The sequence number of a write, which is a request that invalidates an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(u64);

#[derive(Debug)]
pub(super) struct PageStore {
    pages: sync::Cache<Key, Variants, PageWeighter>,
    write_count: AtomicU64,
    /// The latest write to any address of each stripe. Their pages change only under its lock.
    stripes: Box<[Mutex<Version>]>,
    hasher: RandomState,
}

impl Default for PageStore {
    fn default() -> PageStore {
        let options = OptionsBuilder::new()
            .shards(SHARDS)
            .estimated_items_capacity(BYTES_MAX / TYPICAL_PAGE_BYTES)
            .weight_capacity(BYTES_MAX as u64)
            .build()
            .expect("both capacities are set");

        PageStore {
            pages: sync::Cache::with_options(
                options,
                PageWeighter,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
            write_count: AtomicU64::new(0),
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl PageStore {
    /// The latest write.
    pub(super) fn version(&self) -> Version {
        Version(self.write_count.load(SeqCst))
    }

    /// The latest page that is wanted.
    pub(super) fn find(
        &self,
        address: &Address<'_>,
        is_wanted: impl Fn(&CachedPage) -> bool,
    ) -> Option<Arc<CachedPage>> {
        self.pages
            .get(address)?
            .iter()
            .find(|page| is_wanted(page))
            .cloned()
    }

    /// Keeps a page, unless its address has been written since `version_at_request`.
    pub(super) fn insert(
        &self,
        address: Address<'static>,
        page: CachedPage,
        version_at_request: Version,
    ) {
        let last_write = self.stripe(&address).lock();
        if *last_write > version_at_request {
            return;
        }

        let page = Arc::new(page);
        let existing = self.pages.peek(&address).unwrap_or_default();
        let others = existing
            .iter()
            .filter(|other| other.is_fresh() && !other.is_same_variant(&page));
        let pages = [&page]
            .into_iter()
            .chain(others)
            .take(VARIANTS_MAX)
            .cloned();
        self.pages.insert(Key(address), pages.collect());
    }

    /// Removes the pages of an address, including those that are still on their way.
    pub(super) fn invalidate(&self, address: &Address<'_>) {
        let mut last_write = self.stripe(address).lock();
        *last_write = Version(self.write_count.fetch_add(1, SeqCst) + 1);
        self.pages.remove(address);
    }

    fn stripe(&self, address: &Address<'_>) -> &Mutex<Version> {
        &self.stripes[self.hasher.hash_one(address) as usize % STRIPES]
    }
}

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
/// reported.
const VARIANTS_MAX: usize = 4;
/// Each shard has an equal part of the memory, and all variants of an address must fit into one.
const SHARDS: usize = 4;
/// Expected size of a page, which determines the initial size of the hash tables.
const TYPICAL_PAGE_BYTES: usize = 8 << 10;
/// Addresses are hashed into this many groups, called stripes, each of which records only its
/// latest write. A collision costs at most a cache miss.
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
        let page_bytes: usize = pages.iter().map(|page| page.size_bytes()).sum();
        (size_of::<Key>() + address.host.len() + address.target.len() + page_bytes) as u64
    }
}

/// The sequence number of a write, which is a request that invalidates an address.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WriteNumber(u64);

#[derive(Debug)]
pub(super) struct PageStore {
    pages: sync::Cache<Key, Variants, PageWeighter>,
    write_count: AtomicU64,
    /// The latest write to any address of each stripe. The pages of an address change only under
    /// the lock of its stripe.
    last_write_by_stripe: Box<[Mutex<WriteNumber>]>,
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
            last_write_by_stripe: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl PageStore {
    /// The latest write to any address.
    pub(super) fn last_write(&self) -> WriteNumber {
        WriteNumber(self.write_count.load(SeqCst))
    }

    /// The newest variant of an address that satisfies the predicate.
    pub(super) fn find(
        &self,
        address: &Address<'_>,
        predicate: impl Fn(&CachedPage) -> bool,
    ) -> Option<Arc<CachedPage>> {
        self.pages
            .get(address)?
            .iter()
            .find(|page| predicate(page))
            .cloned()
    }

    /// Stores a page, unless its address has been written since `last_write_at_request`.
    pub(super) fn insert(
        &self,
        address: Address<'static>,
        page: CachedPage,
        last_write_at_request: WriteNumber,
    ) {
        let last_write = self.last_write_in_stripe(&address).lock();
        if *last_write > last_write_at_request {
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

    /// Removes the pages of an address, and keeps responses that are still arriving from being
    /// stored.
    pub(super) fn invalidate(&self, address: &Address<'_>) {
        let mut last_write = self.last_write_in_stripe(address).lock();
        *last_write = WriteNumber(self.write_count.fetch_add(1, SeqCst) + 1);
        self.pages.remove(address);
    }

    fn last_write_in_stripe(&self, address: &Address<'_>) -> &Mutex<WriteNumber> {
        &self.last_write_by_stripe[self.hasher.hash_one(address) as usize % STRIPES]
    }
}

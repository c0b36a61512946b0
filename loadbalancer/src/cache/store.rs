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

use super::page::Page;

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
    pub(super) fn owned(&self) -> Address<'static> {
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

/// The latest first.
type Variants = Arc<[Arc<Page>]>;

#[derive(Debug, Clone)]
struct Weight;

impl Weighter<Key, Variants> for Weight {
    fn weight(&self, Key(address): &Key, pages: &Variants) -> u64 {
        let pages: usize = pages.iter().map(|page| page.size()).sum();
        (size_of::<Key>() + address.host.len() + address.target.len() + pages) as u64
    }
}

/// The number of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version(u64);

#[derive(Debug)]
pub(super) struct Store {
    pages: sync::Cache<Key, Variants, Weight>,
    writes: AtomicU64,
    /// The latest write to any address of each stripe. Their pages change only under its lock.
    stripes: Box<[Mutex<Version>]>,
    hasher: RandomState,
}

impl Default for Store {
    fn default() -> Store {
        let options = OptionsBuilder::new()
            .shards(SHARDS)
            .estimated_items_capacity(BYTES_MAX / TYPICAL_PAGE_BYTES)
            .weight_capacity(BYTES_MAX as u64)
            .build()
            .expect("both capacities are set");
        Store {
            pages: sync::Cache::with_options(
                options,
                Weight,
                DefaultHashBuilder::default(),
                DefaultLifecycle::default(),
            ),
            writes: AtomicU64::new(0),
            stripes: (0..STRIPES).map(|_| Mutex::default()).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl Store {
    /// The latest write.
    pub(super) fn version(&self) -> Version {
        Version(self.writes.load(SeqCst))
    }

    /// The latest page that is wanted.
    pub(super) fn find(
        &self,
        address: &Address<'_>,
        is_wanted: impl Fn(&Page) -> bool,
    ) -> Option<Arc<Page>> {
        self.pages
            .get(address)?
            .iter()
            .find(|page| is_wanted(page))
            .cloned()
    }

    /// Keeps a page, unless its address has been written since it was `requested`.
    pub(super) fn insert(&self, address: Address<'static>, page: Page, requested: Version) {
        let written = self.stripe(&address).lock();
        if *written > requested {
            return;
        }
        let page = Arc::new(page);
        let known = self.pages.peek(&address).unwrap_or_default();
        let others = known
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
        let mut written = self.stripe(address).lock();
        *written = Version(self.writes.fetch_add(1, SeqCst) + 1);
        self.pages.remove(address);
    }

    fn stripe(&self, address: &Address<'_>) -> &Mutex<Version> {
        &self.stripes[self.hasher.hash_one(address) as usize % STRIPES]
    }
}

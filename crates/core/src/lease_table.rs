//! The table of leases: their terms, their keys, and the order in which they expire. The lease
//! commands are implemented in `lease.rs`.
//!
//! A lease's *term* is its TTL and expiry, and is unrelated to Raft's terms. `Effects` collects the
//! changes that the store must persist.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use crate::footprint::{self, LEASE_BYTES, LEASE_SET_BYTES};
use crate::implicit_lease::{LeaseKind, is_implicit_lease};
use crate::key::Key;
use crate::lease_grants::{Grantor, LeaseGrants};
use crate::metadata::{MetadataEntry, MetadataKey};
use crate::{Effects, LeaseTerm, Record, RestoreError};

/// The lease ID of a key that has no lease.
const NO_LEASE: i64 = 0;

/// A lease and the keys attached to it.
#[derive(Clone, Debug)]
struct Lease {
    term: LeaseTerm,
    keys: BTreeSet<Key>,
    grantor: Arc<Grantor>,
}

/// Ignores the grantor, which is not replicated.
impl PartialEq for Lease {
    fn eq(&self, other: &Lease) -> bool {
        self.term == other.term && self.keys == other.keys
    }
}

impl Eq for Lease {}

impl Lease {
    /// Adds a key, and returns the memory that this takes.
    fn attach(&mut self, key: Key) -> u64 {
        let bytes = self.additional_bytes(&key);
        self.keys.insert(key);
        bytes
    }

    /// Removes a key, and returns the memory that this frees.
    fn detach(&mut self, key: &Key) -> u64 {
        self.keys.remove(key);
        if self.keys.is_empty() {
            // An emptied `BTreeSet` keeps its last node allocated. Replacing it frees that memory.
            self.keys = BTreeSet::new();
        }
        self.additional_bytes(key)
    }

    /// The memory that a key takes in addition to those that are attached now.
    fn additional_bytes(&self, key: &Key) -> u64 {
        let set_bytes = if self.keys.is_empty() {
            LEASE_SET_BYTES
        } else {
            0
        };
        set_bytes + footprint::attached_key_bytes(key.as_slice())
    }
}

/// A write has taken a key from a lease.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Detachment {
    pub(crate) lease: i64,
    pub(crate) kind: LeaseKind,
}

/// A lease in a listing.
#[derive(Clone, Debug)]
pub struct LeaseSummary {
    /// The lease ID.
    pub id: i64,
    /// The number of its keys.
    pub keys: u64,
    /// Who has granted it, as far as this member knows.
    pub grantor: Arc<Grantor>,
}

/// All leases, and the cluster clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LeaseTable {
    /// The cluster clock, by which leases expire: the latest timestamp of a command.
    clock_ms: u64,
    by_id: BTreeMap<i64, Lease>,
    /// The expiry in milliseconds and the ID of each lease, the next one to expire first.
    by_expiry: BTreeSet<(u64, i64)>,
    /// The lease of each attached key.
    lease_by_key: BTreeMap<Key, i64>,
    /// The memory that attached keys take in this table.
    attached_bytes: u64,
    /// The number of keys that are attached to their implicit lease.
    implicit_count: u64,
    /// The number of leases that each client (grantor) has granted. It is not replicated.
    grants: LeaseGrants,
}

impl LeaseTable {
    /// The estimated memory usage, see [`footprint`].
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.by_id.len() as u64 * LEASE_BYTES + self.attached_bytes
    }

    pub(crate) fn grants(&self) -> &LeaseGrants {
        &self.grants
    }

    pub(crate) fn lease_summaries_from(&self, first: i64) -> impl Iterator<Item = LeaseSummary> {
        self.by_id.range(first..).map(|(&id, lease)| LeaseSummary {
            id,
            keys: lease.keys.len() as u64,
            grantor: lease.grantor.clone(),
        })
    }

    pub(crate) fn has_implicit_leases(&self) -> bool {
        self.implicit_count > 0
    }

    pub(crate) fn exists(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    pub(crate) fn clock_ms(&self) -> u64 {
        self.clock_ms
    }

    /// The TTL and expiry of a lease, if it exists.
    pub(crate) fn term(&self, id: i64) -> Option<LeaseTerm> {
        self.by_id.get(&id).map(|lease| lease.term)
    }

    pub(crate) fn keys(&self, id: i64) -> impl Iterator<Item = &Key> {
        self.by_id
            .get(&id)
            .into_iter()
            .flat_map(|lease| &lease.keys)
    }

    /// The first key of a lease that is not less than `from`.
    pub(crate) fn first_key_from(&self, id: i64, from: &[u8]) -> Option<&[u8]> {
        let keys = &self.by_id.get(&id)?.keys;
        let mut later_keys = keys.range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        later_keys.next().map(Key::as_slice)
    }

    /// The lease of a key; `NO_LEASE` for none.
    pub(crate) fn lease_of_key(&self, key: &[u8]) -> i64 {
        self.lease_by_key.get(key).copied().unwrap_or(NO_LEASE)
    }

    /// The attached keys from `first` on, in order, each with its lease.
    pub(crate) fn attached_keys_from(
        &self,
        first: &[u8],
    ) -> impl Iterator<Item = (&[u8], i64)> + use<'_> {
        let attached = self
            .lease_by_key
            .range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        attached.map(|(key, id)| (key.as_slice(), *id))
    }

    pub(crate) fn ids(&self) -> impl ExactSizeIterator<Item = i64> {
        self.by_id.keys().copied()
    }

    /// The expiry in milliseconds and the ID of each lease, the next one to expire first.
    pub(crate) fn expiries(&self) -> impl Iterator<Item = (u64, i64)> {
        self.by_expiry.iter().copied()
    }

    /// Advances the clock to a timestamp, unless the clock is already past it.
    pub(crate) fn advance_clock(&mut self, now_ms: u64, effects: &mut Effects) {
        if now_ms > self.clock_ms {
            self.clock_ms = now_ms;
            effects.set_metadata(&MetadataEntry::Clock { ms: now_ms });
        }
    }

    pub(crate) fn insert(&mut self, id: i64, term: LeaseTerm, grantor: &Grantor) {
        let lease = Lease {
            term,
            keys: BTreeSet::new(),
            grantor: self.grants.record_grant(grantor),
        };
        assert!(
            self.by_id.insert(id, lease).is_none(),
            "lease {id} already exists"
        );
        self.by_expiry.insert((term.expires_at_ms, id));
    }

    pub(crate) fn remove(&mut self, id: i64, effects: &mut Effects) {
        let lease = self
            .by_id
            .remove(&id)
            .expect("only existing leases are removed");
        assert!(lease.keys.is_empty(), "lease {id} still has keys");

        self.by_expiry.remove(&(lease.term.expires_at_ms, id));
        self.grants.record_removal(id, &lease.grantor);
        effects.remove_metadata(&MetadataKey::Lease(id));
    }

    /// Creates the lease of a put with a TTL.
    pub(crate) fn grant_derived(
        &mut self,
        id: i64,
        ttl_s: i64,
        grantor: &Grantor,
        effects: &mut Effects,
    ) {
        let term = LeaseTerm::new(ttl_s, self.clock_ms);
        self.insert(id, term, grantor);
        self.grants.record_grant_by_write();
        effects.set_metadata(&MetadataEntry::Lease { id, term });
    }

    /// Removes an implicit lease from which a write has taken the key.
    pub(crate) fn end_implicit(&mut self, id: i64, effects: &mut Effects) {
        self.remove(id, effects);
        self.grants.record_end_by_write();
    }

    /// Creates a lease, or changes its TTL. Either way, it expires one TTL from now.
    pub(crate) fn upsert(&mut self, id: i64, ttl_s: i64, effects: &mut Effects) {
        let term = LeaseTerm::new(ttl_s, self.clock_ms);
        match self.by_id.get_mut(&id) {
            Some(lease) => {
                self.by_expiry.remove(&(lease.term.expires_at_ms, id));
                self.by_expiry.insert((term.expires_at_ms, id));
                lease.term = term;
            }
            None => self.insert(id, term, &Grantor::Unknown),
        }
        effects.set_metadata(&MetadataEntry::Lease { id, term });
    }

    /// Makes the table match the leases of a standby's source, given as TTLs by lease ID.
    ///
    /// An unlisted lease is removed, unless it has keys: it then gets the maximum TTL. Bugs in etcd
    /// can leave keys whose lease no longer exists. etcd keeps such keys forever, so they must not
    /// expire on the standby either.
    pub(crate) fn replace_all(&mut self, ttls_s: &BTreeMap<i64, i64>, effects: &mut Effects) {
        let unlisted = self.by_id.iter().filter(|(id, _)| !ttls_s.contains_key(id));
        let unlisted: Vec<(i64, bool)> = unlisted
            .map(|(id, lease)| (*id, lease.keys.is_empty()))
            .collect();
        for (id, has_no_keys) in unlisted {
            if has_no_keys {
                self.remove(id, effects);
            } else {
                self.upsert(id, LeaseTerm::TTL_S_MAX, effects);
            }
        }

        for (&id, &ttl_s) in ttls_s {
            let current_ttl_s = self.term(id).map(|term| term.ttl_s);
            if current_ttl_s != Some(ttl_s) {
                self.upsert(id, ttl_s, effects);
            }
        }
    }

    /// Restarts the lease's TTL and returns it, or 0 if there is no such lease, as in etcd.
    pub(crate) fn renew(&mut self, id: i64, effects: &mut Effects) -> i64 {
        let Some(lease) = self.by_id.get_mut(&id) else {
            return 0;
        };

        let term = LeaseTerm::new(lease.term.ttl_s, self.clock_ms);
        if term != lease.term {
            self.by_expiry.remove(&(lease.term.expires_at_ms, id));
            self.by_expiry.insert((term.expires_at_ms, id));
            lease.term = term;
            effects.set_metadata(&MetadataEntry::Lease { id, term });
        }
        term.ttl_s
    }

    /// Updates the lease of a key after a write.
    pub(crate) fn apply_record(&mut self, record: &Record) -> Option<Detachment> {
        match record {
            Record::Put(kv) => self.set_lease_of_key(&kv.key, kv.lease),
            Record::Delete { key } => self.set_lease_of_key(key, NO_LEASE),
        }
    }

    /// Attaches the key to this lease instead of any other; `NO_LEASE` for none.
    fn set_lease_of_key(&mut self, key: &[u8], lease: i64) -> Option<Detachment> {
        if self.lease_of_key(key) == lease {
            return None;
        }

        let attached = self.lease_by_key.remove_entry(key);
        let detachment = attached
            .as_ref()
            .map(|(key, old_id)| self.remove_key(*old_id, key, lease));

        if lease != NO_LEASE {
            let key = attached.map_or_else(|| key.into(), |(key, _)| key);
            self.lease_by_key.insert(key.clone(), lease);
            self.add_key(lease, key)
                .expect("a put names a lease that exists");
        }
        detachment
    }

    /// Removes a key from the set of the lease `id`. `next_id` is the lease that the key moves to.
    fn remove_key(&mut self, id: i64, key: &Key, next_id: i64) -> Detachment {
        let kind = LeaseKind::of(id, key.as_slice());
        self.implicit_count -= u64::from(kind != LeaseKind::Explicit);

        let lease = self.by_id.get_mut(&id).expect("a key's lease exists");
        self.attached_bytes -= lease.detach(key);
        if lease.keys.is_empty() {
            let is_replaced = kind == LeaseKind::Pregranted
                && LeaseKind::of(next_id, key.as_slice()) == LeaseKind::Pregranted;
            self.grants
                .record_last_key_removal(id, &lease.grantor, is_replaced);
        }

        Detachment { lease: id, kind }
    }

    /// Adds a key to the set of a lease. Returns `None` if there is no such lease.
    fn add_key(&mut self, id: i64, key: Key) -> Option<()> {
        let lease = self.by_id.get_mut(&id)?;
        if lease.keys.is_empty() {
            self.grants.record_first_key(id, &lease.grantor);
        }
        self.implicit_count += u64::from(is_implicit_lease(id, key.as_slice()));
        self.attached_bytes += lease.attach(key);
        Some(())
    }

    /// The entries to store: the clock, unless it has never advanced, and all leases.
    pub(crate) fn metadata(&self) -> impl Iterator<Item = MetadataEntry> {
        let clock = (self.clock_ms > 0).then_some(MetadataEntry::Clock { ms: self.clock_ms });
        let leases = self.by_id.iter().map(|(&id, lease)| MetadataEntry::Lease {
            id,
            term: lease.term,
        });
        clock.into_iter().chain(leases)
    }

    pub(crate) fn restore_clock(&mut self, ms: u64) {
        self.clock_ms = ms;
    }

    /// Restores a lease. Must be called once for each.
    pub(crate) fn restore(&mut self, id: i64, term: LeaseTerm) {
        self.insert(id, term, &Grantor::Unknown);
    }

    /// Restores which keys are attached to which lease, once all leases are restored.
    pub(crate) fn restore_attached_keys(
        &mut self,
        attached: BTreeMap<Key, i64>,
    ) -> Result<(), RestoreError> {
        for (key, id) in &attached {
            self.add_key(*id, key.clone())
                .ok_or(RestoreError::UnknownLease { lease: *id })?;
        }
        self.lease_by_key = attached;
        Ok(())
    }
}

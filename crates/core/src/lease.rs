//! Leases: keys that exist only as long as a client renews them.
//!
//! Time is the cluster clock: milliseconds that advance only through timestamps in commands, so that all
//! nodes agree. A lease ends when the clock has reached its expiry *and* a [`crate::LeaseExpire`] command
//! that names it is applied. A renewal that precedes that command in the log keeps it alive. Which keys are
//! attached to a lease is stored in the records of the keys.

use std::collections::{BTreeMap, BTreeSet};

use crate::key::Key;
use crate::metadata::{MetadataEntry, MetadataKey};
use crate::write::Writer;
use crate::{
    Effects, Error, LeaseExpire, LeaseGrant, LeaseKeys, LeaseRenew, LeaseRevoke, LeaseTerm, Record, Response,
    RestoreError, State, Values,
};

/// A lease and the keys attached to it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Lease {
    term: LeaseTerm,
    keys: BTreeSet<Key>,
}

/// All leases, and the cluster clock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    clock_ms: u64,
    by_id: BTreeMap<i64, Lease>,
    /// Ordered by expiry, the next one first.
    by_end: BTreeSet<(u64, i64)>,
    /// The lease of each attached key.
    attached: BTreeMap<Key, i64>,
}

impl Leases {
    pub(crate) fn exists(&self, id: i64) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Advances the clock to a timestamp, unless the clock is already past it.
    fn tick(&mut self, now_ms: u64, effects: &mut Effects) {
        if now_ms > self.clock_ms {
            self.clock_ms = now_ms;
            effects.set(&MetadataEntry::Clock { ms: now_ms });
        }
    }

    fn insert(&mut self, id: i64, term: LeaseTerm) {
        let keys = BTreeSet::new();
        assert!(
            self.by_id.insert(id, Lease { term, keys }).is_none(),
            "lease {id} already exists"
        );
        self.by_end.insert((term.expires_at_ms, id));
    }

    fn remove(&mut self, id: i64, effects: &mut Effects) {
        let lease = self.by_id.remove(&id).expect("only existing leases are removed");
        assert!(lease.keys.is_empty(), "lease {id} still has keys");
        self.by_end.remove(&(lease.term.expires_at_ms, id));
        effects.remove(&MetadataKey::Lease(id));
    }

    /// Creates a lease, or changes its TTL. Its time begins now.
    pub(crate) fn set(&mut self, id: i64, ttl_s: i64, effects: &mut Effects) {
        let term = LeaseTerm::new(ttl_s, self.clock_ms);
        match self.by_id.get_mut(&id) {
            Some(lease) => {
                self.by_end.remove(&(lease.term.expires_at_ms, id));
                self.by_end.insert((term.expires_at_ms, id));
                lease.term = term;
            }
            None => self.insert(id, term),
        }
        effects.set(&MetadataEntry::Lease { id, term });
    }

    /// Sets the TTLs of these leases, and removes all others without keys. Some bugs of etcd have left keys behind whose
    /// lease is gone, which it then keeps forever. So their lease must not end here, either.
    pub(crate) fn replace(&mut self, ttls_s: &BTreeMap<i64, i64>, effects: &mut Effects) {
        let others = self.by_id.iter().filter(|(id, _)| !ttls_s.contains_key(id));
        let others: Vec<(i64, bool)> = others.map(|(id, lease)| (*id, lease.keys.is_empty())).collect();
        for (id, is_over) in others {
            if is_over {
                self.remove(id, effects);
            } else {
                self.set(id, LeaseTerm::TTL_S_MAX, effects);
            }
        }
        for (&id, &ttl_s) in ttls_s {
            if self.by_id.get(&id).is_none_or(|lease| lease.term.ttl_s != ttl_s) {
                self.set(id, ttl_s, effects);
            }
        }
    }

    /// Restarts the lease's TTL and returns it, or 0 if there is no such lease, as in etcd.
    fn renew(&mut self, id: i64, effects: &mut Effects) -> i64 {
        let Some(lease) = self.by_id.get_mut(&id) else {
            return 0;
        };
        let term = LeaseTerm::new(lease.term.ttl_s, self.clock_ms);
        if term != lease.term {
            self.by_end.remove(&(lease.term.expires_at_ms, id));
            self.by_end.insert((term.expires_at_ms, id));
            lease.term = term;
            effects.set(&MetadataEntry::Lease { id, term });
        }
        term.ttl_s
    }

    /// Updates the lease of a key after a write.
    pub(crate) fn follow(&mut self, record: &Record) {
        match record {
            Record::Put(kv) => self.attach(&kv.key, kv.lease),
            Record::Delete { key } => self.attach(key, 0),
        }
    }

    /// Attaches the key to this lease instead of any other; 0 for none.
    fn attach(&mut self, key: &[u8], lease: i64) {
        let former = match self.attached.get_mut(key) {
            Some(id) if *id == lease => return,
            Some(_) if lease == 0 => self.attached.remove(key),
            Some(id) => Some(std::mem::replace(id, lease)),
            None if lease == 0 => return,
            None => self.attached.insert(key.into(), lease),
        };
        if let Some(former) = former {
            let former = self.by_id.get_mut(&former);
            former.expect("a key's lease exists").keys.remove(key);
        }
        if lease != 0 {
            let lease = self.by_id.get_mut(&lease);
            lease
                .expect("a put names a lease that exists")
                .keys
                .insert(key.into());
        }
    }

    pub(crate) fn metadata(&self) -> impl Iterator<Item = MetadataEntry> {
        let clock = (self.clock_ms > 0).then_some(MetadataEntry::Clock { ms: self.clock_ms });
        let leases = self
            .by_id
            .iter()
            .map(|(&id, lease)| MetadataEntry::Lease { id, term: lease.term });
        clock.into_iter().chain(leases)
    }

    pub(crate) fn restore_clock(&mut self, ms: u64) {
        self.clock_ms = ms;
    }

    /// Restores a lease. Must be called once for each.
    pub(crate) fn restore(&mut self, id: i64, term: LeaseTerm) {
        self.insert(id, term);
    }

    /// Restores which keys are attached to which lease, once all leases are restored.
    pub(crate) fn restore_attached(&mut self, attached: BTreeMap<Key, i64>) -> Result<(), RestoreError> {
        for (key, id) in &attached {
            let lease = self.by_id.get_mut(id);
            let lease = lease.ok_or(RestoreError::UnknownLease { lease: *id })?;
            lease.keys.insert(key.clone());
        }
        self.attached = attached;
        Ok(())
    }
}

impl State {
    /// The cluster clock: the latest timestamp of a command, in milliseconds. It has no meaning outside the
    /// cluster.
    pub fn clock_ms(&self) -> u64 {
        self.leases.clock_ms
    }

    /// The lease with this ID, if it exists.
    pub fn lease(&self, id: i64) -> Option<LeaseTerm> {
        self.leases.by_id.get(&id).map(|lease| lease.term)
    }

    /// The keys attached to a lease, in key order; none if the lease does not exist.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        let lease = self.leases.by_id.get(&id);
        lease
            .into_iter()
            .flat_map(|lease| lease.keys.iter().map(Key::as_slice))
    }

    /// The IDs of all leases, in ascending order.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = i64> {
        self.leases.by_id.keys().copied()
    }

    /// The expiry of each lease, on the cluster clock in milliseconds, and its ID. The next one to expire comes first.
    pub fn lease_ends(&self) -> impl Iterator<Item = (u64, i64)> {
        self.leases.by_end.iter().copied()
    }

    /// etcd checks the TTL before it checks whether the ID is taken. [`crate::Command::validate`] has already
    /// checked the TTL.
    pub(crate) fn lease_grant(
        &mut self,
        grant: &LeaseGrant,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        if self.leases.exists(grant.id) {
            return Err(Error::LeaseExists);
        }
        self.leases.tick(grant.now_ms, effects);
        let term = LeaseTerm::new(grant.ttl_s, self.leases.clock_ms);
        self.leases.insert(grant.id, term);
        effects.set(&MetadataEntry::Lease { id: grant.id, term });
        Ok(Response::LeaseGrant {
            id: grant.id,
            ttl_s: term.ttl_s,
        })
    }

    pub(crate) fn lease_renew(&mut self, renew: &LeaseRenew, effects: &mut Effects) -> Response {
        self.leases.tick(renew.now_ms, effects);
        let ttls_s = renew.ids.iter().map(|&id| self.leases.renew(id, effects));
        Response::LeaseRenew {
            ttls_s: ttls_s.collect(),
        }
    }

    pub(crate) fn lease_revoke<V: Values>(
        &mut self,
        view: &V,
        revoke: &LeaseRevoke,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        if !self.leases.exists(revoke.id) {
            return Err(Error::LeaseNotFound);
        }
        self.end_lease(view, revoke.id, effects);
        Ok(Response::LeaseRevoke)
    }

    pub(crate) fn lease_expire<V: Values>(
        &mut self,
        view: &V,
        expire: &LeaseExpire,
        effects: &mut Effects,
    ) -> Response {
        self.leases.tick(expire.now_ms, effects);
        let mut expired = Vec::new();
        for &id in &expire.ids {
            let lease = self.lease(id);
            let has_expired = lease.is_some_and(|lease| lease.expires_at_ms <= self.leases.clock_ms);
            planted!("lease-ended-by-stale-list" => let has_expired = lease.is_some());
            if has_expired {
                self.end_lease(view, id, effects);
                expired.push(id);
            }
        }
        Response::LeaseExpire { expired }
    }

    /// Deletes the lease and its keys, in key order and at one revision.
    fn end_lease<V: Values>(&mut self, view: &V, id: i64, effects: &mut Effects) {
        let keys: Vec<Key> = self.leases.by_id[&id].keys.iter().cloned().collect();
        let mut writer = Writer::new(self, view, effects);
        writer.delete_keys(&keys);
        writer.commit();
        self.leases.remove(id, effects);
    }
}

impl LeaseKeys for State {
    fn keys_of(&self, lease: i64) -> impl Iterator<Item = &[u8]> {
        self.lease_keys(lease)
    }
}

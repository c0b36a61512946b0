//! Leases: keys that exist only as long as a client renews them.
//!
//! Time is the cluster clock: milliseconds that advance only through timestamps in commands, so
//! that all nodes agree. A lease ends when the clock has reached its expiry *and* a
//! [`crate::LeaseExpire`] command that names it is applied. A renewal that precedes that command in
//! the log keeps it alive. Which keys are attached to a lease is stored in the records of the keys.
//!
//! A `LeaseTerm` is a lease's TTL and expiry, and is unrelated to Raft's terms. `Effects` collects
//! the changes that the store must make durable, and `Values` reads stored values.

use crate::key::Key;
use crate::lease_grants::Grantor;
use crate::metadata::MetadataEntry;
use crate::write::CommandWriter;
use crate::{
    Effects, Error, LeaseExpire, LeaseGrant, LeaseKeys, LeaseRenew, LeaseRevoke, LeaseTerm,
    Response, State, Values,
};

impl State {
    /// The cluster clock: the latest timestamp of a command, in milliseconds. It has no meaning
    /// outside the cluster.
    pub fn clock_ms(&self) -> u64 {
        self.leases.clock_ms()
    }

    /// The lease with this ID, if it exists.
    pub fn lease(&self, id: i64) -> Option<LeaseTerm> {
        self.leases.term(id)
    }

    /// The keys attached to a lease, in key order; none if the lease does not exist.
    pub fn lease_keys(&self, id: i64) -> impl Iterator<Item = &[u8]> {
        self.leases.keys(id).map(Key::as_slice)
    }

    /// The IDs of all leases, in ascending order.
    pub fn leases(&self) -> impl ExactSizeIterator<Item = i64> {
        self.leases.ids()
    }

    /// The expiry of each lease, on the cluster clock in milliseconds, and its ID. The next one to
    /// expire comes first.
    pub fn lease_ends(&self) -> impl Iterator<Item = (u64, i64)> {
        self.leases.expiries()
    }

    /// Creates a lease, unless its ID is taken. [`crate::Command::validate`] has already checked
    /// the TTL, so an invalid TTL is reported first, as in etcd.
    pub(crate) fn grant_lease(
        &mut self,
        grant: &LeaseGrant,
        grantor: &Grantor,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        if self.leases.exists(grant.id) {
            return Err(Error::LeaseExists);
        }

        self.leases.advance_clock(grant.now_ms, effects);
        let term = LeaseTerm::new(grant.ttl_s, self.leases.clock_ms());
        self.leases.insert(grant.id, term, grantor);
        effects.set_metadata(&MetadataEntry::Lease { id: grant.id, term });

        Ok(Response::LeaseGrant {
            id: grant.id,
            ttl_s: term.ttl_s,
        })
    }

    pub(crate) fn renew_leases(&mut self, renew: &LeaseRenew, effects: &mut Effects) -> Response {
        self.leases.advance_clock(renew.now_ms, effects);
        let ttls_s = renew.ids.iter().map(|&id| self.leases.renew(id, effects));
        Response::LeaseRenew {
            ttls_s: ttls_s.collect(),
        }
    }

    pub(crate) fn revoke_lease<V: Values>(
        &mut self,
        values: &V,
        revoke: &LeaseRevoke,
        effects: &mut Effects,
    ) -> Result<Response, Error> {
        if !self.leases.exists(revoke.id) {
            return Err(Error::LeaseNotFound);
        }
        self.delete_lease(values, revoke.id, effects);
        Ok(Response::LeaseRevoke)
    }

    pub(crate) fn expire_leases<V: Values>(
        &mut self,
        values: &V,
        expire: &LeaseExpire,
        effects: &mut Effects,
    ) -> Response {
        self.leases.advance_clock(expire.now_ms, effects);

        let mut expired = Vec::new();
        for &id in &expire.ids {
            let lease = self.lease(id);
            let has_expired =
                lease.is_some_and(|lease| lease.expires_at_ms <= self.leases.clock_ms());
            // A deliberate bug that test builds can enable, to prove that the tests detect it.
            test_only_bug!("lease-ended-by-stale-list" => let has_expired = lease.is_some());
            if has_expired {
                self.delete_lease(values, id, effects);
                expired.push(id);
            }
        }
        Response::LeaseExpire { expired }
    }

    /// Revokes those of the leases that have no key written after the revision `key_revision_max`.
    /// With `None`, revokes only those that have no keys. The response has the form of an expiry,
    /// because `Response` has no variant for a bulk revocation.
    pub(crate) fn revoke_leases<V: Values>(
        &mut self,
        values: &V,
        ids: &[i64],
        key_revision_max: Option<i64>,
        effects: &mut Effects,
    ) -> Response {
        let mut revoked = Vec::new();
        for &id in ids {
            // `None` is less than any revision, so with `None` every key counts as a later write.
            let is_in_use = self
                .lease_keys(id)
                .any(|key| self.last_write(key) > key_revision_max);
            if self.leases.exists(id) && !is_in_use {
                self.delete_lease(values, id, effects);
                revoked.push(id);
            }
        }
        Response::LeaseExpire { expired: revoked }
    }

    /// Deletes the lease and its keys, in key order and at one revision.
    fn delete_lease<V: Values>(&mut self, values: &V, id: i64, effects: &mut Effects) {
        let keys: Vec<Key> = self.leases.keys(id).cloned().collect();
        let mut writer = CommandWriter::new(self, values, effects);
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

//! Chooses the lease for a restored value that was written with a TTL.
//!
//! The implicit lease of such a value ends with the next write of its key. That is no reason to
//! leave the value out, unlike an expiry or a revocation. The history tells them apart, because a
//! write records the TTL of each lease that it ends, see [`EndedLeases`]. Such a lease counts as
//! running for one more TTL, which is the longest that it could have had left.
//!
//! Refreshing a key replaces its lease, where other applications would renew theirs. So a value
//! also returns if the last of those leases is running, and never if that one was revoked.

use std::collections::BTreeMap;

use kv_core::{
    Author, Authorship, Revision,
    internals::{EndedLeases, KeyWrites, is_implicit_lease, lease_of_key},
};
use kv_store::Store;

use super::error::RewriteError;

/// Maximum number of a key's puts that are read in one search for a lease.
const PUTS_READ_MAX: usize = 64;

/// A lease for a restored value.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoredLease {
    pub(super) id: i64,
    pub(super) ttl_s: i64,
    /// Whether it has to be granted again.
    pub(super) needs_grant: bool,
}

/// What became of an implicit lease.
#[derive(Clone, Copy, Debug)]
enum Fate {
    /// It exists, or might if no write had ended it.
    Running(RestoredLease),
    RanOut,
    /// It was revoked, or it ended together with its key for an unknown reason.
    Revoked,
}

impl Fate {
    fn running(self) -> Option<RestoredLease> {
        match self {
            Fate::Running(lease) => Some(lease),
            Fate::RanOut | Fate::Revoked => None,
        }
    }
}

/// A put of a key, with its lease.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeasedPut {
    pub(super) at: Revision,
    pub(super) lease: i64,
}

/// Looks up the leases of keys in the history.
pub(super) struct LeaseHistory<'a> {
    store: &'a Store,
    current_revision: i64,
    /// The time in milliseconds since 1970.
    now_ms: u64,
    /// The authors that have been read. Many keys share a revision.
    authors: BTreeMap<i64, Option<Authorship>>,
}

impl<'a> LeaseHistory<'a> {
    pub(super) fn new(store: &'a Store, current_revision: i64, now_ms: u64) -> LeaseHistory<'a> {
        LeaseHistory {
            store,
            current_revision,
            now_ms,
            authors: BTreeMap::new(),
        }
    }

    /// The lease with which the value of `put` returns; `None` if it must not return.
    pub(super) fn lease_to_restore(
        &mut self,
        key: &[u8],
        mut put: LeasedPut,
    ) -> Result<Option<RestoredLease>, RewriteError> {
        loop {
            let (lease, last_put) = self.choose_lease(key, put)?;
            let Some(ended) = lease.filter(|lease| lease.needs_grant) else {
                return Ok(lease);
            };

            // An earlier rewrite may have granted the lease again. What became of it then counts.
            match self.find_put(key, ended.id)? {
                Some(restored) if restored.at > last_put.at => put = restored,
                _ => return Ok(lease),
            }
        }
    }

    /// Like [`LeaseHistory::lease_to_restore`], without looking beyond the key's next deletion.
    /// Also returns the last put with an implicit lease before that.
    fn choose_lease(
        &mut self,
        key: &[u8],
        put: LeasedPut,
    ) -> Result<(Option<RestoredLease>, LeasedPut), RewriteError> {
        let later_puts = self.puts_until_deletion(key, put.at);
        let first = self.last_put_with_same_lease(put, &later_puts)?;
        let last = self.last_put_with_implicit_lease(key, &later_puts)?;
        let last = last.unwrap_or(first);

        let first_fate = self.fate(key, first)?;
        let last_fate = self.fate(key, last)?;
        if matches!(last_fate, Fate::Revoked) {
            return Ok((None, last));
        }

        // The value gets its own TTL back if possible. Of the leases with that TTL, the newest one
        // lasts longest, and may have a client that renews it.
        let newest_first = [self.current(key), last_fate.running(), first_fate.running()];
        let wanted = first_fate.running().or(last_fate.running());
        let lease = wanted.and_then(|wanted| {
            let mut leases = newest_first.into_iter().flatten();
            leases.find(|lease| lease.ttl_s == wanted.ttl_s)
        });
        Ok((lease, last))
    }

    /// The implicit lease to which the key is attached now, if any.
    pub(super) fn current(&self, key: &[u8]) -> Option<RestoredLease> {
        let id = self.store.with_state(|state| lease_of_key(state, key));
        self.existing(id).filter(|_| is_implicit_lease(id, key))
    }

    /// Finds a recent put of the key with this lease.
    pub(super) fn find_put(
        &self,
        key: &[u8],
        lease: i64,
    ) -> Result<Option<LeasedPut>, RewriteError> {
        let newest_first: Vec<Revision> = self.store.with_state(|state| {
            let writes = KeyWrites::new(state, key);
            let numbers = (0..writes.count_through(self.current_revision)).rev();
            let writes = numbers.filter_map(|number| writes.get(number));
            let puts = writes.filter_map(|(at, is_deletion)| (!is_deletion).then_some(at));
            puts.take(PUTS_READ_MAX).collect()
        });
        self.first_matching_put(newest_first, |found| found == lease)
    }

    /// Whether the write that follows `put` has ended its lease.
    pub(super) fn is_ended_by_next_write(
        &mut self,
        key: &[u8],
        put: LeasedPut,
    ) -> Result<bool, RewriteError> {
        let next_write = self.next_write(key, put.at);
        let Some((at, _)) = next_write.filter(|_| is_implicit_lease(put.lease, key)) else {
            return Ok(false);
        };
        let authorship = self.authorship(at.main)?;
        Ok(authorship.is_some_and(|authorship| ended_ttl_s(authorship, at).is_some()))
    }

    /// What became of the lease of `put`, which is the last put with that lease.
    fn fate(&mut self, key: &[u8], put: LeasedPut) -> Result<Fate, RewriteError> {
        if let Some(lease) = self.existing(put.lease) {
            return Ok(Fate::Running(lease));
        }
        let Some((at, is_deletion)) = self.next_write(key, put.at) else {
            return Ok(Fate::RanOut);
        };

        let now_ms = self.now_ms;
        let authorship = self.authorship(at.main)?;
        if let Some(authorship) = authorship
            && let Some(ttl_s) = ended_ttl_s(authorship, at)
        {
            let elapsed_s = now_ms.saturating_sub(authorship.unix_ms) / 1000;
            if elapsed_s >= ttl_s.unsigned_abs() {
                return Ok(Fate::RanOut);
            }
            return Ok(Fate::Running(RestoredLease {
                id: put.lease,
                ttl_s,
                needs_grant: true,
            }));
        }

        let is_expiry = authorship.is_some_and(|by| matches!(by.author, Author::Expiry { .. }));
        Ok(if is_deletion && !is_expiry {
            Fate::Revoked
        } else {
            Fate::RanOut
        })
    }

    fn existing(&self, id: i64) -> Option<RestoredLease> {
        let term = self.store.with_state(|state| state.lease(id))?;
        Some(RestoredLease {
            id,
            ttl_s: term.ttl_s,
            needs_grant: false,
        })
    }

    /// The write of the key that follows the one at `at`, and whether it is a deletion.
    fn next_write(&self, key: &[u8], at: Revision) -> Option<(Revision, bool)> {
        self.store
            .with_state(|state| self.writes_after(KeyWrites::new(state, key), at).next())
    }

    /// The puts of the key that follow the one at `at`, up to its next deletion.
    fn puts_until_deletion(&self, key: &[u8], at: Revision) -> Vec<Revision> {
        self.store.with_state(|state| {
            self.writes_after(KeyWrites::new(state, key), at)
                .map_while(|(at, is_deletion)| (!is_deletion).then_some(at))
                .collect()
        })
    }

    fn writes_after(
        &self,
        writes: KeyWrites<'_>,
        at: Revision,
    ) -> impl Iterator<Item = (Revision, bool)> {
        let numbers = writes.count_through(at.main)..writes.count_through(self.current_revision);
        numbers.filter_map(move |number| writes.get(number))
    }

    /// Follows `put` through the later ones that have kept its lease, as with `--ignore-lease`.
    fn last_put_with_same_lease(
        &self,
        mut put: LeasedPut,
        later_puts: &[Revision],
    ) -> Result<LeasedPut, RewriteError> {
        for &at in later_puts.iter().take(PUTS_READ_MAX) {
            if self.lease_at(at)? != Some(put.lease) {
                break;
            }
            put.at = at;
        }
        Ok(put)
    }

    fn last_put_with_implicit_lease(
        &self,
        key: &[u8],
        puts: &[Revision],
    ) -> Result<Option<LeasedPut>, RewriteError> {
        let newest_first = puts.iter().copied().rev().take(PUTS_READ_MAX);
        self.first_matching_put(newest_first, |lease| is_implicit_lease(lease, key))
    }

    fn first_matching_put(
        &self,
        puts: impl IntoIterator<Item = Revision>,
        is_wanted_lease: impl Fn(i64) -> bool,
    ) -> Result<Option<LeasedPut>, RewriteError> {
        for at in puts {
            if let Some(lease) = self.lease_at(at)?
                && is_wanted_lease(lease)
            {
                return Ok(Some(LeasedPut { at, lease }));
            }
        }
        Ok(None)
    }

    /// `None` if the put has been compacted.
    fn lease_at(&self, at: Revision) -> Result<Option<i64>, RewriteError> {
        Ok(self.store.put_at(at)?.map(|kv| kv.lease))
    }

    fn authorship(&mut self, revision: i64) -> Result<Option<&Authorship>, RewriteError> {
        if !self.authors.contains_key(&revision) {
            let limit = 1;
            let authorship = self.store.authors(revision..=revision, limit)?.pop();
            self.authors.insert(revision, authorship);
        }
        Ok(self.authors[&revision].as_ref())
    }
}

/// The TTL of the implicit lease that the write at `at` has ended, if any.
fn ended_ttl_s(authorship: &Authorship, at: Revision) -> Option<i64> {
    let Author::Client { address, .. } = &authorship.author else {
        return None;
    };
    let (_, ended_leases) = EndedLeases::split_address(address);
    ended_leases.ttl_s(at.sub)
}

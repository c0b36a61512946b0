//! Chooses the lease for a restored value that was written with a TTL.
//!
//! The implicit lease of such a value ends with the next write of its key. That is no reason to
//! leave the value out, unlike an expiry or a revocation. The author of that write tells them
//! apart, see [`EndedLeases`]. A lease that a write has ended counts as running for one more TTL,
//! which is the longest that it could have had left.
//!
//! Refreshing a key replaces its lease, where other applications would renew theirs. So a value
//! also returns if the last of those leases is running. It never returns if that one was revoked,
//! or the one that the key got after it was recreated.

use std::{collections::BTreeMap, ops::Range};

use kv_core::{
    Author, Authorship, EndedLeases, KeyWrites, Revision, derived_ttl_s, is_implicit_lease,
};
use kv_proto::rewrite::REWRITE_BYTES_MAX;
use kv_store::Store;

use super::{
    error::RewriteError,
    select::{Candidate, ValueSource},
};

/// Maximum number of a key's puts that are read in one search for a lease.
const PUTS_READ_MAX: usize = 64;
/// Maximum number of groups of authors that are kept, at about 16 kB each.
const AUTHOR_GROUPS_MAX: usize = 2048;

/// A lease for a restored value.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoredLease {
    pub(super) id: i64,
    pub(super) ttl_s: i64,
    /// Whether the value needs a new lease with this TTL.
    pub(super) has_ended: bool,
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

/// A write of a key, and whether it is a deletion.
type Write = (Revision, bool);

/// What the author of a revision says about the leases that it took keys from.
struct Cause {
    revision: i64,
    unix_ms: u64,
    is_expiry: bool,
    ended_leases: EndedLeases,
}

impl From<Authorship> for Cause {
    fn from(authorship: Authorship) -> Cause {
        Cause {
            revision: authorship.revision,
            unix_ms: authorship.unix_ms,
            is_expiry: matches!(authorship.author, Author::Expiry { .. }),
            ended_leases: match &authorship.author {
                Author::Client { address, .. } => EndedLeases::split_address(address).1,
                _ => EndedLeases::default(),
            },
        }
    }
}

/// Looks up the leases of keys in the history.
pub(super) struct LeaseHistory<'a> {
    store: &'a Store,
    current_revision: i64,
    /// The time in milliseconds since 1970.
    now_ms: u64,
    /// The keys of the rewrite, until their puts have been read ahead.
    unread_keys: &'a [Candidate<'a>],
    /// The leases of the puts that have been read.
    leases: BTreeMap<Revision, i64>,
    /// By the first revision of a group of authors, which the store can only decode as a whole.
    causes: BTreeMap<i64, Vec<Cause>>,
}

impl<'a> LeaseHistory<'a> {
    pub(super) fn new(
        store: &'a Store,
        current_revision: i64,
        now_ms: u64,
        keys: &'a [Candidate<'a>],
    ) -> LeaseHistory<'a> {
        LeaseHistory {
            store,
            current_revision,
            now_ms,
            unread_keys: keys,
            leases: BTreeMap::new(),
            causes: BTreeMap::new(),
        }
    }

    /// Reads the puts that the keys most likely need, in the order in which they are stored. One
    /// by one, each would cost the decompression of its neighbours.
    fn read_ahead(&mut self) {
        let candidates = std::mem::take(&mut self.unread_keys);
        let likely_puts = candidates.iter().map(|key| self.likely_puts(key));
        let positions: Vec<Revision> = likely_puts.flatten().flatten().collect();
        let Some(oldest) = positions.iter().min() else {
            return;
        };

        // After an error, the puts that are really needed are read again, and report it.
        let puts = self
            .store
            .puts_at(positions.clone(), oldest.main, REWRITE_BYTES_MAX);
        let read = positions.into_iter().zip(puts.into_iter().flatten());
        self.leases
            .extend(read.map_while(|(at, kv)| Some((at, kv.ok()?.lease))));
    }

    /// The first and the last put between the value to restore and the current one.
    fn likely_puts(&self, candidate: &Candidate<'_>) -> [Option<Revision>; 2] {
        let after = match candidate.source {
            ValueSource::Earlier(Some(earlier)) => earlier.at.main,
            ValueSource::Imported(entry) if entry.lease.is_some_and(|lease| lease != 0) => 0,
            _ => return [None, None],
        };
        let current = candidate.current.map(|stored| stored.at);

        self.store.with_state(|state| {
            let writes = KeyWrites::new(state, &candidate.key);
            let numbers = writes.count_through(after)..writes.count_through(self.current_revision);
            let mut puts = numbers
                .filter_map(|number| writes.get(number))
                .filter_map(|(at, is_deletion)| (!is_deletion).then_some(at))
                .filter(|at| Some(*at) != current);
            [puts.next(), puts.next_back()]
        })
    }

    /// Notes the lease of a put that the caller has read.
    pub(super) fn remember(&mut self, put: LeasedPut) {
        self.leases.insert(put.at, put.lease);
    }

    /// The lease with which the value of `put` returns; `None` if it must not return.
    pub(super) fn lease_to_restore(
        &mut self,
        key: &[u8],
        put: LeasedPut,
    ) -> Result<Option<RestoredLease>, RewriteError> {
        let later = self.writes_after(key, put.at);
        let is_deleted = later.last().is_some_and(|(_, is_deletion)| *is_deletion);
        let current = if is_deleted { None } else { self.current(key) };
        if let Some(own) = self.certainly_running(key, put.lease, &later)? {
            return Ok(current
                .filter(|lease| lease.ttl_s == own.ttl_s)
                .or(Some(own)));
        }

        let deletion = later.iter().position(|(_, is_deletion)| *is_deletion);
        let deletion = deletion.unwrap_or(later.len());

        let keeping = self.count_puts_with_lease(&later[..deletion], put.lease)?;
        let own = self.fate(key, put.lease, later.get(keeping))?;
        let refreshed = self.last_fate(key, &later, keeping..deletion)?;
        let last = refreshed.unwrap_or(own);
        let recreated = self.last_fate(key, &later, deletion..later.len())?;
        if matches!(last, Fate::Revoked) || matches!(recreated, Some(Fate::Revoked)) {
            return Ok(None);
        }

        // The value gets its own TTL back if possible. Of the leases with that TTL, the newest one
        // lasts longest, and may have a client that renews it.
        let Some(wanted) = own.running().or(last.running()) else {
            return Ok(None);
        };
        let newest_first = [current, last.running(), own.running()];
        let mut leases = newest_first.into_iter().flatten();
        Ok(leases.find(|lease| lease.ttl_s == wanted.ttl_s))
    }

    /// A derived lease, if the authors of the `later` writes of its key show that it is running and
    /// that nothing was revoked. In this common case, no put has to be read.
    fn certainly_running(
        &mut self,
        key: &[u8],
        id: i64,
        later: &[Write],
    ) -> Result<Option<RestoredLease>, RewriteError> {
        if derived_ttl_s(id, key).is_none() {
            return Ok(None);
        }

        for (at, _) in later.iter().filter(|(_, is_deletion)| *is_deletion) {
            let cause = self.cause(at.main)?;
            if cause.is_none_or(|cause| cause.ended_leases.is_empty()) {
                return Ok(None);
            }
        }
        // If the next write has kept the lease, it has lasted even longer.
        Ok(self.fate(key, id, later.first())?.running())
    }

    /// The implicit lease to which the key is attached now, if any.
    pub(super) fn current(&self, key: &[u8]) -> Option<RestoredLease> {
        let id = self.store.with_state(|state| state.lease_of_key(key));
        is_implicit_lease(id, key).then(|| self.existing(id))?
    }

    /// Finds a recent put of the key with this lease, unless it has been compacted.
    pub(super) fn find_put(
        &mut self,
        key: &[u8],
        lease: i64,
    ) -> Result<Option<LeasedPut>, RewriteError> {
        let newest_first: Vec<Write> = self.store.with_state(|state| {
            let writes = KeyWrites::new(state, key);
            // Earlier writes stay in the index until they are swept, but their authors are gone.
            let oldest = writes.count_through(state.compacted()).saturating_sub(1);
            let numbers = (oldest..writes.count_through(self.current_revision)).rev();
            let writes = numbers.filter_map(|number| writes.get(number));
            let puts = writes.filter(|(_, is_deletion)| !is_deletion);
            puts.take(PUTS_READ_MAX).collect()
        });

        for (at, _) in newest_first {
            if self.lease_at(at)? == Some(lease) {
                return Ok(Some(LeasedPut { at, lease }));
            }
        }
        Ok(None)
    }

    /// Whether the write that follows `put` has ended its lease.
    pub(super) fn is_ended_by_next_write(
        &mut self,
        key: &[u8],
        put: LeasedPut,
    ) -> Result<bool, RewriteError> {
        let Some(&(at, _)) = self.writes_after(key, put.at).first() else {
            return Ok(false);
        };
        let ended_leases = self.cause(at.main)?.map(|cause| &cause.ended_leases);
        Ok(ended_leases.is_some_and(|ended| ended.ttl_s_of(put.lease, key, at.sub).is_some()))
    }

    /// What became of the last implicit lease that the key got from one of the writes in `range`.
    fn last_fate(
        &mut self,
        key: &[u8],
        writes: &[Write],
        range: Range<usize>,
    ) -> Result<Option<Fate>, RewriteError> {
        for index in range.rev().take(PUTS_READ_MAX) {
            let (at, is_deletion) = writes[index];
            if !is_deletion
                && let Some(lease) = self.lease_at(at)?
                && is_implicit_lease(lease, key)
            {
                return self.fate(key, lease, writes.get(index + 1)).map(Some);
            }
        }
        Ok(None)
    }

    /// What became of a lease. `next_write` is the one that took the key from it.
    fn fate(
        &mut self,
        key: &[u8],
        id: i64,
        next_write: Option<&Write>,
    ) -> Result<Fate, RewriteError> {
        if let Some(lease) = self.existing(id) {
            return Ok(Fate::Running(lease));
        }
        let Some(&(at, is_deletion)) = next_write else {
            return Ok(Fate::RanOut);
        };

        let now_ms = self.now_ms;
        let cause = self.cause(at.main)?;
        if let Some(cause) = cause
            && let Some(ttl_s) = cause.ended_leases.ttl_s_of(id, key, at.sub)
        {
            let elapsed_s = now_ms.saturating_sub(cause.unix_ms) / 1000;
            if elapsed_s >= ttl_s.unsigned_abs() {
                return Ok(Fate::RanOut);
            }
            return Ok(Fate::Running(RestoredLease {
                id,
                ttl_s,
                has_ended: true,
            }));
        }

        let is_expiry = cause.is_some_and(|cause| cause.is_expiry);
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
            has_ended: false,
        })
    }

    /// The writes of the key that follow the one at `at`.
    fn writes_after(&self, key: &[u8], at: Revision) -> Vec<Write> {
        self.store.with_state(|state| {
            let writes = KeyWrites::new(state, key);
            let numbers =
                writes.count_through(at.main)..writes.count_through(self.current_revision);
            numbers.filter_map(|number| writes.get(number)).collect()
        })
    }

    /// How many of the first `puts` have kept this lease, as with `--ignore-lease`.
    fn count_puts_with_lease(&mut self, puts: &[Write], lease: i64) -> Result<usize, RewriteError> {
        let mut count = 0;
        for &(at, _) in puts.iter().take(PUTS_READ_MAX) {
            if self.lease_at(at)? != Some(lease) {
                break;
            }
            count += 1;
        }
        Ok(count)
    }

    /// `None` if the put has been compacted.
    fn lease_at(&mut self, at: Revision) -> Result<Option<i64>, RewriteError> {
        if !self.leases.contains_key(&at) {
            self.read_ahead();
        }
        match self.leases.get(&at) {
            Some(lease) => Ok(Some(*lease)),
            None => Ok(self.store.put_at(at)?.map(|kv| kv.lease)),
        }
    }

    /// `None` if the revision has no author, or has been compacted.
    fn cause(&mut self, revision: i64) -> Result<Option<&Cause>, RewriteError> {
        let first = revision - revision % Authorship::GROUP_REVISIONS;
        if !self.causes.contains_key(&first) {
            if self.causes.len() == AUTHOR_GROUPS_MAX {
                self.causes.pop_first();
            }
            let group = first..=first + Authorship::GROUP_REVISIONS - 1;
            let limit = Authorship::GROUP_REVISIONS as usize;
            let authors = self.store.authors(group, limit)?;
            self.causes
                .insert(first, authors.into_iter().map(Cause::from).collect());
        }

        let causes = &self.causes[&first];
        let index = causes.binary_search_by_key(&revision, |cause| cause.revision);
        Ok(index.ok().map(|index| &causes[index]))
    }
}

//! Checks writes against prefix quotas.
//!
//! Each quota caches its usage. Writes update the cache, but compactions do not, so it is an upper
//! bound. The key index is consulted again before a write is rejected. Decisions thus never depend
//! on the cache, which differs between nodes.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::definition::{
    PREFIX_BYTES_MAX, QUOTA_ROLE, QUOTAS_MAX, Quota, QuotaChange, QuotaChangeError,
};
use crate::index::KeyIndex;
use crate::usage::{KeyUsage, WRITE_OVERHEAD_BYTES};
use crate::{Auth, Error, Permission, Record, Revision};

/// A quota and its usage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaStatus {
    /// The prefix and its limits.
    pub quota: Quota,
    /// The current usage. It can exceed the limits, for example after they were lowered.
    pub usage: KeyUsage,
    /// The writes that were rejected since this node loaded its state.
    pub rejected_writes: u64,
}

/// The limit that a write would have exceeded, with its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExceededLimit {
    /// The maximum size.
    Bytes(u64),
    /// The maximum number of keys.
    Keys(u64),
}

/// Why a quota has rejected a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuotaViolation {
    /// The prefix of the quota.
    pub prefix: Bytes,
    /// The limit that the write would have exceeded.
    pub limit: ExceededLimit,
    /// The quota as it is now.
    pub quota: Quota,
    /// The limits with which the write would have fitted; 0 for one that it did not exceed.
    pub needed: KeyUsage,
}

/// All quotas, ordered by prefix. No prefix starts with another.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct QuotaTable(Vec<TrackedQuota>);

/// A quota, with data that is local to this node.
#[derive(Clone, Debug)]
struct TrackedQuota {
    quota: Quota,
    /// `None` until a write is checked, and after `clear_caches`.
    cache: Option<CachedUsage>,
    rejected_writes: u64,
    /// The store's revision at the last rejection, and the reason.
    last_rejection: Option<(i64, Excess)>,
    /// The compacted revision at the last rejection, and the size of that write.
    last_rejected_bytes: Option<(i64, u64)>,
}

/// See the fields of [`QuotaViolation`].
#[derive(Clone, Copy, Debug)]
struct Excess {
    limit: ExceededLimit,
    needed: KeyUsage,
}

#[derive(Clone, Copy, Debug)]
struct CachedUsage {
    usage: KeyUsage,
    /// The compacted revision for which `usage` is exact.
    compacted: i64,
}

/// How the writes of a command change the usage of one prefix.
#[derive(Clone, Copy, Debug, Default)]
struct UsageDelta {
    bytes: u64,
    keys: i64,
    has_put: bool,
}

impl QuotaTable {
    /// Reads the quotas, which are stored as the permissions of a reserved role.
    pub(crate) fn from_auth(auth: &Auth) -> QuotaTable {
        let mut table = QuotaTable::default();
        let permissions = auth.permissions(QUOTA_ROLE).unwrap_or_default();

        for quota in permissions.iter().filter_map(Quota::from_permission) {
            // etcd and earlier releases let root edit the role, so it can have invalid entries.
            let _ = table.apply_change(QuotaChange::Set(quota));
        }
        table
    }

    pub(crate) fn to_permissions(&self) -> Vec<Permission> {
        self.0
            .iter()
            .map(|tracked| tracked.quota.to_permission())
            .collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The position of the quota with this prefix, or the one at which it would be inserted.
    fn search(&self, prefix: &[u8]) -> Result<usize, usize> {
        self.0
            .binary_search_by(|tracked| tracked.quota.prefix[..].cmp(prefix))
    }

    /// The position of the quota that applies to a key.
    fn position_for_key(&self, key: &[u8]) -> Option<usize> {
        // Prefixes are not nested, so only the last one that is not greater than the key can match.
        let position = match self.search(key) {
            Ok(position) => position,
            Err(next) => next.checked_sub(1)?,
        };
        key.starts_with(&self.0[position].quota.prefix)
            .then_some(position)
    }

    pub(crate) fn check_change(&self, change: &QuotaChange) -> Result<(), QuotaChangeError> {
        let prefix = change.prefix();
        if prefix.is_empty() || prefix.len() > PREFIX_BYTES_MAX {
            return Err(QuotaChangeError::InvalidPrefix);
        }
        if let QuotaChange::Set(quota) = change
            && quota.bytes_max.is_none()
            && quota.keys_max.is_none()
        {
            return Err(QuotaChangeError::NoLimit);
        }

        match (change, self.search(prefix)) {
            (_, Ok(_)) => Ok(()),
            (QuotaChange::Remove(_), Err(_)) => Err(QuotaChangeError::NotFound),
            (QuotaChange::Set(_), Err(position)) => self.check_insertion(position, prefix),
        }
    }

    /// Checks a new prefix that would be inserted at `position`. The prefixes are sorted and not
    /// nested, so if it overlaps any of them, it overlaps one of its two neighbours.
    fn check_insertion(&self, position: usize, prefix: &[u8]) -> Result<(), QuotaChangeError> {
        for neighbour in self.0.iter().skip(position.saturating_sub(1)).take(2) {
            let other = &neighbour.quota.prefix;
            if other.starts_with(prefix) || prefix.starts_with(other) {
                return Err(QuotaChangeError::Nested(other.clone()));
            }
        }

        if self.0.len() >= QUOTAS_MAX {
            return Err(QuotaChangeError::TooMany);
        }
        Ok(())
    }

    pub(crate) fn apply_change(&mut self, change: QuotaChange) -> Result<(), QuotaChangeError> {
        self.check_change(&change)?;

        match (self.search(change.prefix()), change) {
            (Ok(position), QuotaChange::Set(quota)) => self.0[position].quota = quota,
            (Err(position), QuotaChange::Set(quota)) => {
                self.0.insert(position, TrackedQuota::new(quota));
            }
            (Ok(position), QuotaChange::Remove(_)) => drop(self.0.remove(position)),
            (Err(_), QuotaChange::Remove(_)) => unreachable!("the change was checked"),
        }
        Ok(())
    }

    /// Checks the writes of one command, which `index` already contains.
    pub(crate) fn check_writes(
        &mut self,
        records: &[(Revision, Record)],
        index: &KeyIndex,
        compacted: i64,
    ) -> Result<(), Error> {
        let mut deltas_by_position: BTreeMap<usize, UsageDelta> = BTreeMap::new();
        for (_, record) in records {
            if let Some(position) = self.position_for_key(record.key()) {
                deltas_by_position
                    .entry(position)
                    .or_default()
                    .add_record(record);
            }
        }

        for (position, delta) in deltas_by_position {
            let tracked = &mut self.0[position];
            // Deletions alone are always allowed, so that a full prefix can be cleaned up.
            if delta.has_put
                && let Some(excess) = tracked.find_exceeded_limit(delta, index, compacted)
            {
                // The command is rolled back, so the store stays at the revision before its
                // records.
                let (first_at, _) = &records[0];
                let store_revision = first_at.main - 1;
                tracked.rejected_writes += 1;
                tracked.last_rejection = Some((store_revision, excess));
                tracked.last_rejected_bytes = matches!(excess.limit, ExceededLimit::Bytes(_))
                    .then_some((compacted, delta.bytes));
                return Err(Error::NoSpace);
            }
        }
        Ok(())
    }

    /// Counts a committed write.
    pub(crate) fn count_write(&mut self, record: &Record) {
        if let Some(position) = self.position_for_key(record.key())
            && let Some(cache) = &mut self.0[position].cache
        {
            let mut delta = UsageDelta::default();
            delta.add_record(record);
            cache.usage = delta.add_to(cache.usage);
        }
    }

    /// Discards the cached usage, after writes that were not counted.
    pub(crate) fn clear_caches(&mut self) {
        for tracked in &mut self.0 {
            tracked.cache = None;
        }
    }

    pub(crate) fn statuses(&self, index: &KeyIndex, compacted: i64) -> Vec<QuotaStatus> {
        let statuses = self.0.iter().map(|tracked| QuotaStatus {
            quota: tracked.quota.clone(),
            usage: match tracked.cache {
                Some(cache) if cache.compacted == compacted => cache.usage,
                _ => index.prefix_usage(&tracked.quota.prefix, compacted),
            },
            rejected_writes: tracked.rejected_writes,
        });
        statuses.collect()
    }

    /// See [`crate::State::rejected_write_bytes`].
    pub(crate) fn rejected_write_bytes(&self, prefix: &[u8], compacted: i64) -> Option<u64> {
        let (compacted_then, bytes) = self.0[self.search(prefix).ok()?].last_rejected_bytes?;
        (compacted_then == compacted).then_some(bytes)
    }

    /// Why the quota of a key last rejected a write, unless that was before `revision`.
    pub(crate) fn violation_since(&self, key: &[u8], revision: i64) -> Option<QuotaViolation> {
        let tracked = &self.0[self.position_for_key(key)?];
        let (rejected_at, Excess { limit, needed }) = tracked.last_rejection?;

        (rejected_at >= revision).then(|| QuotaViolation {
            prefix: tracked.quota.prefix.clone(),
            limit,
            quota: tracked.quota.clone(),
            needed,
        })
    }
}

impl TrackedQuota {
    fn new(quota: Quota) -> TrackedQuota {
        TrackedQuota {
            quota,
            cache: None,
            rejected_writes: 0,
            last_rejection: None,
            last_rejected_bytes: None,
        }
    }

    /// Returns the limit that a change exceeds. `index` contains the change, but the cache does
    /// not.
    fn find_exceeded_limit(
        &mut self,
        delta: UsageDelta,
        index: &KeyIndex,
        compacted: i64,
    ) -> Option<Excess> {
        if let Some(cache) = self.cache {
            let exceeded = self.compare_with_limits(delta.add_to(cache.usage), delta);
            // A deliberate bug that test builds can enable, to prove that the tests detect it.
            test_only_bug!("quota-ignores-compaction" => return exceeded);
            // The cache is an upper bound, and is exact if there was no compaction since.
            if exceeded.is_none() || cache.compacted == compacted {
                return exceeded;
            }
        }

        let usage_after = index.prefix_usage(&self.quota.prefix, compacted);
        self.cache = Some(CachedUsage {
            usage: delta.subtract_from(usage_after),
            compacted,
        });
        self.compare_with_limits(usage_after, delta)
    }

    fn compare_with_limits(&self, usage_after: KeyUsage, delta: UsageDelta) -> Option<Excess> {
        // Existing keys remain writable after the key limit was lowered.
        let keys_max = self.quota.keys_max;
        let exceeded_keys = keys_max.filter(|&max| delta.keys > 0 && usage_after.keys > max);
        let exceeded_bytes = self.quota.bytes_max.filter(|&max| usage_after.bytes > max);

        let limit = exceeded_keys
            .map(ExceededLimit::Keys)
            .or(exceeded_bytes.map(ExceededLimit::Bytes))?;
        let needed = KeyUsage {
            bytes: exceeded_bytes.map_or(0, |_| usage_after.bytes),
            keys: exceeded_keys.map_or(0, |_| usage_after.keys),
        };
        Some(Excess { limit, needed })
    }
}

impl PartialEq for TrackedQuota {
    /// Compares only what is replicated.
    fn eq(&self, other: &TrackedQuota) -> bool {
        self.quota == other.quota
    }
}

impl Eq for TrackedQuota {}

impl UsageDelta {
    fn add_record(&mut self, record: &Record) {
        self.bytes += WRITE_OVERHEAD_BYTES + record.key().len() as u64;
        match record {
            Record::Put(kv) => {
                self.bytes += kv.value.len() as u64;
                let creates_key = kv.version == 1;
                self.keys += i64::from(creates_key);
                self.has_put = true;
            }
            Record::Delete { .. } => self.keys -= 1,
        }
    }

    fn add_to(self, usage: KeyUsage) -> KeyUsage {
        let keys = usage.keys.checked_add_signed(self.keys);
        KeyUsage {
            bytes: usage.bytes + self.bytes,
            keys: keys.expect("only existing keys are deleted"),
        }
    }

    fn subtract_from(self, usage: KeyUsage) -> KeyUsage {
        let keys = usage.keys.checked_add_signed(-self.keys);
        KeyUsage {
            bytes: usage.bytes - self.bytes,
            keys: keys.expect("the usage includes the new keys"),
        }
    }
}

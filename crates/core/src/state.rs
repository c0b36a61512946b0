//! The in-memory state, and queries that it can answer alone.
//!
//! A record is a put or a deletion of a key. A compaction only makes old records unreachable; a
//! later sweep removes them.

use crate::alarm::Alarms;
use crate::index::KeyIndex;
use crate::lease_table::LeaseTable;
use crate::metadata::MetadataEntry;
use crate::plan::Plan;
use crate::quota::QuotaTable;
use crate::{Alarm, Auth, Error, KeyLookup, Range, RangeResult, Revision, Source, Values};

/// The replicated state without values: revisions, the key index, and metadata.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub(crate) index: KeyIndex,
    pub(crate) revision: i64,
    pub(crate) compacted: i64,
    pub(crate) auth: Auth,
    /// Prefix quotas, derived from a reserved role in `auth`.
    pub(crate) quotas: QuotaTable,
    pub(crate) leases: LeaseTable,
    pub(crate) alarms: Alarms,
    /// The cluster that this one copies, while this one is a standby.
    pub(crate) source: Option<Source>,
}

impl Default for State {
    fn default() -> Self {
        State::new()
    }
}

impl State {
    /// The revision of an empty store.
    pub const FIRST_REVISION: i64 = 1;
    /// The compacted revision before the first compaction. It is below 0, so that one compaction at
    /// revision 0 is accepted, as in etcd.
    pub const NEVER_COMPACTED: i64 = -1;

    /// An empty store.
    pub fn new() -> State {
        State {
            index: KeyIndex::default(),
            revision: Self::FIRST_REVISION,
            compacted: Self::NEVER_COMPACTED,
            auth: Auth::new(),
            quotas: QuotaTable::default(),
            leases: LeaseTable::default(),
            alarms: Alarms::default(),
            source: None,
        }
    }

    /// The revision of the last write.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The oldest revision that can be read, or [`State::NEVER_COMPACTED`].
    pub fn compacted(&self) -> i64 {
        self.compacted
    }

    /// The number of keys at the current revision.
    pub fn keys(&self) -> usize {
        self.index.live_keys()
    }

    /// The size of the keys and values of all unswept records in bytes, including superseded ones.
    /// To free that space, the store must be compacted and swept. Nodes sweep at different times,
    /// so the size can differ between them.
    pub fn live_bytes(&self) -> u64 {
        self.index.bytes()
    }

    /// Users, roles and authentication settings.
    pub fn auth(&self) -> &Auth {
        &self.auth
    }

    /// The raised alarms, ordered by member.
    pub fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.alarms.iter()
    }

    /// All metadata entries, ordered by key. A snapshot consists of these and the records.
    pub fn metadata(&self) -> impl Iterator<Item = MetadataEntry> {
        self.leases
            .metadata()
            .chain(self.auth.metadata().map(MetadataEntry::Auth))
            .chain(self.alarms.metadata())
            .chain(self.source.map(MetadataEntry::Source))
    }

    /// Plans a read, using only the index. The caller then fetches the values without a lock.
    ///
    /// # Errors
    /// [`Error::FutureRevision`] if the revision does not exist yet, [`Error::Compacted`] if it was
    /// compacted.
    pub fn plan(&self, range: &Range) -> Result<Plan, Error> {
        self.plan_with_current_revision(range, self.revision)
    }

    /// Like [`State::plan`], for reads within a transaction. Once that has written something,
    /// `current_revision` is one ahead of the revision of the state.
    pub(crate) fn plan_with_current_revision(
        &self,
        range: &Range,
        current_revision: i64,
    ) -> Result<Plan, Error> {
        if range.revision > current_revision {
            return Err(Error::FutureRevision);
        }

        let read_revision = if range.revision <= 0 {
            current_revision
        } else {
            range.revision
        };
        if read_revision < self.compacted {
            return Err(Error::Compacted);
        }

        Ok(Plan::new(
            &self.index,
            range,
            read_revision,
            current_revision,
        ))
    }

    /// Looks up the next keys of a read without values, see [`Plan::next_piece_with`]. Takes about
    /// 0.1 ms at most, unless the read has a filter.
    pub fn look_up(&self, lookup: &mut KeyLookup<'_>) {
        lookup.fill_cursor(&self.index, &self.leases, self.compacted..=self.revision);
    }

    /// Fetches the values of a plan that this state has just made.
    pub(crate) fn execute_plan<V: Values>(
        &self,
        plan: Plan,
        values: &V,
    ) -> Result<RangeResult, V::Error> {
        plan.finish_with(|lookup| self.look_up(lookup), values)
    }

    /// The revision of the put that `key` held just before the write at `before`. `None` if the key
    /// did not exist then, or if that put was swept. Watches use it for the previous value.
    pub fn previous(&self, key: &[u8], before: Revision) -> Option<Revision> {
        Some(self.index.get(key)?.visible_put_before(before)?.revision())
    }

    /// The revision of the latest put or deletion of a key; `None` if it was never written, or if
    /// all its records were swept.
    pub fn last_write(&self, key: &[u8]) -> Option<i64> {
        Some(self.index.get(key)?.latest().main_revision())
    }

    /// The revision at which the key was created; `None` if it does not exist now.
    pub fn created(&self, key: &[u8]) -> Option<i64> {
        Some(self.index.get(key)?.current_put()?.create_revision)
    }

    /// Whether the record of `key` at `at` exists and is still needed. That holds for all records
    /// from the compacted revision on, and for the put that a read at the compacted revision sees.
    /// [`State::sweep`] removes the others.
    pub fn kept(&self, at: Revision, key: &[u8]) -> bool {
        self.index
            .get(key)
            .is_some_and(|history| history.is_retained(at, self.compacted))
    }

    /// Whether the key exists at the current revision.
    pub(crate) fn contains_key(&self, key: &[u8]) -> bool {
        self.index
            .get(key)
            .is_some_and(|history| history.current_put().is_some())
    }
}

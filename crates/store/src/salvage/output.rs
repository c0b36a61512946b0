//! The result of a salvage: what is lost, and the contents of the backup.
//!
//! History with a hole would give wrong answers to reads of past revisions, so it counts as
//! compacted. That also removes the older values of lost keys.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use kv_core::{Authorship, KeyRange, MetadataEntry, Record, Revision};
use kv_process::words::count;

use super::{
    base::start_of,
    error::Result,
    replay::{Fidelity, Salvage, visit_live},
};

const ALL_KEYS: KeyRange<'static> = KeyRange::From(&[]);

/// How a salvage differs from what the node had.
#[derive(Debug, Default)]
pub struct Losses {
    /// The number of keys in the backup.
    pub keys: usize,
    /// Keys that are not in the backup, but existed or may have, in order.
    pub lost: Vec<Bytes>,
    /// Keys in the backup that may have been changed or deleted since, in order.
    pub doubtful: Vec<Bytes>,
    /// Revisions in which writes of unknown keys are missing.
    pub unknown_revisions: Vec<RangeInclusive<i64>>,
    /// Whether keys may be missing that `lost` does not name.
    pub has_unnamed_keys: bool,
    /// Whether leases, users and roles may be missing or out of date.
    pub is_metadata_doubtful: bool,
    /// The number of records that the store has lost.
    pub missing_records: u64,
    /// The compacted revision of the backup. It can be one above the last revision.
    pub compacted: i64,
    /// What is wrong with the store, for people.
    pub problems: Vec<String>,
}

impl Losses {
    /// Whether there are none.
    pub fn is_whole(&self) -> bool {
        self.problems.is_empty() && self.has_all_writes()
    }

    /// Whether all keys and their history are there, and beyond doubt.
    pub fn has_all_writes(&self) -> bool {
        self.missing_records == 0
            && self.lost.is_empty()
            && self.doubtful.is_empty()
            && !self.has_unnamed_keys
    }
}

impl Salvage {
    /// The losses after the last entry. Unless `is_end_certain`, further entries may have followed
    /// it.
    pub fn losses(&self, is_end_certain: bool) -> Losses {
        let findings = &self.findings;
        let is_blind = !is_end_certain || self.fidelity == Fidelity::Unknown;
        let is_all_doubtful = is_blind || self.sources.stored.dictionaries.is_corrected;
        let mains = |range: &Range<Revision>| {
            range.start.main..=range.end.main - i64::from(range.end.sub == 0)
        };
        let compacted = self.whole_from();
        let absent = self
            .doubts
            .iter()
            .filter(|key| self.state.created(key).is_none());
        let mut losses = Losses {
            lost: absent.cloned().collect(),
            unknown_revisions: findings.unknown.iter().map(mains).collect(),
            has_unnamed_keys: is_blind || !findings.unknown.is_empty(),
            is_metadata_doubtful: is_blind,
            missing_records: findings.missing_records,
            compacted,
            problems: self.problems(compacted),
            ..Losses::default()
        };
        visit_live(&self.state, ALL_KEYS, |key, at| {
            if findings.is_unreadable(at) {
                return losses.lost.push(Bytes::copy_from_slice(key));
            }
            losses.keys += 1;
            if is_all_doubtful || at < findings.outdated_before || self.doubts.contains(key) {
                losses.doubtful.push(Bytes::copy_from_slice(key));
            }
        });
        losses.lost.sort();
        losses
    }

    /// The revision from which on history is right, but for the keys that are reported.
    fn whole_from(&self) -> i64 {
        if self.fidelity != Fidelity::Exact {
            return self.state.revision() + 1;
        }
        let mut from = self.state.compacted();
        self.state
            .visit_writes(ALL_KEYS, usize::MAX, i64::MAX, |_, write| {
                if self.findings.is_unreadable(write.at) {
                    from = from.max(write.at.main + 1);
                }
                // Until this write, reads would miss a key that is not reported as lost.
                if write
                    .previous
                    .is_some_and(|previous| self.findings.is_unreadable(previous))
                {
                    from = from.max(write.at.main);
                }
                true
            });
        from
    }

    fn problems(&self, compacted: i64) -> Vec<String> {
        let findings = &self.findings;
        let is_history_cut = compacted > self.state.compacted();
        let mut problems = Vec::new();
        let mut note = |is_so: bool, text: &str| problems.extend(is_so.then(|| text.to_owned()));
        let records = count(findings.missing_records as usize, "write");
        note(
            findings.missing_records > 0,
            &format!("{records} in the store cannot be read"),
        );
        let blocks = count(findings.corrected_blocks, "block");
        note(
            findings.corrected_blocks > 0,
            &format!("a wrong bit was corrected in {blocks} of values"),
        );
        note(
            self.sources.stored.dictionaries.is_corrected,
            "a wrong bit was corrected in a dictionary, which any value may need",
        );
        note(
            findings.lacks_metadata,
            "the store's leases, users and roles cannot be verified",
        );
        note(
            findings.lacks_authors,
            "the authors of some revisions are lost",
        );
        note(
            !findings.stand_in_leases.is_empty(),
            "keys whose lease is gone no longer expire",
        );
        let commands = count(self.uncertain_entries as usize, "command");
        note(
            self.uncertain_entries > 0,
            &format!("the result of {commands} in the log depends on what is lost"),
        );
        note(
            is_history_cut,
            &format!("history before revision {compacted} is incomplete, and is left out"),
        );
        problems
    }

    /// Whether anything but the state suggests that authentication was enabled.
    pub fn has_traces_of_auth(&self) -> bool {
        self.has_seen_user || self.findings.lacks_auth_settings
    }

    /// Leases, users and roles, in the order of their keys.
    pub fn metadata(&self) -> Vec<MetadataEntry> {
        let stand_ins = &self.findings.stand_in_leases;
        let is_real = |entry: &MetadataEntry| !matches!(entry, MetadataEntry::Lease { id, .. } if stand_ins.contains(id));
        self.state.metadata().filter(is_real).collect()
    }

    /// The records in order, after a compaction at [`Losses::compacted`].
    pub fn records(&self, compacted: i64) -> impl Iterator<Item = Result<(Revision, Record)>> {
        let stored = &self.sources.stored;
        let blocks = stored
            .blocks
            .iter()
            .filter(|first| !self.findings.is_unreadable(**first));
        let old = blocks.flat_map(|first| each(stored.block(*first).map(|block| block.content)));
        let is_kept = move |(at, record): &(Revision, Record)| {
            at.main >= compacted
                || self.state.previous(record.key(), start_of(compacted + 1)) == Some(*at)
        };
        old.chain(self.sources.spill.records())
            .filter(move |read| read.as_ref().map_or(true, is_kept))
            .map(|read| read.map(|(at, record)| (at, self.without_stand_in(record))))
    }

    fn without_stand_in(&self, mut record: Record) -> Record {
        if let Record::Put(kv) = &mut record
            && self.findings.stand_in_leases.contains(&kv.lease)
        {
            kv.lease = 0;
        }
        record
    }

    /// The authors from [`Losses::compacted`] on, in groups.
    pub fn authors(&self, compacted: i64) -> impl Iterator<Item = Result<Vec<Authorship>>> {
        let stored = &self.sources.stored;
        let revisions = compacted..=self.state.revision();
        let old = stored
            .author_groups
            .iter()
            .flat_map(|group| each(stored.authors(*group)));
        let mut all = old
            .chain(self.authors.iter().cloned().map(Ok))
            .filter(move |read| {
                read.as_ref()
                    .map_or(true, |one| revisions.contains(&one.revision))
            })
            .peekable();
        std::iter::from_fn(move || {
            let group = all.peek()?.as_ref().ok().map(Authorship::group);
            let is_member =
                |read: &Result<Authorship>| read.as_ref().ok().map(Authorship::group) == group;
            Some(std::iter::from_fn(|| all.next_if(is_member)).collect())
        })
    }
}

fn each<T>(read: Result<Vec<T>>) -> Vec<Result<T>> {
    read.map_or_else(
        |error| vec![Err(error)],
        |all| all.into_iter().map(Ok).collect(),
    )
}

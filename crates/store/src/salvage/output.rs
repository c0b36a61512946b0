//! The result of a salvage: what is lost, and the contents of the backup.
//!
//! History with a hole would give wrong answers to reads of past revisions, so it counts as
//! compacted. That also removes the older values of lost keys.
//!
//! The `spill` has the records from replaying the damaged store's log. A *placeholder lease* stands
//! in for a lost one that keys still refer to. An `Authorship` says who wrote a revision, and when.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;
use kv_core::{Authorship, KeyRange, MetadataEntry, Record, Restorer, Revision};
use kv_process::words::count;

use super::{
    base_state::first_revision,
    error::{Result, unusable_error},
    replay::{Salvage, StateAccuracy, visit_live_keys},
};

const ALL_KEYS: KeyRange<'static> = KeyRange::From(&[]);

/// How a salvage differs from what the node had.
#[derive(Debug, Default)]
pub struct LossReport {
    /// The number of keys in the backup.
    pub key_count: usize,
    /// Keys that are not in the backup, but existed or may have, in order.
    pub lost_keys: Vec<Bytes>,
    /// Keys in the backup that may have been changed or deleted since, in order.
    pub doubtful_keys: Vec<Bytes>,
    /// Revisions in which writes of unknown keys are missing.
    pub unknown_revisions: Vec<RangeInclusive<i64>>,
    /// Whether keys may be missing that `lost_keys` does not name.
    pub has_unknown_keys: bool,
    /// Whether leases, users and roles may be missing or out of date.
    pub is_metadata_doubtful: bool,
    /// The number of records that the store has lost.
    pub missing_records: u64,
    /// The compacted revision of the backup. It can be one above the last revision.
    pub compacted: i64,
    /// Human-readable descriptions of the damage.
    pub problems: Vec<String>,
}

impl LossReport {
    /// Whether nothing is lost or in doubt.
    pub fn is_lossless(&self) -> bool {
        self.problems.is_empty() && self.has_all_writes()
    }

    /// Whether no key or record is lost or doubtful. Metadata may still be.
    pub fn has_all_writes(&self) -> bool {
        self.missing_records == 0
            && self.lost_keys.is_empty()
            && self.doubtful_keys.is_empty()
            && !self.has_unknown_keys
    }
}

impl Salvage {
    /// Reports what is lost or doubtful after the last applied log entry. `is_end_certain` is false
    /// if the log may have had further entries.
    pub fn losses(&self, is_end_certain: bool) -> LossReport {
        let report = &self.report;
        let is_unverifiable = !is_end_certain || self.accuracy == StateAccuracy::Unknown;
        let is_all_doubtful = is_unverifiable || self.sources.reader.dictionaries.is_corrected;
        let compacted = self.first_complete_revision();

        // A doubtful key that does not exist here may have existed on the node, so it counts as
        // lost.
        let absent_keys = self.doubtful_keys.iter().filter(|key| {
            let create_revision = self.state.created(key);
            create_revision.is_none()
        });
        let mut losses = LossReport {
            lost_keys: absent_keys.cloned().collect(),
            unknown_revisions: report.unknown_spans.iter().map(main_revisions).collect(),
            has_unknown_keys: is_unverifiable || !report.unknown_spans.is_empty(),
            is_metadata_doubtful: is_unverifiable,
            missing_records: report.missing_records,
            compacted,
            problems: self.describe_problems(compacted),
            ..LossReport::default()
        };

        visit_live_keys(&self.state, ALL_KEYS, |key, revision| {
            if report.is_unreadable(revision) {
                losses.lost_keys.push(Bytes::copy_from_slice(key));
                return;
            }
            losses.key_count += 1;
            let may_have_lost_later_write = revision < report.outdated_before;
            if is_all_doubtful || may_have_lost_later_write || self.doubtful_keys.contains(key) {
                losses.doubtful_keys.push(Bytes::copy_from_slice(key));
            }
        });

        losses.lost_keys.sort();
        losses
    }

    /// Fails if a restore would reject the revision of the backup. That can be one above the
    /// store's, which damage may have set to the largest valid number.
    pub(super) fn check_backup_revision(&self) -> Result<()> {
        let compacted = self.first_complete_revision();
        let revision = self.state.revision().max(compacted);
        let empty_state = Restorer::new().finish(revision, compacted);
        empty_state.map(drop).map_err(unusable_error)
    }

    /// The first revision from which the history is correct, except for the keys that are reported
    /// as lost or doubtful.
    fn first_complete_revision(&self) -> i64 {
        // Unless the state is exact, any revision may be wrong, so all history counts as compacted.
        if self.accuracy != StateAccuracy::Exact {
            return self.state.revision() + 1;
        }

        let max_keys = usize::MAX;
        let through_revision = i64::MAX;
        let mut from = self.state.compacted();
        self.state
            .visit_writes(ALL_KEYS, max_keys, through_revision, |_, write| {
                let revision = write.at;
                if self.report.is_unreadable(revision) {
                    from = from.max(revision.main + 1);
                }
                // The key's previous write is unreadable, so a read at a revision before this write
                // would miss the key, although the key is not reported as lost.
                if write
                    .previous
                    .is_some_and(|previous| self.report.is_unreadable(previous))
                {
                    from = from.max(revision.main);
                }
                // Continue with the key's older writes.
                true
            });
        from
    }

    fn describe_problems(&self, compacted: i64) -> Vec<String> {
        let report = &self.report;
        let mut problems = Vec::new();

        if report.missing_records > 0 {
            let records = count(report.missing_records as usize, "write");
            problems.push(format!("{records} in the store cannot be read"));
        }
        if report.corrected_blocks > 0 {
            let blocks = count(report.corrected_blocks, "block");
            problems.push(format!("a wrong bit was corrected in {blocks} of values"));
        }
        if self.sources.reader.dictionaries.is_corrected {
            problems.push(
                "a wrong bit was corrected in a dictionary, which any value may need".to_owned(),
            );
        }

        if report.lacks_metadata {
            problems.push("the store's leases, users and roles cannot be verified".to_owned());
        }
        if report.lacks_authors {
            problems.push("the authors of some revisions are lost".to_owned());
        }
        if !report.placeholder_leases.is_empty() {
            problems.push("keys whose lease is gone no longer expire".to_owned());
        }

        if self.uncertain_entries > 0 {
            let commands = count(self.uncertain_entries as usize, "command");
            problems.push(format!(
                "the result of {commands} in the log depends on what is lost"
            ));
        }
        if compacted > self.state.compacted() {
            problems.push(format!(
                "history before revision {compacted} is incomplete, and is left out"
            ));
        }
        problems
    }

    /// Whether authentication may have been enabled, whatever the salvaged state says: a log entry
    /// came from a logged-in user, or the authentication settings were lost.
    pub fn has_evidence_of_auth(&self) -> bool {
        self.has_seen_user || self.report.lacks_auth_settings
    }

    /// Leases, users and roles, in the order of their keys.
    pub fn metadata(&self) -> Vec<MetadataEntry> {
        let placeholders = &self.report.placeholder_leases;
        self.state
            .metadata()
            .filter(|entry| match entry {
                MetadataEntry::Lease { id, .. } => !placeholders.contains(id),
                _ => true,
            })
            .collect()
    }

    /// The records in order, after a compaction at [`LossReport::compacted`].
    pub fn records(&self, compacted: i64) -> impl Iterator<Item = Result<(Revision, Record)>> {
        let reader = &self.sources.reader;
        let blocks = reader
            .block_starts
            .iter()
            .filter(|first| !self.report.is_unreadable(**first));
        let stored_items = blocks.flat_map(|first| {
            into_item_results(reader.read_block(*first).map(|block| block.content))
        });

        stored_items
            .chain(self.sources.spill.records())
            .filter(move |result| match result {
                Ok((revision, record)) => self.survives_compaction(*revision, record, compacted),
                Err(_) => true,
            })
            .map(|result| {
                result.map(|(revision, record)| (revision, self.detach_placeholder_lease(record)))
            })
    }

    /// A compaction keeps the records from its revision on, and the put that gives each key its
    /// value at that revision.
    fn survives_compaction(&self, revision: Revision, record: &Record, compacted: i64) -> bool {
        if revision.main >= compacted {
            return true;
        }
        let put_at_compaction = self
            .state
            .previous(record.key(), first_revision(compacted + 1));
        put_at_compaction == Some(revision)
    }

    fn detach_placeholder_lease(&self, mut record: Record) -> Record {
        if let Record::Put(kv) = &mut record
            && self.report.placeholder_leases.contains(&kv.lease)
        {
            kv.lease = 0;
        }
        record
    }

    /// The authors of the revisions from [`LossReport::compacted`] on, in the groups of consecutive
    /// revisions in which a store keeps them.
    pub fn authors(&self, compacted: i64) -> impl Iterator<Item = Result<Vec<Authorship>>> {
        let reader = &self.sources.reader;
        let revisions = compacted..=self.state.revision();
        let stored_items = reader
            .author_groups
            .iter()
            .flat_map(|group| into_item_results(reader.read_authors(*group)));
        let mut authors = stored_items
            .chain(self.authors.iter().cloned().map(Ok))
            .filter(move |result| match result {
                Ok(authorship) => revisions.contains(&authorship.revision),
                Err(_) => true,
            })
            .peekable();

        // Collect each run of authors of the same group. An error belongs to no group.
        std::iter::from_fn(move || {
            let group = group_number(authors.peek()?);
            let group_authors =
                std::iter::from_fn(|| authors.next_if(|next| group_number(next) == group));
            Some(group_authors.collect())
        })
    }
}

fn group_number(authorship: &Result<Authorship>) -> Option<i64> {
    authorship.as_ref().ok().map(Authorship::group)
}

/// The main revisions that a span of records touches.
fn main_revisions(span: &Range<Revision>) -> RangeInclusive<i64> {
    // The end is exclusive, so at sub-revision 0 the span has no record of that main revision.
    let last = if span.end.sub == 0 {
        span.end.main - 1
    } else {
        span.end.main
    };
    span.start.main..=last
}

fn into_item_results<T>(result: Result<Vec<T>>) -> Vec<Result<T>> {
    match result {
        Ok(items) => items.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    }
}

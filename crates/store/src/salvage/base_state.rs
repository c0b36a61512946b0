//! Builds a state from what can be read in a store, and determines what is missing.
//!
//! The saved index knows the keys of a damaged block. Without it, the block is a range of revisions
//! in which any key may have changed.
//!
//! The *saved index* is an on-disk copy of the key index. The *meta record* has the store's
//! revisions and *tallies*, the totals that reveal missing records or blocks. A block is
//! *corrected* if a flipped bit was repaired.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use bytes::Bytes;
use kv_core::{
    AuthMetadata, AuthMetadataKey, Caller, Command, Effects, KeyValue, LeaseRevoke, LeaseTerm,
    MetadataEntry, MetadataKey, Record, Restorer, Revision, Settings, State, Values,
};

use super::{
    error::{Result, SalvageError, ignore_damage, unusable_error},
    reader::SalvageReader,
};
use crate::{
    codec::Key,
    meta::{MetaRecord, MetadataTally, RecordTally, SavedIndex},
    saved_index,
};

/// The revision of the first record of the transaction `main`.
pub(super) fn first_revision(main: i64) -> Revision {
    Revision { main, sub: 0 }
}

/// What is wrong with a store.
#[derive(Default)]
pub(super) struct DamageReport {
    /// The revisions of blocks that cannot be read, in order.
    pub(super) unreadable_spans: Vec<Range<Revision>>,
    /// The revisions of lost writes whose keys are not known either, in order.
    pub(super) unknown_spans: Vec<Range<Revision>>,
    /// A key whose last known write is before this revision may have lost a later write.
    pub(super) outdated_before: Revision,
    pub(super) missing_records: u64,
    /// The keys whose last write is in a corrected block.
    pub(super) corrected_keys: BTreeSet<Bytes>,
    pub(super) corrected_blocks: usize,
    /// Leases that keys are attached to, but that are lost or have ended. The state has a
    /// placeholder for each, because it cannot be built with a key whose lease does not exist.
    pub(super) placeholder_leases: BTreeSet<i64>,
    pub(super) lacks_metadata: bool,
    pub(super) lacks_auth_settings: bool,
    /// Whether it is lost who wrote some of the revisions.
    pub(super) lacks_authors: bool,
}

impl DamageReport {
    pub(super) fn is_unreadable(&self, revision: Revision) -> bool {
        let position = self
            .unreadable_spans
            .partition_point(|range| range.end <= revision);
        self.unreadable_spans
            .get(position)
            .is_some_and(|range| range.contains(&revision))
    }
}

/// Collects the readable records, and the damage, during one scan of the blocks.
#[derive(Default)]
struct BlockScan {
    restorer: Restorer,
    tally: RecordTally,
    last_revision: Revision,
    lease_by_key: BTreeMap<Bytes, i64>,
    report: DamageReport,
}

impl BlockScan {
    /// Adds the readable records from a revision on. `progress` gets the position of each block,
    /// and the number of blocks.
    fn read_blocks(
        &mut self,
        reader: &SalvageReader,
        from: Revision,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<()> {
        for (position, &first) in reader
            .block_starts
            .iter()
            .enumerate()
            .skip(reader.block_position(from))
        {
            progress(position as u64, reader.block_starts.len() as u64);
            let end = reader
                .block_starts
                .get(position + 1)
                .copied()
                .unwrap_or(first_revision(i64::MAX));

            // `ignore_damage` turns an error that is caused by damage into `None`.
            let Some(block) = ignore_damage(reader.read_block(first))? else {
                // Adjacent unreadable blocks form one span.
                match self.report.unreadable_spans.last_mut() {
                    Some(previous) if previous.end == first => previous.end = end,
                    _ => self.report.unreadable_spans.push(first..end),
                }
                continue;
            };

            if block.is_corrected {
                self.report.corrected_blocks += 1;
            }
            for (revision, record) in block
                .content
                .iter()
                .filter(|(revision, _)| *revision >= from)
            {
                self.push(*revision, record, block.is_corrected)?;
            }
        }
        Ok(())
    }

    fn push(&mut self, revision: Revision, record: &Record, is_corrected: bool) -> Result<()> {
        // The restorer builds the state from the heads of records, which lack the values.
        self.restorer
            .push(revision, record.head())
            .map_err(unusable_error)?;
        self.tally.add(revision);
        self.last_revision = revision;

        // A clone would keep the value in memory.
        let copy_key = || Bytes::copy_from_slice(record.key());
        match record {
            Record::Put(kv) if kv.lease != 0 => self.lease_by_key.insert(copy_key(), kv.lease),
            _ => self.lease_by_key.remove(record.key()),
        };

        if is_corrected && matches!(record, Record::Put(_)) {
            self.report.corrected_keys.insert(copy_key());
        } else {
            self.report.corrected_keys.remove(record.key());
        }
        Ok(())
    }
}

type MetadataMap = BTreeMap<MetadataKey, MetadataEntry>;

/// Reads all of a store. `meta` is `None` if it is lost. `is_index_complete` refers to the engine's
/// index of stored values, not the key index: if it is false, blocks may be missing unnoticed.
pub(super) fn read_state(
    reader: &mut SalvageReader,
    meta: Option<&MetaRecord>,
    is_index_complete: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(State, DamageReport)> {
    let mut scan = BlockScan::default();
    scan.read_blocks(reader, Revision::default(), progress)?;
    let mut report = scan.report;

    // Without the meta record, the newest record or block determines the revision.
    let last_block_revision = reader
        .block_starts
        .last()
        .map_or(State::FIRST_REVISION, |first| first.main);
    let cluster_id = None;
    let fallback_meta = MetaRecord {
        revision: scan.last_revision.main.max(last_block_revision),
        ..MetaRecord::empty(cluster_id)
    };
    report.lacks_metadata = meta.is_none();
    let meta = meta.unwrap_or(&fallback_meta);

    let end = first_revision(meta.revision.saturating_add(1));
    // The span of the last block is open-ended, because no block follows it.
    for span in &mut report.unreadable_spans {
        span.end = span.end.min(end);
    }
    // An unreadable block beyond the store's revision holds none of its records.
    report.unreadable_spans.retain(|span| !span.is_empty());
    reader.block_starts.retain(|first| *first < end);
    report.missing_records = meta.record_tally.records.saturating_sub(scan.tally.records);
    report.lacks_authors = drop_damaged_authors(reader)?;

    let used_leases = scan.lease_by_key.into_values();
    let metadata = read_metadata(reader, meta, used_leases, &mut report)?;
    let mut state = finish_state(scan.restorer, &metadata, meta)?;

    // The tally of blocks is stored only together with a saved index.
    let has_all_blocks = if meta.saved_index.is_some() {
        reader.block_tally == meta.block_tally
    } else {
        is_index_complete
    };
    let lacks_records = scan.tally != meta.record_tally;
    if lacks_records && has_all_blocks && !report.unreadable_spans.is_empty() {
        // The missing records are in the unreadable blocks. The saved index may have their keys.
        let mut unknown_from = Revision::default();
        if let Some(saved) = meta.saved_index
            && let Some(restored) =
                ignore_damage(restore_with_saved_index(reader, saved, &metadata, meta))?
        {
            (state, unknown_from) = restored;
        }
        record_unknown_spans(unknown_from, meta, &mut report);
    } else if lacks_records {
        // Records may be missing anywhere.
        report
            .unknown_spans
            .push(first_revision(State::FIRST_REVISION + 1)..end);
        report.outdated_before = end;
    }

    report
        .placeholder_leases
        .retain(|id| !revoke_lease_if_unused(&mut state, *id));
    Ok((state, report))
}

/// Notes that the keys of the unreadable records from a revision on are unknown.
fn record_unknown_spans(from: Revision, meta: &MetaRecord, report: &mut DamageReport) {
    let unknown = report
        .unreadable_spans
        .iter()
        .map(|range| range.start.max(from)..range.end);
    report.unknown_spans = unknown.filter(|range| !range.is_empty()).collect();

    // A lost write may have superseded any earlier record. That is impossible up to the swept
    // revision, because the sweep would then have removed the earlier record.
    let swept_end = first_revision(meta.swept_revision.saturating_add(1));
    if let Some(last) = report
        .unknown_spans
        .last()
        .filter(|last| last.end > swept_end)
    {
        report.outdated_before = last.start;
    }
}

/// Builds the state from the saved index and the later blocks, so that it also has the keys of
/// unreadable blocks. Also returns the revision from which unreadable records remain unknown, which
/// is above all revisions if there are none.
fn restore_with_saved_index(
    reader: &SalvageReader,
    saved: SavedIndex,
    metadata: &MetadataMap,
    meta: &MetaRecord,
) -> Result<(State, Revision)> {
    let mut scan = BlockScan::default();
    saved_index::read(&*reader.engine, saved, &mut scan.restorer, &mut scan.tally)?;
    let after_saved = first_revision(saved.last_revision.saturating_add(1));
    let mut ignore_progress = |_: u64, _: u64| {};
    scan.read_blocks(reader, after_saved, &mut ignore_progress)?;

    let has_all_records = scan.tally == meta.record_tally;
    if !has_all_records && scan.report.unreadable_spans.is_empty() {
        return Err(unusable_error("the saved index does not match the tally"));
    }
    let unknown_from = if has_all_records {
        first_revision(i64::MAX)
    } else {
        after_saved
    };
    Ok((finish_state(scan.restorer, metadata, meta)?, unknown_from))
}

fn finish_state(
    mut restorer: Restorer,
    metadata: &MetadataMap,
    meta: &MetaRecord,
) -> Result<State> {
    for entry in metadata.values() {
        restorer
            .push_metadata(entry.clone())
            .map_err(unusable_error)?;
    }
    restorer
        .finish(meta.revision, meta.compacted)
        .map_err(unusable_error)
}

/// Reads the intact metadata entries, such as leases and users. Adds placeholders for lost entries
/// that the state cannot be built without.
fn read_metadata(
    reader: &SalvageReader,
    meta: &MetaRecord,
    used_leases: impl Iterator<Item = i64>,
    report: &mut DamageReport,
) -> Result<MetadataMap> {
    let mut metadata = MetadataMap::new();
    let mut tally = MetadataTally::default();
    for key in &reader.metadata_keys {
        if let Some(value) = ignore_damage(reader.read_payload(Key::Metadata(key)))?
            && let Ok(entry) = MetadataEntry::from_bytes(key, &value)
        {
            tally.add(key, &value);
            metadata.insert(entry.key(), entry);
        }
    }
    report.lacks_metadata |= tally != meta.metadata_tally;

    for id in used_leases {
        metadata.entry(MetadataKey::Lease(id)).or_insert_with(|| {
            report.placeholder_leases.insert(id);
            let term = LeaseTerm {
                ttl_s: LeaseTerm::TTL_S_MIN,
                expires_at_ms: 0,
            };
            MetadataEntry::Lease { id, term }
        });
    }

    let settings = MetadataKey::Auth(AuthMetadataKey::Settings);
    // Users and roles cannot be restored without the settings, so lost settings get a placeholder
    // with authentication disabled.
    let has_auth_metadata = reader.metadata_keys.contains(&settings.to_bytes())
        || metadata
            .keys()
            .any(|key| matches!(key, MetadataKey::Auth(_)));
    if has_auth_metadata {
        metadata.entry(settings).or_insert_with(|| {
            report.lacks_auth_settings = true;
            MetadataEntry::Auth(AuthMetadata::Settings(Settings {
                // At the initial auth revision, 1, `Auth::metadata` assumes that nothing was ever
                // changed and leaves the settings out, so the placeholder needs a later revision.
                revision: 2,
                secret: None,
                valid_from: 0,
            }))
        });
    }
    Ok(metadata)
}

/// The authors of revisions are stored in numbered groups. Removes the unreadable groups from the
/// reader, and returns whether there were any.
fn drop_damaged_authors(reader: &mut SalvageReader) -> Result<bool> {
    let all_groups = std::mem::take(&mut reader.author_groups);
    for &group in &all_groups {
        if ignore_damage(reader.read_authors(group))?.is_some() {
            reader.author_groups.push(group);
        }
    }
    Ok(reader.author_groups != all_groups)
}

/// Revokes a placeholder lease if it has no keys, which happens if the saved index shows that they
/// were deleted or replaced. Returns whether it did.
fn revoke_lease_if_unused(state: &mut State, id: i64) -> bool {
    let revoke = Command::LeaseRevoke(LeaseRevoke { id }).by(Caller::Node);
    let has_no_keys = state.lease_keys(id).next().is_none();
    has_no_keys
        && state
            .apply(&EmptyValues, &revoke, &mut Effects::default())
            .is_ok_and(|outcome| outcome.result.is_ok())
}

/// Supplies empty values to a command that reads them only for its response, which is discarded.
pub(super) struct EmptyValues;

impl Values for EmptyValues {
    type Error = SalvageError;

    fn get(&self, revision: Revision) -> Result<KeyValue> {
        Ok(KeyValue {
            mod_revision: revision.main,
            ..KeyValue::default()
        })
    }
}

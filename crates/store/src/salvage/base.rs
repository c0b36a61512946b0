//! Builds a state from what can be read in a store, and determines what is missing.
//!
//! The saved index knows the keys of a damaged block. Without it, the block is a range of revisions
//! in which any key may have changed.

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
    error::{Result, SalvageError, tolerate, unusable},
    stored::Stored,
};
use crate::{
    codec::Key,
    meta::{Meta, MetadataTally, SavedIndex, Tally},
    saved_index,
};

/// The first record that a revision can have.
pub(super) fn start_of(main: i64) -> Revision {
    Revision { main, sub: 0 }
}

/// What is wrong with a store.
#[derive(Default)]
pub(super) struct Findings {
    /// The revisions of blocks that cannot be read, in order.
    pub(super) unreadable: Vec<Range<Revision>>,
    /// Revisions in which writes of unknown keys are missing, in order.
    pub(super) unknown: Vec<Range<Revision>>,
    /// A key whose last write is before this one may have had a later one.
    pub(super) outdated_before: Revision,
    pub(super) missing_records: u64,
    /// The keys whose last write is in a corrected block.
    pub(super) corrected_keys: BTreeSet<Bytes>,
    pub(super) corrected_blocks: usize,
    /// Leases that keys are attached to, but that are lost or have ended. The state has them
    /// anyway, because it must.
    pub(super) stand_in_leases: BTreeSet<i64>,
    pub(super) lacks_metadata: bool,
    pub(super) lacks_auth_settings: bool,
    pub(super) lacks_authors: bool,
}

impl Findings {
    pub(super) fn is_unreadable(&self, at: Revision) -> bool {
        let place = self.unreadable.partition_point(|range| range.end <= at);
        self.unreadable
            .get(place)
            .is_some_and(|range| range.contains(&at))
    }
}

/// The records of a pass over the blocks.
#[derive(Default)]
struct Pass {
    restorer: Restorer,
    tally: Tally,
    last: Revision,
    leases: BTreeMap<Bytes, i64>,
    findings: Findings,
}

impl Pass {
    /// Adds the readable records from a revision on.
    fn read(
        &mut self,
        stored: &Stored,
        from: Revision,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<()> {
        for (place, &first) in stored.blocks.iter().enumerate().skip(stored.place_of(from)) {
            progress(place as u64, stored.blocks.len() as u64);
            let end = stored
                .blocks
                .get(place + 1)
                .copied()
                .unwrap_or(start_of(i64::MAX));
            let Some(block) = tolerate(stored.block(first))? else {
                match self.findings.unreadable.last_mut() {
                    Some(before) if before.end == first => before.end = end,
                    _ => self.findings.unreadable.push(first..end),
                }
                continue;
            };
            self.findings.corrected_blocks += usize::from(block.is_corrected);
            for (at, record) in block.content.iter().filter(|(at, _)| *at >= from) {
                self.push(*at, record, block.is_corrected)?;
            }
        }
        Ok(())
    }

    fn push(&mut self, at: Revision, record: &Record, is_corrected: bool) -> Result<()> {
        self.restorer.push(at, record.head()).map_err(unusable)?;
        self.tally.add(at);
        self.last = at;
        // A clone would keep the value in memory.
        let key = || Bytes::copy_from_slice(record.key());
        match record {
            Record::Put(kv) if kv.lease != 0 => self.leases.insert(key(), kv.lease),
            _ => self.leases.remove(record.key()),
        };
        if is_corrected && matches!(record, Record::Put(_)) {
            self.findings.corrected_keys.insert(key());
        } else {
            self.findings.corrected_keys.remove(record.key());
        }
        Ok(())
    }
}

type Metadata = BTreeMap<MetadataKey, MetadataEntry>;

/// Reads all of a store. `meta` is `None` if it is lost, and `is_index_complete` false if blocks
/// may be missing without a trace.
pub(super) fn read(
    stored: &mut Stored,
    meta: Option<&Meta>,
    is_index_complete: bool,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(State, Findings)> {
    let mut pass = Pass::default();
    pass.read(stored, Revision::default(), progress)?;
    let mut findings = pass.findings;
    let last_block = stored
        .blocks
        .last()
        .map_or(State::FIRST_REVISION, |first| first.main);
    let guessed = Meta {
        revision: pass.last.main.max(last_block),
        ..Meta::empty(None)
    };
    findings.lacks_metadata = meta.is_none();
    let meta = meta.unwrap_or(&guessed);
    let end = start_of(meta.revision.saturating_add(1));
    findings
        .unreadable
        .iter_mut()
        .for_each(|range| range.end = range.end.min(end));
    findings.missing_records = meta.tally.records.saturating_sub(pass.tally.records);
    findings.lacks_authors = forget_damaged_authors(stored)?;
    let metadata = read_metadata(stored, meta, pass.leases.into_values(), &mut findings)?;
    let mut state = finish(pass.restorer, &metadata, meta)?;
    let has_all_blocks = meta
        .saved
        .map_or(is_index_complete, |_| stored.block_tally == meta.blocks);
    let lacks_records = pass.tally != meta.tally;
    if lacks_records && has_all_blocks && !findings.unreadable.is_empty() {
        let named = meta
            .saved
            .map(|saved| tolerate(with_saved_keys(stored, saved, &metadata, meta)));
        let mut unknown_from = Revision::default();
        if let Some(Some(named)) = named.transpose()? {
            (state, unknown_from) = named;
        }
        note_unknown(unknown_from, meta, &mut findings);
    } else if lacks_records {
        findings
            .unknown
            .push(start_of(State::FIRST_REVISION + 1)..end);
        findings.outdated_before = end;
    }
    findings
        .stand_in_leases
        .retain(|id| !revoke_unused(&mut state, *id));
    Ok((state, findings))
}

/// Notes that the keys of the unreadable records from a revision on are unknown.
fn note_unknown(from: Revision, meta: &Meta, findings: &mut Findings) {
    let unknown = findings
        .unreadable
        .iter()
        .map(|range| range.start.max(from)..range.end);
    findings.unknown = unknown.filter(|range| !range.is_empty()).collect();
    // A sweep has left no record that one up to its revision replaced.
    let swept_end = start_of(meta.swept.saturating_add(1));
    if let Some(last) = findings.unknown.last().filter(|last| last.end > swept_end) {
        findings.outdated_before = last.start;
    }
}

/// The state that also has the unreadable records of the saved index, and the first revision that
/// this does not cover.
fn with_saved_keys(
    stored: &Stored,
    saved: SavedIndex,
    metadata: &Metadata,
    meta: &Meta,
) -> Result<(State, Revision)> {
    let mut pass = Pass::default();
    saved_index::read(&*stored.engine, saved, &mut pass.restorer, &mut pass.tally)?;
    let next = start_of(saved.through.saturating_add(1));
    pass.read(stored, next, &mut |_, _| {})?;
    let is_whole = pass.tally == meta.tally;
    if !is_whole && pass.findings.unreadable.is_empty() {
        return Err(unusable("the saved index does not match the tally"));
    }
    let unknown_from = if is_whole { start_of(i64::MAX) } else { next };
    Ok((finish(pass.restorer, metadata, meta)?, unknown_from))
}

fn finish(mut restorer: Restorer, metadata: &Metadata, meta: &Meta) -> Result<State> {
    for entry in metadata.values() {
        restorer.push_metadata(entry.clone()).map_err(unusable)?;
    }
    restorer
        .finish(meta.revision, meta.compacted)
        .map_err(unusable)
}

/// The readable entries, and stand-ins for those without which there can be no state.
fn read_metadata(
    stored: &Stored,
    meta: &Meta,
    used_leases: impl Iterator<Item = i64>,
    findings: &mut Findings,
) -> Result<Metadata> {
    let mut metadata = Metadata::new();
    let mut tally = MetadataTally::default();
    for key in &stored.metadata {
        if let Some(value) = tolerate(stored.payload(Key::Metadata(key)))?
            && let Ok(entry) = MetadataEntry::from_bytes(key, &value)
        {
            tally.add(key, &value);
            metadata.insert(entry.key(), entry);
        }
    }
    findings.lacks_metadata |= tally != meta.metadata;
    for id in used_leases {
        metadata.entry(MetadataKey::Lease(id)).or_insert_with(|| {
            findings.stand_in_leases.insert(id);
            let term = LeaseTerm {
                ttl_s: LeaseTerm::TTL_S_MIN,
                expires_at_ms: 0,
            };
            MetadataEntry::Lease { id, term }
        });
    }
    let settings = MetadataKey::Auth(AuthMetadataKey::Settings);
    if stored.metadata.contains(&settings.to_bytes())
        || metadata
            .keys()
            .any(|key| matches!(key, MetadataKey::Auth(_)))
    {
        metadata.entry(settings).or_insert_with(|| {
            findings.lacks_auth_settings = true;
            MetadataEntry::Auth(AuthMetadata::Settings(Settings {
                revision: 2,
                secret: None,
                valid_from: 0,
            }))
        });
    }
    Ok(metadata)
}

/// Returns whether there were any.
fn forget_damaged_authors(stored: &mut Stored) -> Result<bool> {
    let all = std::mem::take(&mut stored.author_groups);
    for &group in &all {
        if tolerate(stored.authors(group))?.is_some() {
            stored.author_groups.push(group);
        }
    }
    Ok(stored.author_groups != all)
}

/// Removes a stand-in whose keys the saved index knows to be gone. Returns whether it did.
fn revoke_unused(state: &mut State, id: i64) -> bool {
    let revoke = Command::LeaseRevoke(LeaseRevoke { id }).by(Caller::Node);
    let is_unused = state.lease_keys(id).next().is_none();
    is_unused
        && state
            .apply(&Blanks, &revoke, &mut Effects::default())
            .is_ok_and(|outcome| outcome.result.is_ok())
}

/// Values for a command that reads them only for its response.
pub(super) struct Blanks;

impl Values for Blanks {
    type Error = SalvageError;

    fn get(&self, at: Revision) -> Result<KeyValue> {
        Ok(KeyValue {
            mod_revision: at.main,
            ..KeyValue::default()
        })
    }
}

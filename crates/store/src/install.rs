//! Installs a snapshot: writes it to a new generation, verifies it, then switches to that
//! generation.
//!
//! A generation is one complete copy of the store's data, with its own engine (key-value storage).
//! It keeps records (puts and deletions) in blocks of separately compressed frames. A packed
//! snapshot carries those frames and their dictionaries as they are.
//!
//! To seal a value is to add its checksum. A tally is a count and a sum that reveal missing or
//! extra entries. The authors say who wrote each revision.

use std::sync::{Arc, atomic::Ordering};

use bytes::Bytes;
use kv_core::{Authorship, MetadataEntry, Record, Revision};

use crate::{
    AppliedPoint, SnapshotHeader, Store, authors,
    block::{
        BlockBuilder, BlockDraft, Frame,
        packed::{self, PackedItem},
    },
    codec::{self, Damage, Key, Layout, take_bytes, take_i64, take_varint},
    compression::{Coding, Dictionaries},
    directory::Generation,
    engine::{Batch, Engine},
    error::{SnapshotError, StoreFault},
    live::LiveGeneration,
    load::{LoadMode, StoreContents, load},
    meta::{MetaRecord, MetadataTally, RecordTally},
    options::MaintenanceThresholds,
    record,
    saved_index::{self, IndexSave},
    snapshot::{
        AUTHORS_CHUNK, METADATA_CHUNK, PACKED_CHUNK, PACKED_FORMAT, PLAIN_FORMAT, RECORDS_CHUNK,
        SnapshotProgress, TRAILER_CHUNK, unseal_chunk,
    },
};

/// Size of the batches written to the new generation. Small, because they delay requests when all
/// processors are busy.
const BATCH_BYTES: u64 = 64 << 10;

impl From<Damage> for SnapshotError {
    fn from(damage: Damage) -> Self {
        SnapshotError::Damaged(damage.to_string())
    }
}

/// A snapshot that is being received. If dropped before it is finished, it leaves nothing behind.
pub struct Install {
    header: SnapshotHeader,
    cluster_id: Option<u64>,
    hasher: blake3::Hasher,
    next_chunk_number: u64,
    /// Number of plain records and `PackedItem`s received. The trailer states the expected number.
    item_count: u64,
    /// The dictionaries of a packed snapshot.
    dictionaries: Dictionaries,
    /// The number of each of those dictionaries in the new generation; `None` if its format has no
    /// dictionaries.
    local_dictionary_numbers: Vec<Option<u32>>,
    last_revision: Revision,
    record_tally: RecordTally,
    metadata_tally: MetadataTally,
    block_builder: BlockBuilder,
    maintenance_thresholds: MaintenanceThresholds,
    batch: Batch,
    /// Set once the trailer has arrived, or from the start for an import, which has no chunks.
    has_all_chunks: bool,
    engine: Arc<dyn Engine>,
    /// Dropped last, so that the engine is closed before its files are removed.
    generation: Generation,
}

/// A snapshot that is complete, verified and durable, but not live yet. If dropped, it leaves
/// nothing behind.
pub struct PreparedSnapshot {
    header: SnapshotHeader,
    contents: StoreContents,
    engine: Arc<dyn Engine>,
    generation: Generation,
}

impl PreparedSnapshot {
    /// The header of the snapshot.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }
}

impl Store {
    /// Starts receiving a snapshot. The store stays in use meanwhile.
    ///
    /// # Errors
    /// [`SnapshotError`] if the snapshot does not fit this store.
    pub fn begin_install(&self, header: SnapshotHeader) -> Result<Install, SnapshotError> {
        if ![PLAIN_FORMAT, PACKED_FORMAT].contains(&header.format) {
            return Err(SnapshotError::Format {
                found: header.format,
                known: PACKED_FORMAT,
            });
        }
        if let (Some(found), Some(expected)) = (header.cluster_id, self.live().cluster_id)
            && found != expected
        {
            return Err(SnapshotError::OtherCluster { found, expected });
        }
        self.check_not_stale(&header)?;

        let cluster_id = header.cluster_id.or(self.live().cluster_id);
        let dir = &self.inner.dir;
        let (engine, generation) = dir.create_next_generation()?;

        Ok(Install {
            hasher: header.hasher(),
            header,
            cluster_id,
            next_chunk_number: 0,
            item_count: 0,
            dictionaries: Dictionaries::default(),
            local_dictionary_numbers: Vec::new(),
            last_revision: Revision::default(),
            record_tally: RecordTally::default(),
            metadata_tally: MetadataTally::default(),
            block_builder: BlockBuilder::new(
                dir.format(),
                Arc::default(),
                dir.maintenance_thresholds().sample_bytes,
            ),
            maintenance_thresholds: dir.maintenance_thresholds(),
            batch: Batch::default(),
            has_all_chunks: false,
            engine,
            generation,
        })
    }

    /// Starts receiving the backup of another cluster as the initial contents of this one. `point`
    /// replaces the last entry that was applied there. The store stays in use meanwhile.
    ///
    /// # Errors
    /// [`SnapshotError`] if the backup has another format, or this store has applied entries after
    /// `point`.
    pub fn begin_restore(
        &self,
        backup: SnapshotHeader,
        point: AppliedPoint,
    ) -> Result<Install, SnapshotError> {
        // The hash in the backup's trailer covers its original header, not the modified one.
        let hasher = backup.hasher();
        let install = self.begin_install(SnapshotHeader {
            cluster_id: self.live().cluster_id,
            index: point.index,
            raft: point.raft,
            ..backup
        })?;
        Ok(Install { hasher, ..install })
    }

    /// Starts receiving records and metadata that are not from a snapshot, as the initial contents
    /// of this store. The store stays in use meanwhile.
    ///
    /// # Errors
    /// [`SnapshotError`] if this store has applied entries after `point`.
    pub fn begin_import(
        &self,
        revision: i64,
        compacted: i64,
        point: AppliedPoint,
    ) -> Result<Install, SnapshotError> {
        let install = self.begin_install(SnapshotHeader {
            format: PLAIN_FORMAT,
            cluster_id: self.live().cluster_id,
            index: point.index,
            raft: point.raft,
            revision,
            compacted,
            bytes_estimate: 0,
        })?;

        Ok(Install {
            has_all_chunks: true,
            ..install
        })
    }

    fn check_not_stale(&self, header: &SnapshotHeader) -> Result<(), SnapshotError> {
        let applied = self.live().applied_index();
        if header.index < applied {
            return Err(SnapshotError::Stale {
                snapshot: header.index,
                applied,
            });
        }
        Ok(())
    }

    /// Replaces the contents of the store with a snapshot. Readers see either the old state or the
    /// new one; views of the old state stay complete until they are dropped. No entries may be
    /// applied meanwhile.
    ///
    /// # Errors
    /// [`SnapshotError::Stale`] if the store has applied later entries by now;
    /// [`SnapshotError::StoreFault`].
    ///
    /// # Panics
    /// If another thread applies entries.
    pub fn install(&self, prepared: PreparedSnapshot) -> Result<(), SnapshotError> {
        let apply_guard = self.inner.apply_lock.try_lock();
        assert!(
            apply_guard.is_some(),
            "entries are applied while a snapshot is installed"
        );
        self.check_not_stale(&prepared.header)?;

        let PreparedSnapshot {
            header,
            contents,
            engine,
            generation,
        } = prepared;
        self.inner
            .dir
            .switch_generation(&generation, header.index)?;
        let live = LiveGeneration::start(
            engine,
            generation,
            contents,
            &self.inner.dir,
            &self.inner.options,
        )?;

        let old = std::mem::replace(&mut *self.inner.live.write(), Arc::new(live));
        self.inner
            .durable_index
            .fetch_max(header.index, Ordering::AcqRel);
        // The old files are deleted when the last reader has finished with them.
        old.generation.abandon();

        tracing::info!(
            index = header.index,
            revision = header.revision,
            "snapshot installed"
        );
        Ok(())
    }
}

impl Install {
    /// The header of the snapshot.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// How much has been received, so that an interrupted transfer can be resumed.
    pub fn progress(&self) -> SnapshotProgress {
        SnapshotProgress {
            chunks: self.next_chunk_number,
            hash: self.hasher.finalize().into(),
        }
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if the chunk is corrupted or not the next one. After an error the
    /// install must be dropped.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), SnapshotError> {
        if self.has_all_chunks {
            return Err(Damage("there is data after its end").into());
        }

        let (kind, number, payload) = unseal_chunk(chunk)?;
        if number != self.next_chunk_number {
            let reason = format!(
                "received chunk {number} instead of chunk {}",
                self.next_chunk_number
            );
            return Err(SnapshotError::Damaged(reason));
        }
        self.next_chunk_number += 1;

        match kind {
            METADATA_CHUNK => {
                self.hasher.update(chunk);
                self.receive_metadata(&payload)
            }
            RECORDS_CHUNK => {
                self.hasher.update(chunk);
                self.receive_records(&payload)
            }
            PACKED_CHUNK => {
                self.hasher.update(chunk);
                self.receive_packed(&payload)
            }
            AUTHORS_CHUNK => {
                self.hasher.update(chunk);
                self.receive_authors(&payload)
            }
            TRAILER_CHUNK => self.receive_trailer(&payload),
            _ => Err(Damage("a chunk of an unknown kind").into()),
        }
    }

    /// Stores the entries of a metadata chunk. `finish` validates their contents.
    fn receive_metadata(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        while !payload.is_empty() {
            let length = take_varint(&mut payload)?;
            let key = take_bytes(&mut payload, length)?;
            let length = take_varint(&mut payload)?;
            let value = take_bytes(&mut payload, length)?;
            self.put_metadata(key, value);
        }
        self.flush_if_full()
    }

    fn put_metadata(&mut self, key: &[u8], value: &[u8]) {
        self.metadata_tally.add(key, value);
        let engine_key = Key::Metadata(key).to_bytes();
        let sealed = codec::seal(&engine_key, value);
        self.batch.put(engine_key, sealed);
    }

    /// Adds the next metadata entry of an import ([`Store::begin_import`]).
    ///
    /// # Errors
    /// [`SnapshotError::StoreFault`] if it cannot be written.
    pub fn import_metadata(&mut self, entry: &MetadataEntry) -> Result<(), SnapshotError> {
        self.put_metadata(&entry.key().to_bytes(), &entry.to_bytes());
        self.flush_if_full()
    }

    fn receive_authors(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        while !payload.is_empty() {
            let length = take_varint(&mut payload)?;
            let group = Authorship::decode(take_bytes(&mut payload, length)?);
            self.import_authors(&group.ok_or(Damage("invalid authors"))?)?;
        }
        Ok(())
    }

    /// Adds the authors of a group of revisions to an import, see [`Authorship::group`].
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if they are not of one group, or of revisions that the import
    /// does not have.
    pub fn import_authors(&mut self, group: &[Authorship]) -> Result<(), SnapshotError> {
        // Authors are stored by groups of consecutive revisions. `group()` is the group's number.
        let is_valid = group.iter().all(|authorship| {
            authorship.group() == group[0].group() && authorship.revision <= self.header.revision
        });
        if !is_valid {
            return Err(Damage("authors out of place").into());
        }

        authors::put_group(group, &mut self.batch);
        self.flush_if_full()
    }

    /// Adds the next record of an import.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if it is out of order.
    pub fn import_record(
        &mut self,
        revision: Revision,
        record: &Record,
    ) -> Result<(), SnapshotError> {
        let mut encoded = Vec::new();
        record::encode(revision, record, &mut encoded);
        self.put_record(revision, &encoded)?;
        self.flush_if_full()
    }

    fn receive_records(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        while !payload.is_empty() {
            let revision = Revision {
                main: take_i64(&mut payload)?,
                sub: take_i64(&mut payload)?,
            };
            let length = take_varint(&mut payload)?;
            self.put_record(revision, take_bytes(&mut payload, length)?)?;
            self.item_count += 1;
        }
        self.flush_if_full()
    }

    fn receive_packed(&mut self, payload: &Bytes) -> Result<(), SnapshotError> {
        for item in packed::decode_items(payload) {
            match item? {
                PackedItem::Record(revision, encoded) => self.put_record(revision, encoded)?,
                PackedItem::Dictionary(dictionary) => self.put_dictionary(dictionary)?,
                PackedItem::Frame(frame) => self.put_frame(frame)?,
            }
            self.item_count += 1;
            self.flush_if_full()?;
        }
        Ok(())
    }

    fn put_dictionary(&mut self, dictionary: &[u8]) -> Result<(), SnapshotError> {
        let dictionary = Bytes::copy_from_slice(dictionary);
        self.dictionaries.add_in_memory(dictionary.clone())?;

        let number = match self.block_builder.layout() {
            Layout::Frames => Some(
                self.block_builder
                    .compressor
                    .add_dictionary(&*self.engine, &dictionary)?,
            ),
            Layout::Plain => None,
        };
        self.local_dictionary_numbers.push(number);
        Ok(())
    }

    /// Stores a frame without recompressing it, if possible. `finish` validates its contents.
    fn put_frame(&mut self, mut frame: Frame) -> Result<(), SnapshotError> {
        // A frame's coding says how it is compressed, and refers to a dictionary by the sender's
        // number. `None` if the frame cannot be stored as it is, because this store's format has no
        // compression or the dictionary is unknown. Its records are then added one by one.
        let local_coding = match frame.coding {
            _ if self.block_builder.layout() == Layout::Plain => None,
            Coding::Dictionary(number) => self
                .local_dictionary_numbers
                .get(number as usize)
                .copied()
                .flatten()
                .map(Coding::Dictionary),
            without_dictionary => Some(without_dictionary),
        };

        let Some(local_coding) = local_coding else {
            for entry in frame.decompress(&self.dictionaries)?.iter() {
                let (revision, encoded) = entry?;
                self.put_record(revision, encoded)?;
            }
            return Ok(());
        };

        if frame.first_revision <= self.last_revision {
            return Err(Damage("a frame out of order").into());
        }
        for revision in frame.revisions(&self.dictionaries)? {
            self.track_revision(revision)?;
        }

        frame.coding = local_coding;
        for block in self.block_builder.push_frame(frame) {
            self.put_block(&block);
        }
        Ok(())
    }

    /// Checks that the next record is in order, and adds it to the tally.
    fn track_revision(&mut self, revision: Revision) -> Result<(), SnapshotError> {
        if revision <= self.last_revision || revision.main > self.header.revision {
            return Err(Damage("a record out of order").into());
        }
        self.last_revision = revision;
        self.record_tally.add(revision);
        Ok(())
    }

    fn put_record(&mut self, revision: Revision, encoded: &[u8]) -> Result<(), SnapshotError> {
        self.track_revision(revision)?;
        if let Some(full_block) = self.block_builder.push_encoded(revision, encoded) {
            self.put_block(&full_block);
        }
        Ok(())
    }

    fn put_block(&mut self, draft: &BlockDraft) {
        let (key, value) = draft.encode();
        self.batch.put(key, value);
    }

    fn receive_trailer(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        let expected_metadata = take_varint(&mut payload)?;
        let expected_records = take_varint(&mut payload)?;
        if expected_metadata != self.metadata_tally.entries || expected_records != self.item_count {
            let reason = format!(
                "received {} of {expected_metadata} metadata entries and {} of {expected_records} \
                 records",
                self.metadata_tally.entries, self.item_count
            );
            return Err(SnapshotError::Damaged(reason));
        }

        if payload != self.hasher.finalize().as_bytes() {
            return Err(Damage("its hash does not match").into());
        }

        self.has_all_chunks = true;
        Ok(())
    }

    /// Writes the batch if it is full, and trains a compression dictionary if one is due.
    fn flush_if_full(&mut self) -> Result<(), SnapshotError> {
        if self.batch.bytes() >= BATCH_BYTES {
            self.flush_batch()?;
        }
        Ok(self.block_builder.compressor.train_if_due(&*self.engine)?)
    }

    fn flush_batch(&mut self) -> Result<(), SnapshotError> {
        Ok(self.engine.batch(&std::mem::take(&mut self.batch))?)
    }

    /// Finishes the snapshot: writes the rest, makes everything durable, and reads it again as when
    /// a store opens.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if the snapshot is incomplete.
    pub fn finish(mut self) -> Result<PreparedSnapshot, SnapshotError> {
        if !self.has_all_chunks {
            return Err(Damage("its end is missing").into());
        }

        for block in self.block_builder.finish() {
            self.put_block(&block);
        }

        let SnapshotHeader {
            index,
            raft,
            revision,
            compacted,
            ..
        } = self.header.clone();
        // The store's own summary record, as opposed to metadata such as leases and users.
        let meta = MetaRecord {
            applied: Some(AppliedPoint { index, raft }),
            revision,
            compacted,
            record_tally: self.record_tally,
            metadata_tally: self.metadata_tally,
            ..MetaRecord::empty(self.cluster_id)
        };
        self.batch.put(Key::Meta.to_bytes(), meta.encode());
        self.flush_batch()?;
        self.engine.sync()?;

        // Verify the new generation by loading all of it.
        let mut contents =
            load(&*self.engine, index, LoadMode::Full).map_err(|fault| match fault {
                StoreFault::Damaged(reason) => SnapshotError::Damaged(reason),
                fault => fault.into(),
            })?;
        // Only the format that has frames also has a saved index.
        if self.block_builder.layout() == Layout::Frames
            && contents
                .index_staleness(self.maintenance_thresholds)
                .is_save_due()
        {
            self.save_index(&mut contents)?;
        }

        let Install {
            header,
            engine,
            generation,
            ..
        } = self;
        Ok(PreparedSnapshot {
            header,
            contents,
            engine,
            generation,
        })
    }

    /// Saves the key index in the new generation, so that the next start need not read all blocks.
    fn save_index(&mut self, contents: &mut StoreContents) -> Result<(), SnapshotError> {
        let StoreContents { state, meta, .. } = contents;
        let mut index_save = IndexSave::new(state);
        while let Some((part, keys)) = index_save.next_part(state) {
            saved_index::put_part(
                part,
                &keys,
                &mut self.block_builder.compressor,
                meta,
                &mut self.batch,
            );
            self.flush_batch()?;
        }

        // Make the meta record refer to the parts that were just written.
        saved_index::publish(
            &*self.engine,
            index_save.last_revision,
            index_save.part_count,
            meta,
            &mut self.batch,
        )?;
        self.batch.put(Key::Meta.to_bytes(), meta.encode());
        self.flush_batch()?;

        // With the index saved, the next start spends no time on replaying records.
        contents.replay_ns = 0;
        Ok(self.engine.sync()?)
    }
}

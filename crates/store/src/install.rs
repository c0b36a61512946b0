//! Installs a snapshot: writes it to a new generation, verifies it, then switches to that
//! generation.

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
    live::Live,
    load::{Contents, Reading, load},
    meta::{Meta, MetadataTally, Tally},
    options::Tuning,
    record,
    saved_index::{self, Saving},
    snapshot::{
        AUTHORS, FORMAT, METADATA, PACKED, PACKED_FORMAT, RECORDS, SnapshotProgress, TRAILER,
        unseal_chunk,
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
    number: u64,
    /// Number of records or items received.
    items: u64,
    /// The dictionaries of a packed snapshot, and the number that each has in the new generation,
    /// if that can hold it.
    dictionaries: Dictionaries,
    adopted: Vec<Option<u32>>,
    last: Revision,
    tally: Tally,
    metadata: MetadataTally,
    builder: BlockBuilder,
    tuning: Tuning,
    batch: Batch,
    ended: bool,
    engine: Arc<dyn Engine>,
    /// Dropped last, see `Live`.
    generation: Generation,
}

/// A snapshot that is complete, verified and durable, but not live yet. If dropped, it leaves
/// nothing behind.
pub struct PreparedSnapshot {
    header: SnapshotHeader,
    contents: Contents,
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
        if ![FORMAT, PACKED_FORMAT].contains(&header.format) {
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
        let home = &self.inner.home;
        let (engine, generation) = home.create_next_generation()?;
        Ok(Install {
            hasher: header.hasher(),
            header,
            cluster_id,
            number: 0,
            items: 0,
            dictionaries: Dictionaries::default(),
            adopted: Vec::new(),
            last: Revision::default(),
            tally: Tally::default(),
            metadata: MetadataTally::default(),
            builder: BlockBuilder::new(home.format(), Arc::default(), home.tuning().sample_bytes),
            tuning: home.tuning(),
            batch: Batch::default(),
            ended: false,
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
            format: FORMAT,
            cluster_id: self.live().cluster_id,
            index: point.index,
            raft: point.raft,
            revision,
            compacted,
            bytes_estimate: 0,
        })?;
        // There are no chunks.
        Ok(Install {
            ended: true,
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
        let applier = self.inner.applier.try_lock();
        assert!(
            applier.is_some(),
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
            .home
            .switch_generation(&generation, header.index)?;
        let live = Live::start(
            engine,
            generation,
            contents,
            &self.inner.home,
            &self.inner.options,
        )?;
        let old = std::mem::replace(&mut *self.inner.live.write(), Arc::new(live));
        self.inner.durable.fetch_max(header.index, Ordering::AcqRel);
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

    /// How much has been received.
    pub fn progress(&self) -> SnapshotProgress {
        SnapshotProgress {
            chunks: self.number,
            hash: self.hasher.finalize().into(),
        }
    }

    /// Adds the next chunk.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if the chunk is corrupted or not the next one. After an error the
    /// install must be dropped.
    pub fn push(&mut self, chunk: &Bytes) -> Result<(), SnapshotError> {
        if self.ended {
            return Err(Damage("there is data after its end").into());
        }
        let (kind, number, payload) = unseal_chunk(chunk)?;
        if number != self.number {
            let reason = format!("received chunk {number} instead of chunk {}", self.number);
            return Err(SnapshotError::Damaged(reason));
        }
        self.number += 1;
        match kind {
            METADATA => {
                self.hasher.update(chunk);
                self.take_metadata(&payload)
            }
            RECORDS => {
                self.hasher.update(chunk);
                self.take_records(&payload)
            }
            PACKED => {
                self.hasher.update(chunk);
                self.take_packed(&payload)
            }
            AUTHORS => {
                self.hasher.update(chunk);
                self.take_authors(&payload)
            }
            TRAILER => self.take_trailer(&payload),
            _ => Err(Damage("a chunk of an unknown kind").into()),
        }
    }

    /// The entries themselves are checked when everything is read again.
    fn take_metadata(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        while !payload.is_empty() {
            let length = take_varint(&mut payload)?;
            let key = take_bytes(&mut payload, length)?;
            let length = take_varint(&mut payload)?;
            let value = take_bytes(&mut payload, length)?;
            self.put_metadata(key, value);
        }
        self.write_if_due()
    }

    fn put_metadata(&mut self, key: &[u8], value: &[u8]) {
        self.metadata.add(key, value);
        let stored = Key::Metadata(key).to_bytes();
        let sealed = codec::seal(&stored, value);
        self.batch.put(stored, sealed);
    }

    /// Adds the next metadata entry of an import ([`Store::begin_import`]).
    ///
    /// # Errors
    /// [`SnapshotError::StoreFault`] if it cannot be written.
    pub fn import_metadata(&mut self, entry: &MetadataEntry) -> Result<(), SnapshotError> {
        self.put_metadata(&entry.key().to_bytes(), &entry.to_bytes());
        self.write_if_due()
    }

    fn take_authors(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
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
        let fits = |one: &Authorship| {
            one.group() == group[0].group() && one.revision <= self.header.revision
        };
        if !group.iter().all(fits) {
            return Err(Damage("authors out of place").into());
        }
        authors::put_group(group, &mut self.batch);
        self.write_if_due()
    }

    /// Adds the next record of an import.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if it is out of order.
    pub fn import_record(&mut self, at: Revision, record: &Record) -> Result<(), SnapshotError> {
        let mut encoded = Vec::new();
        record::encode(at, record, &mut encoded);
        self.put_record(at, &encoded)?;
        self.write_if_due()
    }

    fn take_records(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        while !payload.is_empty() {
            let at = Revision {
                main: take_i64(&mut payload)?,
                sub: take_i64(&mut payload)?,
            };
            let length = take_varint(&mut payload)?;
            self.put_record(at, take_bytes(&mut payload, length)?)?;
            self.items += 1;
        }
        self.write_if_due()
    }

    fn take_packed(&mut self, payload: &Bytes) -> Result<(), SnapshotError> {
        for item in packed::decode_items(payload) {
            match item? {
                PackedItem::Record(at, encoded) => self.put_record(at, encoded)?,
                PackedItem::Dictionary(dictionary) => self.put_dictionary(dictionary)?,
                PackedItem::Frame(frame) => self.put_frame(frame)?,
            }
            self.items += 1;
            self.write_if_due()?;
        }
        Ok(())
    }

    fn put_dictionary(&mut self, dictionary: &[u8]) -> Result<(), SnapshotError> {
        let dictionary = Bytes::copy_from_slice(dictionary);
        self.dictionaries.add(dictionary.clone())?;
        let number = match self.builder.layout() {
            Layout::Frames => Some(
                self.builder
                    .compressor
                    .add_dictionary(&*self.engine, &dictionary)?,
            ),
            Layout::Plain => None,
        };
        self.adopted.push(number);
        Ok(())
    }

    /// Keeps a frame compressed, unless the store has format 3. Its contents are checked when
    /// everything is read again.
    fn put_frame(&mut self, mut frame: Frame) -> Result<(), SnapshotError> {
        let coding = match frame.coding {
            _ if self.builder.layout() == Layout::Plain => None,
            Coding::Dictionary(number) => self
                .adopted
                .get(number as usize)
                .copied()
                .flatten()
                .map(Coding::Dictionary),
            coding => Some(coding),
        };
        let Some(coding) = coding else {
            for entry in frame.decompress(&self.dictionaries)?.iter() {
                let (at, encoded) = entry?;
                self.put_record(at, encoded)?;
            }
            return Ok(());
        };
        if frame.first_revision <= self.last {
            return Err(Damage("a frame out of order").into());
        }
        for at in frame.revisions(&self.dictionaries)? {
            self.count(at)?;
        }
        frame.coding = coding;
        self.builder
            .push_frame(frame)
            .for_each(|full| self.put_block(&full));
        Ok(())
    }

    /// Notes the revision of the next record.
    fn count(&mut self, at: Revision) -> Result<(), SnapshotError> {
        if at <= self.last || at.main > self.header.revision {
            return Err(Damage("a record out of order").into());
        }
        self.last = at;
        self.tally.add(at);
        Ok(())
    }

    fn put_record(&mut self, at: Revision, encoded: &[u8]) -> Result<(), SnapshotError> {
        self.count(at)?;
        if let Some(full) = self.builder.push_encoded(at, encoded) {
            self.put_block(&full);
        }
        Ok(())
    }

    fn put_block(&mut self, draft: &BlockDraft) {
        let (key, value) = draft.seal();
        self.batch.put(key, value);
    }

    fn take_trailer(&mut self, mut payload: &[u8]) -> Result<(), SnapshotError> {
        let metadata = take_varint(&mut payload)?;
        let records = take_varint(&mut payload)?;
        if (metadata, records) != (self.metadata.entries, self.items) {
            let metadata_came = self.metadata.entries;
            let records_came = self.items;
            let reason = format!(
                "received {metadata_came} of {metadata} metadata entries and {records_came} of {records} records"
            );
            return Err(SnapshotError::Damaged(reason));
        }
        if payload != self.hasher.finalize().as_bytes() {
            return Err(Damage("its hash does not match").into());
        }
        self.ended = true;
        Ok(())
    }

    fn write_if_due(&mut self) -> Result<(), SnapshotError> {
        if self.batch.bytes() >= BATCH_BYTES {
            self.write()?;
        }
        Ok(self.builder.compressor.train_if_due(&*self.engine)?)
    }

    fn write(&mut self) -> Result<(), SnapshotError> {
        Ok(self.engine.batch(&std::mem::take(&mut self.batch))?)
    }

    /// Finishes the snapshot: writes the rest, makes everything durable, and reads it again as when
    /// a store opens.
    ///
    /// # Errors
    /// [`SnapshotError::Damaged`] if the snapshot is incomplete.
    pub fn finish(mut self) -> Result<PreparedSnapshot, SnapshotError> {
        if !self.ended {
            return Err(Damage("its end is missing").into());
        }
        self.builder
            .finish()
            .for_each(|draft| self.put_block(&draft));
        let SnapshotHeader {
            index,
            raft,
            revision,
            compacted,
            ..
        } = self.header.clone();
        let meta = Meta {
            applied: Some(AppliedPoint { index, raft }),
            revision,
            compacted,
            tally: self.tally,
            metadata: self.metadata,
            ..Meta::empty(self.cluster_id)
        };
        self.batch.put(Key::Meta.to_bytes(), meta.encode());
        self.write()?;
        self.engine.sync()?;
        let mut contents =
            load(&*self.engine, index, Reading::Everything).map_err(|fault| match fault {
                StoreFault::Damaged(reason) => SnapshotError::Damaged(reason),
                fault => fault.into(),
            })?;
        if self.builder.layout() == Layout::Frames && contents.staleness(self.tuning).is_due() {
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

    /// Without this, the first start after a restore would read everything again.
    fn save_index(&mut self, contents: &mut Contents) -> Result<(), SnapshotError> {
        let Contents { state, meta, .. } = contents;
        let mut saving = Saving::new(state);
        while let Some((part, keys)) = saving.next_part(state) {
            saved_index::put_part(
                part,
                &keys,
                &mut self.builder.compressor,
                meta,
                &mut self.batch,
            );
            self.write()?;
        }
        saved_index::publish(
            &*self.engine,
            saving.through,
            saving.parts,
            meta,
            &mut self.batch,
        )?;
        self.batch.put(Key::Meta.to_bytes(), meta.encode());
        self.write()?;
        contents.replay_ns = 0;
        Ok(self.engine.sync()?)
    }
}

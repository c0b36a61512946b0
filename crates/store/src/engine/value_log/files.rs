//! The value files. They contain nothing but values, and only the newest file grows.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;
use kv_wal::{Disk, DiskFile};
use parking_lot::RwLock;

use super::{EngineError, Extent, Size, ValueLogOptions};

const SUFFIX: &str = ".values";

/// The files that are open for reading, by number.
pub(super) struct Files {
    disk: Arc<dyn Disk>,
    open: RwLock<BTreeMap<u32, Arc<ValueFile>>>,
}

pub(super) struct ValueFile {
    handle: Arc<dyn DiskFile>,
    size_bytes: AtomicU64,
    /// Bytes of current values. The index may refer to others until the next commit.
    live_bytes: AtomicU64,
}

/// Size and live bytes of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fill {
    pub(super) number: u32,
    pub(super) size_bytes: u64,
    pub(super) live_bytes: u64,
}

impl Fill {
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.size_bytes - self.live_bytes
    }
}

/// Where values are appended. Owned by the writer.
pub(super) struct Tail {
    next_number: u32,
    active: Option<(u32, Arc<ValueFile>)>,
    /// Size from which on the active file accepts no further batch.
    full_bytes: u64,
    unsynced: Vec<Arc<ValueFile>>,
    /// Whether a file was created whose name is not durable yet.
    has_new_name: bool,
}

fn name(number: u32) -> String {
    format!("{number:08}{SUFFIX}")
}

impl ValueFile {
    pub(super) fn read(&self, extent: Extent) -> Result<Bytes, EngineError> {
        let value = self
            .handle
            .read_vec_at(extent.bytes as usize, extent.offset.into())?;
        Ok(value.into())
    }
}

impl Files {
    /// Opens the files that the index refers to. `named` contains their live bytes and the end of their last
    /// value. All other files are deleted, after `sync_index` has made it durable that the index does not
    /// refer to them.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        named: &BTreeMap<u32, (u64, u64)>,
        sync_index: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(Files, Tail), EngineError> {
        let mut next_number = named
            .last_key_value()
            .map_or(1, |(last, _)| last.saturating_add(1));
        let mut unnamed = Vec::new();
        for found in disk.list()? {
            let Some(number) = found.strip_suffix(SUFFIX).and_then(|number| number.parse().ok()) else {
                continue;
            };
            next_number = next_number.max(u32::saturating_add(number, 1));
            if !named.contains_key(&number) {
                unnamed.push(found);
            }
        }
        if !unnamed.is_empty() {
            sync_index()?;
            unnamed.iter().try_for_each(|name| disk.remove(name))?;
        }
        let mut open = BTreeMap::new();
        for (&number, &(live_bytes, end)) in named {
            let handle = disk.open(&name(number)).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => EngineError::Corrupt(format!("value file {number} is missing")),
                _ => error.into(),
            })?;
            let size_bytes = handle.size()?;
            if size_bytes < end || size_bytes < live_bytes {
                let reason = format!("value file {number} has {size_bytes} bytes instead of {end}");
                return Err(EngineError::Corrupt(reason));
            }
            let file = ValueFile {
                handle,
                size_bytes: size_bytes.into(),
                live_bytes: live_bytes.into(),
            };
            open.insert(number, Arc::new(file));
        }
        let files = Files {
            disk,
            open: RwLock::new(open),
        };
        // The end of the last file may never have been synced, so the next value starts a new one.
        let tail = Tail {
            next_number,
            active: None,
            full_bytes: 0,
            unsynced: Vec::new(),
            has_new_name: false,
        };
        Ok((files, tail))
    }

    /// The file of a live value.
    ///
    /// # Panics
    /// If the file was removed.
    pub(super) fn of(&self, extent: Extent) -> Arc<ValueFile> {
        let file = self.open.read().get(&extent.file).cloned();
        file.expect("a file with live values is open")
    }

    /// Marks an extent as garbage, because its value was replaced or removed.
    ///
    /// # Panics
    /// If the extent was released before, or never written.
    pub(super) fn release(&self, extent: Extent) {
        let bytes = u64::from(extent.bytes);
        let before = self.of(extent).live_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(before >= bytes, "{extent} was released twice");
    }

    /// Size and live bytes of each file, oldest first.
    pub(super) fn fills(&self) -> Vec<Fill> {
        let open = self.open.read();
        let fill = |(number, file): (&u32, &Arc<ValueFile>)| {
            let live_bytes = file.live_bytes.load(Ordering::Relaxed);
            Fill {
                number: *number,
                size_bytes: file.size_bytes.load(Ordering::Relaxed).max(live_bytes),
                live_bytes,
            }
        };
        open.iter().map(fill).collect()
    }

    pub(super) fn size(&self) -> Size {
        let mut size = Size::default();
        for fill in self.fills() {
            size.disk_bytes += fill.size_bytes;
            size.used_bytes += fill.live_bytes;
        }
        size
    }

    /// Deletes a file without live values. Readers that have it open can finish.
    ///
    /// # Panics
    /// If it contains live values.
    pub(super) fn remove(&self, number: u32) -> io::Result<()> {
        let removed = self.open.write().remove(&number);
        let live_bytes = removed.map_or(0, |file| file.live_bytes.load(Ordering::Relaxed));
        assert_eq!(
            live_bytes, 0,
            "value file {number} is deleted, but {live_bytes} bytes in it are live"
        );
        self.disk.remove(&name(number))
    }
}

impl Tail {
    /// Appends values. After an error none of them counts as written.
    pub(super) fn append(
        &mut self,
        files: &Files,
        values: &[&Bytes],
        options: &ValueLogOptions,
    ) -> Result<Vec<Extent>, EngineError> {
        if values.is_empty() {
            return Ok(Vec::new());
        }
        let (number, file) = self.active(files, options)?;
        let start = file.size_bytes.load(Ordering::Relaxed);
        let mut offset = start;
        let narrow =
            |number: u64| u32::try_from(number).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge));
        let mut extents = Vec::with_capacity(values.len());
        for value in values {
            let bytes = value.len() as u64;
            extents.push(Extent {
                file: number,
                offset: narrow(offset)?,
                bytes: narrow(bytes)?,
            });
            offset += bytes;
        }
        match values {
            [value] => file.handle.write_all_at(value, start)?,
            values => {
                let mut joined = Vec::with_capacity((offset - start) as usize);
                values.iter().for_each(|value| joined.extend_from_slice(value));
                file.handle.write_all_at(&joined, start)?;
            }
        }
        file.live_bytes.fetch_add(offset - start, Ordering::Relaxed);
        file.size_bytes.store(offset, Ordering::Release);
        Ok(extents)
    }

    fn active(&mut self, files: &Files, options: &ValueLogOptions) -> io::Result<(u32, Arc<ValueFile>)> {
        if let Some((number, file)) = &self.active
            && file.size_bytes.load(Ordering::Relaxed) < self.full_bytes
        {
            if !self.unsynced.iter().any(|unsynced| Arc::ptr_eq(unsynced, file)) {
                self.unsynced.push(file.clone());
            }
            return Ok((*number, file.clone()));
        }
        let number = self.next_number;
        // Incremented even if the file cannot be created: what is left of it is deleted when the engine
        // opens.
        self.next_number = number
            .checked_add(1)
            .ok_or_else(|| io::Error::other("no number is left for a value file"))?;
        let file = Arc::new(ValueFile {
            handle: files.disk.create(&name(number))?,
            size_bytes: 0.into(),
            live_bytes: 0.into(),
        });
        self.has_new_name = true;
        self.full_bytes = options.file_bytes(files.size().used_bytes);
        files.open.write().insert(number, file.clone());
        self.unsynced.push(file.clone());
        self.active = Some((number, file.clone()));
        Ok((number, file))
    }

    /// Makes sure that no further value is appended to any of these files.
    pub(super) fn avoid(&mut self, files: &BTreeSet<u32>) {
        self.active.take_if(|(number, _)| files.contains(number));
    }

    /// Makes all appended values durable.
    pub(super) fn sync(&mut self, files: &Files) -> io::Result<()> {
        // A file without live values may be deleted by now, and syncing a deleted file fails. This happens if the disk became
        // full with the first write to it.
        let is_live = |file: &&Arc<ValueFile>| file.live_bytes.load(Ordering::Relaxed) > 0;
        for file in self.unsynced.iter().filter(is_live) {
            file.handle.sync_data()?;
        }
        if self.has_new_name {
            files.disk.sync_dir()?;
        }
        self.unsynced.clear();
        self.has_new_name = false;
        Ok(())
    }
}

//! The value files. They contain nothing but values, and only the newest file grows.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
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
    /// `None` if the file is missing.
    handle: Option<Arc<dyn DiskFile>>,
    /// Whether a live value is known to be unreadable, so that cleaning the file would not free it.
    is_unreadable: AtomicBool,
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

/// The numbers of the files that exist.
pub(super) fn numbers(disk: &dyn Disk) -> io::Result<Vec<u32>> {
    let number = |found: String| {
        found
            .strip_suffix(SUFFIX)?
            .parse()
            .ok()
            .filter(|number| name(*number) == found)
    };
    Ok(disk.list()?.into_iter().filter_map(number).collect())
}

impl ValueFile {
    /// Opens a file whose last live value ends at `end`. It may be missing or shorter, which only
    /// affects its own values.
    fn open(disk: &dyn Disk, number: u32, live_bytes: u64, end: u64) -> io::Result<ValueFile> {
        let handle = match disk.open(&name(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            handle => Some(handle?),
        };
        let size_bytes = handle.as_ref().map_or(Ok(0), |handle| handle.size())?;
        Ok(ValueFile {
            handle,
            is_unreadable: (size_bytes < end).into(),
            size_bytes: size_bytes.max(end).into(),
            live_bytes: live_bytes.into(),
        })
    }

    fn handle(&self) -> io::Result<&dyn DiskFile> {
        self.handle
            .as_deref()
            .ok_or_else(|| io::Error::other("the file is missing"))
    }

    /// A sector that the disk cannot read is damage, like one with wrong bytes.
    pub(super) fn read(&self, extent: Extent) -> Result<Bytes, EngineError> {
        let read = self
            .handle()
            .and_then(|handle| handle.read_vec_at(extent.bytes as usize, extent.offset.into()));
        read.map(Bytes::from).map_err(|error| {
            self.is_unreadable.store(true, Ordering::Relaxed);
            EngineError::Corrupt(format!("cannot read the {extent}: {error}"))
        })
    }
}

impl Files {
    /// Opens the files that the index refers to, and changes nothing. `named` contains their live
    /// bytes and the end of their last value.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        named: &BTreeMap<u32, (u64, u64)>,
    ) -> Result<(Files, Tail), EngineError> {
        let last = numbers(&*disk)?
            .into_iter()
            .chain(named.keys().copied())
            .max();
        let next_number = last.unwrap_or(0).saturating_add(1);
        let mut open = BTreeMap::new();
        for (&number, &(live_bytes, end)) in named {
            open.insert(
                number,
                Arc::new(ValueFile::open(&*disk, number, live_bytes, end)?),
            );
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

    /// Deletes all other files, after `sync_index` has made it durable that the index does not
    /// refer to them.
    pub(super) fn remove_unused(
        &self,
        sync_index: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let mut unused = numbers(&*self.disk)?;
        unused.retain(|number| !self.open.read().contains_key(number));
        if !unused.is_empty() {
            sync_index()?;
        }
        Ok(unused
            .into_iter()
            .try_for_each(|number| self.disk.remove(&name(number)))?)
    }

    /// False if a live value of the file is known to be unreadable.
    pub(super) fn is_readable(&self, number: u32) -> bool {
        self.open
            .read()
            .get(&number)
            .is_some_and(|file| !file.is_unreadable.load(Ordering::Relaxed))
    }

    /// Lets cleaning try all files again, because an error of the disk may have passed.
    pub(super) fn forget_damage(&self) {
        for file in self.open.read().values() {
            file.is_unreadable.store(false, Ordering::Relaxed);
        }
    }

    /// An error for each file that is not readable.
    pub(super) fn damage(&self) -> impl Iterator<Item = EngineError> {
        let damaged = self
            .fills()
            .into_iter()
            .filter(|fill| !self.is_readable(fill.number));
        damaged.map(|fill| {
            EngineError::Corrupt(format!(
                "value file {} is missing, too short or unreadable",
                fill.number
            ))
        })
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
        let file = self.of(extent);
        // This may have been the unreadable one.
        file.is_unreadable.store(false, Ordering::Relaxed);
        let before = file.live_bytes.fetch_sub(bytes, Ordering::Relaxed);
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
        match self.disk.remove(&name(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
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
        let narrow = |number: u64| {
            u32::try_from(number).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
        };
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
            [value] => file.handle()?.write_all_at(value, start)?,
            values => {
                let mut joined = Vec::with_capacity((offset - start) as usize);
                values
                    .iter()
                    .for_each(|value| joined.extend_from_slice(value));
                file.handle()?.write_all_at(&joined, start)?;
            }
        }
        file.live_bytes.fetch_add(offset - start, Ordering::Relaxed);
        file.size_bytes.store(offset, Ordering::Release);
        Ok(extents)
    }

    fn active(
        &mut self,
        files: &Files,
        options: &ValueLogOptions,
    ) -> io::Result<(u32, Arc<ValueFile>)> {
        if let Some((number, file)) = &self.active
            && file.size_bytes.load(Ordering::Relaxed) < self.full_bytes
        {
            if !self
                .unsynced
                .iter()
                .any(|unsynced| Arc::ptr_eq(unsynced, file))
            {
                self.unsynced.push(file.clone());
            }
            return Ok((*number, file.clone()));
        }
        let number = self.next_number;
        // Incremented even if the file cannot be created: what is left of it is deleted when the
        // engine opens.
        self.next_number = number
            .checked_add(1)
            .ok_or_else(|| io::Error::other("no number is left for a value file"))?;
        let file = Arc::new(ValueFile {
            handle: Some(files.disk.create(&name(number))?),
            is_unreadable: false.into(),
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
        // A file without live values may be deleted by now, and syncing a deleted file fails. This
        // happens if the disk became full with the first write to it.
        let is_live = |file: &&Arc<ValueFile>| file.live_bytes.load(Ordering::Relaxed) > 0;
        for file in self.unsynced.iter().filter(is_live) {
            file.handle()?.sync_data()?;
        }
        if self.has_new_name {
            files.disk.sync_dir()?;
        }
        self.unsynced.clear();
        self.has_new_name = false;
        Ok(())
    }
}

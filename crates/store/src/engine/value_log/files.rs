//! The value files. They contain nothing but values, and only the newest file grows.
//!
//! The index maps each key to an `Extent`: a file, an offset and a length. Cleaning moves the live
//! values out of a file, so that it can be deleted.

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

/// Copying a value of this size next to its neighbors costs more than a system call of its own.
pub(super) const SEPARATE_WRITE_BYTES_MIN: usize = 32 * 1024;

/// The files that are open for reading, by number.
pub(super) struct ValueFiles {
    disk: Arc<dyn Disk>,
    open_files: RwLock<BTreeMap<u32, Arc<ValueFile>>>,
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
pub(super) struct FileUsage {
    pub(super) number: u32,
    pub(super) size_bytes: u64,
    pub(super) live_bytes: u64,
}

impl FileUsage {
    pub(super) fn garbage_bytes(&self) -> u64 {
        self.size_bytes - self.live_bytes
    }
}

/// The part of a file that the index refers to.
#[derive(Default)]
pub(super) struct FileReferences {
    pub(super) live_bytes: u64,
    /// Where the last live value ends.
    pub(super) end_offset: u64,
}

/// Where values are appended. Owned by the writer.
pub(super) struct ValueAppender {
    next_number: u32,
    /// The file that receives values, and its number. If `None`, the next value starts a new file.
    active: Option<(u32, Arc<ValueFile>)>,
    /// Once the active file has this size, the next batch starts a new file.
    rotation_bytes: u64,
    unsynced: Vec<Arc<ValueFile>>,
    /// Whether a file was created whose name is not durable yet.
    needs_dir_sync: bool,
}

fn file_name(number: u32) -> String {
    format!("{number:08}{SUFFIX}")
}

/// Reverses [`file_name`].
fn parse_file_name(name: &str) -> Option<u32> {
    let number = name.strip_suffix(SUFFIX)?.parse().ok()?;
    (file_name(number) == name).then_some(number)
}

/// The numbers of the files that exist.
pub(super) fn list_file_numbers(disk: &dyn Disk) -> io::Result<Vec<u32>> {
    let entries = disk.list()?;
    Ok(entries
        .iter()
        .filter_map(|entry| parse_file_name(entry))
        .collect())
}

impl ValueFile {
    /// Opens a file whose last live value ends at `end_offset`. It may be missing or shorter, which
    /// only affects its own values.
    fn open(
        disk: &dyn Disk,
        number: u32,
        live_bytes: u64,
        end_offset: u64,
    ) -> io::Result<ValueFile> {
        let handle = match disk.open(&file_name(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            handle => Some(handle?),
        };
        let size_bytes = handle.as_ref().map_or(Ok(0), |handle| handle.size())?;

        Ok(ValueFile {
            handle,
            is_unreadable: (size_bytes < end_offset).into(),
            // Even for a truncated file, the size must not be below the live bytes.
            size_bytes: size_bytes.max(end_offset).into(),
            live_bytes: live_bytes.into(),
        })
    }

    fn handle(&self) -> io::Result<&dyn DiskFile> {
        self.handle
            .as_deref()
            .ok_or_else(|| io::Error::other("the file is missing"))
    }

    /// Writes values one after the other, beginning at `offset`.
    fn write_values(&self, values: &[&Bytes], mut offset: u64) -> io::Result<()> {
        for run in values.chunk_by(|a, b| a.len().max(b.len()) < SEPARATE_WRITE_BYTES_MIN) {
            let run_bytes: usize = run.iter().map(|value| value.len()).sum();
            if let [value] = run {
                self.handle()?.write_all_at(value, offset)?;
            } else {
                let mut joined = Vec::with_capacity(run_bytes);
                for value in run {
                    joined.extend_from_slice(value);
                }
                self.handle()?.write_all_at(&joined, offset)?;
            }
            offset += run_bytes as u64;
        }
        Ok(())
    }

    /// Reads a value. An I/O error is reported as corruption, as wrong bytes would be.
    pub(super) fn read(&self, extent: Extent) -> Result<Bytes, EngineError> {
        let result = self
            .handle()
            .and_then(|handle| handle.read_vec_at(extent.bytes as usize, extent.offset.into()));
        result.map(Bytes::from).map_err(|error| {
            self.is_unreadable.store(true, Ordering::Relaxed);
            EngineError::Corrupt(format!("cannot read the {extent}: {error}"))
        })
    }
}

impl ValueFiles {
    /// Opens the files that the index refers to, and changes nothing.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        referenced: &BTreeMap<u32, FileReferences>,
    ) -> Result<(ValueFiles, ValueAppender), EngineError> {
        let last_number = list_file_numbers(&*disk)?
            .into_iter()
            .chain(referenced.keys().copied())
            .max();
        let next_number = last_number.unwrap_or(0).saturating_add(1);

        let mut open_files = BTreeMap::new();
        for (&number, references) in referenced {
            let file =
                ValueFile::open(&*disk, number, references.live_bytes, references.end_offset)?;
            open_files.insert(number, Arc::new(file));
        }
        let files = ValueFiles {
            disk,
            open_files: RwLock::new(open_files),
        };

        // The end of the last file may never have been synced, so the next value starts a new one.
        let appender = ValueAppender {
            next_number,
            active: None,
            rotation_bytes: 0,
            unsynced: Vec::new(),
            needs_dir_sync: false,
        };
        Ok((files, appender))
    }

    /// Deletes the value files that the index does not refer to. Calls `sync_index` first, so that
    /// a crash cannot bring back an older index that needs them.
    pub(super) fn remove_unused(
        &self,
        sync_index: impl FnOnce() -> Result<(), EngineError>,
    ) -> Result<(), EngineError> {
        let mut unused = list_file_numbers(&*self.disk)?;
        unused.retain(|number| !self.open_files.read().contains_key(number));
        if !unused.is_empty() {
            sync_index()?;
        }

        for number in unused {
            self.disk.remove(&file_name(number))?;
        }
        Ok(())
    }

    /// False if a live value of the file is known to be unreadable.
    pub(super) fn is_readable(&self, number: u32) -> bool {
        self.open_files
            .read()
            .get(&number)
            .is_some_and(|file| !file.is_unreadable.load(Ordering::Relaxed))
    }

    /// Lets cleaning try all files again, because a disk error may have been transient.
    pub(super) fn clear_unreadable_flags(&self) {
        for file in self.open_files.read().values() {
            file.is_unreadable.store(false, Ordering::Relaxed);
        }
    }

    /// Returns an error if any file is not readable.
    pub(super) fn check_readable(&self) -> Result<(), EngineError> {
        match self.damage_errors().next() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// An error for each file that is not readable.
    pub(super) fn damage_errors(&self) -> impl Iterator<Item = EngineError> {
        let damaged = self
            .usages()
            .into_iter()
            .filter(|usage| !self.is_readable(usage.number));
        damaged.map(|usage| {
            EngineError::Corrupt(format!(
                "value file {} is missing, too short or unreadable",
                usage.number
            ))
        })
    }

    /// The file of a live value.
    ///
    /// # Panics
    /// If the file was removed.
    pub(super) fn file_for_extent(&self, extent: Extent) -> Arc<ValueFile> {
        let file = self.open_files.read().get(&extent.file).cloned();
        file.expect("a file with live values is open")
    }

    /// Marks an extent as garbage, because its value was replaced or removed.
    ///
    /// # Panics
    /// If the extent is already garbage, or was never written.
    pub(super) fn mark_as_garbage(&self, extent: Extent) {
        let bytes = u64::from(extent.bytes);
        let file = self.file_for_extent(extent);
        // This may have been the unreadable value, so let cleaning try the file again.
        file.is_unreadable.store(false, Ordering::Relaxed);
        let live_bytes_before = file.live_bytes.fetch_sub(bytes, Ordering::Relaxed);
        assert!(live_bytes_before >= bytes, "{extent} was released twice");
    }

    /// Size and live bytes of each file, oldest first.
    pub(super) fn usages(&self) -> Vec<FileUsage> {
        let open_files = self.open_files.read();
        open_files
            .iter()
            .map(|(number, file)| {
                let live_bytes = file.live_bytes.load(Ordering::Relaxed);
                FileUsage {
                    number: *number,
                    // A concurrent append raises the live bytes before the size.
                    size_bytes: file.size_bytes.load(Ordering::Relaxed).max(live_bytes),
                    live_bytes,
                }
            })
            .collect()
    }

    pub(super) fn size(&self) -> Size {
        let mut size = Size::default();
        for usage in self.usages() {
            size.disk_bytes += usage.size_bytes;
            size.used_bytes += usage.live_bytes;
        }
        size
    }

    /// Deletes a file without live values. Readers that have it open can finish.
    ///
    /// # Panics
    /// If it contains live values.
    pub(super) fn remove(&self, number: u32) -> io::Result<()> {
        let removed = self.open_files.write().remove(&number);
        let live_bytes = removed.map_or(0, |file| file.live_bytes.load(Ordering::Relaxed));
        assert_eq!(
            live_bytes, 0,
            "value file {number} is deleted, but {live_bytes} bytes in it are live"
        );

        match self.disk.remove(&file_name(number)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}

impl ValueAppender {
    /// Appends values. After an error none of them counts as written.
    pub(super) fn append(
        &mut self,
        files: &ValueFiles,
        values: &[&Bytes],
        options: &ValueLogOptions,
    ) -> Result<Vec<Extent>, EngineError> {
        if values.is_empty() {
            return Ok(Vec::new());
        }

        let (number, file) = self.ensure_active_file(files, options)?;
        let start = file.size_bytes.load(Ordering::Relaxed);
        let mut offset = start;
        let to_u32 = |number: u64| {
            u32::try_from(number).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))
        };

        let mut extents = Vec::with_capacity(values.len());
        for value in values {
            let bytes = value.len() as u64;
            extents.push(Extent {
                file: number,
                offset: to_u32(offset)?,
                bytes: to_u32(bytes)?,
            });
            offset += bytes;
        }

        file.write_values(values, start)?;
        file.live_bytes.fetch_add(offset - start, Ordering::Relaxed);
        file.size_bytes.store(offset, Ordering::Release);
        Ok(extents)
    }

    /// The file to append to, and its number. Creates one if there is none, or if it is full.
    fn ensure_active_file(
        &mut self,
        files: &ValueFiles,
        options: &ValueLogOptions,
    ) -> io::Result<(u32, Arc<ValueFile>)> {
        if let Some((number, file)) = &self.active
            && file.size_bytes.load(Ordering::Relaxed) < self.rotation_bytes
        {
            let is_listed = self
                .unsynced
                .iter()
                .any(|unsynced| Arc::ptr_eq(unsynced, file));
            if !is_listed {
                self.unsynced.push(file.clone());
            }
            return Ok((*number, file.clone()));
        }

        let number = self.next_number;
        // The number is used up even if creating the file fails. Any partial file is deleted when
        // the engine next opens.
        self.next_number = number
            .checked_add(1)
            .ok_or_else(|| io::Error::other("no number is left for a value file"))?;
        let file = Arc::new(ValueFile {
            handle: Some(files.disk.create(&file_name(number))?),
            is_unreadable: false.into(),
            size_bytes: 0.into(),
            live_bytes: 0.into(),
        });

        self.needs_dir_sync = true;
        self.rotation_bytes = options.target_file_bytes(files.size().used_bytes);
        files.open_files.write().insert(number, file.clone());
        self.unsynced.push(file.clone());
        self.active = Some((number, file.clone()));
        Ok((number, file))
    }

    /// Makes sure that no further value is appended to any of these files.
    pub(super) fn stop_appending_to_files(&mut self, files: &BTreeSet<u32>) {
        self.active.take_if(|(number, _)| files.contains(number));
    }

    /// Makes all appended values durable.
    pub(super) fn sync(&mut self, files: &ValueFiles) -> io::Result<()> {
        // A file without live values may be deleted by now, and syncing a deleted file fails. This
        // happens if the disk became full with the first write to it.
        for file in &self.unsynced {
            if file.live_bytes.load(Ordering::Relaxed) > 0 {
                file.handle()?.sync_data()?;
            }
        }
        if self.needs_dir_sync {
            files.disk.sync_dir()?;
        }

        self.unsynced.clear();
        self.needs_dir_sync = false;
        Ok(())
    }
}

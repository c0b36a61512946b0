//! A disk in memory that can lose power, fail, fill up, and flip bits.
//!
//! The simulation separates visible data from durable data. [`SimDisk::crash`] discards unsynced
//! changes, all or some of them: each write is kept, lost, cut short, or torn into sectors of 512
//! bytes. Files that were created, renamed or removed without a sync of the directory may have
//! their old or new names. The same calls with the same [`Crash`] always produce the same disk.
//!
//! A failed sync behaves as on Linux: the data stays visible and the next sync succeeds, but the
//! data never reaches the disk.

mod directory;
mod file;
mod random;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use crate::disk::{Disk, DiskFile};
use directory::{NameChange, SimDirectory};
use file::FileData;
use random::SeededRng;

/// What happens to unsynced changes when the power fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Crash {
    /// All of them are lost.
    LoseAll,
    /// All of them reach the disk, as when only the process is killed.
    KeepAll,
    /// Each is kept, lost, cut short, or torn into sectors, depending on this seed.
    Random(u64),
}

/// A fault to inject into an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The power fails during the operation. Nothing works until [`SimDisk::crash`].
    PowerOff,
    /// The operation fails with this error. The first half of a write is still written.
    Error(io::ErrorKind),
}

/// A simulated disk. Clones share it; [`SimDisk::fork`] copies it.
///
/// Give a simulated program a handle from [`SimDisk::mount`], which stops working at the next
/// crash. Threads that outlive the program then cannot access the disk after the restart.
#[derive(Clone, Default)]
pub struct SimDisk {
    state: Arc<Mutex<DiskState>>,
    /// If set, the handle works only until the disk's `boot_number` changes.
    mounted_in_boot: Option<u64>,
}

#[derive(Clone, Default)]
struct DiskState {
    directory: SimDirectory,
    files: BTreeMap<u64, FileData>,
    last_file_id: u64,
    operation_count: u64,
    /// The planned faults, by the number of their operation.
    faults: BTreeMap<u64, Fault>,
    capacity_bytes: Option<u64>,
    refuses_writes: bool,
    is_power_off: bool,
    /// Increases with every crash. Handles from earlier boots no longer work.
    boot_number: u64,
}

impl SimDisk {
    /// An empty disk without limits.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// An independent copy.
    pub fn fork(&self) -> SimDisk {
        let state = self.state.lock().clone();
        SimDisk {
            state: Arc::new(Mutex::new(state)),
            mounted_in_boot: None,
        }
    }

    /// A handle to the same disk that works until the next crash.
    pub fn mount(&self) -> Arc<SimDisk> {
        let boot_number = self.state.lock().boot_number;
        Arc::new(SimDisk {
            state: Arc::clone(&self.state),
            mounted_in_boot: Some(boot_number),
        })
    }

    /// Locks the disk, if this handle still works.
    fn lock_state(&self) -> io::Result<MutexGuard<'_, DiskState>> {
        let state = self.state.lock();
        if self
            .mounted_in_boot
            .is_some_and(|boot| boot != state.boot_number)
        {
            return Err(power_off_error());
        }
        state.check_power()?;
        Ok(state)
    }

    /// Number of operations that changed or synced something, including failed ones.
    pub fn operations(&self) -> u64 {
        self.state.lock().operation_count
    }

    /// Plans a fault for the operation with this number, as counted by [`SimDisk::operations`].
    pub fn fail_at(&self, operation: u64, fault: Fault) {
        self.state.lock().faults.insert(operation, fault);
    }

    /// Simulates a power cut and a restart. Open handles stop working, and planned faults are
    /// cleared.
    pub fn crash(&self, crash: Crash) {
        self.state.lock().crash(crash);
    }

    /// Limits the total size of all files; `None` removes the limit.
    pub fn set_capacity(&self, bytes: Option<u64>) {
        self.state.lock().capacity_bytes = bytes;
    }

    /// Makes every write fail because the disk is full, even to allocated space, as on a
    /// copy-on-write file system.
    pub fn refuse_writes(&self, refuse: bool) {
        self.state.lock().refuses_writes = refuse;
    }

    /// Flips a bit in the durable and the visible data. Returns `false` if there is no such bit.
    pub fn flip_bit(&self, name: &str, bit: u64) -> bool {
        let mut state = self.state.lock();
        let Some(id) = state.directory.get(name) else {
            return false;
        };
        state
            .files
            .get_mut(&id)
            .is_some_and(|file| file.flip_bit(bit))
    }

    /// Shortens a file, both in the durable and the visible data.
    pub fn cut_file(&self, name: &str, size: u64) {
        let mut state = self.state.lock();
        if let Some(id) = state.directory.get(name)
            && let Some(file) = state.files.get_mut(&id)
        {
            file.truncate(size as usize);
        }
    }

    /// The visible contents of a file.
    pub fn contents(&self, name: &str) -> Option<Vec<u8>> {
        let state = self.state.lock();
        state
            .files
            .get(&state.directory.get(name)?)
            .map(|file| file.visible().to_vec())
    }
}

impl DiskState {
    /// Counts an operation, and returns the fault planned for it.
    fn begin_operation(&mut self) -> io::Result<Option<Fault>> {
        self.check_power()?;
        self.operation_count += 1;
        let fault = self.faults.remove(&self.operation_count);
        self.is_power_off = fault == Some(Fault::PowerOff);
        Ok(fault)
    }

    fn check_power(&self) -> io::Result<()> {
        if self.is_power_off {
            Err(power_off_error())
        } else {
            Ok(())
        }
    }

    /// The file with this ID. Fails if the handle was opened before the last crash.
    fn file_mut(&mut self, opened_in_boot: u64, id: u64) -> io::Result<&mut FileData> {
        if opened_in_boot != self.boot_number {
            return Err(power_off_error());
        }
        self.files
            .get_mut(&id)
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn free_bytes(&self) -> u64 {
        let used: u64 = self
            .directory
            .file_ids()
            .filter_map(|id| self.files.get(&id))
            .map(FileData::size)
            .sum();
        self.capacity_bytes
            .map_or(u64::MAX, |capacity| capacity.saturating_sub(used))
    }

    fn check_space(&self, extra_bytes: u64) -> io::Result<()> {
        if extra_bytes > self.free_bytes() {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    /// Changes names. Each change happens completely or not at all.
    fn apply_name_change(&mut self, change: NameChange) -> io::Result<()> {
        match self.begin_operation()? {
            None => self.directory.apply(change),
            Some(Fault::PowerOff) => {
                self.directory.apply(change)?;
                Err(power_off_error())
            }
            Some(Fault::Error(kind)) => Err(kind.into()),
        }
    }

    fn crash(&mut self, crash: Crash) {
        self.boot_number += 1;
        self.is_power_off = false;
        self.faults.clear();

        let mut random = SeededRng::for_crash(crash);
        self.directory.crash(crash, &mut random);
        for file in self.files.values_mut() {
            file.crash(crash, &mut random);
        }

        let linked_ids: Vec<u64> = self.directory.file_ids().collect();
        self.files.retain(|id, _| linked_ids.contains(id));
    }
}

fn power_off_error() -> io::Error {
    io::Error::other("the power is off")
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let state = self.lock_state()?;
        Ok(state.directory.list())
    }

    fn create(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.lock_state()?;
        if state.directory.get(name).is_some() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }

        state.last_file_id += 1;
        let id = state.last_file_id;
        state.files.insert(id, FileData::default());
        state.apply_name_change(NameChange::Create {
            name: name.to_string(),
            id,
        })?;

        Ok(Arc::new(SimFile {
            state: Arc::clone(&self.state),
            opened_in_boot: state.boot_number,
            id,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let state = self.lock_state()?;
        let id = state.directory.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile {
            state: Arc::clone(&self.state),
            opened_in_boot: state.boot_number,
            id,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.lock_state()?;
        let id = state.directory.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.apply_name_change(NameChange::Rename {
            from: from.to_string(),
            to: to.to_string(),
            id,
        })
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.lock_state()?.apply_name_change(NameChange::Remove {
            name: name.to_string(),
        })
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut state = self.lock_state()?;
        match state.begin_operation()? {
            None => {
                state.directory.sync();
                Ok(())
            }
            Some(Fault::PowerOff) => Err(power_off_error()),
            Some(Fault::Error(kind)) => Err(kind.into()),
        }
    }
}

/// An open file of a [`SimDisk`].
struct SimFile {
    state: Arc<Mutex<DiskState>>,
    opened_in_boot: u64,
    id: u64,
}

impl DiskFile for SimFile {
    fn size(&self) -> io::Result<u64> {
        Ok(self
            .state
            .lock()
            .file_mut(self.opened_in_boot, self.id)?
            .size())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_power()?;

        let visible = state.file_mut(self.opened_in_boot, self.id)?.visible();
        let bytes = visible
            .get(offset as usize..)
            .and_then(|rest| rest.get(..buffer.len()));
        buffer.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn write_all_at(&self, data: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let size = state.file_mut(self.opened_in_boot, self.id)?.size();
        let fault = state.begin_operation()?;
        let write_error = state.refuses_writes.then_some(io::ErrorKind::StorageFull);
        let space_check = state.check_space((offset + data.len() as u64).saturating_sub(size));

        let file = state.file_mut(self.opened_in_boot, self.id)?;
        match (fault, write_error) {
            (Some(Fault::PowerOff), _) => {
                file.write(data, offset);
                Err(power_off_error())
            }
            (Some(Fault::Error(kind)), _) | (None, Some(kind)) => {
                file.write(&data[..data.len() / 2], offset);
                Err(kind.into())
            }
            (None, None) => {
                space_check?;
                file.write(data, offset);
                Ok(())
            }
        }
    }

    fn allocate(&self, size: u64) -> io::Result<()> {
        let mut state = self.state.lock();
        let extra_bytes = size.saturating_sub(state.file_mut(self.opened_in_boot, self.id)?.size());
        let fault = state.begin_operation()?;
        let space_check = state.check_space(extra_bytes);
        let free_bytes = state.free_bytes();

        let file = state.file_mut(self.opened_in_boot, self.id)?;
        match fault {
            Some(Fault::PowerOff) => {
                file.allocate(size);
                Err(power_off_error())
            }
            Some(Fault::Error(kind)) => Err(kind.into()),
            None => {
                if space_check.is_err() {
                    // Like ext4, take the remaining space before failing.
                    file.allocate(free_bytes);
                }
                space_check?;
                file.allocate(size);
                Ok(())
            }
        }
    }

    /// A real file writes zeros here, so that later syncs of the range are faster. This one only
    /// checks that the range is allocated and already contains zeros.
    fn clear(&self, range: Range<u64>) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_power()?;

        let visible = state.file_mut(self.opened_in_boot, self.id)?.visible();
        let cleared = visible.get(range.start as usize..range.end as usize);
        let is_zero = cleared.is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0));
        assert!(is_zero, "only allocated, unwritten space can be cleared");
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        // A handle from before a crash must fail without using up an operation or its fault.
        state.file_mut(self.opened_in_boot, self.id)?;
        let fault = state.begin_operation()?;

        let file = state.file_mut(self.opened_in_boot, self.id)?;
        match fault {
            Some(Fault::PowerOff) => Err(power_off_error()),
            Some(Fault::Error(kind)) => {
                file.forget_unsynced();
                Err(kind.into())
            }
            None => {
                file.sync();
                Ok(())
            }
        }
    }
}

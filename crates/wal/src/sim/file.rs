//! A simulated file: its visible contents, its durable contents, and the unsynced writes between
//! the two.

use super::Crash;
use super::random::SeededRng;

/// The unit that a disk writes completely or not at all.
const SECTOR_BYTES: usize = 512;

#[derive(Clone)]
enum FileChange {
    Write { offset: usize, data: Vec<u8> },
    Allocate { size: usize },
}

#[derive(Clone, Default)]
pub(super) struct FileData {
    visible: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<FileChange>,
}

impl FileData {
    pub(super) fn size(&self) -> u64 {
        self.visible.len() as u64
    }

    pub(super) fn visible(&self) -> &[u8] {
        &self.visible
    }

    pub(super) fn write(&mut self, data: &[u8], offset: u64) {
        let offset = offset as usize;
        write_at(&mut self.visible, data, offset);
        self.unsynced.push(FileChange::Write {
            offset,
            data: data.to_vec(),
        });
    }

    pub(super) fn allocate(&mut self, size: u64) {
        let size = size as usize;
        grow_to(&mut self.visible, size);
        self.unsynced.push(FileChange::Allocate { size });
    }

    pub(super) fn sync(&mut self) {
        for change in self.unsynced.drain(..) {
            match change {
                FileChange::Write { offset, data } => write_at(&mut self.durable, &data, offset),
                FileChange::Allocate { size } => grow_to(&mut self.durable, size),
            }
        }
    }

    /// After a failed sync, the writes stay visible but never become durable.
    pub(super) fn forget_unsynced(&mut self) {
        self.unsynced.clear();
    }

    /// Flips a bit in the visible and the durable contents. Returns `false` if either lacks it.
    pub(super) fn flip_bit(&mut self, bit: u64) -> bool {
        let byte_offset = (bit / 8) as usize;
        let mask = 1 << (bit % 8);
        for bytes in [&mut self.visible, &mut self.durable] {
            match bytes.get_mut(byte_offset) {
                Some(byte) => *byte ^= mask,
                None => return false,
            }
        }
        true
    }

    pub(super) fn truncate(&mut self, size: usize) {
        self.visible.truncate(size);
        self.durable.truncate(size);
    }

    pub(super) fn crash(&mut self, crash: Crash, random: &mut SeededRng) {
        match crash {
            Crash::LoseAll => self.unsynced.clear(),
            Crash::KeepAll => self.sync(),
            Crash::Random(_) => {
                for change in std::mem::take(&mut self.unsynced) {
                    self.persist_randomly(change, random);
                }
            }
        }

        self.visible = self.durable.clone();
    }

    /// Loses an unsynced change, or makes all or a part of it durable.
    fn persist_randomly(&mut self, change: FileChange, random: &mut SeededRng) {
        match change {
            FileChange::Allocate { size } => {
                if random.next_bool() {
                    grow_to(&mut self.durable, size);
                }
            }
            // With equal probability, a write is lost, kept, cut short, or torn.
            FileChange::Write { offset, data } => match random.next_below(4) {
                0 => {}
                1 => write_at(&mut self.durable, &data, offset),
                2 => {
                    let kept_bytes = random.next_below(data.len() as u64 + 1) as usize;
                    write_at(&mut self.durable, &data[..kept_bytes], offset);
                }
                _ => write_torn(&mut self.durable, &data, offset, random),
            },
        }
    }
}

/// Writes only some sectors, chosen at random.
fn write_torn(bytes: &mut Vec<u8>, data: &[u8], offset: usize, random: &mut SeededRng) {
    let mut start = 0;
    while start < data.len() {
        let sector_end = (offset + start + 1).next_multiple_of(SECTOR_BYTES);
        let end = (sector_end - offset).min(data.len());
        if random.next_bool() {
            write_at(bytes, &data[start..end], offset + start);
        }
        start = end;
    }
}

fn write_at(bytes: &mut Vec<u8>, data: &[u8], offset: usize) {
    if !data.is_empty() {
        grow_to(bytes, offset + data.len());
        bytes[offset..offset + data.len()].copy_from_slice(data);
    }
}

fn grow_to(bytes: &mut Vec<u8>, size: usize) {
    if bytes.is_empty() {
        // Unlike `resize`, this gets zeroed pages, which use no memory until they are written.
        *bytes = vec![0; size];
    } else if bytes.len() < size {
        bytes.resize(size, 0);
    }
}

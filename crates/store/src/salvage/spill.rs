//! Spills the records written by replayed log entries to an anonymous temporary file.
//!
//! The log is replayed during a salvage.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

use kv_core::{Record, Revision};

use super::error::Result;
use crate::record::{self, RecordView};

pub(super) struct SpillFile {
    file: File,
    /// The revision of each record and the file offset at which it ends, in order of revision.
    end_offsets: Vec<(Revision, u64)>,
}

impl SpillFile {
    pub(super) fn create(scratch_dir: &Path) -> io::Result<SpillFile> {
        let path = scratch_dir.join("records");
        // Only the owner can read the file, and it disappears when it is closed.
        let file = kv_process::private::create_new(&path)?;
        fs::remove_file(path)?;
        Ok(SpillFile {
            file,
            end_offsets: Vec::new(),
        })
    }

    /// The file offset of the record at `position` in `end_offsets`: the end of the previous one.
    fn start_offset(&self, position: usize) -> u64 {
        self.end_offsets[..position]
            .last()
            .map_or(0, |(_, end)| *end)
    }

    pub(super) fn push(&mut self, revision: Revision, record: &Record) -> io::Result<()> {
        let mut encoded = Vec::new();
        record::encode(revision, record, &mut encoded);

        let start = self.start_offset(self.end_offsets.len());
        self.file.write_all_at(&encoded, start)?;
        self.end_offsets
            .push((revision, start + encoded.len() as u64));
        Ok(())
    }

    fn read(&self, position: usize) -> Result<(Revision, Record)> {
        let (revision, end) = self.end_offsets[position];
        let start = self.start_offset(position);
        let mut encoded = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut encoded, start)?;
        Ok((revision, RecordView::decode(&encoded)?.to_record(revision)))
    }

    pub(super) fn get(&self, revision: Revision) -> Option<Result<Record>> {
        let position = self
            .end_offsets
            .binary_search_by_key(&revision, |(stored, _)| *stored)
            .ok()?;
        Some(self.read(position).map(|(_, record)| record))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Result<(Revision, Record)>> {
        (0..self.end_offsets.len()).map(|position| self.read(position))
    }
}

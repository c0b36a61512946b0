//! Spills the records written by replayed log entries to an anonymous temporary file.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::Path,
};

use kv_core::{Record, Revision};

use super::error::Result;
use crate::record::{self, RecordView};

pub(super) struct Spill {
    file: File,
    /// Each record, and where it ends.
    ends: Vec<(Revision, u64)>,
}

impl Spill {
    pub(super) fn create(scratch: &Path) -> io::Result<Spill> {
        let path = scratch.join("records");
        let file = kv_process::private::create_new(&path)?;
        fs::remove_file(path)?;
        Ok(Spill {
            file,
            ends: Vec::new(),
        })
    }

    fn start(&self, place: usize) -> u64 {
        self.ends[..place].last().map_or(0, |(_, end)| *end)
    }

    pub(super) fn push(&mut self, at: Revision, record: &Record) -> io::Result<()> {
        let mut encoded = Vec::new();
        record::encode(at, record, &mut encoded);
        let start = self.start(self.ends.len());
        self.file.write_all_at(&encoded, start)?;
        self.ends.push((at, start + encoded.len() as u64));
        Ok(())
    }

    fn read(&self, place: usize) -> Result<(Revision, Record)> {
        let (at, end) = self.ends[place];
        let start = self.start(place);
        let mut encoded = vec![0; (end - start) as usize];
        self.file.read_exact_at(&mut encoded, start)?;
        Ok((at, RecordView::decode(&encoded)?.to_record(at)))
    }

    pub(super) fn get(&self, at: Revision) -> Option<Result<Record>> {
        let place = self.ends.binary_search_by_key(&at, |(at, _)| *at).ok()?;
        Some(self.read(place).map(|(_, record)| record))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Result<(Revision, Record)>> {
        (0..self.ends.len()).map(|place| self.read(place))
    }
}

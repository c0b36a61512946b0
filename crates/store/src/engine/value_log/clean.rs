//! Cleans value files that are mostly garbage: copies their live values to the newest file, then
//! deletes them.
//!
//! The files contain nothing but values, so the live ones are found by a walk over the locations in
//! memory. It takes a few milliseconds for a million keys, which is far less than copying a file.
//! Files without live values are deleted without a walk.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;

use super::{
    EngineError, Location, ValueLog, ValueLogOptions, borrow_bound,
    files::FileUsage,
    writer_state::{CleaningMode, CleaningProgress, WriterState},
};

/// Bytes copied in one slice of cleaning, during which writes wait. It is small, because syncing
/// the copies competes with syncs of the Raft log.
const SLICE_BYTES: usize = 128 << 10;
/// A slice of cleaning examines this many times `entries_per_slice` locations. They are in memory,
/// and so cheaper than the index entries that a slice of a rebuild copies.
const SLICE_LENGTH_FACTOR: usize = if cfg!(test) { 1 } else { 32 };
/// Number of files that are tolerated, however small they are.
const SMALL_FILES_TOLERATED: u64 = 8;

/// How much garbage may remain: a fixed allowance, plus a share of the live bytes. A lower limit
/// would make cleaning copy the same values more often.
fn tolerated_garbage_bytes(live_bytes: u64, options: &ValueLogOptions) -> u64 {
    let small_store_limit = live_bytes / 2;
    let large_store_limit = live_bytes / 5 * 2 + options.file_bytes_max;
    options.garbage_allowance_bytes + small_store_limit.min(large_store_limit)
}

/// Chooses the files to clean next.
///
/// Freeing a byte of garbage costs copying at most two and a half live bytes. At most one file or
/// an eighth of the live bytes is copied at a time, because the copies need space on the disk.
fn choose_files_to_clean(
    mut usages: Vec<FileUsage>,
    mode: CleaningMode,
    has_disk_space: bool,
    options: &ValueLogOptions,
) -> BTreeSet<u32> {
    if usages.iter().any(|usage| usage.live_bytes == 0) {
        // Files without live values can be deleted without copying.
        usages.retain(|usage| usage.live_bytes == 0);
        return usages.iter().map(|usage| usage.number).collect();
    }

    let live_bytes: u64 = usages.iter().map(|usage| usage.live_bytes).sum();
    let garbage_bytes: u64 = usages.iter().map(FileUsage::garbage_bytes).sum();
    let file_bytes = options.target_file_bytes(live_bytes);
    // There are too many files once they average less than about a quarter of the target size.
    let files_max = SMALL_FILES_TOLERATED + 4 * (live_bytes + garbage_bytes) / file_bytes;
    // The garbage that the chosen files should free. With `u64::MAX`, all candidates are wanted.
    let mut bytes_to_free =
        garbage_bytes.saturating_sub(tolerated_garbage_bytes(live_bytes, options));
    // `last_file` was the newest file when the defragmentation began.
    if let CleaningMode::Defragment { last_file } = mode {
        usages.retain(|usage| usage.number <= last_file && usage.garbage_bytes() > 0);
        bytes_to_free = u64::MAX;
    }

    if bytes_to_free > 0 {
        // Files with the highest share of garbage first. The key is the live share in fixed point.
        usages.sort_by_key(|usage| usage.live_bytes.saturating_mul(1 << 16) / usage.size_bytes);
    } else if has_disk_space && usages.len() as u64 > files_max {
        // Restarts left many small files: merge the smaller half of them.
        usages.sort_by_key(|usage| usage.size_bytes);
        usages.truncate(usages.len() / 2);
        bytes_to_free = u64::MAX;
    }

    // The first file is chosen even if it exceeds the budget, so a budget of 0 yields just one.
    let mut copy_budget_bytes = if has_disk_space {
        options.copy_budget_bytes(live_bytes)
    } else {
        0
    };
    let mut chosen = BTreeSet::new();
    for usage in usages {
        if bytes_to_free == 0 || (usage.live_bytes > copy_budget_bytes && !chosen.is_empty()) {
            break;
        }
        bytes_to_free = bytes_to_free.saturating_sub(usage.garbage_bytes());
        copy_budget_bytes = copy_budget_bytes.saturating_sub(usage.live_bytes);
        chosen.insert(usage.number);
    }
    chosen
}

impl ValueLog {
    /// Does one slice of cleaning. Returns false if there is nothing to clean.
    pub(super) fn clean_step(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        let Some(mut cleaning) = writer.cleaning.take() else {
            return self.begin_cleaning(writer);
        };

        match cleaning.cursor.take() {
            Some(from) => {
                cleaning.cursor = self.move_values(writer, &cleaning.files, &from)?;
                writer.cleaning = Some(cleaning);
            }
            None => self.finish_cleaning(writer, &cleaning.files)?,
        }
        Ok(true)
    }

    /// Chooses the files to clean. Returns false if there are none.
    fn begin_cleaning(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        let mut usages = self.files.usages();
        // A file with an unreadable live value cannot be emptied, so cleaning it would free
        // nothing.
        usages.retain(|usage| usage.live_bytes == 0 || self.files.is_readable(usage.number));
        let live_bytes: u64 = usages.iter().map(|usage| usage.live_bytes).sum();

        // Nothing is freed before all chosen files are copied, so with little space they are
        // cleaned one at a time.
        let has_disk_space = self
            .index_dirs
            .check_space(self.options.copy_budget_bytes(live_bytes))
            .is_ok();
        let files =
            choose_files_to_clean(usages, writer.cleaning_mode, has_disk_space, &self.options);
        if files.is_empty() {
            // If the files were being defragmented, that is finished now.
            writer.cleaning_mode = CleaningMode::Normal;
            return Ok(false);
        }

        writer.appender.stop_appending_to_files(&files);
        // Without live values, the walk is skipped, and the next step deletes the files.
        let cursor = self.has_live_values(&files).then_some(Bound::Unbounded);
        writer.cleaning = Some(CleaningProgress { files, cursor });
        Ok(true)
    }

    fn has_live_values(&self, files: &BTreeSet<u32>) -> bool {
        self.files
            .usages()
            .iter()
            .any(|usage| usage.live_bytes > 0 && files.contains(&usage.number))
    }

    /// Copies live values of these files to the newest one. Returns where to continue; `None` at
    /// the end of the keys, or as soon as the files have no more live values.
    fn move_values(
        &self,
        writer: &mut WriterState,
        files: &BTreeSet<u32>,
        from: &Bound<Bytes>,
    ) -> Result<Option<Bound<Bytes>>, EngineError> {
        self.index_dirs.check_space(SLICE_BYTES as u64)?;
        if self.should_commit(writer) {
            self.commit(writer)?;
        }

        let mut moved = Vec::new();
        let mut moved_bytes = 0;
        let mut cursor = None;
        // Holding this lock blocks no reader: only the holder of `writer` takes it for writing.
        let memory_index = self.memory_index.read();
        for ((key, location), examined_count) in memory_index
            .locations
            .iter_from(borrow_bound(from))
            .zip(1..)
        {
            // An unreadable value, and thus its file, stays until the value is repaired or deleted.
            if let Location::Extent(extent) = location
                && files.contains(&extent.file)
                && let Ok(value) = self.files.file_for_extent(extent).read(extent)
            {
                moved_bytes += value.len();
                moved.push((Bytes::copy_from_slice(key), Some(value)));
            }
            if moved_bytes >= SLICE_BYTES
                || examined_count >= SLICE_LENGTH_FACTOR * self.options.entries_per_slice
            {
                cursor = Some(Bound::Excluded(Bytes::copy_from_slice(key)));
                break;
            }
        }
        drop(memory_index);

        // Writing the values again gives them locations in the newest file.
        self.stage_writes(writer, &moved)?;
        if cursor.is_some() && !self.has_live_values(files) {
            return Ok(None);
        }
        Ok(cursor)
    }

    /// Deletes the files once an index without references to them is durable.
    fn finish_cleaning(
        &self,
        writer: &mut WriterState,
        files: &BTreeSet<u32>,
    ) -> Result<(), EngineError> {
        self.commit(writer)?;
        self.sync_index()?;

        for usage in self.files.usages() {
            if usage.live_bytes == 0 && files.contains(&usage.number) {
                self.files.remove(usage.number)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const OPTIONS: ValueLogOptions = ValueLogOptions {
        file_bytes_max: 1000,
        garbage_allowance_bytes: 100,
        index_allowance_bytes: 0,
        pending_bytes_max: 0,
        pending_entries_max: 0,
        index_batch_entries_max: 0,
        entries_per_slice: 0,
        schema: super::super::EngineSchema::NONE,
    };

    fn arbitrary_usages() -> impl Strategy<Value = Vec<FileUsage>> {
        let usage = (1..1200_u64, 0..=100_u64)
            .prop_map(|(size_bytes, percent)| (size_bytes, size_bytes * percent / 100));
        prop::collection::vec(usage, 0..40).prop_map(|sizes| {
            (1..)
                .zip(sizes)
                .map(|(number, (size_bytes, live_bytes))| FileUsage {
                    number,
                    size_bytes,
                    live_bytes,
                })
                .collect()
        })
    }

    proptest! {
        /// Repeated cleaning ends, and leaves few files and little garbage.
        #[test]
        fn repeated_cleaning_bounds_garbage_and_file_count(
            mut usages in arbitrary_usages(),
            is_defragmenting: bool,
            has_disk_space: bool,
        ) {
            let last_file = usages.len() as u32;
            let mode = if is_defragmenting {
                CleaningMode::Defragment { last_file }
            } else {
                CleaningMode::Normal
            };
            let live_bytes: u64 = usages.iter().map(|usage| usage.live_bytes).sum();
            let file_bytes = OPTIONS.target_file_bytes(live_bytes);

            // Each round copies to a new file with this number, which also counts the rounds.
            for number in last_file + 1.. {
                prop_assert!(number < 3 * last_file + 3, "cleaning does not end: {usages:?}");
                let chosen = choose_files_to_clean(usages.clone(), mode, has_disk_space, &OPTIONS);
                if chosen.is_empty() {
                    break;
                }

                let (emptied, mut rest): (Vec<_>, Vec<_>) =
                    usages.into_iter().partition(|usage| chosen.contains(&usage.number));
                let moved: u64 = emptied.iter().map(|usage| usage.live_bytes).sum();
                prop_assert!(moved <= file_bytes.max(live_bytes / 8) || chosen.len() == 1);
                prop_assert!(has_disk_space || moved == 0 || chosen.len() == 1);
                if moved > 0 {
                    rest.push(FileUsage { number, size_bytes: moved, live_bytes: moved });
                }
                usages = rest;
            }

            let garbage_bytes: u64 = usages.iter().map(FileUsage::garbage_bytes).sum();
            if is_defragmenting {
                prop_assert_eq!(garbage_bytes, 0);
            } else {
                prop_assert!(garbage_bytes <= tolerated_garbage_bytes(live_bytes, &OPTIONS));
                let total_bytes = live_bytes + garbage_bytes;
                let files_max = SMALL_FILES_TOLERATED + 4 * total_bytes / file_bytes;
                prop_assert!(!has_disk_space || usages.len() as u64 <= files_max);
            }
        }
    }
}

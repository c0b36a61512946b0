//! Cleans value files that are mostly garbage: copies their live values to the newest file, then
//! deletes them.
//!
//! The files contain nothing but values, so the live ones are found by a walk over the locations in
//! memory. It takes a few milliseconds for a million keys, which is little beside copying a file.
//! Files without live values need none.

use std::{collections::BTreeSet, ops::Bound};

use bytes::Bytes;

use super::{
    EngineError, Location, ValueLog, ValueLogOptions, as_slice,
    files::Fill,
    writer_state::{Cleaning, Effort, WriterState},
};

/// Bytes copied per slice, while writes wait. Few, because their sync competes with that of the
/// log.
const SLICE_BYTES: usize = 128 << 10;
/// Locations examined per slice, for each entry that a slice of a rebuild copies: they are in
/// memory.
const LOCATIONS_PER_ENTRY: usize = if cfg!(test) { 1 } else { 32 };
/// Number of files that are tolerated, however small they are.
const FEW_FILES: u64 = 8;

/// The garbage that may stay: half of the live bytes, and two fifths in a large store. With less,
/// the same values would be copied more often.
fn tolerated_bytes(live_bytes: u64, options: &ValueLogOptions) -> u64 {
    options.garbage_bytes + (live_bytes / 2).min(live_bytes / 5 * 2 + options.file_bytes_max)
}

/// Chooses the files to clean next.
///
/// Freeing a byte of garbage costs copying at most two and a half live bytes. At most one file or
/// an eighth of the live bytes is copied at a time, because the copies need space on the disk.
fn choose(
    mut fills: Vec<Fill>,
    effort: Effort,
    has_room: bool,
    options: &ValueLogOptions,
) -> BTreeSet<u32> {
    if fills.iter().any(|fill| fill.live_bytes == 0) {
        // Files without live values can be deleted without copying.
        fills.retain(|fill| fill.live_bytes == 0);
        return fills.iter().map(|fill| fill.number).collect();
    }
    let live_bytes: u64 = fills.iter().map(|fill| fill.live_bytes).sum();
    let garbage_bytes: u64 = fills.iter().map(Fill::garbage_bytes).sum();
    let file_bytes = options.file_bytes(live_bytes);
    let few = FEW_FILES + 4 * (live_bytes + garbage_bytes) / file_bytes;
    let mut excess_bytes = garbage_bytes.saturating_sub(tolerated_bytes(live_bytes, options));
    if let Effort::Thorough { through } = effort {
        fills.retain(|fill| fill.number <= through && fill.garbage_bytes() > 0);
        excess_bytes = u64::MAX;
    }
    if excess_bytes > 0 {
        // Files with the highest share of garbage first.
        fills.sort_by_key(|fill| fill.live_bytes.saturating_mul(1 << 16) / fill.size_bytes);
    } else if has_room && fills.len() as u64 > few {
        // Restarts left many small files: merge the smaller half of them.
        fills.sort_by_key(|fill| fill.size_bytes);
        fills.truncate(fills.len() / 2);
        excess_bytes = u64::MAX;
    }
    let mut room_bytes = if has_room {
        options.copied_bytes(live_bytes)
    } else {
        0
    };
    let mut chosen = BTreeSet::new();
    for fill in fills {
        if excess_bytes == 0 || (fill.live_bytes > room_bytes && !chosen.is_empty()) {
            break;
        }
        excess_bytes = excess_bytes.saturating_sub(fill.garbage_bytes());
        room_bytes = room_bytes.saturating_sub(fill.live_bytes);
        chosen.insert(fill.number);
    }
    chosen
}

impl ValueLog {
    /// Does a slice of the work; false if there is nothing to do.
    pub(super) fn clean(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        let Some(mut cleaning) = writer.cleaning.take() else {
            return self.begin_cleaning(writer);
        };
        match cleaning.next.take() {
            Some(from) => {
                cleaning.next = self.move_values(writer, &cleaning.files, &from)?;
                writer.cleaning = Some(cleaning);
            }
            None => self.finish_cleaning(writer, &cleaning.files)?,
        }
        Ok(true)
    }

    fn begin_cleaning(&self, writer: &mut WriterState) -> Result<bool, EngineError> {
        let mut fills = self.files.fills();
        fills.retain(|fill| fill.live_bytes == 0 || self.files.is_readable(fill.number));
        let live_bytes: u64 = fills.iter().map(|fill| fill.live_bytes).sum();
        // Nothing is freed before all chosen files are copied, so with little space they go one by
        // one.
        let has_room = self
            .indexes
            .check_space(self.options.copied_bytes(live_bytes))
            .is_ok();
        let files = choose(fills, writer.effort, has_room, &self.options);
        if files.is_empty() {
            writer.effort = Effort::Usual;
            return Ok(false);
        }
        writer.tail.avoid(&files);
        let next = self.is_any_live(&files).then_some(Bound::Unbounded);
        writer.cleaning = Some(Cleaning { files, next });
        Ok(true)
    }

    fn is_any_live(&self, files: &BTreeSet<u32>) -> bool {
        let is_live = |fill: &Fill| fill.live_bytes > 0 && files.contains(&fill.number);
        self.files.fills().iter().any(is_live)
    }

    /// Copies live values of these files to the newest one. Returns where to continue.
    fn move_values(
        &self,
        writer: &mut WriterState,
        files: &BTreeSet<u32>,
        from: &Bound<Bytes>,
    ) -> Result<Option<Bound<Bytes>>, EngineError> {
        self.indexes.check_space(SLICE_BYTES as u64)?;
        if self.is_full(writer) {
            self.commit(writer)?;
        }
        let mut moved = Vec::new();
        let mut bytes = 0;
        let mut next = None;
        // Readers do not wait for this lock, because nobody else can write.
        let contents = self.contents.read();
        for ((key, location), seen) in contents.locations.from(as_slice(from)).zip(1..) {
            if let Location::Extent(extent) = location
                && files.contains(&extent.file)
            {
                // An unreadable value, and thus its file, stays until the value is repaired or
                // deleted.
                let Ok(value) = self.files.of(extent).read(extent) else {
                    continue;
                };
                bytes += value.len();
                moved.push((Bytes::copy_from_slice(key), Some(value)));
            }
            if bytes >= SLICE_BYTES || seen >= LOCATIONS_PER_ENTRY * self.options.slice_entries {
                next = Some(Bound::Excluded(Bytes::copy_from_slice(key)));
                break;
            }
        }
        drop(contents);
        self.write(writer, &moved)?;
        Ok(next.filter(|_| self.is_any_live(files)))
    }

    /// Deletes the files once an index without references to them is durable.
    fn finish_cleaning(
        &self,
        writer: &mut WriterState,
        files: &BTreeSet<u32>,
    ) -> Result<(), EngineError> {
        self.commit(writer)?;
        self.sync_index()?;
        for fill in self.files.fills() {
            if fill.live_bytes == 0 && files.contains(&fill.number) {
                self.files.remove(fill.number)?;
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
        garbage_bytes: 100,
        index_bytes: 0,
        pending_bytes: 0,
        pending_entries: 0,
        slice_entries: 0,
        schema: super::super::Schema::NONE,
    };

    fn fills() -> impl Strategy<Value = Vec<Fill>> {
        let fill = (1..1200_u64, 0..=100_u64)
            .prop_map(|(size_bytes, percent)| (size_bytes, size_bytes * percent / 100));
        prop::collection::vec(fill, 0..40).prop_map(|fills| {
            let number = |(number, (size_bytes, live_bytes))| Fill {
                number,
                size_bytes,
                live_bytes,
            };
            (1..).zip(fills).map(number).collect()
        })
    }

    proptest! {
        /// Repeated cleaning ends, and leaves few files and little garbage.
        #[test]
        fn garbage_and_files_become_few(mut fills in fills(), is_thorough: bool, has_room: bool) {
            let through = fills.len() as u32;
            let effort = if is_thorough { Effort::Thorough { through } } else { Effort::Usual };
            let live_bytes: u64 = fills.iter().map(|fill| fill.live_bytes).sum();
            for number in through + 1.. {
                prop_assert!(number < 3 * through + 3, "cleaning does not end: {fills:?}");
                let chosen = choose(fills.clone(), effort, has_room, &OPTIONS);
                if chosen.is_empty() {
                    break;
                }
                let (emptied, mut rest): (Vec<_>, Vec<_>) =
                    fills.into_iter().partition(|fill| chosen.contains(&fill.number));
                let moved: u64 = emptied.iter().map(|fill| fill.live_bytes).sum();
                prop_assert!(moved <= OPTIONS.file_bytes(live_bytes).max(live_bytes / 8) || chosen.len() == 1);
                prop_assert!(has_room || moved == 0 || chosen.len() == 1);
                if moved > 0 {
                    rest.push(Fill { number, size_bytes: moved, live_bytes: moved });
                }
                fills = rest;
            }
            let garbage_bytes: u64 = fills.iter().map(Fill::garbage_bytes).sum();
            if is_thorough {
                prop_assert_eq!(garbage_bytes, 0);
            } else {
                prop_assert!(garbage_bytes <= tolerated_bytes(live_bytes, &OPTIONS));
                prop_assert!(!has_room || fills.len() as u64 <= FEW_FILES + 4 * (live_bytes + garbage_bytes) / OPTIONS.file_bytes(live_bytes));
            }
        }
    }
}

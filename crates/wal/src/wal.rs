//! The public interface of the log.
//!
//! The writer stores queued requests in batches. It runs on a thread of its own, unless the caller
//! runs it one batch at a time with [`Wal::drive`], as simulations do.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::thread::{self, JoinHandle, ThreadId};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::cache::TailCache;
use crate::disk::Disk;
use crate::error::OpenError;
use crate::format::INDEX_OR_SEQUENCE_MAX;
use crate::format::MAX_STATE_BYTES;
use crate::index::{Durability, IndexError};
use crate::options::{Drive, Options, Recovery, Stats};
use crate::read::ReadPlan;
use crate::recovery::recover;
use crate::shared::{SharedLog, spawn_writer};
use crate::state::SharedState;
use crate::types::{Callback, Entry, Position, Record};
use crate::watermark::WatermarkWriter;
use crate::writer::{Driven, Writer};

/// The log of a node. Clones share it; dropping the last one closes it.
///
/// A write request takes effect in memory before the call returns. It is queued, and its `done` is
/// called once it is durable. The writer calls these callbacks in the order of the requests. They
/// must return quickly, and can use the log except for [`Wal::drive`]. A rejected request changes
/// nothing: its `done` receives the error on the caller's thread before the call returns.
///
/// - `InvalidInput`: the request does not fit the log (it leaves a gap, is too long, or exceeds the
///   largest index);
/// - `QuotaExceeded`: the queue would exceed [`Options::queue_bytes`];
/// - `NotConnected`: the log is closed;
/// - any other error: the log has failed.
///
/// A failed sync, or any other I/O error except a full disk, is permanent: all waiting and later
/// requests get the error, and the node must stop. If the writer panics, the callbacks of the batch
/// that it was writing are dropped without being called, and all other requests get an error.
#[derive(Clone)]
pub struct Wal {
    inner: Arc<WalInner>,
}

struct WalInner {
    shared: Arc<SharedLog>,
    /// The writer's thread. `None` if the caller drives the writer, or once it has been joined.
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The ID of that thread. `None` if the caller drives the writer.
    thread_id: Option<ThreadId>,
}

/// Like [`Wal::open`], for a log with a watermark: a separate file that records how far the log is
/// durable. It is updated before a vote is acknowledged, and otherwise within `interval`.
///
/// # Errors
/// See [`Wal::open`].
pub fn open_with_watermark(
    disk: Arc<dyn Disk>,
    options: Options,
    interval: Duration,
) -> Result<(Wal, Recovery), OpenError> {
    let watermark = WatermarkWriter::new(options.log_id, interval);
    Wal::open_with(disk, options, Some(watermark))
}

impl Wal {
    /// Begins to erase everything that has been written, which excludes requests that are still
    /// queued. Returns the index up to which the caller must purge the log, or `None` if the log is
    /// empty. The erasure is complete when [`Wal::has_sealed_segments`] returns false.
    ///
    /// Blocks for a few syncs, and must not be called from a callback.
    ///
    /// # Errors
    /// If the log is closed or has failed, or if the disk is full. A full disk does not stop the
    /// log.
    pub fn seal_segments(&self) -> io::Result<Option<u64>> {
        let shared = &self.inner.shared;
        let last_index = shared.writer.lock().seal_segments(&shared.state)?;

        // Wakes the writer, because the segments may be purged already.
        self.append(Vec::new(), |_| {});
        Ok(last_index)
    }

    /// Whether a file that [`Wal::seal_segments`] has sealed since the log was opened is not yet
    /// durably deleted.
    pub fn has_sealed_segments(&self) -> bool {
        self.inner.shared.state.lock().counters.has_sealed_segments
    }
}

impl Wal {
    /// Opens the log on `disk`, or creates an empty one if there is none.
    ///
    /// # Errors
    /// See [`OpenError`]. A damaged log is not changed.
    pub fn open(disk: Arc<dyn Disk>, options: Options) -> Result<(Wal, Recovery), OpenError> {
        Wal::open_with(disk, options, None)
    }

    fn open_with(
        disk: Arc<dyn Disk>,
        options: Options,
        watermark: Option<WatermarkWriter>,
    ) -> Result<(Wal, Recovery), OpenError> {
        options.validate()?;
        let recovered = recover(disk.as_ref(), &options)?;

        let mut state = SharedState::new(recovered.index, TailCache::new(options.cache_bytes));
        state.vote = recovered.state.vote.clone();
        state.committed = recovered.state.committed.clone();
        for segment in &recovered.segments {
            state
                .files
                .insert(segment.number, Arc::clone(&segment.file));
            state.counters.disk_bytes += u64::from(segment.bytes);
        }
        state.counters.segments = recovered.segments.len();

        let mut writer = Writer::new(
            disk,
            &options,
            recovered.segments,
            recovered.end,
            recovered.state,
        );
        writer.watermark = watermark;
        // Append a record that proves everything recovered so far durable, so that later damage to
        // it is not mistaken for a torn write.
        writer
            .write_durability_mark()
            .map_err(OpenError::io("writing the first mark"))?;

        let shared = Arc::new(SharedLog {
            state: Mutex::new(state),
            wakeup: Condvar::new(),
            writer: Mutex::new(writer),
            options,
        });
        let thread = match shared.options.drive {
            Drive::Caller => None,
            Drive::Thread => {
                Some(spawn_writer(&shared).map_err(OpenError::io("starting the log's thread"))?)
            }
        };

        let thread_id = thread.as_ref().map(|handle| handle.thread().id());
        let inner = Arc::new(WalInner {
            shared,
            thread: Mutex::new(thread),
            thread_id,
        });
        Ok((Wal { inner }, recovered.report))
    }

    /// Appends entries with consecutive indexes. The first entry ever written to a log can have any
    /// index.
    pub fn append(&self, entries: Vec<Entry>, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        let bytes = entries.iter().map(|entry| entry.payload.len()).sum();
        let max_record_bytes = self.inner.shared.options.max_record_bytes;
        self.submit(bytes, Box::new(done), |state| {
            check_entries(state, &entries, max_record_bytes)?;

            let mut records = Vec::with_capacity(entries.len());
            for entry in entries {
                // The ticket identifies the entry until it has a location on disk.
                let ticket = state.issue_ticket();
                let result = state
                    .index
                    .append(entry.position, Durability::Pending { ticket });
                assert!(result.is_ok(), "entries were checked");
                state.cache.push(entry.clone());
                records.push(Record::Entry { ticket, entry });
            }
            state.shrink_cache();
            Ok(records)
        });
    }

    /// Replaces the vote: up to [`MAX_STATE_BYTES`] bytes, which the log does not interpret.
    pub fn save_vote(&self, vote: Bytes, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        self.submit(vote.len(), Box::new(done), |state| {
            check_vote_or_committed_size(&vote, "vote")?;
            state.vote = Some(vote.clone());
            Ok(vec![Record::Vote(vote)])
        });
    }

    /// Saves the committed mark, the caller's record of how far the log is committed: up to
    /// [`MAX_STATE_BYTES`] bytes, which the log does not interpret. It is written with the next
    /// batch, after all earlier requests, and never causes a sync itself. After a crash an older
    /// mark may be restored, but never one that refers to lost entries.
    ///
    /// # Errors
    /// If it is too long, the queue is full, or the log is closed or has failed.
    pub fn save_committed(&self, committed: Bytes) -> io::Result<()> {
        let mut state = self.inner.shared.state.lock();
        state.check_can_enqueue(committed.len(), self.inner.shared.options.queue_bytes)?;
        check_vote_or_committed_size(&committed, "committed mark")?;

        state.committed = Some(committed.clone());
        let no_callback = None;
        state.enqueue(vec![Record::Committed(committed)], no_callback);
        Ok(())
    }

    /// Removes entries with an index above `last`, or all entries if it is `None`. Purged entries
    /// do not come back: an index below [`Wal::purged`] has the same effect as that one.
    pub fn truncate_after(
        &self,
        last: Option<u64>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) {
        let payload_bytes = 0;
        self.submit(payload_bytes, Box::new(done), |state| {
            if !state.index.truncate_after(last) {
                return Ok(Vec::new());
            }

            state.cache.truncate_after(last);
            // A deliberate bug that tests can enable, to show that they detect it.
            test_only_bug!("truncate-forgotten" => return Ok(Vec::new()));
            Ok(vec![Record::Truncate(state.index.last())])
        });
    }

    /// Removes entries up to and including `upto`. If that is beyond the last entry, the log
    /// continues after it. The purge is durable before any file is deleted. Purging less than
    /// before has no effect.
    pub fn purge(&self, upto: Position, done: impl FnOnce(io::Result<()>) + Send + 'static) {
        let payload_bytes = 0;
        self.submit(payload_bytes, Box::new(done), |state| {
            check_index(upto)?;
            let is_changed = state
                .index
                .purge(upto)
                .map_err(|error| gap_error(upto, error))?;
            if !is_changed {
                return Ok(Vec::new());
            }

            state.cache.purge(upto.index);
            Ok(vec![Record::Purge(upto)])
        });
    }

    /// Submits a request. `change` updates the state that callers see, and returns the records to
    /// write. A request without records is queued too, so that `done` follows earlier requests.
    fn submit(
        &self,
        payload_bytes: usize,
        done: Callback,
        change: impl FnOnce(&mut SharedState) -> io::Result<Vec<Record>>,
    ) {
        let shared = &self.inner.shared;
        let mut state = shared.state.lock();
        let changed = state
            .check_can_enqueue(payload_bytes, shared.options.queue_bytes)
            .and_then(|()| change(&mut state));

        match changed {
            Ok(records) => {
                state.enqueue(records, Some(done));
                drop(state);
                shared.wakeup.notify_one();
                if let Some(notify) = &shared.options.on_request {
                    notify();
                }
            }
            Err(error) => {
                drop(state);
                done(Err(error));
            }
        }
    }

    /// The last saved vote, whether durable or not.
    pub fn vote(&self) -> Option<Bytes> {
        self.inner.shared.state.lock().vote.clone()
    }

    /// The last saved committed mark, whether durable or not.
    pub fn committed(&self) -> Option<Bytes> {
        self.inner.shared.state.lock().committed.clone()
    }

    /// The last purged position.
    pub fn purged(&self) -> Option<Position> {
        self.inner.shared.state.lock().index.purged()
    }

    /// The last entry, or the last purged position if there is no entry.
    pub fn last(&self) -> Option<Position> {
        self.inner.shared.state.lock().index.last()
    }

    /// The position of the entry at `index`. Also known for the last purged entry.
    pub fn position(&self, index: u64) -> Option<Position> {
        self.inner.shared.state.lock().index.position(index)
    }

    /// The highest index up to which the log can be purged if it is to keep at least `tail_bytes`
    /// of payload on disk. `None` if no entry is followed by that many bytes.
    pub fn last_before(&self, tail_bytes: u64) -> Option<u64> {
        self.inner
            .shared
            .state
            .lock()
            .index
            .last_index_before_tail(tail_bytes)
    }

    /// Reads entries of `range` in order, up to `max_bytes` of payload, but at least one if there
    /// is any. Skips entries that are purged or do not exist yet. May read from disk, so async code
    /// should only read recent entries.
    ///
    /// # Errors
    /// `InvalidData` if a record on disk is damaged; the message contains the segment and offset.
    /// Otherwise any I/O error.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> io::Result<Vec<Entry>> {
        let plan = ReadPlan::new(&self.inner.shared.state.lock(), range, max_bytes)?;
        plan.execute(self.inner.shared.options.log_id)
    }

    /// Bytes that are queued or being written. Callers use this to shed load.
    pub fn queued_bytes(&self) -> usize {
        self.inner.shared.state.lock().queued_bytes()
    }

    /// Current statistics.
    pub fn stats(&self) -> Stats {
        let state = self.inner.shared.state.lock();
        let counters = state.counters.clone();
        Stats {
            segments: counters.segments,
            disk_bytes: counters.disk_bytes,
            entries: state.index.len() as u64,
            appended_entries: counters.appended_entries,
            batches: counters.batches,
            syncs: counters.syncs,
            last_sync: counters.last_sync,
            written_bytes: state.written_bytes,
            queued_bytes: state.queued_bytes(),
            cached_bytes: state.cache.payload_bytes(),
            stalled_for: state.stalled_since.map(|since| since.elapsed()),
            no_room_ahead: counters.lacks_space_for_next_segment,
            failed: state.failure().map(|failure| failure.as_str().to_string()),
        }
    }

    /// Runs one step of the writer, which writes at most one batch, and returns the outcome. Only
    /// for logs opened with [`Drive::Caller`].
    pub fn drive(&self) -> Driven {
        assert_eq!(
            self.inner.shared.options.drive,
            Drive::Caller,
            "the log is driven by its own thread"
        );

        // The writer drains only while the log is being closed.
        let is_draining = false;
        self.inner
            .shared
            .writer
            .lock()
            .step(&self.inner.shared.state, is_draining)
    }

    /// Writes and syncs all queued requests, and stops the thread. If the disk is full, these
    /// requests fail instead. Later requests are rejected, but entries can still be read.
    pub fn close(&self) {
        self.inner.close();
    }
}

impl WalInner {
    fn close(&self) {
        let is_first_call = {
            let mut state = self.shared.state.lock();
            !std::mem::replace(&mut state.is_closing, true)
        };
        self.shared.wakeup.notify_all();

        match self.thread_id {
            // The caller runs the writer, so the first call writes the queued requests itself.
            // During a panic it does not, because the writer may be in the middle of a step.
            None if is_first_call && !thread::panicking() => self.shared.drain(),
            None => {}
            // Called from a callback: the thread ends once the callback has returned.
            Some(id) if id == thread::current().id() => {}
            Some(_) => {
                let mut thread = self.thread.lock();
                if let Some(Err(_)) = thread.take().map(JoinHandle::join) {
                    tracing::error!("the log's thread panicked");
                }
            }
        }
    }
}

impl Drop for WalInner {
    fn drop(&mut self) {
        self.close();
    }
}

/// Rejects entries that leave a gap or are too long, before anything is changed.
fn check_entries(
    state: &SharedState,
    entries: &[Entry],
    max_record_bytes: usize,
) -> io::Result<()> {
    let mut next_index = state.index.next_index();
    for entry in entries {
        let position = entry.position;
        if let Some(expected) = next_index
            && expected != position.index
        {
            return Err(gap_error(position, IndexError::NotConsecutive { expected }));
        }
        check_index(position)?;
        next_index = Some(position.index + 1);

        if entry.payload.len() > max_record_bytes {
            return Err(invalid_input(format!(
                "entry {position} has {} bytes, at most {max_record_bytes} are allowed",
                entry.payload.len()
            )));
        }
    }
    Ok(())
}

/// Rejects indexes with which the log could not be opened again.
fn check_index(position: Position) -> io::Result<()> {
    if position.index > INDEX_OR_SEQUENCE_MAX {
        return Err(invalid_input(format!(
            "entry {position} exceeds the largest possible index, {INDEX_OR_SEQUENCE_MAX}"
        )));
    }
    Ok(())
}

fn check_vote_or_committed_size(bytes: &Bytes, name: &str) -> io::Result<()> {
    if bytes.len() > MAX_STATE_BYTES {
        return Err(invalid_input(format!(
            "the {name} has {} bytes, at most {MAX_STATE_BYTES} are allowed",
            bytes.len()
        )));
    }
    Ok(())
}

fn gap_error(position: Position, error: IndexError) -> io::Error {
    invalid_input(match error {
        IndexError::NotConsecutive { expected } => {
            format!("entry {position} would leave a gap: {expected} is next")
        }
        IndexError::PurgeLeavesGap { first } => {
            format!("a purge up to {position} would leave a gap: the first entry is {first}")
        }
    })
}

fn invalid_input(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::SimDisk;

    #[test]
    fn a_read_that_was_planned_before_a_purge_finds_its_entries() {
        let options = Options {
            segment_bytes: 8 << 10,
            max_record_bytes: 2000,
            cache_bytes: 0,
            drive: Drive::Caller,
            ..Options::default()
        };
        let (wal, _) = Wal::open(SimDisk::new().mount(), options).unwrap();
        let entry = |index| Entry {
            position: Position::new(1, index),
            payload: vec![index as u8; 1000].into(),
        };

        wal.append((0..3).map(entry).collect(), |_| {});
        assert_eq!(wal.drive(), Driven::Worked);
        let plan = ReadPlan::new(&wal.inner.shared.state.lock(), 0..3, usize::MAX).unwrap();

        // Purge the planned entries, and write enough to reuse the file of their segment.
        for index in 3..30 {
            wal.append(vec![entry(index)], |_| {});
            wal.purge(entry(index).position, |_| {});
            assert_eq!(wal.drive(), Driven::Worked);
        }

        let log_id = 0;
        assert_eq!(plan.execute(log_id).unwrap(), [0, 1, 2].map(entry));
    }
}

//! A simple model of the log in a `BTreeMap`, and random requests that are sent to both.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};

use bytes::Bytes;
use kv_wal::sim::SimDisk;
use kv_wal::{Disk, Driven, Entry, Options, Position, Wal};

pub(crate) const LOG_ID: u64 = 0xfeed;
/// Size of the header at the start of a segment. The records follow it.
pub(crate) const HEADER_BLOCK_BYTES: usize = 4096;
const RECORD_HEADER_BYTES: usize = 24;

/// Small segments, so that a short run uses many of them.
pub(crate) fn small_options(segment_bytes: u64) -> Options {
    Options {
        log_id: LOG_ID,
        segment_bytes,
        cache_bytes: 2000,
        max_record_bytes: 2000,
        batch_bytes: 3000,
        full_retry: std::time::Duration::from_millis(1),
        ..Options::default()
    }
}

/// Like `small_options`, for a log without a writer thread. Each call of `Wal::drive` then writes
/// one batch, and returns `Driven::Worked` if there was one.
pub(crate) fn options_without_thread(segment_bytes: u64) -> Options {
    Options {
        drive: kv_wal::Drive::Caller,
        ..small_options(segment_bytes)
    }
}

/// Writes all queued requests of a log without a writer thread, or stops at a full disk or an
/// error.
pub(crate) fn write_queued_batches(wal: &Wal) {
    while wal.drive() == Driven::Worked {}
}

/// A callback, and the receiver of its result.
pub(crate) fn callback_channel() -> (
    impl FnOnce(io::Result<()>) + Send + 'static,
    Receiver<io::Result<()>>,
) {
    let (sender, receiver) = channel();
    (
        move |result| sender.send(result).expect("the test waits"),
        receiver,
    )
}

pub(crate) fn entry(term: u64, index: u64, payload: &[u8]) -> Entry {
    Entry {
        position: Position::new(term, index),
        payload: Bytes::copy_from_slice(payload),
    }
}

/// Everything that can be read from a log.
pub(crate) fn read_all(wal: &Wal) -> io::Result<Vec<Entry>> {
    let read_bytes_max = 3000;
    let mut entries: Vec<Entry> = Vec::new();
    loop {
        let next = entries.last().map_or(0, |last| last.position.index + 1);
        let batch = wal.read(next..u64::MAX, read_bytes_max)?;
        if batch.is_empty() {
            return Ok(entries);
        }
        entries.extend(batch);
    }
}

/// The names of the segments on a disk, oldest first.
pub(crate) fn segment_names(disk: &SimDisk) -> Vec<String> {
    let mut names = disk.list().expect("a directory");
    names.retain(|name| name.ends_with(".wal"));
    names.sort();
    names
}

/// Where the records of an undamaged segment end.
pub(crate) fn records_end(segment: &[u8]) -> usize {
    // The header of a record has the payload length in bytes 4..8, and magic bytes in 9..12. The
    // payload is padded to a multiple of eight.
    let mut end = HEADER_BLOCK_BYTES;
    while segment.get(end + 9..end + 12) == Some(b"qWr") {
        let length = segment[end + 4..end + 8].try_into().expect("4 bytes");
        end += RECORD_HEADER_BYTES + (u32::from_le_bytes(length) as usize).next_multiple_of(8);
    }
    end
}

/// Whether any nonzero bytes follow the records of the newest segment. Unless there was a crash,
/// they are old records, which shows that the segment reuses the file of a purged one.
pub(crate) fn has_trailing_data(disk: &SimDisk) -> bool {
    let newest = segment_names(disk)
        .pop()
        .and_then(|name| disk.contents(&name));
    newest.is_some_and(|bytes| bytes[records_end(&bytes)..].iter().any(|byte| *byte != 0))
}

pub(crate) struct SeededRng(pub(crate) u64);

impl SeededRng {
    pub(crate) fn next_below(&mut self, limit: u64) -> u64 {
        // xorshift64*, seeded away from zero.
        let mut x = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15) | 1;
        x ^= x >> 12;
        x ^= x << 25;
        x ^= x >> 27;
        self.0 = x;
        (x.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 16) % limit
    }
}

/// A change of the log. A crash can happen between any two of them.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    Entry(Entry),
    Vote(Bytes),
    /// Removes the entries after this index, or all of them if it is `None`.
    Truncate(Option<u64>),
    Purge(Position),
}

/// The expected contents of the log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Model {
    pub(crate) entries: BTreeMap<u64, Entry>,
    pub(crate) purged: Option<Position>,
    pub(crate) vote: Option<Bytes>,
}

impl Model {
    pub(crate) fn from_wal(wal: &Wal) -> io::Result<Model> {
        let entries = read_all(wal)?
            .into_iter()
            .map(|entry| (entry.position.index, entry))
            .collect();
        let model = Model {
            entries,
            purged: wal.purged(),
            vote: wal.vote(),
        };

        assert_eq!(wal.last(), model.last());
        for entry in model.entries.values() {
            assert_eq!(wal.position(entry.position.index), Some(entry.position));
        }
        Ok(model)
    }

    pub(crate) fn last(&self) -> Option<Position> {
        self.entries
            .values()
            .next_back()
            .map(|entry| entry.position)
            .or(self.purged)
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        match change {
            Change::Entry(entry) => {
                self.entries.insert(entry.position.index, entry.clone());
            }
            Change::Vote(vote) => self.vote = Some(vote.clone()),
            Change::Truncate(last) => self
                .entries
                .retain(|index, _| last.is_some_and(|last| *index <= last)),
            Change::Purge(upto) => {
                if self.purged.is_none_or(|purged| purged.index < upto.index) {
                    self.entries.retain(|index, _| *index > upto.index);
                    self.purged = Some(*upto);
                }
            }
        }
    }
}

/// A log and its model, which receive the same requests.
pub(crate) struct Workload {
    pub(crate) wal: Wal,
    pub(crate) random: SeededRng,
    /// The model after each change, beginning with its initial state.
    pub(crate) model_history: Vec<Model>,
    /// How many changes are acknowledged.
    acked: Arc<AtomicUsize>,
    /// For each call of `Wal::save_committed`: how many changes were requested before it. The saved
    /// value, the committed mark, is opaque to the log and is written with the next batch.
    pub(crate) committed_marks: Vec<usize>,
    seed: u64,
    term: u64,
}

impl Workload {
    pub(crate) fn new(wal: Wal, initial: Model, seed: u64) -> Workload {
        let term = initial.last().map_or(1, |last| last.term);
        let acked = Arc::new(AtomicUsize::new(0));
        Workload {
            wal,
            random: SeededRng(seed),
            model_history: vec![initial],
            acked,
            committed_marks: Vec::new(),
            seed,
            term,
        }
    }

    pub(crate) fn model(&self) -> &Model {
        &self.model_history[self.model_history.len() - 1]
    }

    pub(crate) fn requested_changes(&self) -> usize {
        self.model_history.len() - 1
    }

    pub(crate) fn acked_changes(&self) -> usize {
        self.acked.load(Ordering::SeqCst)
    }

    fn record_change(&mut self, change: &Change) {
        let mut next = self.model().clone();
        next.apply(change);
        self.model_history.push(next);
    }

    /// The callback of a request whose changes are the last ones in `model_history`.
    fn ack_callback(&self) -> impl FnOnce(io::Result<()>) + Send + 'static {
        let acked = Arc::clone(&self.acked);
        let change_count = self.requested_changes();
        move |result| {
            if result.is_ok() {
                assert!(
                    acked.swap(change_count, Ordering::SeqCst) <= change_count,
                    "callbacks are called in order"
                );
            }
        }
    }

    /// Sends an append (half of the time), a vote, a truncation, a purge or a committed mark.
    pub(crate) fn send_random_request(&mut self) {
        match self.random.next_below(12) {
            0..=5 => self.append(),
            6..=7 => {
                let vote: Bytes = format!("vote {}", self.model_history.len()).into();
                self.record_change(&Change::Vote(vote.clone()));
                self.wal.save_vote(vote, self.ack_callback());
            }
            8 => self.truncate(),
            9 => self.purge(),
            _ => {
                let changes = self.requested_changes();
                self.committed_marks.push(changes);
                // The mark holds the seed and the number of changes, for `check_committed_mark`.
                let mark = [self.seed.to_le_bytes(), (changes as u64).to_le_bytes()]
                    .concat()
                    .into();
                // Rejected only after a power cut.
                self.wal.save_committed(mark).ok();
            }
        }
    }

    fn append(&mut self) {
        let next = self.model().last().map_or(0, |last| last.index + 1);
        let mut entries = Vec::new();
        for index in next..next + self.random.next_below(6) {
            // One in ten entries is empty, and one in ten has the maximum size.
            let bytes = match self.random.next_below(10) {
                0 => 0,
                1 => 2000,
                _ => self.random.next_below(600),
            };
            let fill_byte = self.random.next_below(256) as u8;
            let entry = entry(self.term, index, &vec![fill_byte; bytes as usize]);
            self.record_change(&Change::Entry(entry.clone()));
            entries.push(entry);
        }

        self.wal.append(entries, self.ack_callback());
    }

    pub(crate) fn append_payload(&mut self, payload: &[u8]) {
        let index = self.model().last().map_or(0, |last| last.index + 1);
        let entry = entry(self.term, index, payload);
        self.record_change(&Change::Entry(entry.clone()));
        self.wal.append(vec![entry], self.ack_callback());
    }

    fn truncate(&mut self) {
        let removed_count = self.random.next_below(10);
        let last = self
            .model()
            .last()
            .map_or(0, |last| last.index)
            .checked_sub(removed_count);
        self.truncate_after(last);
    }

    pub(crate) fn truncate_after(&mut self, last: Option<u64>) {
        self.term += 1;
        self.record_change(&Change::Truncate(last));
        self.wal.truncate_after(last, self.ack_callback());
    }

    fn purge(&mut self) {
        let Some(last) = self.model().last() else {
            return;
        };

        // One in five purges reaches or passes the end of the log.
        let upto = match self.random.next_below(5) {
            0 => Position::new(self.term, last.index + self.random.next_below(4)),
            _ => {
                let index = last.index.saturating_sub(self.random.next_below(20));
                Position::new(
                    self.model()
                        .entries
                        .get(&index)
                        .map_or(1, |entry| entry.position.term),
                    index,
                )
            }
        };
        self.purge_up_to(upto);
    }

    pub(crate) fn purge_up_to(&mut self, upto: Position) {
        self.record_change(&Change::Purge(upto));
        self.wal.purge(upto, self.ack_callback());
    }

    /// Appends and purges until the newest segment is recycled: it reuses the file of a purged one,
    /// and old records follow its own. All requests are acknowledged when this returns.
    pub(crate) fn run_until_recycled(&mut self, disk: &SimDisk) {
        loop {
            self.append();
            self.purge();
            write_queued_batches(&self.wal);
            if has_trailing_data(disk) {
                return;
            }
        }
    }

    /// Sends `count` random requests, or fewer if the log fails, and writes a batch after about
    /// every second one.
    pub(crate) fn run_requests(&mut self, count: usize) {
        for _ in 0..count {
            self.send_random_request();
            if self.random.next_below(2) == 0 {
                match self.wal.drive() {
                    Driven::Failed => return,
                    Driven::Full => panic!("the disk is not full"),
                    Driven::Idle | Driven::Worked => {}
                }
            }
        }

        write_queued_batches(&self.wal);
    }

    /// Checks a log that was opened after a crash: it must contain all acknowledged changes, then
    /// some of the following ones, in order. Returns its contents.
    pub(crate) fn check_recovered(&self, wal: &Wal) -> Model {
        let recovered = Model::from_wal(wal).expect("what was recovered can be read");
        let acked = self.acked_changes();

        // If several states in a row are equal (a vote saved twice, an empty truncation), take the
        // last one, so that a valid committed mark does not seem to refer to lost changes.
        let recovered_changes = (acked..self.model_history.len())
            .rev()
            .find(|recovered_changes| self.model_history[*recovered_changes] == recovered);
        let Some(recovered_changes) = recovered_changes else {
            panic!(
                "after {acked} acknowledged changes, found {recovered:?}, expected {:?}",
                self.model_history[acked]
            );
        };

        self.check_committed_mark(wal, acked, recovered_changes);
        recovered
    }

    /// Checks the committed mark: it must not be older than the last one requested before an
    /// acknowledged change, nor refer to lost changes.
    fn check_committed_mark(&self, wal: &Wal, acked: usize, recovered_changes: usize) {
        let mark = wal.committed().map(|bytes| {
            let (seed, changes) = bytes.split_at(8);
            let parse_u64 = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("8 bytes"));
            (parse_u64(seed), parse_u64(changes) as usize)
        });

        // A mark of an earlier run says nothing about this one.
        let marked_changes = mark
            .filter(|(seed, _)| *seed == self.seed)
            .map(|(_, changes)| changes);
        assert!(
            marked_changes.is_none_or(|changes| changes <= recovered_changes),
            "the mark {marked_changes:?} refers to lost changes: {recovered_changes}"
        );

        let oldest_allowed = self
            .committed_marks
            .iter()
            .rev()
            .find(|changes| **changes < acked)
            .copied();
        assert!(
            marked_changes >= oldest_allowed,
            "the mark {marked_changes:?} is older than {oldest_allowed:?}"
        );
    }
}

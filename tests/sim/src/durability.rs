//! Checks that data which a log has reported as durable survives every crash.

use kv_wal::{Position, Wal};
use parking_lot::Mutex;

/// Remembers what a log has reported as durable, and compares that with the log after a crash.
#[derive(Default)]
pub(crate) struct DurabilityChecker(Mutex<CheckerState>);

#[derive(Default)]
struct CheckerState {
    durable: LogState,
    /// `None` unless the process has crashed since the log was last opened.
    expected: Option<ExpectedState>,
}

/// The checked part of a log's contents.
#[derive(Default, Clone, PartialEq)]
struct LogState {
    vote: Option<Vec<u8>>,
    last: Option<Position>,
}

/// What the log must contain when it is opened again.
struct ExpectedState {
    /// The last durable vote and the last requested vote. The log may contain either, because the
    /// last request may or may not have been executed.
    votes: [Option<Vec<u8>>; 2],
    /// The last durable entry, unless it was truncated.
    last: Option<Position>,
}

impl LogState {
    fn from_wal(wal: &Wal) -> LogState {
        LogState {
            vote: wal.vote().map(|vote| vote.to_vec()),
            last: wal.last(),
        }
    }
}

impl DurabilityChecker {
    /// Records that the log has executed all requests and reported them as durable.
    pub(crate) fn record_durable(&self, wal: &Wal) {
        self.0.lock().durable = LogState::from_wal(wal);
    }

    /// Records what must survive the crash of the process. Pending requests may be lost.
    pub(crate) fn record_crash(&self, wal: &Wal) {
        let requested = LogState::from_wal(wal);
        let mut state = self.0.lock();
        let LogState { vote, last } = state.durable.clone();
        state.expected = Some(ExpectedState {
            votes: [vote, requested.vote],
            last: last.filter(|last| wal.position(last.index) == Some(*last)),
        });
    }

    /// Checks the log after it was opened again.
    ///
    /// # Errors
    /// Describes what is missing.
    pub(crate) fn check_after_reopen(&self, wal: &Wal) -> Result<(), String> {
        let mut state = self.0.lock();
        let actual = LogState::from_wal(wal);
        state.durable = actual.clone();
        let Some(ExpectedState { votes, last }) = state.expected.take() else {
            return Ok(());
        };

        if !votes.contains(&actual.vote) {
            return Err("has lost a vote that its log had reported as durable".to_owned());
        }

        let Some(last) = last else {
            return Ok(());
        };
        let is_purged = wal
            .purged()
            .is_some_and(|purged| purged.index >= last.index);
        if !is_purged && wal.position(last.index) != Some(last) {
            return Err(format!(
                "has lost entry {} that its log had reported as durable",
                last.index
            ));
        }
        Ok(())
    }
}

//! Checks that data which a log has reported as durable survives every crash.

use kv_wal::{Position, Wal};
use parking_lot::Mutex;

/// What a log has reported as durable.
#[derive(Default)]
pub(crate) struct Promise(Mutex<PromiseState>);

#[derive(Default)]
struct PromiseState {
    given: Content,
    owed: Option<Owed>,
}

/// The checked part of a log's contents.
#[derive(Default, Clone, PartialEq)]
struct Content {
    vote: Option<Vec<u8>>,
    last: Option<Position>,
}

/// What the log must contain when it is opened again.
struct Owed {
    /// One of these must be there, because the last request may or may not have been executed.
    votes: [Option<Vec<u8>>; 2],
    /// The last durable entry, unless it was truncated.
    last: Option<Position>,
}

impl Content {
    fn of(wal: &Wal) -> Content {
        Content {
            vote: wal.vote().map(|vote| vote.to_vec()),
            last: wal.last(),
        }
    }
}

impl Promise {
    /// The log has executed all requests and reported them as durable.
    pub(crate) fn given(&self, wal: &Wal) {
        self.0.lock().given = Content::of(wal);
    }

    /// The process is killed, and its pending requests can be lost.
    pub(crate) fn falls_due(&self, wal: &Wal) {
        let asked = Content::of(wal);
        let mut state = self.0.lock();
        let Content { vote, last } = state.given.clone();
        state.owed = Some(Owed {
            votes: [vote, asked.vote],
            last: last.filter(|last| wal.position(last.index) == Some(*last)),
        });
    }

    /// Checks the log after it was opened again.
    ///
    /// # Errors
    /// Describes what is missing.
    pub(crate) fn is_kept(&self, wal: &Wal) -> Result<(), String> {
        let mut state = self.0.lock();
        let found = Content::of(wal);
        state.given = found.clone();
        let Some(Owed { votes, last }) = state.owed.take() else {
            return Ok(());
        };
        if !votes.contains(&found.vote) {
            return Err("has lost a vote that its log had reported as durable".to_owned());
        }
        let is_purged = |last: &Position| {
            wal.purged()
                .is_some_and(|purged| purged.index >= last.index)
        };
        match last {
            Some(last) if !is_purged(&last) && wal.position(last.index) != Some(last) => {
                Err(format!(
                    "has lost entry {} that its log had reported as durable",
                    last.index
                ))
            }
            _ => Ok(()),
        }
    }
}

//! Copies of a cluster elsewhere: its archive, and the cluster itself as the standby of another one. The leader does all of it.
//!
//! | module | contents |
//! | --- | --- |
//! | `archiver` | uploads changes and full backups, and obeys a successor |
//! | `standby` | what a cluster with a source does next: follow, take over, or keep a former primary fenced |
//! | `follower`, `seed` | apply the stream of changes; and a full backup, where the stream does not reach back far enough |
//! | `upstream` | a cluster or an archive as the source |
//! | `role` | whether the cluster is a primary or a standby |

pub(crate) mod archiver;
mod follower;
mod role;
mod seed;
pub(crate) mod standby;
pub(crate) mod upstream;

use std::{panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt;
use kv_archive::{Archive, ArchiveError, Recipients};
use kv_core::{Authorship, Caller, Changes, Command, Position, StandbyChange, internals::LogCommand};
use kv_process::panics::contained;
use kv_proto::copies::Copies;
use kv_store::HistoryError;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use self::upstream::Upstream;
use crate::{
    node::{Node, ProposeError, features::NOT_UPGRADED},
    runtime::blocking::spawn_blocking,
};

/// Bytes of keys and values that are passed on at a time.
const CHANGES_BYTES: usize = 4 << 20;
/// How often a node looks whether it has become the leader, or has ceased to be.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// A copy can be large, and nobody waits for it.
const COPY_WITHIN: Duration = Duration::from_secs(60);
/// Pause before a task that has panicked begins again.
const PANIC_PAUSE: Duration = Duration::from_secs(10);

/// The flags, once they are checked.
#[derive(Clone, Default)]
pub struct CopyOptions {
    /// Where the leader uploads changes.
    pub archive: Option<Archive>,
    /// How far back the archive can restore.
    pub retention: Duration,
    /// To whom the archive and scheduled backups are encrypted.
    pub recipients: Recipients,
    /// What the cluster follows as a standby.
    pub upstream: Option<Upstream>,
}

/// What the tasks have last said about themselves. Empty unless this node leads.
pub(crate) type Reports = Mutex<Copies>;

/// Why copying has failed for now.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CopyError {
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(transparent)]
    Source(#[from] kv_client::Error),
    #[error("this cluster does not take the copy: {0}")]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Refused(#[from] kv_core::Error),
    #[error(transparent)]
    Backup(#[from] kv_backup::BackupError),
    #[error(
        "the source has another history than this cluster: check --standby-of, or start all members again with empty data directories"
    )]
    OtherHistory,
    #[error("{0}")]
    Other(String),
}

impl From<std::io::Error> for CopyError {
    fn from(error: std::io::Error) -> CopyError {
        ArchiveError::from(error).into()
    }
}

impl Node {
    /// The changes after a position; `None` if some of them are compacted.
    ///
    /// # Errors
    /// If the store cannot be read, or is being filled from a backup.
    pub(crate) async fn changes(&self, from: Position) -> Result<Option<Changes>, String> {
        let (store, read_ms) = (self.store().clone(), self.unix_ms());
        let read = spawn_blocking(move || {
            let was_seeding = store.with_state(role::is_seeding);
            (
                store.changes(from, CHANGES_BYTES),
                was_seeding || store.with_state(role::is_seeding),
            )
        });
        match read.await.map_err(|error| error.to_string())? {
            (_, true) => Err("this standby is still copying a full backup".to_owned()),
            (Ok(mut changes), _) => {
                changes.read_ms = read_ms;
                Ok(Some(changes))
            }
            (Err(HistoryError::Compacted(_)), _) => Ok(None),
            (Err(HistoryError::StoreFault(fault)), _) => Err(fault.to_string()),
        }
    }

    /// What this node says about the archive and about being a standby.
    pub(crate) fn copies(&self) -> Copies {
        self.inner.copies.lock().clone()
    }

    /// Waits until this node leads, and returns its term.
    async fn next_own_term(&self) -> u64 {
        loop {
            if let Some(term) = self.inner.leadership.own_term() {
                return term;
            }
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Calls `report` at intervals, and returns once this node no longer leads in a term.
    async fn while_leading(&self, term: u64, report: impl Fn()) {
        while self.inner.leadership.own_term() == Some(term) {
            report();
            sleep(LOOK_INTERVAL).await;
        }
    }

    /// Changes the standby, or makes the cluster one, if this node still leads in a term: a change of an earlier leader must not
    /// follow those of a later one.
    async fn change_standby(
        &self,
        term: u64,
        change: StandbyChange,
        authors: &[Authorship],
    ) -> Result<(), CopyError> {
        let copy = LogCommand::Copy {
            command: Command::Standby(change).by(Caller::Node),
            authors: authors.to_vec(),
        };
        match self
            .propose_as_leader(&copy, term, Instant::now() + COPY_WITHIN)
            .await
        {
            Err(ProposeError::NotUnderstood) => Err(CopyError::Other(NOT_UPGRADED.to_owned())),
            outcome => Ok(outcome?.result.map(drop)?),
        }
    }
}

/// The error of a task that keeps trying.
#[derive(Default)]
struct Trouble(Mutex<Option<String>>);

impl Trouble {
    /// Notes how an attempt has ended, and logs when the trouble begins and ends.
    fn note<T>(&self, what: &str, result: Result<T, impl ToString>) -> Option<T> {
        let error = result.as_ref().err().map(ToString::to_string);
        match (std::mem::replace(&mut *self.0.lock(), error.clone()), error) {
            (None, Some(error)) => tracing::warn!(error, "cannot {what}, and keeps trying"),
            (Some(_), None) => tracing::info!("can {what} again"),
            _ => {}
        }
        result.ok()
    }

    /// Runs a task, and again after each panic. What another cluster or an object store sends must not stop one leader after another.
    async fn despite_panics<F: Future<Output = ()>>(&self, what: &str, task: impl Fn() -> F) {
        while contained(AssertUnwindSafe(Box::pin(task())).catch_unwind())
            .await
            .is_err()
        {
            self.note(what, Err::<(), _>("an internal error: see the leader's log"));
            sleep(PANIC_PAUSE).await;
        }
    }

    fn get(&self) -> Option<String> {
        self.0.lock().clone()
    }
}

//! Documents in memory that stay up to date, and report what keeps them from it.

mod state;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;
use tokio::task::JoinSet;

use self::state::State;
use crate::{Document, Documents, Error, Follow};

/// Pause after the store has failed to answer.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause after a refusal. Checking a password is expensive for the server.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The documents of a [`LiveCopy`] at one moment, by name.
pub type DocumentMap<T> = Arc<BTreeMap<String, Document<T>>>;

/// All documents of a type in memory, kept up to date by a watch. Created by
/// [`Documents::live_copy`], or by [`Documents::live_copy_in_background`] in a program that must
/// start while the store is down.
///
/// - Reading it sends no request. During an outage it has the last known state.
/// - If a document becomes invalid, the copy keeps its last valid value and reports a
///   [`CopyProblem`]. A document that was invalid from the start is missing.
/// - After every lost connection, the copy reads all documents again. So it also notices a store
///   that was restored from a backup.
///
/// The copy may be behind the store at any time, so a change that depends on it needs a condition
/// such as [`Documents::unchanged`]. Clones share one copy, which is updated until the last of them
/// is dropped.
pub struct LiveCopy<T> {
    state: watch::Receiver<State<T>>,
    /// The numbers of the last change and the last problem that `changed` has returned.
    seen_change: u64,
    seen_problem: u64,
    /// Aborts the updating task when the last clone is dropped.
    task: Arc<JoinSet<()>>,
}

/// Why a [`LiveCopy`] differs from the store. The copy keeps running, and recovers by itself when
/// the cause is corrected.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CopyProblem {
    /// A stored document does not fit the type.
    #[error("the document {name:?} is invalid since revision {revision}: {message}")]
    Invalid {
        /// The document.
        name: String,
        /// The revision of the invalid value.
        revision: i64,
        /// What is wrong, and where in the JSON.
        message: String,
    },
    /// The store rejects the credentials, or the user may not read the documents.
    #[error("the store refuses the copy: {0}")]
    Refused(Error),
}

impl<T> Documents<T>
where
    T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
{
    /// Reads all documents, and keeps them up to date in memory. The user needs the permission to
    /// read their prefix.
    ///
    /// # Errors
    /// Those of [`Client::range`](crate::Client::range), such as a wrong password. Invalid
    /// documents are not an error here: see [`LiveCopy::problems`].
    pub async fn live_copy(&self) -> Result<LiveCopy<T>, Error> {
        let mut follow = self.follow_for_copy();
        let mut state = State::default();
        state.apply(self, follow.next().await?);
        Ok(self.start_copy(follow, state))
    }

    /// Like [`Documents::live_copy`], but returns at once, and tries to read the documents until it
    /// succeeds. [`LiveCopy::changed`] reports that first read, and a wrong password.
    pub fn live_copy_in_background(&self) -> LiveCopy<T> {
        self.start_copy(self.follow_for_copy(), State::default())
    }

    fn start_copy(&self, follow: Follow, state: State<T>) -> LiveCopy<T> {
        let seen_change = state.change_count;
        let (sender, state) = watch::channel(state);
        let task = JoinSet::from_iter([keep_up_to_date(self.clone(), follow, sender)]);
        LiveCopy {
            state,
            seen_change,
            seen_problem: 0,
            task: Arc::new(task),
        }
    }
}

impl<T> LiveCopy<T> {
    /// The value of one document. `None` if it does not exist, or has not been read yet.
    pub fn get(&self, name: &str) -> Option<T>
    where
        T: Clone,
    {
        let state = self.state.borrow();
        let document = state.documents.as_ref()?.get(name)?;
        Some(document.value.clone())
    }

    /// All documents. `None` until a copy that started in the background has read them.
    pub fn documents(&self) -> Option<DocumentMap<T>> {
        self.state.borrow().documents.clone()
    }

    /// Waits until the documents differ from those that this clone has last returned, or from those
    /// at the start. A first read in the background is a change, even if it finds no documents.
    /// Several changes may be returned as one. Cancel-safe.
    ///
    /// # Errors
    /// Each [`CopyProblem`] once, unless it was corrected before this call. An outage is not an
    /// error. Call the method again to continue.
    pub async fn changed(&mut self) -> Result<DocumentMap<T>, CopyProblem> {
        loop {
            if let Some(news) = self.take_news() {
                return news;
            }
            if self.state.changed().await.is_err() {
                // The updating task ends only when its runtime shuts down, so no change follows.
                std::future::pending::<()>().await;
            }
        }
    }

    /// All current problems, the oldest first.
    pub fn problems(&self) -> Vec<CopyProblem> {
        self.state.borrow().problems.values().cloned().collect()
    }

    /// Whether the copy is following the store. False before the first read, and from when an
    /// outage or a refusal is noticed until the documents have been read again. Noticing a
    /// connection that has gone silent takes about ten seconds.
    pub fn is_connected(&self) -> bool {
        let is_task_running = self.state.has_changed().is_ok();
        is_task_running && self.state.borrow().is_connected()
    }

    fn take_news(&mut self) -> Option<Result<DocumentMap<T>, CopyProblem>> {
        let state = self.state.borrow_and_update();
        if let Some((number, problem)) = state.problems.range(self.seen_problem + 1..).next() {
            self.seen_problem = *number;
            return Some(Err(problem.clone()));
        }
        if state.change_count == self.seen_change {
            return None;
        }

        self.seen_change = state.change_count;
        state.documents.clone().map(Ok)
    }
}

async fn keep_up_to_date<T>(
    documents: Documents<T>,
    mut follow: Follow,
    state: watch::Sender<State<T>>,
) where
    T: Serialize + DeserializeOwned + Clone,
{
    loop {
        match follow.next().await {
            Ok(item) => state.send_modify(|state| state.apply(&documents, item)),
            Err(error) => {
                let delay = if error.is_refusal() {
                    REFUSAL_RETRY_DELAY
                } else {
                    RETRY_DELAY
                };
                state.send_modify(|state| state.disconnect(documents.prefix(), error));
                tokio::time::sleep(delay).await;
            }
        }
    }
}

impl<T> Clone for LiveCopy<T> {
    fn clone(&self) -> LiveCopy<T> {
        LiveCopy {
            state: self.state.clone(),
            task: Arc::clone(&self.task),
            ..*self
        }
    }
}

impl<T> fmt::Debug for LiveCopy<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveCopy")
            .field("documents", &self.documents().map(|all| all.len()))
            .field("is_connected", &self.is_connected())
            .finish_non_exhaustive()
    }
}

//! Documents in memory that stay up to date, and report what keeps them from it.

mod state;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

use self::state::State;
use crate::task::AbortOnDrop;
use crate::{Documents, Error, Follow, Mirrored};

/// Pause after the store has failed to answer.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Pause after a refusal. Checking a password is expensive for the server.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(3);

/// All documents of a type in memory, kept up to date by a watch. Created by
/// [`Documents::live_copy`].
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
    task: Arc<AbortOnDrop>,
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

        let seen_change = state.change_count;
        let (sender, state) = watch::channel(state);
        let task = AbortOnDrop::spawn(keep_up_to_date(self.clone(), follow, sender));
        Ok(LiveCopy {
            state,
            seen_change,
            seen_problem: 0,
            task: Arc::new(task),
        })
    }
}

impl<T> LiveCopy<T> {
    /// The value of one document.
    pub fn get(&self, name: &str) -> Option<T>
    where
        T: Clone,
    {
        let state = self.state.borrow();
        let document = state.documents.get(name)?;
        Some(document.value.clone())
    }

    /// All documents, by name.
    pub fn documents(&self) -> Mirrored<T> {
        Arc::clone(&self.state.borrow().documents)
    }

    /// Waits until the documents differ from those that this clone has last returned, or from those
    /// at the start. Several changes may be returned as one. Cancel-safe.
    ///
    /// # Errors
    /// Each [`CopyProblem`] once, unless it was corrected before this call. An outage is not an
    /// error. Call the method again to continue.
    pub async fn changed(&mut self) -> Result<Mirrored<T>, CopyProblem> {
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

    /// Whether the copy is following the store. False from when an outage or a refusal is noticed
    /// until the documents have been read again. Noticing a connection that has gone silent takes
    /// about ten seconds.
    pub fn is_connected(&self) -> bool {
        self.state.borrow().is_connected && !self.task.is_finished()
    }

    fn take_news(&mut self) -> Option<Result<Mirrored<T>, CopyProblem>> {
        let state = self.state.borrow_and_update();
        if let Some((number, problem)) = state.problems.range(self.seen_problem + 1..).next() {
            self.seen_problem = *number;
            return Some(Err(problem.clone()));
        }
        if state.change_count == self.seen_change {
            return None;
        }

        self.seen_change = state.change_count;
        Some(Ok(Arc::clone(&state.documents)))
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
            .field("documents", &self.documents().len())
            .field("is_connected", &self.is_connected())
            .finish_non_exhaustive()
    }
}

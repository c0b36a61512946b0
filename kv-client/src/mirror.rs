//! Documents in memory, kept up to date by a watch.
//!
//! A document is a value in JSON. `Documents` is the collection of those of one type under a key
//! prefix, and the rest of a key is the document's name.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;

use crate::follow::Followed;
use crate::task::AbortOnDrop;
use crate::{Document, Documents};

/// Pause after the store has failed to answer.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The documents of a [`LiveCopy`](crate::LiveCopy) or a [`Mirror`], by name.
pub type Mirrored<T> = Arc<BTreeMap<String, Document<T>>>;

/// A copy of all documents of a type in memory. A watch keeps it up to date, usually within
/// milliseconds.
///
/// Reading it needs no request, and works while the store does not answer; then it shows the last
/// known state. It may be behind the store at any time, so changes that depend on it need a
/// condition such as [`Documents::unchanged`]. Clones share one copy, which is updated until the
/// last of them is dropped.
///
/// Prefer [`LiveCopy`](crate::LiveCopy), which keeps the last valid value of a document that has
/// become invalid, and reports that and rejected credentials. A mirror only logs them.
pub struct Mirror<T> {
    /// None until the documents have been read for the first time.
    documents: watch::Receiver<Option<Mirrored<T>>>,
    task: Arc<AbortOnDrop>,
}

impl<T> Documents<T>
where
    T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
{
    /// Starts a copy of all documents in memory. Documents whose JSON does not fit the type are
    /// left out, with a warning. Prefer [`Documents::live_copy`], unless the program must start
    /// while the store does not answer.
    pub fn mirror(&self) -> Mirror<T> {
        let (sender, documents) = watch::channel(None);
        let task = AbortOnDrop::spawn(keep_up_to_date(self.clone(), sender));
        Mirror {
            documents,
            task: Arc::new(task),
        }
    }
}

impl<T> Mirror<T> {
    /// All documents; none until they have been read for the first time.
    pub fn documents(&self) -> Option<Mirrored<T>> {
        self.documents.borrow().clone()
    }

    /// Waits for the first read, or for the next change that this clone has not waited for yet.
    /// Cancel-safe.
    pub async fn changed(&mut self) -> Mirrored<T> {
        loop {
            if self.documents.changed().await.is_err() {
                // The updating task ends only when the runtime shuts down, so no change follows.
                std::future::pending::<()>().await;
            }
            if let Some(documents) = &*self.documents.borrow_and_update() {
                return Arc::clone(documents);
            }
        }
    }
}

async fn keep_up_to_date<T>(documents: Documents<T>, mirror: watch::Sender<Option<Mirrored<T>>>)
where
    T: Serialize + DeserializeOwned + Clone,
{
    // `follow` yields all keys first, and then their events. After an error, a compaction or a lost
    // connection, it yields all keys again.
    let mut changes = documents.follow_for_copy();
    let mut has_warned = false;

    loop {
        match changes.next().await {
            Ok(Followed::All(kvs)) => {
                has_warned = false;
                let by_name = kvs
                    .iter()
                    .filter_map(|kv| parse_or_warn(&documents, kv))
                    .collect();
                mirror.send_replace(Some(Arc::new(by_name)));
            }
            Ok(Followed::Events(events)) => mirror.send_modify(|mirror| {
                // Copies the map only if a reader still holds a reference to it.
                let by_name = Arc::make_mut(mirror.get_or_insert_default());
                for event in &events {
                    apply_event(&documents, by_name, event);
                }
            }),
            Err(error) => {
                if !has_warned {
                    has_warned = true;
                    tracing::warn!(prefix = documents.prefix(), %error, "cannot follow the documents; trying again");
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

fn apply_event<T>(
    documents: &Documents<T>,
    by_name: &mut BTreeMap<String, Document<T>>,
    event: &Event,
) where
    T: Serialize + DeserializeOwned,
{
    let Some(kv) = &event.kv else { return };

    if event.r#type() == EventType::Put
        && let Some((name, document)) = parse_or_warn(documents, kv)
    {
        by_name.insert(name, document);
    } else {
        // The key was deleted, or its new value does not fit the type.
        by_name.remove(&documents.name_of(kv));
    }
}

fn parse_or_warn<T>(documents: &Documents<T>, kv: &KeyValue) -> Option<(String, Document<T>)>
where
    T: Serialize + DeserializeOwned,
{
    match documents.parse(kv) {
        Ok(document) => Some((document.name.clone(), document)),
        Err(error) => {
            tracing::warn!(
                prefix = documents.prefix(),
                %error,
                "ignored: not a document of this type"
            );
            None
        }
    }
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Mirror<T> {
        Mirror {
            documents: self.documents.clone(),
            task: Arc::clone(&self.task),
        }
    }
}

impl<T> fmt::Debug for Mirror<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let documents = self.documents().map(|documents| documents.len());
        f.debug_struct("Mirror")
            .field("documents", &documents)
            .field("is_followed", &!self.task.is_finished())
            .finish()
    }
}

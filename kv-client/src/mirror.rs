//! Documents in memory, kept up to date by a watch.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::mvccpb::event::EventType;
use kv_proto::mvccpb::{Event, KeyValue};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::follow::Followed;
use crate::{Document, Documents};

/// Pause after the store has failed to answer.
const PAUSE: Duration = Duration::from_millis(500);

/// The documents of a [`Mirror`], by name.
pub type Mirrored<T> = Arc<BTreeMap<String, Document<T>>>;

/// A copy of all documents of a type in memory. A watch keeps it up to date, usually within
/// milliseconds.
///
/// Reading it needs no request, and works while the store does not answer; then it shows the last
/// known state. It may be behind the store at any time, so changes that depend on it need a
/// condition such as [`Documents::unchanged`]. Clones share one copy, which is followed until the
/// last of them is dropped.
pub struct Mirror<T> {
    /// None until the documents have been read for the first time.
    documents: watch::Receiver<Option<Mirrored<T>>>,
    following: Arc<Following>,
}

struct Following(AbortHandle);

impl Drop for Following {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl<T> Documents<T>
where
    T: Serialize + DeserializeOwned + Clone + Send + Sync + 'static,
{
    /// Starts a copy of all documents in memory. Documents whose JSON does not fit the type are
    /// left out, with a warning.
    pub fn mirror(&self) -> Mirror<T> {
        let (sender, documents) = watch::channel(None);
        let following = tokio::spawn(follow(self.clone(), sender)).abort_handle();
        Mirror {
            documents,
            following: Arc::new(Following(following)),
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
                // The task ends only with the runtime.
                std::future::pending::<()>().await;
            }
            if let Some(documents) = &*self.documents.borrow_and_update() {
                return Arc::clone(documents);
            }
        }
    }
}

async fn follow<T>(documents: Documents<T>, mirror: watch::Sender<Option<Mirrored<T>>>)
where
    T: Serialize + DeserializeOwned + Clone,
{
    let mut changes = documents.client().follow(documents.prefix().to_owned());
    let mut is_reported = false;
    loop {
        match changes.next().await {
            Ok(Followed::All(kvs)) => {
                is_reported = false;
                let all = kvs.iter().filter_map(|kv| parse(&documents, kv)).collect();
                mirror.send_replace(Some(Arc::new(all)));
            }
            Ok(Followed::Events(events)) => mirror.send_modify(|mirror| {
                // Copies the map only if somebody is reading it.
                let all = Arc::make_mut(mirror.get_or_insert_default());
                events
                    .iter()
                    .for_each(|event| apply(&documents, all, event));
            }),
            Err(error) => {
                if !is_reported {
                    is_reported = true;
                    tracing::warn!(prefix = documents.prefix(), %error, "cannot follow the documents; trying again");
                }
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

fn apply<T>(documents: &Documents<T>, all: &mut BTreeMap<String, Document<T>>, event: &Event)
where
    T: Serialize + DeserializeOwned,
{
    let Some(kv) = &event.kv else { return };
    let put = (event.r#type() == EventType::Put).then(|| parse(documents, kv));
    match put.flatten() {
        Some((name, document)) => drop(all.insert(name, document)),
        None => drop(all.remove(&documents.name(kv))),
    }
}

fn parse<T>(documents: &Documents<T>, kv: &KeyValue) -> Option<(String, Document<T>)>
where
    T: Serialize + DeserializeOwned,
{
    let document = documents.parse(kv);
    let document = document.inspect_err(|error| {
        tracing::warn!(prefix = documents.prefix(), %error, "ignored: not a document of this type");
    });
    let document = document.ok()?;
    Some((document.name.clone(), document))
}

impl<T> Clone for Mirror<T> {
    fn clone(&self) -> Mirror<T> {
        Mirror {
            documents: self.documents.clone(),
            following: Arc::clone(&self.following),
        }
    }
}

impl<T> fmt::Debug for Mirror<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let documents = self.documents().map(|documents| documents.len());
        f.debug_struct("Mirror")
            .field("documents", &documents)
            .field("is_followed", &!self.following.0.is_finished())
            .finish()
    }
}

//! Follows the services that announce themselves in the store. Each key below `services/<name>/`
//! contains one instance as JSON: `address` is its URL, and the optional `path` is where clients
//! reach the service. The key `services/<name>` itself reserves paths for the service.
//!
//! While the store does not respond, the last list remains in use. `reader` describes the other
//! failures of the store.

mod expired;
mod fields;
mod instance;
mod list;
mod reader;
mod rejections;
mod source;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};

pub(crate) use self::fields::{HealthPath, protocol_name};
pub(crate) use self::instance::{Instance, SERVICES, is_name, parse};
pub(crate) use self::list::{Announced, Change, List};
use self::list::{KEYS_MAX, Update, too_many_keys};
use self::reader::Reader;
pub(crate) use self::rejections::{Listed, Part, Rejection, Rejections, Summary};
pub(crate) use self::source::{Nodes, Sources};

/// Follows the keys with a prefix. The first list is sent even if it is empty, because the receiver
/// waits for it.
pub(crate) async fn follow(
    sources: Sources,
    prefix: String,
    rejections: Arc<Rejections>,
    found: mpsc::Sender<Vec<Change>>,
) {
    let (sender, updates) = mpsc::channel(1);
    let reader = Reader::new(sources, prefix.clone(), sender);
    tokio::select! {
        () = Box::pin(reader.run()) => {}
        () = apply_updates(updates, &prefix, rejections, found) => {}
    }
}

async fn apply_updates(
    mut updates: mpsc::Receiver<Update>,
    prefix: &str,
    rejections: Arc<Rejections>,
    found: mpsc::Sender<Vec<Change>>,
) {
    let mut list = List::new(Arc::clone(&rejections));
    let mut _truncated = None;
    while let Some(update) = updates.recv().await {
        if let Update::All(kvs) | Update::Restored(kvs) | Update::Reset { kvs, .. } = &update {
            _truncated = (kvs.len() == KEYS_MAX as usize).then(|| {
                rejections.report(Part::Key, None, format_args!("{prefix}…"), too_many_keys())
            });
        }

        let Some((changes, updated)) = off_the_workers(move || (list.update(update), list)).await
        else {
            return;
        };
        list = updated;
        if found.send(changes).await.is_err() {
            return;
        }
    }
}

/// Keeps all announcements in one place, until the channel is closed.
pub(crate) async fn collect(
    mut changes: mpsc::Receiver<Vec<Change>>,
    all: watch::Sender<Announced>,
) {
    while let Some(changes) = changes.recv().await {
        all.send_if_modified(|all| {
            for Change { key, new, .. } in &changes {
                match new {
                    Some(new) => all.insert(key.clone(), Arc::clone(new)),
                    None => all.remove(key),
                };
            }
            !changes.is_empty()
        });
    }
}

/// Does work that grows with the announcements on a thread that serves no requests. `None` if the
/// runtime is shutting down.
pub(crate) async fn off_the_workers<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Some(result),
        Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
    }
}

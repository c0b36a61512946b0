//! Follows the services that announce themselves in the store. Each key below `services/<name>/` contains one
//! instance as JSON: `address` is its URL, and the optional `path` is where clients reach the service. The key
//! `services/<name>` itself reserves paths for the service.
//!
//! The list is read once and then watched from that revision. While the store does not respond, the last list
//! remains in use.

mod fields;
mod instance;
mod list;
mod rejections;

use std::sync::Arc;
use std::time::Duration;

use kv_client::{Client, Followed};
use tokio::sync::{mpsc, watch};

pub(crate) use self::fields::{HealthPath, protocol_name};
pub(crate) use self::instance::{Instance, SERVICES, is_name, parse};
pub(crate) use self::list::{Announced, Change, List};
use self::list::{KEYS_MAX, too_many_keys};
pub(crate) use self::rejections::{Listed, Part, Rejection, Rejections, Summary};

/// Pause before the list is read again.
const PAUSE: Duration = Duration::from_millis(500);

/// Follows the keys with a prefix. The first list is sent even if it is empty, because the receiver waits for it.
pub(crate) async fn follow(
    client: Client,
    prefix: String,
    rejections: Arc<Rejections>,
    found: mpsc::Sender<Vec<Change>>,
) {
    let mut followed = client.follow(prefix.clone()).list_at_most(KEYS_MAX);
    let mut list = List::new(Arc::clone(&rejections));
    let mut _truncated = None;
    let mut is_reported = false;
    loop {
        let news = match followed.next().await {
            Ok(news) => news,
            Err(error) => {
                if !std::mem::replace(&mut is_reported, true) {
                    tracing::warn!(prefix, %error, "cannot read the list of instances; keeping the last one");
                }
                tokio::time::sleep(PAUSE).await;
                continue;
            }
        };
        if let Followed::All(kvs) = &news {
            is_reported = false;
            let report = || rejections.report(Part::Key, None, format_args!("{prefix}…"), too_many_keys());
            _truncated = (kvs.len() == KEYS_MAX as usize).then(report);
        }
        let read = move || {
            let changes = match news {
                Followed::All(kvs) => list.replace(&kvs),
                Followed::Events(events) => events.iter().filter_map(|event| list.apply(event)).collect(),
            };
            (list, changes)
        };
        let Some((read, changes)) = off_the_workers(read).await else {
            return;
        };
        list = read;
        if found.send(changes).await.is_err() {
            return;
        }
    }
}

/// Keeps all announcements in one place, until the channel is closed.
pub(crate) async fn collect(mut changes: mpsc::Receiver<Vec<Change>>, all: watch::Sender<Announced>) {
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

/// Does work that grows with the announcements on a thread that serves no requests. `None` if the runtime is shutting down.
pub(crate) async fn off_the_workers<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Some(result),
        Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
    }
}

//! Follows the services that announce themselves in the store.
//!
//! An *announcement* is a leased key below `services/<name>/` that describes one *instance* of the
//! service as JSON: `address` is its URL, and the optional `path` is where clients reach the
//! service. The key `services/<name>` itself is a *reservation*: it has no address, and keeps other
//! services from claiming its paths.
//!
//! While the store does not respond, the last list remains in use. `reader` describes the other
//! failures of the store.

mod expired;
mod fields;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod instance;
mod list;
mod reader;
mod rejections;
mod renewal;
mod source;

use std::sync::Arc;

use tokio::sync::{mpsc, watch};

pub(crate) use self::fields::{HealthPath, protocol_name};
pub(crate) use self::instance::{
    ParsedAnnouncement, SERVICES_PREFIX, is_service_name, parse_announcement,
};
pub(crate) use self::list::{AnnouncementChange, AnnouncementList, Announcements};
use self::list::{KEYS_MAX, ListUpdate, too_many_keys_message};
use self::reader::AnnouncementReader;
pub(crate) use self::rejections::{RejectedPart, Rejection, RejectionSummary, Rejections};
pub(crate) use self::renewal::RenewalWatch;
pub(crate) use self::source::{AnnouncementSources, StorageNodes};

/// Watches the announcements below `prefix`, and sends their changes. The first batch is sent even
/// if it is empty, because the receiver waits for it.
pub(crate) async fn follow_announcements(
    sources: AnnouncementSources,
    prefix: String,
    rejections: Arc<Rejections>,
    change_sender: mpsc::Sender<Vec<AnnouncementChange>>,
) {
    let (sender, updates) = mpsc::channel(1);
    let reader = AnnouncementReader::new(sources, prefix.clone(), sender);
    tokio::select! {
        () = Box::pin(reader.run()) => {}
        () = apply_updates(updates, &prefix, rejections, change_sender) => {}
    }
}

/// Applies what the reader has learned to the list, and sends the resulting changes, until either
/// channel is closed.
async fn apply_updates(
    mut updates: mpsc::Receiver<ListUpdate>,
    prefix: &str,
    rejections: Arc<Rejections>,
    change_sender: mpsc::Sender<Vec<AnnouncementChange>>,
) {
    let mut list = AnnouncementList::new(Arc::clone(&rejections));
    // A guard that shows a warning on the stats page for as long as the list is truncated.
    let mut _truncation_rejection = None;

    while let Some(update) = updates.recv().await {
        // These three updates come from a read of all keys below the prefix.
        if let ListUpdate::All(kvs) | ListUpdate::Restored(kvs) | ListUpdate::Reset { kvs, .. } =
            &update
        {
            // A read returns at most `KEYS_MAX` keys, so a list of that length counts as truncated.
            _truncation_rejection = (kvs.len() == KEYS_MAX as usize).then(|| {
                let service = None;
                rejections.report(
                    RejectedPart::Key,
                    service,
                    format_args!("{prefix}…"),
                    too_many_keys_message(),
                )
            });
        }

        // The list moves to a blocking thread, and is returned from there.
        let Some((changes, updated_list)) = run_blocking(move || (list.update(update), list)).await
        else {
            return;
        };
        list = updated_list;
        if change_sender.send(changes).await.is_err() {
            return;
        }
    }
}

/// Applies changes to the published announcements, until the channel is closed.
pub(crate) async fn collect_announcements(
    mut changes: mpsc::Receiver<Vec<AnnouncementChange>>,
    announcements: watch::Sender<Announcements>,
) {
    while let Some(changes) = changes.recv().await {
        announcements.send_if_modified(|announcements| {
            for AnnouncementChange { key, new, .. } in &changes {
                match new {
                    Some(new) => announcements.insert(key.clone(), Arc::clone(new)),
                    None => announcements.remove(key),
                };
            }
            !changes.is_empty()
        });
    }
}

/// Runs `work` on a blocking thread, because processing many announcements would delay requests.
/// `None` if the runtime is shutting down. A panic in `work` is propagated.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => Some(result),
        Err(error) => std::panic::resume_unwind(error.try_into_panic().ok()?),
    }
}

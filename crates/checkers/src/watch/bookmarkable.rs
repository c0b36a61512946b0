//! Bookmarkable: a progress notification guarantees that all events up to its revision have been
//! delivered, so a client can resume from there.

use crate::watch_session::WatchSession;

pub(super) fn find_violation(session: &WatchSession<'_>) -> Option<String> {
    let mut progress_revision = 0;
    for response in session.responses {
        if response.events.is_empty() {
            progress_revision = response.revision.max(progress_revision);
        }

        if let Some(event) = response
            .events
            .iter()
            .find(|event| event.revision() <= progress_revision)
        {
            return Some(format!(
                "an event of revision {} ({}) arrived after a progress notification for revision {progress_revision}",
                event.revision(),
                event.key()
            ));
        }
    }
    None
}

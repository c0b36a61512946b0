//! Bookmarkable: a progress notification guarantees that all events up to its revision have been
//! delivered, so a client can resume from there.

use crate::session::Session;

pub(super) fn wrong(session: &Session<'_>) -> Option<String> {
    let mut progress = 0;
    for response in session.responses {
        if response.events.is_empty() {
            progress = response.revision.max(progress);
        }
        if let Some(event) = response
            .events
            .iter()
            .find(|event| event.revision() <= progress)
        {
            return Some(format!(
                "an event of revision {} ({}) arrived after a progress notification for revision {progress}",
                event.revision(),
                event.key()
            ));
        }
    }
    None
}

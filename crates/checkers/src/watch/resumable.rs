//! Resumable: a watch that starts at an old revision receives all events from there on and no
//! earlier ones, or an error if the revision was compacted. The `reliable` module checks that no
//! event is missing.

use crate::history::WatchEnd;
use crate::watch_session::WatchSession;

pub(super) fn find_violation(session: &WatchSession<'_>) -> Option<String> {
    let start = session.start_revision;
    if let Some(event) = session.events().find(|event| event.revision() < start) {
        return Some(format!(
            "the watch started at revision {start}, but received an event of revision {} ({})",
            event.revision(),
            event.key()
        ));
    }

    // A compaction justifies ending the watch only if it removed a revision not yet delivered.
    match session.end {
        WatchEnd::Compacted { compact_revision }
            if *compact_revision <= session.fully_delivered_revision() =>
        {
            Some(format!(
                "the watch was canceled because of a compaction, but its next revision comes after {}, and the oldest \
             available revision is {compact_revision}",
                session.fully_delivered_revision()
            ))
        }
        _ => None,
    }
}

/// Finds revisions that were skipped between two sessions of a watch.
pub(super) fn find_gap(previous: &WatchSession<'_>, next: &WatchSession<'_>) -> Option<String> {
    let was_compacted = matches!(previous.end, WatchEnd::Compacted { .. });
    let skips_revisions = next.start_revision > previous.fully_delivered_revision() + 1;
    (skips_revisions && !was_compacted).then(|| {
        format!(
            "the watch continued at revision {}, although it had only received events up to revision {}",
            next.start_revision,
            previous.fully_delivered_revision()
        )
    })
}

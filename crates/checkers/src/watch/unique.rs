//! Unique: no event arrives twice.

use std::collections::HashSet;

use crate::watch_session::WatchSession;

pub(super) fn find_violation(session: &WatchSession<'_>) -> Option<String> {
    let mut seen = HashSet::new();
    let duplicate = session
        .events()
        .find(|event| !seen.insert((event.revision(), event.key())))?;
    Some(format!(
        "the event of {} at revision {} arrived twice",
        duplicate.key(),
        duplicate.revision()
    ))
}

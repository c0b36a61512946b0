//! Unique: no event arrives twice.

use std::collections::HashSet;

use crate::session::Session;

pub(super) fn wrong(session: &Session<'_>) -> Option<String> {
    let mut seen = HashSet::new();
    let again = session
        .events()
        .find(|event| !seen.insert((event.revision(), event.key())))?;
    Some(format!(
        "the event of {} at revision {} arrived twice",
        again.key(),
        again.revision()
    ))
}

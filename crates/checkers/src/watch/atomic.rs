//! Atomic: all events of a revision arrive in one response. The `reliable` module checks that none
//! is missing.

use std::collections::HashMap;

use crate::watch_session::WatchSession;

pub(super) fn find_violation(session: &WatchSession<'_>) -> Option<String> {
    let mut response_by_revision = HashMap::new();
    for (index, response) in session.responses.iter().enumerate() {
        for event in &response.events {
            let first_response = *response_by_revision
                .entry(event.revision())
                .or_insert(index);
            if first_response != index {
                return Some(format!(
                    "the events of revision {} arrived in two responses",
                    event.revision()
                ));
            }
        }
    }
    None
}

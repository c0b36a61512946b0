//! Atomic: all events of a revision arrive in one response. (`reliable` checks that none is
//! missing.)

use std::collections::HashMap;

use crate::session::Session;

pub(super) fn wrong(session: &Session<'_>) -> Option<String> {
    let mut response_of = HashMap::new();
    for (index, response) in session.responses.iter().enumerate() {
        for event in &response.events {
            if *response_of.entry(event.revision()).or_insert(index) != index {
                return Some(format!(
                    "the events of revision {} arrived in two responses",
                    event.revision()
                ));
            }
        }
    }
    None
}

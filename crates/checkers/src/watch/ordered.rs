//! Ordered: events arrive in revision order.

use crate::session::Session;

pub(super) fn wrong(session: &Session<'_>) -> Option<String> {
    let mut events = session.events().peekable();
    while let Some(event) = events.next() {
        if let Some(next) = events.peek()
            && next.revision() < event.revision()
        {
            return Some(format!(
                "an event of revision {} ({}) arrived after one of revision {} ({})",
                next.revision(),
                next.key(),
                event.revision(),
                event.key()
            ));
        }
    }
    None
}

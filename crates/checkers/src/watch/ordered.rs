//! Ordered: events arrive in revision order.

use crate::watch_session::WatchSession;

pub(super) fn find_violation(session: &WatchSession<'_>) -> Option<String> {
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

//! The recent cluster events that this node knows of, such as elections, outages and alarms.

use kv_proto::cluster::Event;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::runtime::wall_clock::{UnixClock, now_ms, system_clock};

/// Number of events that are kept.
const EVENTS_MAX: usize = 100;

const BACKUP: &str = "backup";
const ELECTION: &str = "election";
const OUTAGE: &str = "outage";

/// The kind of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimelineEventKind {
    /// This node was elected as leader.
    Election,
    /// A member was added, removed, or changed its role.
    Member,
    /// This node lost or regained contact with the leader.
    Health,
    /// The member with this ID stopped responding to the leader.
    Outage(u64),
    /// The member with this ID responds again.
    Recovery(u64),
    /// An alarm was raised or disarmed.
    Alarm,
    /// A backup was taken.
    Backup,
    /// A node was started.
    Start,
}

/// The latest events, the oldest first.
pub(crate) struct Timeline {
    clock: UnixClock,
    events: Mutex<Vec<Event>>,
    shared_event_recorded: Notify,
}

impl Default for Timeline {
    fn default() -> Timeline {
        Timeline::new(system_clock())
    }
}

impl Timeline {
    /// An empty timeline, whose events are dated by this clock.
    pub(crate) fn new(clock: UnixClock) -> Timeline {
        Timeline {
            clock,
            events: Mutex::default(),
            shared_event_recorded: Notify::new(),
        }
    }

    /// The time in milliseconds since 1970.
    pub(crate) fn now_ms(&self) -> u64 {
        now_ms(&self.clock)
    }

    /// Adds an event that happens now.
    pub(crate) fn record(&self, kind: TimelineEventKind, text: String) {
        let (name, member) = match kind {
            TimelineEventKind::Election => (ELECTION, None),
            TimelineEventKind::Member => ("member", None),
            TimelineEventKind::Health => ("health", None),
            TimelineEventKind::Outage(id) => (OUTAGE, Some(id)),
            TimelineEventKind::Recovery(id) => ("recovery", Some(id)),
            TimelineEventKind::Alarm => ("alarm", None),
            TimelineEventKind::Backup => (BACKUP, None),
            TimelineEventKind::Start => ("start", None),
        };

        // The previous leader's clock may be ahead, but a recovery must still follow its outage.
        let previous_at_ms =
            member.and_then(|id| Some(latest_member_event(&self.events.lock(), id)?.at_unix_ms));
        let earliest_ms = previous_at_ms.map_or(0, |at_ms| at_ms.saturating_add(1));
        let event = Event {
            at_unix_ms: self.now_ms().max(earliest_ms),
            kind: name.to_owned(),
            text,
            member: member.map(|id| format!("{id:x}")),
        };

        let needs_sharing = must_be_shared(&event);
        self.merge([event]);
        if needs_sharing {
            self.shared_event_recorded.notify_one();
        }
    }

    /// Adds events that may be old or already known.
    pub(crate) fn merge(&self, incoming: impl IntoIterator<Item = Event>) {
        let mut events = self.events.lock();
        events.extend(incoming);
        events.sort_by(|a, b| (a.at_unix_ms, &a.text).cmp(&(b.at_unix_ms, &b.text)));
        events.dedup();

        let excess = events.len().saturating_sub(EVENTS_MAX);
        events.drain(..excess);
    }

    /// All events that are kept.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.events.lock().clone()
    }

    /// The events that only one member notices, and passes on to the others.
    pub(crate) fn shared_events(&self) -> Vec<Event> {
        let events = self.events.lock();
        events
            .iter()
            .filter(|event| must_be_shared(event))
            .cloned()
            .collect()
    }

    /// Waits until this node has recorded an event to share since the last call.
    pub(crate) async fn wait_for_shared_event(&self) {
        self.shared_event_recorded.notified().await;
    }
}

/// Whether only one member notices such an event, and must pass it on: a backup, an election, or an
/// outage or recovery. Only outages and recoveries have a `member`.
fn must_be_shared(event: &Event) -> bool {
    [BACKUP, ELECTION].contains(&&*event.kind) || event.member.is_some()
}

/// When a leader noted that a member had stopped responding, in milliseconds since 1970. `None` if
/// it has recovered since.
pub(crate) fn outage_since(events: &[Event], member: u64) -> Option<u64> {
    let outage = latest_member_event(events, member).filter(|event| event.kind == OUTAGE);
    outage.map(|event| event.at_unix_ms)
}

/// The latest outage or recovery of a member.
fn latest_member_event(events: &[Event], member: u64) -> Option<&Event> {
    let id = Some(format!("{member:x}"));
    let events = events.iter().filter(|event| event.member == id);
    events.max_by_key(|event| event.at_unix_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup_event(at_unix_ms: u64) -> Event {
        Event {
            at_unix_ms,
            kind: "backup".to_owned(),
            text: format!("A backup of revision {at_unix_ms} was taken"),
            member: None,
        }
    }

    #[test]
    fn a_recovery_ends_an_outage_from_a_clock_that_is_ahead() {
        let timeline = Timeline::default();
        let in_an_hour = timeline.now_ms() + 3_600_000;
        timeline.merge([Event {
            at_unix_ms: in_an_hour,
            kind: OUTAGE.to_owned(),
            text: "n3 stopped responding".to_owned(),
            member: Some("3".to_owned()),
        }]);
        assert_eq!(outage_since(&timeline.events(), 3), Some(in_an_hour));
        assert_eq!(outage_since(&timeline.events(), 2), None);

        timeline.record(
            TimelineEventKind::Recovery(3),
            "n3 responds again".to_owned(),
        );
        assert_eq!(outage_since(&timeline.shared_events(), 3), None);
    }

    #[test]
    fn old_events_are_added_once_and_never_replace_later_ones() {
        let timeline = Timeline::default();
        timeline.record(TimelineEventKind::Start, "n1 was started".to_owned());
        timeline.merge([backup_event(2), backup_event(1)]);
        timeline.merge([backup_event(2)]);
        assert_eq!(timeline.shared_events(), [backup_event(1), backup_event(2)]);
        assert_eq!(timeline.events().len(), 3);

        timeline.merge((3..EVENTS_MAX as u64 + 2).map(backup_event));
        timeline.merge([backup_event(1)]);
        let events = timeline.events();
        assert_eq!(events.len(), EVENTS_MAX);
        assert_eq!(events[0], backup_event(3));
        assert_eq!(events[EVENTS_MAX - 1].kind, "start");
    }
}

//! Raises and clears the alarm NOSPACE automatically, for the leader.
//!
//! A follower without disk space raises no alarm: it pauses, and clients are not affected.

use std::time::Duration;

use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use tokio::time::Instant;

use crate::{consensus::raft::leader::Leader, node::Node};

/// How often a node checks its alarms.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether a node raised the alarm, rather than an administrator.
fn is_automatic(alarm: &Alarm) -> bool {
    alarm.by_itself
}

/// The alarm to raise or clear next, if any. `alarms` are the raised ones, `local_id` is this
/// member.
fn next_alarm_change(
    alarms: &[Alarm],
    local_id: u64,
    is_leader: bool,
    is_full: bool,
) -> Option<AlarmChange> {
    let local_alarm = alarms
        .iter()
        .find(|alarm| alarm.member_id == local_id && alarm.kind == AlarmKind::NoSpace);
    let clear = |alarm: &Alarm| AlarmChange {
        alarm: *alarm,
        raise: false,
    };
    let needs_alarm = is_leader && is_full;

    match local_alarm {
        None if needs_alarm => Some(AlarmChange {
            alarm: Alarm {
                member_id: local_id,
                kind: AlarmKind::NoSpace,
                by_itself: true,
            },
            raise: true,
        }),
        Some(alarm) if is_automatic(alarm) && !needs_alarm => Some(clear(alarm)),
        // Only the leader raises alarms automatically. An earlier leader may have stopped before it
        // could clear its own.
        _ if is_leader => {
            let former_leader_alarm = alarms
                .iter()
                .find(|alarm| is_automatic(alarm) && alarm.member_id != local_id);
            former_leader_alarm.map(clear)
        }
        _ => None,
    }
}

/// Raises and clears this node's alarms.
pub(crate) async fn run(node: Node) {
    loop {
        node.timer().sleep(CHECK_INTERVAL).await;
        let is_leader = node.inner.leadership.current() == Leader::Local;
        let alarms = node.alarms();
        if alarms.is_empty() && !(is_leader && node.is_out_of_space()) {
            continue;
        }

        let local_id = node.identity().member_id;
        let Some(change) = next_alarm_change(&alarms, local_id, is_leader, node.is_out_of_space())
        else {
            continue;
        };
        assert!(is_leader || !change.raise, "only the leader raises alarms");
        assert!(
            is_automatic(&change.alarm),
            "an administrator's alarm is never changed automatically"
        );

        let deadline = Instant::now() + node.limits().request_timeout;
        match node.propose(Command::Alarm(change), deadline).await {
            Ok(_) if change.raise => tracing::error!("out of space: rejecting writes"),
            Ok(_) => tracing::info!("space is available again: accepting writes"),
            Err(error) => tracing::warn!(%error, "cannot change an alarm yet"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL_ID: u64 = 1;

    fn automatic_alarm(member_id: u64) -> Alarm {
        Alarm {
            member_id,
            kind: AlarmKind::NoSpace,
            by_itself: true,
        }
    }

    fn manual_alarm(member_id: u64) -> Alarm {
        Alarm {
            by_itself: false,
            ..automatic_alarm(member_id)
        }
    }

    #[test]
    fn automatic_alarm_is_raised_only_while_the_leader_is_full() {
        let raise = Some(AlarmChange {
            alarm: automatic_alarm(LOCAL_ID),
            raise: true,
        });
        let clear = |id| {
            Some(AlarmChange {
                alarm: automatic_alarm(id),
                raise: false,
            })
        };

        for (alarms, is_leader, is_full, expected) in [
            (vec![], true, true, raise),
            (vec![], true, false, None),
            (vec![], false, true, None),
            (vec![automatic_alarm(LOCAL_ID)], true, true, None),
            (
                vec![automatic_alarm(LOCAL_ID)],
                true,
                false,
                clear(LOCAL_ID),
            ),
            // A former leader clears its alarm, even though it is still full.
            (
                vec![automatic_alarm(LOCAL_ID)],
                false,
                true,
                clear(LOCAL_ID),
            ),
            (vec![manual_alarm(LOCAL_ID)], true, false, None),
            // The leader, and only the leader, clears the automatic alarms of other members.
            (vec![automatic_alarm(2)], true, false, clear(2)),
            (vec![automatic_alarm(9)], true, false, clear(9)),
            (vec![automatic_alarm(9)], false, false, None),
            (vec![manual_alarm(9)], true, false, None),
        ] {
            assert_eq!(
                next_alarm_change(&alarms, LOCAL_ID, is_leader, is_full),
                expected,
                "{alarms:?} {is_leader} {is_full}"
            );
        }
    }
}

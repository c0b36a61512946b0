//! Raises and clears the alarm NOSPACE automatically, for the leader.
//!
//! A follower without disk space raises no alarm: it pauses, and clients are not affected.
//!
//! `Alarm::by_itself` marks an alarm that was raised automatically, not by an administrator.

use std::time::Duration;

use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use tokio::time::Instant;

use crate::{consensus::raft::leader::Leader, node::Node};

/// How often a node checks its alarms.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The alarm to raise or clear next, if any. `alarms` are the raised ones, `local_id` is this
/// member.
fn next_alarm_change(
    alarms: &[Alarm],
    local_id: u64,
    is_leader: bool,
    is_full: bool,
) -> Option<AlarmChange> {
    let raised = alarms
        .iter()
        .find(|alarm| alarm.member_id == local_id && alarm.kind == AlarmKind::NoSpace);
    let clear = |alarm: &Alarm| AlarmChange {
        alarm: *alarm,
        raise: false,
    };

    match raised {
        None if is_leader && is_full => Some(AlarmChange {
            alarm: Alarm {
                member_id: local_id,
                kind: AlarmKind::NoSpace,
                by_itself: true,
            },
            raise: true,
        }),
        Some(alarm) if alarm.by_itself && !(is_leader && is_full) => Some(clear(alarm)),
        // Only the leader raises alarms automatically. An earlier leader may have stopped before it
        // could clear its own.
        _ if is_leader => {
            let orphan = alarms
                .iter()
                .find(|alarm| alarm.by_itself && alarm.member_id != local_id);
            orphan.map(clear)
        }
        _ => None,
    }
}

/// Raises and clears this node's alarms.
pub(crate) async fn run(node: Node) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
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
            change.alarm.by_itself,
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

    fn alarm(member_id: u64, is_automatic: bool) -> Alarm {
        Alarm {
            member_id,
            kind: AlarmKind::NoSpace,
            by_itself: is_automatic,
        }
    }

    #[test]
    fn automatic_alarm_is_raised_only_while_the_leader_is_full() {
        let raise = Some(AlarmChange {
            alarm: alarm(1, true),
            raise: true,
        });
        let clear = |id| {
            Some(AlarmChange {
                alarm: alarm(id, true),
                raise: false,
            })
        };

        for (alarms, is_leader, is_full, expected) in [
            (vec![], true, true, raise),
            (vec![], true, false, None),
            (vec![], false, true, None),
            (vec![alarm(1, true)], true, true, None),
            (vec![alarm(1, true)], true, false, clear(1)),
            // The next leader decides for itself.
            (vec![alarm(1, true)], false, true, clear(1)),
            (vec![alarm(1, false)], true, false, None),
            (vec![alarm(2, true)], true, false, clear(2)),
            (vec![alarm(9, true)], true, false, clear(9)),
            (vec![alarm(9, true)], false, false, None),
            (vec![alarm(9, false)], true, false, None),
        ] {
            assert_eq!(
                next_alarm_change(&alarms, 1, is_leader, is_full),
                expected,
                "{alarms:?} {is_leader} {is_full}"
            );
        }
    }
}

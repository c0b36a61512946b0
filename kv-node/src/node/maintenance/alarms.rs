//! Raises and clears the alarm NOSPACE automatically, for the leader.
//!
//! A follower without disk space raises no alarm: it pauses, and clients are not affected.

use std::time::Duration;

use kv_core::{Alarm, AlarmChange, AlarmKind, Command};
use tokio::time::Instant;

use crate::{consensus::raft::leader::Leader, node::Node};

/// How often a node checks its alarms.
const INTERVAL: Duration = Duration::from_millis(500);

/// The alarm to raise or clear next, if any. `alarms` are the raised ones, `own` is this member.
fn due(alarms: &[Alarm], own: u64, leads: bool, is_full: bool) -> Option<AlarmChange> {
    let raised = alarms
        .iter()
        .find(|alarm| alarm.member_id == own && alarm.kind == AlarmKind::NoSpace);
    let end = |alarm: &Alarm| AlarmChange {
        alarm: *alarm,
        raise: false,
    };
    match raised {
        None if leads && is_full => Some(AlarmChange {
            alarm: Alarm {
                member_id: own,
                kind: AlarmKind::NoSpace,
                by_itself: true,
            },
            raise: true,
        }),
        Some(alarm) if alarm.by_itself && !(leads && is_full) => Some(end(alarm)),
        // Only the leader raises alarms automatically. An earlier leader may have stopped before it
        // could clear its own.
        _ if leads => {
            let mut left = alarms.iter();
            let orphan = left.find(|alarm| alarm.by_itself && alarm.member_id != own);
            orphan.map(end)
        }
        _ => None,
    }
}

/// Raises and clears this node's alarms.
pub(crate) async fn run(node: Node) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let leads = node.inner.leadership.current() == Leader::Local;
        let alarms = node.alarms();
        if alarms.is_empty() && !(leads && node.is_out_of_space()) {
            continue;
        }
        let own = node.identity().member_id;
        let Some(change) = due(&alarms, own, leads, node.is_out_of_space()) else {
            continue;
        };
        assert!(leads || !change.raise, "only the leader raises alarms");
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

    fn alarm(member_id: u64, by_itself: bool) -> Alarm {
        Alarm {
            member_id,
            kind: AlarmKind::NoSpace,
            by_itself,
        }
    }

    #[test]
    fn a_member_ends_what_it_raised() {
        let raise = Some(AlarmChange {
            alarm: alarm(1, true),
            raise: true,
        });
        let end = |id| {
            Some(AlarmChange {
                alarm: alarm(id, true),
                raise: false,
            })
        };
        for (alarms, leads, is_full, expected) in [
            (vec![], true, true, raise),
            (vec![], true, false, None),
            (vec![], false, true, None),
            (vec![alarm(1, true)], true, true, None),
            (vec![alarm(1, true)], true, false, end(1)),
            // The next leader decides for itself.
            (vec![alarm(1, true)], false, true, end(1)),
            (vec![alarm(1, false)], true, false, None),
            (vec![alarm(2, true)], true, false, end(2)),
            (vec![alarm(9, true)], true, false, end(9)),
            (vec![alarm(9, true)], false, false, None),
            (vec![alarm(9, false)], true, false, None),
        ] {
            assert_eq!(
                due(&alarms, 1, leads, is_full),
                expected,
                "{alarms:?} {leads} {is_full}"
            );
        }
    }
}

//! The alarms of each member, as etcd shows them.

use std::collections::{BTreeMap, BTreeSet};

use kv_core::{Alarm, AlarmKind};
use parking_lot::Mutex;

use crate::telemetry::catalog;

/// A gauge for each member and alarm.
#[derive(Default)]
pub(super) struct AlarmGauges {
    /// The member ID and alarm name of each series so far, and whether the ID was a member's: as in
    /// etcd, clients can raise an alarm for any ID. A series remains, with the value 0, after its
    /// alarm is cleared, until its member is removed.
    exported: Mutex<BTreeMap<(u64, &'static str), bool>>,
}

/// etcd's name of an alarm.
pub(super) fn alarm_name(kind: AlarmKind) -> &'static str {
    match kind {
        AlarmKind::NoSpace => "NOSPACE",
        AlarmKind::Corrupt => "CORRUPT",
    }
}

impl AlarmGauges {
    /// Updates the series in the current recorder.
    pub(super) fn update(&self, raised: &[Alarm], member_ids: &[u64]) {
        let raised: BTreeSet<_> = raised
            .iter()
            .map(|alarm| (alarm.member_id, alarm_name(alarm.kind)))
            .collect();

        let mut exported = self.exported.lock();
        for alarm @ (member, _) in &raised {
            *exported.entry(*alarm).or_default() |= member_ids.contains(member);
        }
        exported.retain(|alarm @ (member, _), was_member| {
            !*was_member || member_ids.contains(member) || raised.contains(alarm)
        });

        for alarm @ (member, kind) in exported.keys() {
            let series =
                catalog::SERVER_ALARMS.with_labels([format!("{member:x}"), (*kind).to_owned()]);
            series.set(u8::from(raised.contains(alarm)));
        }
    }
}

//! The alarms of each member, as etcd shows them.

use std::collections::BTreeSet;

use kv_core::{Alarm, AlarmKind};
use parking_lot::Mutex;

use crate::telemetry::catalog;

/// A gauge for each member and alarm.
#[derive(Default)]
pub(super) struct AlarmGauges {
    /// The member ID and alarm name of each series so far. A series remains, with the value 0,
    /// after its alarm is cleared, until the member is removed.
    exported: Mutex<BTreeSet<(u64, &'static str)>>,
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
        exported.retain(|(member, _)| member_ids.contains(member));
        exported.extend(&raised);
        for alarm @ (member, kind) in exported.iter() {
            let series =
                catalog::SERVER_ALARMS.with_labels([format!("{member:x}"), (*kind).to_owned()]);
            series.set(u8::from(raised.contains(alarm)));
        }
    }
}

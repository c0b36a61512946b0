//! The alarms of each member, as etcd shows them.

use std::collections::BTreeSet;

use kv_core::{Alarm, AlarmKind};
use metrics::{describe_gauge, gauge};
use parking_lot::Mutex;

const ALARMS: &str = "etcd_debugging_server_alarms";

/// A gauge for each member and alarm.
#[derive(Default)]
pub(super) struct AlarmGauges {
    /// The member ID and alarm name of each series so far. A series remains, with the value 0,
    /// after its alarm is cleared.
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
    pub(super) fn update(&self, raised: &[Alarm]) {
        describe_gauge!(
            ALARMS,
            "1 while this alarm is raised for this member, else 0."
        );

        let raised: BTreeSet<_> = raised
            .iter()
            .map(|alarm| (alarm.member_id, alarm_name(alarm.kind)))
            .collect();

        let mut exported = self.exported.lock();
        exported.extend(&raised);
        for alarm @ (member, kind) in exported.iter() {
            let series =
                gauge!(ALARMS, "server_id" => format!("{member:x}"), "alarm_type" => *kind);
            series.set(u8::from(raised.contains(alarm)));
        }
    }
}

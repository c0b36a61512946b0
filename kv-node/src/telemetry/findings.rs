//! Metrics of what `quorate status` finds.
//!
//! A finding is identified by a code such as `no-leader`.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::catalog;

/// Whether the finding with a code and a culprit is active. A recorder would keep the names of
/// former members forever.
static FINDINGS: Mutex<BTreeMap<(&str, String), bool>> = Mutex::new(BTreeMap::new());

/// `culprit` is the name of the member at fault, or empty if there is none.
pub(crate) fn set_finding(code: &'static str, culprit: &str, is_active: bool) {
    FINDINGS
        .lock()
        .insert((code, culprit.to_owned()), is_active);
}

/// Forgets the resolved findings whose culprits are no longer members.
pub(crate) fn forget_former_members(is_member: impl Fn(&str) -> bool) {
    FINDINGS
        .lock()
        .retain(|(_, culprit), is_active| *is_active || culprit.is_empty() || is_member(culprit));
}

/// Copies the findings into the current recorder.
pub(crate) fn record_findings() {
    for ((code, culprit), is_active) in FINDINGS.lock().iter() {
        catalog::FINDINGS
            .with_labels([(*code).to_owned(), culprit.clone()])
            .set(f64::from(*is_active));
    }
}

/// `flag` is the command-line flag that names the certificate.
pub(crate) fn set_certificate_expiry(flag: &str, unix_s: i64) {
    catalog::CERTIFICATE_EXPIRY_TIMESTAMP
        .with_labels([flag.to_owned()])
        .set(unix_s as f64);
}

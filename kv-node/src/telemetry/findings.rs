//! Metrics of what `quorate status` finds.
//!
//! A finding is identified by a code such as `no-leader`.

use metrics::{describe_gauge, gauge};

const FINDINGS: &str = "quorate_findings";
const CERTIFICATE_EXPIRY: &str = "quorate_certificate_expiry_timestamp_seconds";

/// Registers the descriptions for `/metrics`.
pub(crate) fn describe() {
    describe_gauge!(
        FINDINGS,
        "1 while `quorate status` has a finding with this code, as this node sees the cluster, else 0. The label culprit names the member at fault, or is empty."
    );
    describe_gauge!(
        CERTIFICATE_EXPIRY,
        "Expiry time of the certificate in use for this flag, in seconds since the Unix epoch."
    );
}

/// `culprit` is the name of the member at fault, or empty if there is none.
pub(crate) fn set_finding(code: &'static str, culprit: &str, is_active: bool) {
    gauge!(FINDINGS, "code" => code, "culprit" => culprit.to_owned()).set(f64::from(is_active));
}

/// `flag` is the command-line flag that names the certificate.
pub(crate) fn set_certificate_expiry(flag: &str, unix_s: i64) {
    gauge!(CERTIFICATE_EXPIRY, "flag" => flag.to_owned()).set(unix_s as f64);
}

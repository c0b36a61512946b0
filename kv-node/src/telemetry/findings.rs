//! Metrics of what `quorate status` finds.
//!
//! A finding is identified by a code such as `no-leader`.

use super::catalog;

/// `culprit` is the name of the member at fault, or empty if there is none.
pub(crate) fn set_finding(code: &'static str, culprit: &str, is_active: bool) {
    catalog::FINDINGS
        .with_labels([code.to_owned(), culprit.to_owned()])
        .set(f64::from(is_active));
}

/// `flag` is the command-line flag that names the certificate.
pub(crate) fn set_certificate_expiry(flag: &str, unix_s: i64) {
    catalog::CERTIFICATE_EXPIRY_TIMESTAMP
        .with_labels([flag.to_owned()])
        .set(unix_s as f64);
}

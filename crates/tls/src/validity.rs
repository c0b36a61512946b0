//! How long the certificates that are in use remain valid.

use std::path::Path;

use rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::pem;

pub(crate) const DAY_S: i64 = 24 * 60 * 60;
/// No certificate counts as overdue for renewal earlier than this before its expiry.
const NOTICE_S_MAX: i64 = 30 * DAY_S;

/// The time against which handshakes check certificates, in seconds since 1970.
#[must_use]
pub fn unix_now_s() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}

/// How long before its expiry a certificate is overdue for renewal. Tools such as cert-manager
/// renew it before the last quarter of its life.
pub(crate) fn renewal_notice_s(not_before: i64, not_after: i64) -> i64 {
    (not_after.saturating_sub(not_before) / 4).min(NOTICE_S_MAX)
}

/// Why the dates of a certificate need attention.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DateProblem {
    /// Its validity has ended.
    Expired,
    /// Its validity has not begun.
    NotYetValid,
    /// The certificate is valid, but overdue for renewal.
    Expiring,
}

impl DateProblem {
    /// The problem at `now_s`, and the distance in seconds to `not_after` (or to `not_before`, for
    /// `NotYetValid`). `None` if the certificate is valid and not overdue for renewal.
    #[must_use]
    pub fn find(not_before: i64, not_after: i64, now_s: i64) -> Option<(DateProblem, u64)> {
        let notice_s = renewal_notice_s(not_before, not_after);
        match not_after.saturating_sub(now_s) {
            ..0 => Some((DateProblem::Expired, now_s.abs_diff(not_after))),
            _ if now_s < not_before => Some((DateProblem::NotYetValid, now_s.abs_diff(not_before))),
            remaining_s if remaining_s <= notice_s => {
                Some((DateProblem::Expiring, remaining_s.unsigned_abs()))
            }
            _ => None,
        }
    }

    /// A phrase such as "expires in 3 days", for a `duration` such as "3 days".
    #[must_use]
    pub fn describe(self, duration: &str) -> String {
        match self {
            DateProblem::Expired => format!("expired {duration} ago"),
            DateProblem::NotYetValid => format!("becomes valid only in {duration}"),
            DateProblem::Expiring => format!("expires in {duration}"),
        }
    }
}

/// The validity period of a certificate file, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The command-line flag that names the file.
    pub flag: &'static str,
    /// The start of the period, inclusive.
    pub not_before: i64,
    /// The end of the period, inclusive.
    pub not_after: i64,
}

/// The state of the certificate files of a client or a server, as they were last loaded.
#[derive(Debug, Clone, Default)]
pub struct CertificateStatus {
    /// The validity periods of this side's own certificate and of the CAs that it trusts.
    pub validities: Vec<Validity>,
    /// Why the files that are on the disk now cannot be used. `None` if the last load succeeded.
    pub failure: Option<String>,
}

impl Validity {
    /// The validity of the certificate that expires first.
    pub(crate) fn from_chain(flag: &'static str, chain: &[CertificateDer<'_>]) -> Option<Validity> {
        parse_validities(flag, chain).min_by_key(|validity| validity.not_after)
    }

    /// The validity of the CA that expires last. During a rotation the file holds both the old and
    /// the new CA, and the expiry of the old one is harmless.
    pub(crate) fn from_trusted(
        flag: &'static str,
        trusted: &[CertificateDer<'_>],
    ) -> Option<Validity> {
        parse_validities(flag, trusted).max_by_key(|validity| validity.not_after)
    }
}

/// A certificate whose subject is also its issuer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelfIssued {
    /// The organization in its subject.
    pub organization: String,
    /// The start of its validity, in seconds since 1970.
    pub not_before: i64,
    /// The end of its validity, in seconds since 1970.
    pub not_after: i64,
}

impl SelfIssued {
    /// Reads the first certificate of a file. `None` if that fails, if a CA has issued it, or if it
    /// names no organization.
    #[must_use]
    pub fn read(path: &Path) -> Option<SelfIssued> {
        let certificates = pem::certificates(path).ok()?;
        let (_, parsed) = X509Certificate::from_der(certificates.first()?).ok()?;
        if parsed.subject().as_raw() != parsed.issuer().as_raw() {
            return None;
        }

        let organization = parsed.subject().iter_organization().next()?;
        Some(SelfIssued {
            organization: organization.as_str().ok()?.to_owned(),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    }
}

fn parse_validities(
    flag: &'static str,
    certificates: &[CertificateDer<'_>],
) -> impl Iterator<Item = Validity> {
    certificates.iter().filter_map(move |certificate| {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        Some(Validity {
            flag,
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_begin_in_the_last_quarter_of_any_lifetime() {
        for (lifetime_s, notice_s) in [
            (600, 150),
            (DAY_S, DAY_S / 4),
            (2 * DAY_S, DAY_S / 2),
            (365 * DAY_S, 30 * DAY_S),
        ] {
            let problem_at = |now_s| DateProblem::find(0, lifetime_s, now_s).map(|found| found.0);
            let due_s = lifetime_s - notice_s;

            assert_eq!(problem_at(0), None, "{lifetime_s}");
            assert_eq!(problem_at(due_s - 1), None, "{lifetime_s}");
            assert_eq!(problem_at(due_s), Some(DateProblem::Expiring));
        }
    }
}

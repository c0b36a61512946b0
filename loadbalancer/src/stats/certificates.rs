//! Findings about certificates, with the same rules and codes as those of a node.

use std::collections::BTreeMap;

use kv_proto::internals::format_duration_ms;
use kv_tls::internals::{
    DateProblem, Validity, client_certificate_status, log_server_expiry, next_client_expiry,
    server_certificate_status, unix_now_s,
};
use kv_tls::{ClientTls, ServerTls};

use crate::config::Settings;

const CODE_EXPIRES: &str = "certificate-expires";
const CODE_INVALID: &str = "certificate-invalid";
const CODE_RELOAD_FAILED: &str = "certificate-unusable";
const CODE_CLIENT_EXPIRES: &str = "client-certificate-expires";
pub(super) const FINDING_CODES: [&str; 4] = [
    CODE_EXPIRES,
    CODE_INVALID,
    CODE_RELOAD_FAILED,
    CODE_CLIENT_EXPIRES,
];

/// The certificates that a balancer uses.
#[derive(Debug)]
pub(crate) struct Certificates {
    listeners: Vec<ServerTls>,
    backend: Option<ClientTls>,
}

/// The state of the certificates at one point in time.
#[derive(Debug)]
pub(super) struct CertificateReport {
    /// The validity period that ends first, for each flag that names certificates.
    pub validities: BTreeMap<&'static str, Validity>,
    pub findings: Vec<Finding>,
}

/// A problem with a certificate. Only the log names clients and files, because the stats listener
/// requires no login.
#[derive(Debug)]
pub(super) struct Finding {
    pub code: &'static str,
    pub text: String,
}

impl Certificates {
    /// Collects the certificates in `settings`, and starts the expiry warnings in the log for those
    /// of the listeners. [`ClientTls`] starts its own.
    pub(crate) fn monitor(settings: &Settings) -> Certificates {
        let pools = settings.nodes.iter().chain(&settings.web);
        let listeners: Vec<_> = pools.filter_map(|pool| pool.tls.clone()).collect();
        listeners.iter().for_each(log_server_expiry);

        Certificates {
            listeners,
            backend: settings.backend_tls.clone(),
        }
    }

    pub(super) fn report(&self) -> CertificateReport {
        let now_s = unix_now_s();
        let mut statuses: Vec<_> = self
            .listeners
            .iter()
            .map(server_certificate_status)
            .collect();
        // Here the client is the balancer itself, which connects to the backends.
        statuses.extend(self.backend.iter().map(client_certificate_status));

        // The listeners share --cert-file, but one keeps its old certificate if its reload fails.
        let mut validities = BTreeMap::new();
        for validity in statuses.iter().flat_map(|status| &status.validities) {
            let earliest = validities.entry(validity.flag).or_insert(*validity);
            if validity.not_after < earliest.not_after {
                *earliest = *validity;
            }
        }

        let mut findings: Vec<_> = validities
            .values()
            .filter_map(|validity| date_finding(validity, now_s))
            .collect();
        findings.extend(self.client_finding(now_s));
        if statuses.iter().any(|status| status.failure.is_some()) {
            findings.push(Finding {
                code: CODE_RELOAD_FAILED,
                text: "Changed certificate files cannot be used, so the old ones still apply. See the log."
                    .to_owned(),
            });
        }

        CertificateReport {
            validities,
            findings,
        }
    }

    /// Reports the next expiry among the certificates of recent clients. `None` if none of them is
    /// overdue for renewal.
    fn client_finding(&self, now_s: i64) -> Option<Finding> {
        let expiry_s = self.listeners.iter().filter_map(next_client_expiry).min()?;
        let remaining = format_duration_ms(expiry_s.abs_diff(now_s).saturating_mul(1000));
        Some(Finding {
            code: CODE_CLIENT_EXPIRES,
            text: format!(
                "A client's certificate expires in {remaining}. The log names the client."
            ),
        })
    }
}

/// `None` if the certificate is valid and not about to expire.
fn date_finding(validity: &Validity, now_s: i64) -> Option<Finding> {
    // `distance_s` is the time between now and the date that causes the problem.
    let (problem, distance_s) = DateProblem::find(validity.not_before, validity.not_after, now_s)?;
    let when = problem.describe(&format_duration_ms(distance_s.saturating_mul(1000)));
    Some(Finding {
        code: match problem {
            DateProblem::Expiring => CODE_EXPIRES,
            DateProblem::Expired | DateProblem::NotYetValid => CODE_INVALID,
        },
        text: format!("The certificate in {} {when}.", validity.flag),
    })
}

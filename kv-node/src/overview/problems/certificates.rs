//! Findings about the certificates of the members and their clients.
//!
//! The *reporters* are the members that have just responded.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::join_with_and;
use kv_proto::internals::format_duration_ms;
use kv_tls::internals::DateProblem;

use super::{
    finding::{Code, Finding},
    input::{DiagnosisInput, ReportingMember},
};
use crate::{
    overview::evidence::Certificate,
    security::tls::{is_ca_flag, is_self_signed_flag},
};

const CA_ADVICE: &str = "A CA is affected, and renewing its certificates does not extend it: see \"Replacing the CAs\" in the manual.";
const RENEWAL_ADVICE: &str = "Replace the files with renewed ones: nodes use them without a restart. If `quorate certs DIR` made them, run it again on the same directory.";
const SELF_SIGNED_ADVICE: &str = "Nodes renew their self-signed certificates, and log any failure to do so. That of --auto-tls is replaced an hour before it expires: clients that trust it then need the new fixtures/client/cert.pem from the data directory.";

/// A certificate that expires soon, has expired, or is not valid yet.
struct AffectedCertificate<'a> {
    reporter: ReportingMember<'a>,
    certificate: &'a Certificate,
    /// The time until the certificate expires or becomes valid, or since it expired.
    seconds: u64,
}

pub(super) fn diagnose(input: &DiagnosisInput<'_>) -> Vec<Finding> {
    let mut groups: BTreeMap<DateProblem, Vec<AffectedCertificate<'_>>> = BTreeMap::new();
    for reporter in input.reporters() {
        let now_s = (reporter.evidence.unix_ms / 1000).cast_signed();
        for certificate in &reporter.evidence.certificates {
            if let Some((problem, seconds)) =
                DateProblem::find(certificate.not_before, certificate.not_after, now_s)
            {
                groups
                    .entry(problem)
                    .or_default()
                    .push(AffectedCertificate {
                        reporter,
                        certificate,
                        seconds,
                    });
            }
        }
    }

    let validity_findings = groups
        .iter()
        .map(|(problem, affected)| validity_finding(input, *problem, affected));
    validity_findings
        .chain(input.reporters().filter_map(check_reload_failure))
        .chain(check_client_expiry(input))
        .collect()
}

/// Warns about client certificates that expire soon. The finding does not name the clients, because
/// every user may read it. Their names are only logged.
fn check_client_expiry(input: &DiagnosisInput<'_>) -> Option<Finding> {
    let mut remaining_ms = BTreeMap::new();
    for ReportingMember { name, evidence, .. } in input.reporters() {
        if let Some(expiry_s) = evidence.client_certificate_expiry {
            let expiry_ms = u64::try_from(expiry_s).unwrap_or(0).saturating_mul(1000);
            remaining_ms.insert(name, expiry_ms.saturating_sub(evidence.unix_ms));
        }
    }

    let nearest = format_duration_ms(*remaining_ms.values().min()?);
    let finding = Finding::warning(
        Code::ClientCertificateExpires,
        format!(
            "A client's certificate expires in {nearest}. Its new connections fail from then on."
        ),
        "Renew it. To find its subject and address, search the member's log for \"client's certificate\".",
    );
    let lines = remaining_ms
        .iter()
        .map(|(name, ms)| format!("a client of {name}: expires in {}", format_duration_ms(*ms)));
    Some(finding.with_evidence(lines))
}

fn validity_finding(
    input: &DiagnosisInput<'_>,
    problem: DateProblem,
    affected: &[AffectedCertificate<'_>],
) -> Finding {
    let describe_validity =
        |seconds: u64| problem.describe(&format_duration_ms(seconds.saturating_mul(1000)));
    let ids: BTreeSet<&str> = affected.iter().map(|entry| entry.reporter.id).collect();
    let nearest_s = affected
        .iter()
        .map(|entry| entry.seconds)
        .min()
        .unwrap_or(0);
    let text = format!(
        "A certificate of {} {}",
        input.format_names(ids.clone()),
        describe_validity(nearest_s)
    );

    // A certificate is identified by the command-line flag that names its file.
    let mut flags_by_member_and_validity: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for AffectedCertificate {
        reporter,
        certificate,
        seconds,
    } in affected
    {
        flags_by_member_and_validity
            .entry((reporter.name, describe_validity(*seconds)))
            .or_default()
            .push(&certificate.flag);
    }

    let advice = renewal_advice(affected);
    let finding = match problem {
        DateProblem::Expiring => Finding::warning(
            Code::CertificateExpires,
            text + ". New connections fail from then on.",
            advice,
        ),
        _ => Finding::error(
            Code::CertificateInvalid,
            text + ", so new connections fail",
            format!("Check the clock. {advice}"),
        ),
    };

    let lines = flags_by_member_and_validity
        .into_iter()
        .map(|((name, validity), flags)| format!("{name}, {}: {validity}", join_with_and(&flags)));
    finding.with_culprits(ids).with_evidence(lines)
}

/// The advice for each kind of certificate that is affected.
fn renewal_advice(affected: &[AffectedCertificate<'_>]) -> String {
    let advice: BTreeSet<&str> = affected
        .iter()
        .map(|entry| advice_for_flag(&entry.certificate.flag))
        .collect();
    Vec::from_iter(advice).join(" ")
}

fn advice_for_flag(flag: &str) -> &'static str {
    if is_ca_flag(flag) {
        CA_ADVICE
    } else if is_self_signed_flag(flag) {
        SELF_SIGNED_ADVICE
    } else {
        RENEWAL_ADVICE
    }
}

fn check_reload_failure(
    ReportingMember {
        id, name, evidence, ..
    }: ReportingMember<'_>,
) -> Option<Finding> {
    let reason = evidence.certificate_failure.as_ref()?;
    let finding = Finding::warning(
        Code::CertificateUnusable,
        format!(
            "{name} cannot use its changed certificate files, and keeps the old ones: {reason}"
        ),
        "Correct the files before it restarts: it would fail to start, or use an outdated revocation list.",
    );
    Some(finding.with_culprits([id]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_for_a_ca_is_to_replace_it() {
        assert_eq!(advice_for_flag("--trusted-ca-file"), CA_ADVICE);
        assert_eq!(advice_for_flag("--peer-trusted-ca-file"), CA_ADVICE);
        assert_eq!(advice_for_flag("--cert-file"), RENEWAL_ADVICE);
    }
}

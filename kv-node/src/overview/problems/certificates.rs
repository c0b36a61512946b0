//! Findings about the certificates of the members and their clients.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::list;
use kv_proto::cluster::duration;
use kv_tls::internals::DateProblem;

use super::{
    case::{Case, Reporter},
    finding::{Code, Finding},
};
use crate::overview::evidence::Certificate;

const RENEW: &str = "Replace the files with renewed ones: nodes use them without a restart. If `quorate certs DIR` made them, run it again on the same directory.";

/// A certificate that needs attention, and the seconds between now and the date in question.
type Due<'a> = (Reporter<'a>, &'a Certificate, u64);

pub(super) fn find(case: &Case<'_>) -> Vec<Finding> {
    let mut groups: BTreeMap<DateProblem, Vec<Due<'_>>> = BTreeMap::new();
    for reporter in case.reporters() {
        let now_s = (reporter.evidence.unix_ms / 1000).cast_signed();
        for certificate in &reporter.evidence.certificates {
            if let Some((state, seconds)) =
                DateProblem::find(certificate.not_before, certificate.not_after, now_s)
            {
                groups
                    .entry(state)
                    .or_default()
                    .push((reporter, certificate, seconds));
            }
        }
    }
    let dates = groups
        .iter()
        .map(|(state, due)| of_dates(case, *state, due));
    dates
        .chain(case.reporters().filter_map(of_failure))
        .chain(expiring_clients(case))
        .collect()
}

/// Only the logs name the clients, because every user may read the findings.
fn expiring_clients(case: &Case<'_>) -> Option<Finding> {
    let mut left_ms = BTreeMap::new();
    for Reporter { name, evidence, .. } in case.reporters() {
        if let Some(expiry_s) = evidence.client_certificate_expiry {
            let expiry_ms = u64::try_from(expiry_s).unwrap_or(0).saturating_mul(1000);
            left_ms.insert(name, expiry_ms.saturating_sub(evidence.unix_ms));
        }
    }

    let nearest = duration(*left_ms.values().min()?);
    let finding = Finding::warning(
        Code::ClientCertificateExpires,
        format!(
            "A client's certificate expires in {nearest}. Its new connections fail from then on."
        ),
        "Renew it. To find its subject and address, search the member's log for \"client's certificate\".",
    );
    let lines = left_ms
        .iter()
        .map(|(name, ms)| format!("a client of {name}: expires in {}", duration(*ms)));
    Some(finding.evidence(lines))
}

fn of_dates(case: &Case<'_>, state: DateProblem, due: &[Due<'_>]) -> Finding {
    let when = |seconds: u64| state.describe(&duration(seconds.saturating_mul(1000)));
    let ids: BTreeSet<&str> = due.iter().map(|(reporter, ..)| reporter.id).collect();
    let nearest_s = due.iter().map(|(.., seconds)| *seconds).min().unwrap_or(0);
    let text = format!(
        "A certificate of {} {}",
        case.names(ids.clone()),
        when(nearest_s)
    );
    let mut flags: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (reporter, certificate, seconds) in due {
        flags
            .entry((reporter.name, when(*seconds)))
            .or_default()
            .push(&certificate.flag);
    }
    let finding = match state {
        DateProblem::Expiring => Finding::warning(
            Code::CertificateExpires,
            text + ". New connections fail from then on.",
            RENEW,
        ),
        _ => Finding::error(
            Code::CertificateInvalid,
            text + ", so new connections fail",
            format!("Check the clock. {RENEW}"),
        ),
    };
    let line = |((name, when), flags): ((&str, String), Vec<&str>)| {
        format!("{name}, {}: {when}", list(&flags))
    };
    finding.culprits(ids).evidence(flags.into_iter().map(line))
}

fn of_failure(
    Reporter {
        id, name, evidence, ..
    }: Reporter<'_>,
) -> Option<Finding> {
    let why = evidence.certificate_failure.as_ref()?;
    let finding = Finding::warning(
        Code::CertificateUnusable,
        format!("{name} cannot use its changed certificate files, and keeps the old ones: {why}"),
        "Correct the files before it restarts: it would not start with them.",
    );
    Some(finding.culprits([id]))
}

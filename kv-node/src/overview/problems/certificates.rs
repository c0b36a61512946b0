//! Findings about the certificates that the members use.

use std::collections::{BTreeMap, BTreeSet};

use kv_process::words::list;
use kv_proto::cluster::duration;

use super::{
    case::{Case, Reporter},
    finding::{Code, Finding},
};
use crate::overview::evidence::Certificate;

const DAY_S: i64 = 24 * 60 * 60;
/// The warning comes in the last quarter of a certificate's life, after tools such as cert-manager have renewed it, and within these times.
const NOTICE_S_MIN: i64 = DAY_S;
const NOTICE_S_MAX: i64 = 30 * DAY_S;

const RENEW: &str = "Replace the files with renewed ones: nodes use them without a restart. If `quorate certs DIR` made them, run it again on the same directory.";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Expired,
    NotYetValid,
    Expiring,
}

/// A certificate that needs attention, and the seconds between now and the date in question.
type Due<'a> = (Reporter<'a>, &'a Certificate, u64);

/// Why a certificate needs attention at `now_s`, which is the time on the member that uses it.
fn state(certificate: &Certificate, now_s: i64) -> Option<(State, u64)> {
    let Certificate {
        not_before,
        not_after,
        ..
    } = *certificate;
    let notice_s = (not_after.saturating_sub(not_before) / 4).clamp(NOTICE_S_MIN, NOTICE_S_MAX);
    match not_after.saturating_sub(now_s) {
        ..0 => Some((State::Expired, now_s.abs_diff(not_after))),
        _ if now_s < not_before => Some((State::NotYetValid, now_s.abs_diff(not_before))),
        left_s => (left_s <= notice_s).then_some((State::Expiring, left_s.unsigned_abs())),
    }
}

pub(super) fn find(case: &Case<'_>) -> Vec<Finding> {
    let mut groups: BTreeMap<State, Vec<Due<'_>>> = BTreeMap::new();
    for reporter in case.reporters() {
        let now_s = (reporter.evidence.unix_ms / 1000).cast_signed();
        for certificate in &reporter.evidence.certificates {
            if let Some((state, seconds)) = state(certificate, now_s) {
                groups
                    .entry(state)
                    .or_default()
                    .push((reporter, certificate, seconds));
            }
        }
    }
    let dates = groups.iter().map(|(state, due)| of_dates(case, *state, due));
    dates.chain(case.reporters().filter_map(of_failure)).collect()
}

fn of_dates(case: &Case<'_>, state: State, due: &[Due<'_>]) -> Finding {
    let when = |seconds: u64| {
        let time = duration(seconds.saturating_mul(1000));
        match state {
            State::Expired => format!("expired {time} ago"),
            State::NotYetValid => format!("becomes valid only in {time}"),
            State::Expiring => format!("expires in {time}"),
        }
    };
    let ids: BTreeSet<&str> = due.iter().map(|(reporter, ..)| reporter.id).collect();
    let nearest_s = due.iter().map(|(.., seconds)| *seconds).min().unwrap_or(0);
    let text = format!("A certificate of {} {}", case.names(ids.clone()), when(nearest_s));
    let mut flags: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (reporter, certificate, seconds) in due {
        flags
            .entry((reporter.name, when(*seconds)))
            .or_default()
            .push(&certificate.flag);
    }
    let finding = match state {
        State::Expiring => Finding::warning(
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
    let line =
        |((name, when), flags): ((&str, String), Vec<&str>)| format!("{name}, {}: {when}", list(&flags));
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

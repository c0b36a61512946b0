//! Findings about the archive and the standby.
//!
//! The `rivals` of a timeline are timelines of other histories that continued beside it.

use kv_proto::{
    copies::{Archive, Copies, StandbyState},
    internals::{StandbyStatus, format_duration_ms},
};

use super::{
    finding::{Code, Finding},
    input::DiagnosisInput,
    summary::{fails_standby_check, needs_archive_access, needs_restore},
};
use crate::consensus::health::limits;

/// The text of a finding, and its remedy.
type TextAndFix = (String, &'static str);

pub(super) fn diagnose(input: &DiagnosisInput<'_>, copies: &Copies) -> Vec<Finding> {
    if needs_restore(input.cluster) {
        return vec![Finding::error(
            Code::Archive,
            "This cluster is empty, but its archive has data, so it serves no clients.",
            "Stop all members, move their data directories aside, and restore the archive with `quorate snapshot restore`. To begin empty, restart them with another --archive URL.",
        )];
    }
    if needs_archive_access(input.cluster) {
        return vec![Finding::error(
            Code::Archive,
            "This cluster is empty, and serves no clients until it can read its archive.",
            "The members' logs name the error. For a file:// URL, mount its file system, or create the directory of a new archive. To begin without the archive, restart them with --archive none.",
        )];
    }

    let standby_finding = match &copies.standby {
        Some(standby) => {
            check_standby(standby).map(|(text, fix)| Finding::warning(Code::Standby, text, fix))
        }
        None => check_migration(input),
    };
    let archive_problems = copies
        .archive
        .iter()
        .flat_map(|archive| [check_archive(archive), check_competing_timelines(archive)]);
    let archive_findings = archive_problems
        .flatten()
        .map(|(text, fix)| Finding::warning(Code::Archive, text, fix));
    standby_finding
        .into_iter()
        .chain(archive_findings)
        .collect()
}

/// The finding for a migration in progress, which the leader's standby status does not cover.
fn check_migration(input: &DiagnosisInput<'_>) -> Option<Finding> {
    // The members of a standby fail the readiness check `standby`.
    if !input.cluster.members.iter().any(fails_standby_check) {
        return None;
    }

    let finding = Finding::warning(
        Code::Standby,
        "This cluster is a standby: it copies another one, and rejects all other writes. Its copy is incomplete if `quorate migrate` has only just begun, or was interrupted.",
        "When its clients can move, promote it: with `quorate standby promote` if it has --standby-of, and otherwise with:",
    );
    Some(finding.with_command("quorate migrate --from ETCD --endpoints THIS --cutover"))
}

fn check_competing_timelines(archive: &Archive) -> Option<TextAndFix> {
    let local_timeline = archive
        .timelines
        .iter()
        .find(|timeline| Some(timeline.number) == archive.timeline)?;
    let competing = local_timeline.rivals.first()?;
    let local = local_timeline.number;

    Some((
        format!(
            "Another lineage has continued in the archive, in timeline {competing}, alongside this cluster's timeline {local}. A restore needs --timeline."
        ),
        "Stop the cluster that should not write there, such as a test restore, and move the directory of its timeline out of the archive.",
    ))
}

fn check_archive(archive: &Archive) -> Option<TextAndFix> {
    let fix = "Writes continue. The leader keeps trying, and the members keep compacted revisions for it while they have room.";
    let lag = format_duration_ms(archive.lag_ms);
    // `loss` describes an object that is missing from the archive.
    if let Some(loss) = &archive.loss
        && archive.error.is_none()
    {
        let fix = "The leader uploads a new full backup. Find out what deletes objects, such as a bucket lifecycle rule.";
        return Some((
            format!("The archive cannot restore its newest point: {loss}"),
            fix,
        ));
    }

    match (&archive.error, archive.gap) {
        // Archiving is blocked until an operator acts, for example because the archive belongs to
        // another cluster (`Foreign`).
        (Some(error), _)
            if archive.is_refused || *error == kv_archive::ArchiveError::Foreign.to_string() =>
        {
            Some((
                format!("The archive is not used: {error}"),
                "Writes continue, but nothing is uploaded.",
            ))
        }
        (Some(error), _) => Some((
            format!("The archive fails, with a lag of {lag}: {error}"),
            fix,
        )),
        (None, _) if archive.lag_ms >= limits::REPLICATION_LAG_WARNING_MS => {
            Some((format!("The archive is slow: it has a lag of {lag}"), fix))
        }
        // A gap needs no finding once the archive has a full backup after it.
        (None, Some((first, last))) if archive.backup_unix_ms.is_none() => Some((
            format!(
                "The archive lacks revisions {first} to {last}, which were compacted before they were uploaded"
            ),
            "Later ones can be restored once the new full backup has arrived.",
        )),
        _ => None,
    }
}

fn check_standby(standby: &StandbyStatus) -> Option<TextAndFix> {
    let has_standby_of_flag = standby.of.is_some();
    match (standby.state()?, &standby.error) {
        (StandbyState::Diverged, _) => Some((
            "Another cluster has replaced this one by force, so it rejects writes. It may have writes that the other cluster is missing.".to_owned(),
            "If you need these writes, save a backup with --allow-stale. To make it the standby, stop all members, move their data directories aside, and start them with --standby-of.",
        )),
        // A fenced cluster has stopped its writes for a successor.
        (StandbyState::Fenced, error) if has_standby_of_flag => Some((
            format!(
                "This cluster has handed over, and has not seen the other one take over. Neither may be accepting writes.{}",
                error.as_ref().map_or(String::new(), |error| format!(" It cannot follow its source: {error}"))
            ),
            "If this persists, run `quorate standby promote` on the other cluster; if that cluster is lost, run it here with --force.",
        )),
        (StandbyState::Fenced, _) => Some((
            "This cluster has handed over, so it rejects writes. It cannot see whether the other one has taken over.".to_owned(),
            "If the other cluster accepts writes, restart these members with --standby-of to make them its standby. Otherwise run `quorate standby promote` there; if that cluster is lost, run it here with --force.",
        )),
        (StandbyState::Primary, Some(error)) => Some((format!("--standby-of: {error}"), "Make sure that clients write to only one of the clusters.")),
        (_, Some(error)) => Some((format!("This standby cannot follow its source: {error}"), "It keeps trying.")),
        (StandbyState::Following, None) if standby.lag_ms >= limits::REPLICATION_LAG_WARNING_MS => Some((
            format!("This standby has a lag of {}", format_duration_ms(standby.lag_ms)),
            "Check the source, and the network to it.",
        )),
        _ => None,
    }
}

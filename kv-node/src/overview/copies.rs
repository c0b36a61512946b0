//! Adds the archive and the standby to the report about a cluster.

use kv_proto::{
    cluster::{Cluster, duration},
    copies::{Archive, Copies, Standby, StandbyState},
};
use serde::Serialize;

use super::problems::{STANDBY, problem};

/// A shorter lag is no problem.
const LAG_MS_MIN: u64 = 10_000;

/// The JSON of a report. [`Cluster`] cannot get new fields, because programs construct it.
#[derive(Serialize)]
pub(super) struct Report<'a> {
    #[serde(flatten)]
    pub(super) cluster: &'a Cluster,
    #[serde(flatten)]
    pub(super) copies: &'a Copies,
}

/// Adds what needs attention.
pub(super) fn add_problems(cluster: &mut Cluster, copies: &Copies) {
    if let Some(standby) = &copies.standby {
        // That one is about `migrate`.
        cluster.problems.retain(|problem| problem.text != STANDBY);
        let of_standby = of_standby(standby);
        cluster
            .problems
            .extend(of_standby.map(|(text, fix)| problem("warning", text, fix, None)));
    }
    let of_archive = copies.archive.as_ref().and_then(of_archive);
    cluster
        .problems
        .extend(of_archive.map(|(text, fix)| problem("warning", text, fix, None)));
    let of_rivals = copies.archive.as_ref().and_then(of_rivals);
    cluster
        .problems
        .extend(of_rivals.map(|(text, fix)| problem("warning", text, fix, None)));
}

fn of_rivals(archive: &Archive) -> Option<(String, &'static str)> {
    let own = archive
        .timelines
        .iter()
        .find(|timeline| Some(timeline.number) == archive.timeline)?;
    let (own, rival) = (own.number, own.rivals.first()?);
    Some((
        format!(
            "Another history has gone on in the archive, in timeline {rival}, beside this cluster's timeline {own}. A restore needs --timeline."
        ),
        "Stop the cluster that should not write there, such as one that was restored for practice, and delete the folder of its timeline.",
    ))
}

fn of_archive(archive: &Archive) -> Option<(String, &'static str)> {
    let fix =
        "Writes go on. The leader keeps trying, and catches up as far as the history has not been compacted.";
    let lag = duration(archive.lag_ms);
    if let Some(loss) = archive.loss.as_ref().filter(|_| archive.error.is_none()) {
        let fix = "The leader uploads a new full backup. Find out what deletes objects, such as a rule of the bucket.";
        return Some((
            format!("The archive cannot restore its newest point: {loss}"),
            fix,
        ));
    }
    match (&archive.error, archive.gap) {
        (Some(error), _) if archive.is_refused || *error == kv_archive::ArchiveError::Foreign.to_string() => {
            Some((
                format!("The archive is not used: {error}"),
                "Writes go on, but nothing is uploaded.",
            ))
        }
        (Some(error), _) => Some((format!("The archive fails, with a lag of {lag}: {error}"), fix)),
        (None, _) if archive.lag_ms >= LAG_MS_MIN => {
            Some((format!("The archive is slow: it has a lag of {lag}"), fix))
        }
        (None, Some((first, last))) if archive.backup_unix_ms.is_none() => Some((
            format!(
                "The archive lacks revisions {first} to {last}, which were compacted before they were uploaded"
            ),
            "Later ones can be restored once the new full backup has arrived.",
        )),
        _ => None,
    }
}

fn of_standby(standby: &Standby) -> Option<(String, &'static str)> {
    match (standby.state()?, &standby.error) {
        (StandbyState::Diverged, _) => Some((
            "Another cluster has replaced this one by force, so it rejects writes. It may have some that the other lacks.".to_owned(),
            "Save a backup if you need those. To make it the standby, start all members with empty data directories and --standby-of.",
        )),
        (StandbyState::Fenced, error) if standby.of.is_some() => Some((
            format!(
                "This cluster has handed over, and has not seen the other one take over. Neither may be accepting writes.{}",
                error.as_ref().map_or(String::new(), |error| format!(" It cannot follow its source: {error}"))
            ),
            "If this lasts, run `quorate standby promote` on the other cluster; if that is lost, here with --force.",
        )),
        (StandbyState::Fenced, _) => Some((
            "Another cluster has taken over, so this one rejects writes.".to_owned(),
            "To make it the standby, restart its members with --standby-of.",
        )),
        (StandbyState::Primary, Some(error)) => Some((format!("--standby-of: {error}"), "Make sure that clients write to only one of the clusters.")),
        (_, Some(error)) => Some((format!("This standby cannot follow its source: {error}"), "It keeps trying.")),
        (StandbyState::Following, None) if standby.lag_ms >= LAG_MS_MIN => Some((
            format!("This standby has a lag of {}", duration(standby.lag_ms)),
            "Check the source, and the network to it.",
        )),
        _ => None,
    }
}

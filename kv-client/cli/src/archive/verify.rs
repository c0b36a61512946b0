//! `archive verify`: restores an archive in a scratch folder, and compares hashes.

use std::{io::BufWriter, path::Path};

use bytes::Bytes;
use kv_archive::{
    Archive, ArchiveError, BackupInfo, Digest, Point, Reached, Span, Timeline, scratch_file,
};
use kv_backup::etcd::Database;
use kv_client::Client;
use kv_core::{KeyValue, Record};
use kv_process::{errln, plain::Plain, words::count};
use kv_proto::etcdserverpb::{RangeRequest, ResponseHeader};

use super::{
    choice,
    shortfall::Shortfall,
    source::{ReadFlags, Steps},
};
use crate::{
    exit::{Exit, Failure},
    output::print,
};

/// Keys that are read from a cluster at a time.
const PAGE_KEYS: i64 = 1_000;

const BACKUP_DIFFERS: &str =
    "do not rely on this archive: save a backup, and start a new archive at another URL";
/// A cluster that was founded again on empty disks has the same ID as the one that wrote the
/// archive.
const CLUSTER_DIFFERS: &str = "keep this archive: if `status` reports that the cluster has lost data, it may be the only copy. Otherwise \
                               save a backup, and start a new archive at another URL";

/// The number of keys and their hash.
type Contents = (usize, u128);

/// The timeline that a restore of the newest point would take. Fails if the archive shows that it
/// lacks later writes.
pub(super) async fn choose_timeline(
    archive: &Archive,
    read: &ReadFlags,
) -> Result<Timeline, Failure> {
    let mut timelines = read.timelines(archive).await?;
    let has_default = choice::default_of(&timelines).is_some();
    let timeline = timelines.pop().expect("there is one");
    if let Some(rival) = timeline
        .conflicts()
        .first()
        .filter(|_| read.timeline.is_none())
    {
        let what = format!(
            "timelines {rival} and {} belong to different lineages, and both have continued",
            timeline.number
        );
        let hint = "choose one with --timeline, as for a restore; `archive list URL` shows both";
        return Err(Failure::new(Exit::Other, what, hint));
    }
    if !has_default && read.timeline.is_none() {
        errln!(
            "warning: checking timeline {}, which may be a practice restore; a restore needs --timeline",
            timeline.number
        );
    }
    for shortfall in Shortfall::all_of(&timeline, &timelines) {
        if shortfall.is_fault() {
            let hint = "a running cluster uploads a full backup automatically, and `status` shows why it has not; `archive list URL` shows what can be restored";
            return Err(Failure::new(Exit::Other, shortfall.to_string(), hint));
        }
        errln!("warning: {shortfall}");
    }
    Ok(timeline)
}

/// The position of the full backup to begin with. Fails if objects are known to be damaged from
/// there on.
pub(super) fn first_backup(timeline: &mut Timeline, is_all: bool) -> Result<usize, Failure> {
    // Damage before a later full backup only costs earlier points.
    let whole_from = timeline.first_intact_backup_index();
    let is_healed = !is_all && timeline.is_repaired();
    if !is_healed && !timeline.problems.is_empty() {
        // Objects that are missing come last, and may have been healed.
        return Err(timeline.problems.swap_remove(0).into());
    }
    for damage in &timeline.problems {
        errln!(
            "warning: {}, so only points from {} on are checked",
            Plain(damage),
            timeline.backups[whole_from].reached()
        );
    }
    Ok(if is_all {
        0
    } else {
        timeline.backups.len().saturating_sub(2).max(whole_from)
    })
}

/// Fails if revisions after `checked_from` cannot be restored, unless that is allowed. Warns about
/// all other gaps.
pub(super) fn check_gaps(
    spans: &[Span],
    checked_from: i64,
    are_allowed: bool,
) -> Result<(), Failure> {
    let bounds = spans
        .windows(2)
        .map(|pair| (pair[0].last.revision, pair[1].first.revision));
    for (before, after) in bounds.filter(|(before, after)| before + 1 < *after) {
        let gap = format!(
            "the archive has a gap: no point after revision {before} and before revision {after} can be restored"
        );
        if after > checked_from && !are_allowed {
            let hint = "the newest point can be restored; to accept the loss, pass --allow-gaps";
            return Err(Failure::new(Exit::Other, gap, hint));
        }
        errln!("warning: {gap}");
    }
    Ok(())
}

pub(super) struct Drill<'a> {
    pub(super) archive: &'a Archive,
    pub(super) timeline: &'a Timeline,
    pub(super) dir: &'a Path,
}

impl Drill<'_> {
    /// Restores from each of these full backups to the next one, which must have the same keys, and
    /// from the last one to the newest point. Prints a line for each, and returns that point.
    pub(super) async fn run(&self, backups: &[BackupInfo]) -> Result<(Reached, Contents), Failure> {
        let mut expected = None;
        let mut last = None;
        for (at, backup) in backups.iter().enumerate() {
            let next = backups.get(at + 1).map(|next| next.position.revision);
            let point = next.map_or(Point::Newest, Point::UpTo);
            let (own, reached, contents) = self.restore(backup, point).await?;
            if let Some(expected) = expected {
                let name = format!("the full backup {}", backup.name);
                compare(expected, own, &name, BACKUP_DIFFERS)?;
            }
            // Otherwise a gap is between them.
            expected = (next == Some(reached.revision)).then_some(contents);
            let keys = count(contents.0, "key");
            let hash = contents.1;
            let from = backup.position.revision;
            print(format!(
                "Restored {reached} from the full backup of revision {from}: {keys}, hash {hash:032x}\n"
            ))?;
            last = Some((reached, contents));
        }
        last.ok_or_else(|| {
            Failure::new(
                Exit::Other,
                "the archive has no full backup yet",
                "`status` shows why",
            )
        })
    }

    /// Returns the contents of the backup, and the point with its contents, as read back from the
    /// restored file.
    async fn restore(
        &self,
        backup: &BackupInfo,
        point: Point,
    ) -> Result<(Contents, Reached, Contents), ArchiveError> {
        let steps = Steps::new();
        let progress = |step, bytes, total| steps.show(step, bytes, total);
        let restored = self
            .archive
            .restore_from(self.timeline, backup, point, self.dir, &progress)
            .await?;
        let own = Digest::of(restored.backup_records())?.finish();
        let file = scratch_file(self.dir)?;
        restored.write(BufWriter::new(&file), &progress)?;
        let mut digest = Digest::default();
        let summary = Database::open(file)?.check_each(|_, record| digest.add(record))?;
        if summary.revision != restored.reached.revision {
            return Err(ArchiveError::NoPoint(format!(
                "the restored file has revision {}, instead of {}",
                summary.revision, restored.reached
            )));
        }
        Ok((own, restored.reached, digest.finish()))
    }
}

/// Fails unless the restored keys are those of something else.
fn compare(restored: Contents, other: Contents, name: &str, hint: &str) -> Result<(), Failure> {
    if restored == other {
        return print(format!("It has the same hash as {name}\n"));
    }
    let what = format!(
        "{name} differs from the restored data: {}, hash {:032x}",
        count(other.0, "key"),
        other.1
    );
    Err(Failure::new(Exit::Other, what, hint))
}

/// The ID and the current revision of a cluster.
pub(super) async fn header_of(client: &Client) -> Result<ResponseHeader, Failure> {
    let any_key = RangeRequest {
        key: Bytes::from_static(&[0]),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(any_key).await?.header.unwrap_or_default())
}

/// Fails unless a cluster that is at `current` had the restored keys at that revision. One with
/// another ID can, such as a restored one.
pub(super) async fn compare_with_cluster(
    client: &Client,
    current: i64,
    revision: i64,
    restored: Contents,
) -> Result<(), Failure> {
    if current < revision {
        return Err(Failure::new(
            Exit::Other,
            format!("the cluster has revision {current}, but the archive has {revision}"),
            "if the cluster has lost its data, restore it from this archive, which may be the only copy. If it was restored, wait \
             until `status` shows an archived revision",
        ));
    }
    let contents = of_cluster(client, revision).await?;
    compare(restored, contents, "the cluster", CLUSTER_DIFFERS)
}

/// Replaces the hint if another cluster has written the timeline, which is then the likely cause.
pub(super) fn explain_other_cluster(
    failure: Failure,
    timeline: &Timeline,
    cluster_id: u64,
) -> Failure {
    match timeline.cluster_id() {
        Some(writer) if writer != cluster_id && failure.exit == Exit::Other => Failure {
            hint: format!(
                "check --endpoints and --timeline: this is cluster {cluster_id:x}, and timeline {} belongs to cluster {writer:x}",
                timeline.number
            ),
            ..failure
        },
        _ => failure,
    }
}

/// The contents of a cluster at a revision.
async fn of_cluster(client: &Client, revision: i64) -> Result<Contents, Failure> {
    let mut page = RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        limit: PAGE_KEYS,
        revision,
        ..RangeRequest::default()
    };
    let mut digest = Digest::default();
    loop {
        let found = client.range(page.clone()).await?;
        for kv in found.kvs {
            page.key = [&kv.key[..], &[0]].concat().into();
            digest.add(&Record::Put(KeyValue {
                key: kv.key,
                value: kv.value,
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            }));
        }
        if !found.more {
            return Ok(digest.finish());
        }
    }
}

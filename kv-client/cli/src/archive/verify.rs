//! `archive verify`: restores an archive in a scratch folder, and compares hashes.
//!
//! A `Span` is a range of a timeline's restorable points.

use std::{io::BufWriter, path::Path};

use bytes::Bytes;
use kv_archive::{
    Archive, ArchiveError, BackupInfo, Digest, Point, Reached, Span, Timeline, scratch_file,
};
use kv_backup::etcd::Database;
use kv_client::{Client, internals::ZERO_KEY};
use kv_core::{KeyValue, Record};
use kv_process::{errln, plain::EscapeControls, words::count};
use kv_proto::etcdserverpb::{RangeRequest, ResponseHeader};

use super::{
    default_timeline,
    missing_writes::MissingWrites,
    source::{ReadFlags, StepProgress},
};
use crate::{
    exit::{Exit, Failure},
    output::print,
};

/// Keys that are read from a cluster at a time.
const PAGE_KEYS: i64 = 1_000;

const BACKUP_MISMATCH_HINT: &str =
    "do not rely on this archive: save a backup, and start a new archive at another URL";
/// A cluster that was bootstrapped again on empty disks has the same ID as the one that wrote the
/// archive.
const CLUSTER_MISMATCH_HINT: &str = "keep this archive: if `status` reports that the cluster has lost data, it may be the only copy. Otherwise \
                               save a backup, and start a new archive at another URL";

/// The number of keys and their hash, as computed by a `Digest`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct KeyspaceHash {
    key_count: usize,
    hash: u128,
}

impl From<Digest> for KeyspaceHash {
    fn from(digest: Digest) -> KeyspaceHash {
        let (key_count, hash) = digest.finish();
        KeyspaceHash { key_count, hash }
    }
}

/// The result of restoring a point from one full backup.
struct RestoreResult {
    backup_contents: KeyspaceHash,
    /// The point at which the restore ended.
    reached: Reached,
    restored_contents: KeyspaceHash,
}

/// The timeline that a restore of the newest point would choose. Fails if the archive shows that it
/// lacks later writes.
pub(super) async fn choose_timeline(
    archive: &Archive,
    read_flags: &ReadFlags,
) -> Result<Timeline, Failure> {
    let mut timelines = read_flags.timelines(archive).await?;
    let has_default = default_timeline::default_timeline_number(&timelines).is_some();
    let timeline = timelines.pop().expect("there is one");

    if let Some(diverged) = timeline.conflicts().first()
        && read_flags.timeline.is_none()
    {
        let message = format!(
            "timelines {diverged} and {} belong to different lineages, and both have continued",
            timeline.number
        );
        let hint = "choose one with --timeline, as for a restore; `archive list URL` shows both";
        return Err(Failure::new(Exit::Other, message, hint));
    }

    if !has_default && read_flags.timeline.is_none() {
        errln!(
            "warning: checking timeline {}, which may be a practice restore; a restore needs --timeline",
            timeline.number
        );
    }

    for missing in MissingWrites::detect(&timeline, &timelines) {
        // The archive is not at fault if a forced promotion has replaced the cluster.
        if missing.is_archive_fault() {
            let hint = "a running cluster uploads a full backup automatically, and `status` shows why it has not; `archive list URL` shows what can be restored";
            return Err(Failure::new(Exit::Other, missing.to_string(), hint));
        }
        errln!("warning: {missing}");
    }

    Ok(timeline)
}

/// The index of the full backup at which the check begins: the oldest if `check_all` is set. Fails
/// if the timeline has damaged or missing objects, unless the check begins after them.
pub(super) fn first_backup_index(
    timeline: &mut Timeline,
    check_all: bool,
) -> Result<usize, Failure> {
    // Damage that precedes a full backup only prevents restores to points before that backup.
    let first_intact_index = timeline.first_intact_backup_index();
    let can_skip_damage = !check_all && timeline.has_backup_after_damage();
    if !can_skip_damage && !timeline.problems.is_empty() {
        // Report the first problem. Missing objects are listed last, and a later full backup may
        // have made them harmless.
        return Err(timeline.problems.swap_remove(0).into());
    }

    for problem in &timeline.problems {
        errln!(
            "warning: {}, so only points from {} on are checked",
            EscapeControls(problem),
            timeline.backups[first_intact_index].reached()
        );
    }

    Ok(if check_all {
        0
    } else {
        // Start with the second newest backup, so that the result can be compared with the newest.
        timeline
            .backups
            .len()
            .saturating_sub(2)
            .max(first_intact_index)
    })
}

/// Fails if revisions after `checked_from` cannot be restored, unless that is allowed. Warns about
/// all other gaps.
pub(super) fn check_gaps(
    spans: &[Span],
    checked_from: i64,
    allow_gaps: bool,
) -> Result<(), Failure> {
    let bounds = spans
        .windows(2)
        .map(|pair| (pair[0].last.revision, pair[1].first.revision));
    for (before, after) in bounds.filter(|(before, after)| before + 1 < *after) {
        let gap = format!(
            "the archive has a gap: no point after revision {before} and before revision {after} can be restored"
        );
        if after > checked_from && !allow_gaps {
            let hint = "the newest point can be restored; to accept the loss, pass --allow-gaps";
            return Err(Failure::new(Exit::Other, gap, hint));
        }
        errln!("warning: {gap}");
    }

    Ok(())
}

/// Restores a timeline in the scratch directory `dir`, to check that it is usable.
pub(super) struct RestoreCheck<'a> {
    pub(super) archive: &'a Archive,
    pub(super) timeline: &'a Timeline,
    pub(super) dir: &'a Path,
}

impl RestoreCheck<'_> {
    /// Restores from each of these full backups to the next one, which must have the same keys, and
    /// from the last one to the newest point. Prints a line for each, and returns that point.
    pub(super) async fn run(
        &self,
        backups: &[BackupInfo],
    ) -> Result<(Reached, KeyspaceHash), Failure> {
        let mut expected_backup_contents = None;
        let mut last_result = None;
        for (index, backup) in backups.iter().enumerate() {
            let next_backup_revision = backups.get(index + 1).map(|next| next.position.revision);
            let point = next_backup_revision.map_or(Point::Newest, Point::UpTo);
            let RestoreResult {
                backup_contents,
                reached,
                restored_contents,
            } = self.restore(backup, point).await?;

            if let Some(expected) = expected_backup_contents {
                let name = format!("the full backup {}", backup.name);
                compare_hashes(expected, backup_contents, &name, BACKUP_MISMATCH_HINT)?;
            }
            // The next backup cannot be compared if a gap precedes it.
            let has_reached_next_backup = next_backup_revision == Some(reached.revision);
            expected_backup_contents = has_reached_next_backup.then_some(restored_contents);

            let keys = count(restored_contents.key_count, "key");
            let hash = restored_contents.hash;
            let from = backup.position.revision;
            print(format!(
                "Restored {reached} from the full backup of revision {from}: {keys}, hash {hash:032x}\n"
            ))?;
            last_result = Some((reached, restored_contents));
        }

        last_result.ok_or_else(|| {
            Failure::new(
                Exit::Other,
                "the archive has no full backup yet",
                "`status` shows why",
            )
        })
    }

    /// Restores `point` from `backup` into a scratch file. Hashes both the backup and the records
    /// read back from that file.
    async fn restore(
        &self,
        backup: &BackupInfo,
        point: Point,
    ) -> Result<RestoreResult, ArchiveError> {
        let progress_bar = StepProgress::new();
        let progress = |step, bytes, total| progress_bar.show(step, bytes, total);
        let restored = self
            .archive
            .restore_from(self.timeline, backup, point, self.dir, &progress)
            .await?;
        let backup_contents = KeyspaceHash::from(Digest::of(restored.backup_records())?);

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

        Ok(RestoreResult {
            backup_contents,
            reached: restored.reached,
            restored_contents: digest.into(),
        })
    }
}

/// Fails unless the restored keys equal `other`, which `name` describes.
fn compare_hashes(
    restored: KeyspaceHash,
    other: KeyspaceHash,
    name: &str,
    hint: &str,
) -> Result<(), Failure> {
    if restored == other {
        return print(format!("It has the same hash as {name}\n"));
    }

    let message = format!(
        "{name} differs from the restored data: {}, hash {:032x}",
        count(other.key_count, "key"),
        other.hash
    );
    Err(Failure::new(Exit::Other, message, hint))
}

/// The ID and the current revision of a cluster, from a linearizable read.
pub(crate) async fn fetch_header(client: &Client) -> Result<ResponseHeader, Failure> {
    let request = RangeRequest {
        key: Bytes::from_static(ZERO_KEY),
        count_only: true,
        ..RangeRequest::default()
    };
    Ok(client.range(request).await?.header.unwrap_or_default())
}

/// Fails unless the cluster, which is now at `cluster_revision`, had the restored keys at
/// `revision`. Cluster IDs are not compared, because a restored cluster can have the same keys.
pub(super) async fn compare_with_cluster(
    client: &Client,
    cluster_revision: i64,
    revision: i64,
    restored: KeyspaceHash,
) -> Result<(), Failure> {
    if cluster_revision < revision {
        return Err(Failure::new(
            Exit::Other,
            format!("the cluster has revision {cluster_revision}, but the archive has {revision}"),
            "if the cluster has lost its data, restore it from this archive, which may be the only copy. If it was restored, wait \
             until `status` shows an archived revision",
        ));
    }

    let contents = hash_cluster(client, revision).await?;
    compare_hashes(restored, contents, "the cluster", CLUSTER_MISMATCH_HINT)
}

/// Replaces the hint if another cluster has written the timeline, which is then the likely cause.
pub(super) fn add_hint_if_other_cluster(
    failure: Failure,
    timeline: &Timeline,
    cluster_id: u64,
) -> Failure {
    match timeline.cluster_id() {
        Some(writer_id) if writer_id != cluster_id && failure.exit == Exit::Other => Failure {
            hint: format!(
                "check --endpoints and --timeline, or pass --against-cluster=false: this is cluster {cluster_id:x}, and timeline {} belongs to cluster {writer_id:x}",
                timeline.number
            ),
            ..failure
        },
        _ => failure,
    }
}

/// Hashes all keys of a cluster at a revision.
async fn hash_cluster(client: &Client, revision: i64) -> Result<KeyspaceHash, Failure> {
    let mut request = RangeRequest {
        key: Bytes::from_static(ZERO_KEY),
        range_end: Bytes::from_static(ZERO_KEY),
        limit: PAGE_KEYS,
        revision,
        ..RangeRequest::default()
    };

    let mut digest = Digest::default();
    loop {
        let response = client.range(request.clone()).await?;
        for kv in response.kvs {
            // The next page starts at the smallest key after this one.
            request.key = [&kv.key[..], &[0]].concat().into();
            digest.add(&Record::Put(KeyValue {
                key: kv.key,
                value: kv.value,
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            }));
        }

        if !response.more {
            return Ok(digest.into());
        }
    }
}

//! `archive verify`: restores an archive in a scratch folder, and compares hashes.

use std::{io::BufWriter, path::Path};

use bytes::Bytes;
use kv_archive::{Archive, ArchiveError, BackupInfo, Digest, Point, Reached, Timeline, scratch_file};
use kv_backup::etcd::Database;
use kv_client::Client;
use kv_core::{KeyValue, Record};
use kv_process::words::count;
use kv_proto::etcdserverpb::RangeRequest;

use super::source::Steps;
use crate::{
    exit::{Exit, Failure},
    output::print,
};

/// Keys that are read from a cluster at a time.
const PAGE_KEYS: i64 = 1_000;

/// The number of keys and their hash.
type Contents = (usize, u128);

pub(super) struct Drill<'a> {
    pub(super) archive: &'a Archive,
    pub(super) timeline: &'a Timeline,
    pub(super) dir: &'a Path,
}

impl Drill<'_> {
    /// Restores from each of these full backups to the next one, which must have the same keys, and from the last one to the newest point.
    /// Prints a line for each, and returns that point.
    pub(super) async fn run(&self, backups: &[BackupInfo]) -> Result<(Reached, Contents), Failure> {
        let (mut expected, mut last) = (None, None);
        for (at, backup) in backups.iter().enumerate() {
            let next = backups.get(at + 1).map(|next| next.position.revision);
            let point = next.map_or(Point::Newest, Point::UpTo);
            let (own, reached, contents) = self.restore(backup, point).await?;
            if let Some(expected) = expected {
                compare(expected, own, &format!("the full backup {}", backup.name))?;
            }
            // Otherwise a gap is between them.
            expected = (next == Some(reached.revision)).then_some(contents);
            let (keys, hash, from) = (count(contents.0, "key"), contents.1, backup.position.revision);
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

    /// Returns the contents of the backup, and the point with its contents, as read back from the restored file.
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
fn compare(restored: Contents, other: Contents, name: &str) -> Result<(), Failure> {
    if restored == other {
        return print(format!("It has the same hash as {name}\n"));
    }
    let what = format!(
        "{name} differs from it: {}, hash {:032x}",
        count(other.0, "key"),
        other.1
    );
    Err(Failure::new(
        Exit::Other,
        what,
        "do not rely on this archive: save a backup, and begin a new one at another URL",
    ))
}

/// Fails unless a cluster has the restored keys at that revision. One with another ID can, such as a restored one.
pub(super) async fn compare_with_cluster(
    client: &Client,
    timeline: &Timeline,
    revision: i64,
    restored: Contents,
) -> Result<(), Failure> {
    let any_key = RangeRequest {
        key: Bytes::from_static(&[0]),
        count_only: true,
        ..RangeRequest::default()
    };
    let cluster = client.range(any_key).await?.header.unwrap_or_default();
    let compared = match cluster.revision < revision {
        true => Err(Failure::new(
            Exit::Other,
            format!(
                "the cluster has revision {}, but the archive has {revision}",
                cluster.revision
            ),
            "if the cluster was restored, wait until `status` says that its archive has a revision",
        )),
        false => compare(restored, of_cluster(client, revision).await?, "the cluster"),
    };
    compared.map_err(|failure| match timeline.cluster_id() {
        Some(writer) if writer != cluster.cluster_id => Failure {
            hint: format!(
                "check --endpoints and --timeline: this is cluster {:x}, and timeline {} is of cluster {writer:x}",
                cluster.cluster_id, timeline.number
            ),
            ..failure
        },
        _ => failure,
    })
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

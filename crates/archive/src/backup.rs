//! The full backups of a timeline.

use std::{fs::File, io::BufWriter, path::Path};

use bytes::Bytes;
use futures::Stream;
use kv_backup::etcd::Database;
use kv_core::{Position, internals::Lineage};
use serde::{Deserialize, Serialize};

use crate::{
    Archive, ArchiveError, Head, LogReader, Reached, scratch_file,
    segment::{seal, unseal},
    spool::{FromStart, blocking},
};

pub(crate) const INFO: &str = ".info";
pub(crate) const ALTERED: &str = "is altered: its hash does not match";

/// Describes a full backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// The name of the backup's object, relative to the archive's URL.
    pub name: String,
    /// The cluster.
    pub cluster_id: u64,
    /// The position in the change stream at which the backup was taken.
    pub position: Position,
    /// When it was taken, in milliseconds since 1970.
    pub unix_ms: u64,
    /// The size of its object.
    pub bytes: u64,
    /// The BLAKE3 hash of its object.
    pub hash: String,
    /// A segment that it contains completely. A restore continues with the next.
    pub after: u64,
    /// The hash of that segment.
    pub after_hash: String,
    /// The span of that segment, see [`crate::Header::span`].
    pub span: u64,
    /// Whether it needs a key.
    pub is_encrypted: bool,
    /// A hash of the public keys to which it is encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) recipients: String,
    /// The cluster's lineage, as a fallback if the timeline's segments cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// Hashes of the members' peer URLs, see `practice`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) peers: Vec<String>,
    /// What is wrong with the backup's object, as far as a listing shows.
    #[serde(skip)]
    absence: Option<&'static str>,
}

impl BackupInfo {
    /// The point that it restores.
    pub fn reached(&self) -> Reached {
        Reached {
            revision: self.position.revision,
            unix_ms: self.unix_ms,
        }
    }

    /// Whether its object was there, with the right size, when it was listed.
    #[doc(hidden)]
    pub fn is_present(&self) -> bool {
        self.absence.is_none()
    }

    pub(crate) fn info_name(&self) -> String {
        let stem = self.name.split('.').next().unwrap_or_default();
        format!("{stem}{INFO}")
    }
}

/// What is wrong with a backup whose object has this size.
fn absence(backup: &BackupInfo, bytes: Option<u64>) -> Option<&'static str> {
    match bytes {
        None => Some("is missing"),
        Some(bytes) => (bytes < backup.bytes).then_some("is truncated"),
    }
}

impl Archive {
    /// The complete backups of a timeline, the oldest first, and those whose description is
    /// damaged.
    pub(crate) async fn backups(
        &self,
        timeline: u32,
    ) -> Result<(Vec<BackupInfo>, Vec<ArchiveError>), ArchiveError> {
        let folder = format!("{timeline:04}/backup");
        let mut backups = Vec::new();
        let mut problems = Vec::new();
        let objects = self.list(&folder, "0").await?;
        for object in &objects {
            let name = format!(
                "{folder}/{}",
                object.location.filename().unwrap_or_default()
            );
            // The object may have been deleted since the listing.
            if name.ends_with(INFO)
                && let Some(mut bytes) = self.get(&name).await?
            {
                match unseal::<BackupInfo>(&mut bytes) {
                    Ok((info, ..)) => backups.push(info),
                    Err(why) => problems.push(self.damaged(&name, why)),
                }
            }
        }
        for backup in &mut backups {
            let is_listed = |object: &object_store::ObjectMeta| {
                object.size == backup.bytes && object.location.as_ref().ends_with(&backup.name)
            };
            if !objects.iter().any(is_listed) {
                // The backup may have been written since the listing began.
                backup.absence = absence(backup, self.size_of(&backup.name).await?);
            }
        }
        // The replacement for a lost backup can have the same contents as the lost one.
        backups.sort_by_key(|backup| {
            (
                backup.span,
                backup.position.revision,
                backup.position.index,
                backup.is_present(),
                backup.unix_ms,
            )
        });
        Ok((backups, problems))
    }

    /// The damage of a backup that is not present.
    pub(crate) fn absence_of(&self, backup: &BackupInfo) -> Option<ArchiveError> {
        backup.absence.map(|why| self.damaged(&backup.name, why))
    }

    /// Reads the segments that continue a backup.
    pub(crate) fn log_after(&self, timeline: u32, backup: &BackupInfo) -> LogReader {
        let mut log = self.log(timeline, backup.after + 1);
        log.previous = Some(backup.after_hash.clone());
        log
    }

    /// Whether readers get this segment, and can continue from it. A late writer can have put it
    /// under a name that merging or retention had freed, and no restore could continue a backup
    /// that names it.
    pub(crate) async fn has(&self, head: &Head) -> Result<bool, ArchiveError> {
        let mut log = self.log(head.timeline, head.header.sequence);
        let read = async {
            let found = log.next().await?;
            log.next().await.map(|_| found)
        };
        match read.await {
            Err(ArchiveError::Damaged { .. }) => Ok(false),
            found => Ok(found?.is_some_and(|segment| segment.hash == head.hash)),
        }
    }

    /// Uploads a full backup that was taken after `head` had been uploaded.
    ///
    /// # Errors
    /// Those of the pieces, and [`ArchiveError::Store`].
    pub async fn put_backup(
        &self,
        head: &Head,
        taken_at: (Position, u64),
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<BackupInfo, ArchiveError> {
        self.put_backup_of(&[], head, taken_at, pieces).await
    }

    /// Like [`Archive::put_backup`], for a cluster whose members have these peer URLs.
    #[doc(hidden)]
    pub async fn put_backup_of(
        &self,
        peer_urls: &[String],
        head: &Head,
        (position, unix_ms): (Position, u64),
        pieces: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<BackupInfo, ArchiveError> {
        assert!(
            position.revision >= head.header.to.revision,
            "the backup is older than its segment"
        );
        if !self.has(head).await? {
            return Err(ArchiveError::Cluster(
                "another leader has continued the archive".to_owned(),
            ));
        }
        let is_encrypted = !self.recipients.is_empty();
        // With an earlier time, a restore could take it for a point before its own revisions.
        let unix_ms = unix_ms.max(head.header.clock.latest_ms);
        let timeline = head.timeline;
        let ending = if is_encrypted { "db.age" } else { "db" };
        // An upload in parts cannot be conditional, so its name is one that no other upload gets,
        // even if the clock stands still.
        let name = format!(
            "{timeline:04}/backup/{:016}-{unix_ms}-{}-{:04x}.{ending}",
            position.revision,
            position.index,
            rand::random::<u16>()
        );
        // Without extended retries, because the leader reports a failure at once.
        let (bytes, hash) = self.put_parts(&name, pieces).await?;
        let info = BackupInfo {
            name,
            cluster_id: head.header.cluster_id,
            position,
            unix_ms,
            bytes,
            hash,
            after: head.header.sequence,
            after_hash: head.hash.clone(),
            span: head.header.span,
            is_encrypted,
            recipients: self.recipients.fingerprint.clone(),
            lineage: head.header.lineage().cloned(),
            peers: peer_urls
                .iter()
                .map(|url| blake3::hash(url.as_bytes()).to_hex()[..16].to_owned())
                .collect(),
            absence: None,
        };
        self.create(&info.info_name(), seal(&info, &[]).0).await?;
        Ok(info)
    }

    /// Downloads a full backup to a file without a name in a directory, and checks its hash.
    /// `progress` gets the bytes so far. Each request is retried for 90 s after throttling or a
    /// transient error.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`], and others.
    pub async fn get_backup(
        &self,
        info: &BackupInfo,
        dir: &Path,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Database<File>, ArchiveError> {
        let archive = self.for_transfer()?;
        if let Some(why) = absence(info, archive.size_of(&info.name).await?) {
            return Err(self.damaged(&info.name, why));
        }
        if info.is_encrypted {
            self.identities.check()?;
        }
        let mut file = scratch_file(dir)?;
        if archive
            .download(&info.name, info.bytes, &file, progress)
            .await?
            != info.hash
        {
            return Err(self.damaged(&info.name, ALTERED));
        }
        if info.is_encrypted {
            let plain = scratch_file(dir)?;
            blocking(|| {
                self.identities
                    .decrypt(FromStart(&file, 0), BufWriter::new(&plain))
            })?;
            file = plain;
        }
        Ok(Database::open(file)?)
    }
}

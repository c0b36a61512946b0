//! The full backups of a timeline.

use std::{fs::File, io::BufWriter, path::Path, time::Duration};

use bytes::Bytes;
use futures::Stream;
use kv_backup::etcd::Database;
use kv_core::Position;
use serde::{Deserialize, Serialize};

use crate::{
    Archive, ArchiveError, Head, Reached, scratch_file,
    segment::{seal, unseal},
    spool::{FromStart, blocking},
};

/// While there are changes, a full backup is taken at least this often, …
const INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// … and once the segments since the last one have this size, or a quarter of its own if that is more. They are compressed, so a restore
/// then reads about twice as much as the store has.
const LOG_BYTES_MIN: u64 = 64 << 20;

pub(crate) const INFO: &str = ".info";

/// Describes a full backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupInfo {
    /// Its object, below the URL of the archive.
    pub name: String,
    /// The cluster.
    pub cluster_id: u64,
    /// What it contains.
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
    recipients: String,
}

impl BackupInfo {
    /// The point that it restores.
    pub fn reached(&self) -> Reached {
        Reached {
            revision: self.position.revision,
            unix_ms: self.unix_ms,
        }
    }

    pub(crate) fn info_name(&self) -> String {
        let stem = self.name.split('.').next().unwrap_or_default();
        format!("{stem}{INFO}")
    }
}

impl Archive {
    /// The complete backups of a timeline, the oldest first, and those whose description is damaged.
    pub(crate) async fn backups(
        &self,
        timeline: u32,
    ) -> Result<(Vec<BackupInfo>, Vec<ArchiveError>), ArchiveError> {
        let (folder, mut backups, mut problems) = (format!("{timeline:04}/backup"), Vec::new(), Vec::new());
        for object in self.list(&folder, "0").await? {
            let name = format!("{folder}/{}", object.location.filename().unwrap_or_default());
            // It may have been deleted since the list was made.
            if name.ends_with(INFO)
                && let Some(mut bytes) = self.get(&name).await?
            {
                match unseal::<BackupInfo>(&mut bytes) {
                    Ok((info, ..)) => backups.push(info),
                    Err(why) => problems.push(self.damaged(&name, why)),
                }
            }
        }
        backups.sort_by_key(|backup| (backup.span, backup.position.revision, backup.position.index));
        Ok((backups, problems))
    }

    /// The newest full backup of the span of `head`, and whether another one is due.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn last_backup(
        &self,
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Result<(Option<BackupInfo>, bool), ArchiveError> {
        let (mut backups, _) = self.backups(head.timeline).await?;
        let Some(last) = backups.pop().filter(|last| last.span >= head.header.span) else {
            return Ok((None, true));
        };
        let objects = self.log_objects(head.timeline, last.after).await?;
        let later = objects.iter().filter(|object| object.first > last.after);
        let is_long = later.map(|object| object.bytes).sum::<u64>() >= LOG_BYTES_MIN.max(last.bytes / 4);
        let is_old =
            Duration::from_millis(now_ms.saturating_sub(last.unix_ms)) >= INTERVAL.min(retention / 2);
        let is_behind = head.header.to.index > last.position.index;
        // After a change of the flags, everything from now on is to be protected by the new ones.
        let is_due = (is_behind && (is_long || is_old)) || last.recipients != self.recipients.fingerprint;
        Ok((Some(last), is_due))
    }

    /// Whether readers get this segment, and can go on from it. A late writer can have put it under a name that merging or retention had
    /// freed, and no restore could continue a backup that names it.
    async fn has(&self, head: &Head) -> Result<bool, ArchiveError> {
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
        let (timeline, ending) = (head.timeline, if is_encrypted { "db.age" } else { "db" });
        // An upload in parts cannot be conditional, so its name is one that no other writer chooses.
        let name = format!(
            "{timeline:04}/backup/{:016}-{unix_ms}-{}.{ending}",
            position.revision, position.index
        );
        let (bytes, hash) = self.upload(&name, pieces).await?;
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
        };
        self.create(&info.info_name(), seal(&info, &[]).0).await?;
        Ok(info)
    }

    /// Downloads a full backup to a file without a name in a directory, and checks its hash. `progress` gets the bytes so far.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`], and others.
    pub async fn get_backup(
        &self,
        info: &BackupInfo,
        dir: &Path,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Database<File>, ArchiveError> {
        match self.size_of(&info.name).await? {
            None => return Err(self.damaged(&info.name, "is missing")),
            Some(bytes) if bytes < info.bytes => return Err(self.damaged(&info.name, "is truncated")),
            Some(_) if info.is_encrypted => self.identities.check()?,
            Some(_) => {}
        }
        let mut file = scratch_file(dir)?;
        if self.download(&info.name, info.bytes, &file, progress).await? != info.hash {
            return Err(self.damaged(&info.name, "is altered: its hash does not match"));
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

//! The full backups of a timeline.
//!
//! A `BackupInfo` is stored with a hash, which `encode_with_hash` appends and `decode_and_verify`
//! verifies.

use std::{fs::File, io::BufWriter, path::Path};

use bytes::Bytes;
use futures::Stream;
use kv_backup::etcd::Database;
use kv_core::{Lineage, Position};
use serde::{Deserialize, Serialize};

use crate::{
    Archive, ArchiveError, Head, LogReader, Reached, scratch_file,
    segment::{decode_and_verify, encode_with_hash},
    spool::{OffsetReader, run_blocking},
};

pub(crate) const INFO_SUFFIX: &str = ".info";
pub(crate) const HASH_MISMATCH: &str = "is altered: its hash does not match";
const PEER_HASH_HEX_DIGITS: usize = 16;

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
    /// The number of a segment that the backup contains completely. A restore replays later ones.
    pub after: u64,
    /// The hash of that segment.
    pub after_hash: String,
    /// The span of that segment, see [`crate::Header::span`].
    pub span: u64,
    /// Whether a private key is needed to read it.
    pub is_encrypted: bool,
    /// A hash of the public keys to which it is encrypted.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) recipients: String,
    /// The cluster's lineage, as a fallback if the timeline's segments cannot be read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) lineage: Option<Lineage>,
    /// Hashes of the members' peer URLs. They show whether a restored cluster has taken over the
    /// servers of the original one, or may only be a test of the restore procedure.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) peers: Vec<String>,
    /// What is wrong with the backup's object, as far as a listing shows.
    #[serde(skip)]
    defect: Option<&'static str>,
}

impl BackupInfo {
    /// The revision and time that a restore of this backup alone reaches.
    pub fn reached(&self) -> Reached {
        Reached {
            revision: self.position.revision,
            unix_ms: self.unix_ms,
        }
    }

    /// Whether its object was there, with the right size, when it was listed.
    pub fn is_present(&self) -> bool {
        self.defect.is_none()
    }

    pub(crate) fn info_object_name(&self) -> String {
        let stem = self.name.split('.').next().unwrap_or_default();
        format!("{stem}{INFO_SUFFIX}")
    }
}

/// What is wrong with a backup whose object has this size, or does not exist if that is `None`. An
/// object that is too long is left to the hash check.
fn size_defect(backup: &BackupInfo, stored_bytes: Option<u64>) -> Option<&'static str> {
    match stored_bytes {
        None => Some("is missing"),
        Some(size) if size < backup.bytes => Some("is truncated"),
        Some(_) => None,
    }
}

impl Archive {
    /// The complete backups of a timeline, the oldest first, and those whose description is
    /// damaged.
    pub(crate) async fn list_backups(
        &self,
        timeline: u32,
    ) -> Result<(Vec<BackupInfo>, Vec<ArchiveError>), ArchiveError> {
        let prefix = format!("{timeline:04}/backup");
        let mut backups = Vec::new();
        let mut problems = Vec::new();
        // Every name begins with a padded revision, so all of them sort after this.
        let start_after = "0";
        let objects = self.list(&prefix, start_after).await?;

        for object in &objects {
            let name = format!(
                "{prefix}/{}",
                object.location.filename().unwrap_or_default()
            );
            // The object may have been deleted since the listing.
            if name.ends_with(INFO_SUFFIX)
                && let Some(mut bytes) = self.get(&name).await?
            {
                match decode_and_verify::<BackupInfo>(&mut bytes) {
                    Ok((info, ..)) => backups.push(info),
                    Err(reason) => problems.push(self.damage_error(&name, reason)),
                }
            }
        }

        for backup in &mut backups {
            let is_listed = objects.iter().any(|object| {
                object.size == backup.bytes && object.location.as_ref().ends_with(&backup.name)
            });
            if !is_listed {
                // The backup may have been written since the listing began.
                backup.defect = size_defect(backup, self.size_of(&backup.name).await?);
            }
        }

        // A lost backup and its replacement can have the same position. The one that is present
        // sorts last, so that it counts as the newer one.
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

    /// The error for a backup whose object is missing or truncated.
    pub(crate) fn missing_backup_error(&self, backup: &BackupInfo) -> Option<ArchiveError> {
        backup
            .defect
            .map(|reason| self.damage_error(&backup.name, reason))
    }

    /// Reads the segments that continue a backup.
    pub(crate) fn log_after_backup(&self, timeline: u32, backup: &BackupInfo) -> LogReader {
        let mut log = self.log(timeline, backup.after + 1);
        log.previous_hash = Some(backup.after_hash.clone());
        log
    }

    /// Whether `head` is part of the segment chain that readers see. A deposed leader may have
    /// uploaded its head under a name that merging or retention had freed. Readers ignore such a
    /// segment, so no restore could continue a backup that refers to it.
    pub(crate) async fn contains_head(&self, head: &Head) -> Result<bool, ArchiveError> {
        let mut log = self.log(head.timeline, head.header.sequence);
        let read = async {
            let segment = log.next().await?;
            // Fails if there is a next segment that does not continue this one.
            log.next().await.map(|_| segment)
        };

        match read.await {
            Err(ArchiveError::Damaged { .. }) => Ok(false),
            segment => Ok(segment?.is_some_and(|segment| segment.hash == head.hash)),
        }
    }

    /// Uploads a full backup that was taken after `head` had been uploaded. `taken_at` is its
    /// position, and its time in milliseconds since 1970.
    ///
    /// # Errors
    /// Those of `chunks`, and [`ArchiveError::Store`].
    pub async fn put_backup(
        &self,
        head: &Head,
        taken_at: (Position, u64),
        chunks: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<BackupInfo, ArchiveError> {
        let (position, unix_ms) = taken_at;
        let no_peer_urls = &[];
        self.put_backup_with_peers(no_peer_urls, head, position, unix_ms, chunks)
            .await
    }

    /// Like [`Archive::put_backup`], for a cluster whose members have these peer URLs.
    pub async fn put_backup_with_peers(
        &self,
        peer_urls: &[String],
        head: &Head,
        position: Position,
        unix_ms: u64,
        chunks: impl Stream<Item = Result<Bytes, ArchiveError>>,
    ) -> Result<BackupInfo, ArchiveError> {
        assert!(
            position.revision >= head.header.to.revision,
            "the backup is older than its segment"
        );
        if !self.contains_head(head).await? {
            return Err(ArchiveError::Cluster(
                "another leader has continued the archive".to_owned(),
            ));
        }

        let is_encrypted = !self.recipients.is_empty();
        // If the backup had an earlier time than its revisions, a restore to a time between the two
        // would include writes from after that time.
        let unix_ms = unix_ms.max(head.header.clock.latest_ms);
        let timeline = head.timeline;
        let extension = if is_encrypted { "db.age" } else { "db" };
        // A multipart upload cannot be conditional, so a random suffix keeps the name unique even
        // if the clock stands still.
        let name = format!(
            "{timeline:04}/backup/{:016}-{unix_ms}-{}-{:04x}.{extension}",
            position.revision,
            position.index,
            rand::random::<u16>()
        );

        // `upload` would retry for 90 s, but the leader should report a failure at once.
        let (bytes, hash) = self.upload_multipart(&name, chunks).await?;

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
                .map(|url| blake3::hash(url.as_bytes()).to_hex()[..PEER_HASH_HEX_DIGITS].to_owned())
                .collect(),
            defect: None,
        };
        let (encoded_info, _) = encode_with_hash(&info, &[]);
        self.create_if_absent(&info.info_object_name(), encoded_info)
            .await?;
        Ok(info)
    }

    /// Downloads a full backup to an anonymous temporary file in `dir`, and checks its hash.
    /// `progress` receives the number of bytes downloaded so far. Each request is retried for 90 s
    /// after throttling or a transient error.
    ///
    /// # Errors
    /// [`ArchiveError::Damaged`], and others.
    pub async fn get_backup(
        &self,
        info: &BackupInfo,
        dir: &Path,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<Database<File>, ArchiveError> {
        let archive = self.for_large_transfer()?;
        if let Some(reason) = size_defect(info, archive.size_of(&info.name).await?) {
            return Err(self.damage_error(&info.name, reason));
        }
        if info.is_encrypted {
            self.identities.ensure_not_empty()?;
        }

        let mut file = scratch_file(dir)?;
        let hash = archive
            .download(&info.name, info.bytes, &file, progress)
            .await?;
        if hash != info.hash {
            return Err(self.damage_error(&info.name, HASH_MISMATCH));
        }

        if info.is_encrypted {
            let plaintext = scratch_file(dir)?;
            run_blocking(|| {
                self.identities
                    .decrypt(OffsetReader::new(&file), BufWriter::new(&plaintext))
            })?;
            file = plaintext;
        }
        Ok(Database::open(file)?)
    }
}

//! Checks that the newest point of a timeline can be restored, and decides when a full backup is
//! due.
//!
//! This check is called an *audit*. A restore replays the segments after the number `backup.after`.

use std::time::Duration;

use crate::{
    Archive, ArchiveError, BackupInfo, Head,
    log::{first_missing_range, log_object_name, without_redundant},
};

/// The longest interval between full backups while there are changes.
const BACKUP_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// A full backup is also due once the segments since the last one reach this size, or a quarter of
/// that backup's size if that is more. Segments are compressed, so a restore then reads about twice
/// the size of the store.
const BACKUP_TRIGGER_BYTES_MIN: u64 = 64 << 20;

/// What an archive has for a restore of its newest point.
#[derive(Debug)]
pub enum AuditResult {
    /// A full backup and all later segments are present.
    Restorable {
        /// The backup.
        backup: Box<BackupInfo>,
        /// Whether the next full backup is due.
        is_due: bool,
    },
    /// The span has no backup yet.
    NoBackup,
    /// An object is gone or damaged. A new backup repairs that.
    Broken(ArchiveError),
    /// The newest segment is gone. The shipper must look up the end of the timeline again.
    NoHead(ArchiveError),
}

/// Audits one timeline periodically. It lists objects, and reads only a few.
#[derive(Debug, Default)]
pub struct Auditor {
    /// The backup whose next segment is known to continue it.
    verified_backup: Option<String>,
    /// The first segment after the last damage that merging has found, or 0 if it has found none.
    /// See [`Archive::merge_from`].
    pub intact_from: u64,
}

impl Auditor {
    /// Audits the timeline up to `head`.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn audit(
        &mut self,
        archive: &Archive,
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Result<AuditResult, ArchiveError> {
        let (mut backups, _problems) = archive.list_backups(head.timeline).await?;
        // A backup from an earlier span does not lead to `head`, because changes are missing in
        // between.
        let last_backup = backups
            .pop()
            .filter(|backup| backup.span >= head.header.span);
        let head_sequence = head.header.sequence;
        let backup_sequence = last_backup
            .as_ref()
            .map_or(head_sequence, |backup| backup.after);
        let listing = archive
            .list_log_objects(head.timeline, backup_sequence.min(head_sequence))
            .await?;
        let objects = without_redundant(listing);

        // A listing can miss objects that are being merged, so only a read proves that the head is
        // gone.
        let is_head_listed = objects
            .last()
            .is_some_and(|object| object.last >= head_sequence);
        if !is_head_listed && !archive.contains_head(head).await? {
            let name = log_object_name(head.timeline, head_sequence, head_sequence);
            return Ok(AuditResult::NoHead(
                archive.damage_error(&name, "is missing"),
            ));
        }
        let Some(backup) = last_backup else {
            return Ok(AuditResult::NoBackup);
        };

        let first_missing = first_missing_range(&objects, backup_sequence).map(|(first, _)| first);
        let result = self
            .verify_chain(archive, head, &backup, first_missing)
            .await;
        test_only_bug!("missing-objects-unnoticed" => let result = Ok(()));
        match result {
            Err(damage @ ArchiveError::Damaged { .. }) => return Ok(AuditResult::Broken(damage)),
            result => result?,
        }

        let log_bytes: u64 = objects
            .iter()
            .filter(|object| object.first > backup_sequence)
            .map(|object| object.bytes)
            .sum();
        let is_log_large = log_bytes >= BACKUP_TRIGGER_BYTES_MIN.max(backup.bytes / 4);
        // A wrong clock can date a backup in the future. With `abs_diff`, it still gets replaced.
        let backup_age = Duration::from_millis(now_ms.abs_diff(backup.unix_ms));
        let is_backup_old = backup_age >= BACKUP_INTERVAL_MAX.min(retention / 2);
        let has_new_changes = head.header.to.index > backup.position.index;
        // After a change of the encryption keys, a new backup lets the new keys alone restore all
        // later points.
        let has_new_recipients = backup.recipients != archive.recipients.fingerprint;

        Ok(AuditResult::Restorable {
            backup: backup.into(),
            is_due: (has_new_changes && (is_log_large || is_backup_old)) || has_new_recipients,
        })
    }

    /// Checks that an unbroken chain of segments leads from a backup to `head`. `first_missing` is
    /// the first segment that the listing lacked.
    async fn verify_chain(
        &mut self,
        archive: &Archive,
        head: &Head,
        backup: &BackupInfo,
        first_missing: Option<u64>,
    ) -> Result<(), ArchiveError> {
        if let Some(damage) = archive.missing_backup_error(backup) {
            return Err(damage);
        }
        // Damage matters only in the segments that a restore from this backup replays.
        if self.intact_from > backup.after + 1 {
            let damaged_sequence = self.intact_from - 1;
            return Err(archive.damage_error(
                &log_object_name(head.timeline, damaged_sequence, damaged_sequence),
                "cannot be read",
            ));
        }

        if let Some(missing) = first_missing
            && missing <= head.header.sequence
        {
            // A listing can miss objects that are being merged. A log reader retries the listing,
            // and fails only if the segment is really gone.
            archive.log(head.timeline, missing).next().await?;
        }

        if self.verified_backup.as_ref() == Some(&backup.name) {
            return Ok(());
        }

        // Check that the log still has the segment that the backup follows. If the newest segments
        // were lost, a later leader may have written different ones under the same names.
        let base_segment = archive.log(head.timeline, backup.after).next().await;
        let is_linked = match base_segment {
            Ok(segment) => segment.is_some_and(|segment| segment.hash == backup.after_hash),
            // A restore does not read the damaged segment, because the backup contains it. So it is
            // enough if the next segment continues the backup.
            Err(ArchiveError::Damaged { .. }) => archive
                .log_after_backup(head.timeline, backup)
                .next()
                .await?
                .is_some(),
            Err(error) => return Err(error),
        };
        if !is_linked {
            return Err(archive.damage_error(&backup.name, "follows a segment that is gone"));
        }

        self.verified_backup = Some(backup.name.clone());
        Ok(())
    }
}

impl Archive {
    /// The newest full backup from which `head` can be restored, and whether another one is due.
    ///
    /// # Errors
    /// [`ArchiveError::Store`].
    pub async fn last_backup(
        &self,
        head: &Head,
        now_ms: u64,
        retention: Duration,
    ) -> Result<(Option<BackupInfo>, bool), ArchiveError> {
        let result = Auditor::default()
            .audit(self, head, now_ms, retention)
            .await?;
        Ok(match result {
            AuditResult::Restorable { backup, is_due } => (Some(*backup), is_due),
            AuditResult::NoBackup | AuditResult::Broken(_) | AuditResult::NoHead(_) => (None, true),
        })
    }
}

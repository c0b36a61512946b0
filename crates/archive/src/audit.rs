//! Checks that the newest point of a timeline can be restored, and decides when a full backup is
//! due.

use std::time::Duration;

use crate::{
    Archive, ArchiveError, BackupInfo, Head,
    log::{cover, hole_after, name_of},
};

/// The longest interval between full backups while there are changes.
const INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// A full backup is also due once the segments since the last one reach this size, or a quarter of
/// that backup's size if that is more. Segments are compressed, so a restore then reads about twice
/// the size of the store.
const LOG_BYTES_MIN: u64 = 64 << 20;

/// What an archive has for a restore of its newest point.
#[derive(Debug)]
pub enum Audit {
    /// A full backup and all later segments are present.
    Restorable {
        /// The backup.
        backup: Box<BackupInfo>,
        /// Whether the next full backup is due.
        is_due: bool,
    },
    /// The span has no backup yet.
    NoBackup,
    /// An object is gone or damaged. A new backup heals that.
    Broken(ArchiveError),
    /// The newest segment is gone. The shipper has to find the end again.
    NoHead(ArchiveError),
}

/// Audits one timeline periodically. It lists objects, and reads only a few.
#[derive(Debug, Default)]
pub struct Auditor {
    /// The backup whose next segment is known to continue it.
    linked: Option<String>,
    /// Merging has found damage before this segment, see [`Archive::merge_from`].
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
    ) -> Result<Audit, ArchiveError> {
        let (mut backups, _) = archive.backups(head.timeline).await?;
        let last = backups.pop().filter(|last| last.span >= head.header.span);
        let after = last
            .as_ref()
            .map_or(head.header.sequence, |last| last.after);
        let objects = cover(
            archive
                .log_objects(head.timeline, after.min(head.header.sequence))
                .await?,
        )
        .0;
        let end = objects.last().map(|object| object.last);
        if end < Some(head.header.sequence) && !archive.has(head).await? {
            let name = name_of(head.timeline, head.header.sequence, head.header.sequence);
            return Ok(Audit::NoHead(archive.damaged(&name, "is missing")));
        }
        let Some(last) = last else {
            return Ok(Audit::NoBackup);
        };
        let hole = hole_after(&objects, after).map(|(first, _)| first);
        let checked = self.check(archive, head, &last, hole).await;
        planted!("missing-objects-unnoticed" => let checked = Ok(()));
        match checked {
            Err(damage @ ArchiveError::Damaged { .. }) => return Ok(Audit::Broken(damage)),
            checked => checked?,
        }
        let later = objects.iter().filter(|object| object.first > after);
        let is_long =
            later.map(|object| object.bytes).sum::<u64>() >= LOG_BYTES_MIN.max(last.bytes / 4);
        // A backup from the future had a wrong clock, and would otherwise never grow old.
        let is_old =
            Duration::from_millis(now_ms.abs_diff(last.unix_ms)) >= INTERVAL.min(retention / 2);
        let is_behind = head.header.to.index > last.position.index;
        // After a change of the flags, everything from now on is to be protected by the new ones.
        let is_due =
            (is_behind && (is_long || is_old)) || last.recipients != archive.recipients.fingerprint;
        Ok(Audit::Restorable {
            backup: last.into(),
            is_due,
        })
    }

    /// Fails with the damage that is between a backup and `head`. `hole` is the first segment that
    /// a list did not have.
    async fn check(
        &mut self,
        archive: &Archive,
        head: &Head,
        backup: &BackupInfo,
        hole: Option<u64>,
    ) -> Result<(), ArchiveError> {
        if let Some(damage) = archive.absence_of(backup) {
            return Err(damage);
        }
        if self.intact_from > backup.after + 1 {
            let last = self.intact_from - 1;
            return Err(archive.damaged(&name_of(head.timeline, last, last), "cannot be read"));
        }
        if let Some(missing) = hole.filter(|missing| *missing <= head.header.sequence) {
            // A listing can miss objects that are being merged. A log reader retries the listing.
            archive.log(head.timeline, missing).next().await?;
        }
        if self.linked.as_ref() == Some(&backup.name) {
            return Ok(());
        }
        // If the newest segments were lost, a later leader has written others under their names.
        let named = archive.log(head.timeline, backup.after).next().await;
        let is_linked = match named {
            Ok(segment) => segment.is_some_and(|segment| segment.hash == backup.after_hash),
            // A restore begins with the next segment.
            Err(ArchiveError::Damaged { .. }) => archive
                .log_after(head.timeline, backup)
                .next()
                .await?
                .is_some(),
            Err(error) => return Err(error),
        };
        if !is_linked {
            return Err(archive.damaged(&backup.name, "follows a segment that is gone"));
        }
        self.linked = Some(backup.name.clone());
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
        Ok(
            match Auditor::default()
                .audit(self, head, now_ms, retention)
                .await?
            {
                Audit::Restorable { backup, is_due } => (Some(*backup), is_due),
                Audit::NoBackup | Audit::Broken(_) | Audit::NoHead(_) => (None, true),
            },
        )
    }
}

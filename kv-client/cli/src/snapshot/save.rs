//! `snapshot save`: downloads a backup, and replaces the file only once it has been checked.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use kv_archive::Recipients;
use kv_backup::BackupOrigin;
use kv_client::Client;
use kv_process::{errln, private};

use super::endpoint::BackupEndpoint;
use super::status::{CheckedBackup, check_backup, print_status};
use super::{
    append_extension, byte_progress_bar, create_temp_file, print_origin_warning, read_failure,
    remote, rename_durably, suggest_tmpdir, write_failure,
};
use crate::{
    commands::CommandResult,
    exit::{Exit, Failure},
    global::Global,
};

pub(super) async fn run(global: &Global, file: &Path, allow_stale: bool) -> CommandResult {
    let endpoint = if allow_stale {
        BackupEndpoint::most_advanced(global).await?
    } else {
        BackupEndpoint::up_to_date(global).await?
    };
    let checked = match remote::as_url(file) {
        Some(url) => save_to_url(&endpoint, url).await?,
        None => save_to_file(&endpoint, file, byte_progress_bar).await?,
    };

    // Standard output is reserved for what scripts read.
    errln!("Snapshot saved at {}", file.display());
    let BackupEndpoint {
        client, address, ..
    } = &endpoint;
    // Under the name `etcdctl`, the user has not asked for a stale backup.
    if allow_stale
        && client
            .status(address)
            .await
            .is_ok_and(|status| status.leader == 0)
    {
        errln!(
            "warning: {address} has no leader, so the latest writes may be missing in this backup"
        );
    }
    if File::open(file).is_ok_and(|saved| private::is_exposed(&saved)) {
        errln!(
            "warning: other users may be able to read the backup, because its file system has fixed permissions"
        );
    }

    // Warn if the backup is incomplete, or may be behind its cluster.
    print_origin_warning(&checked.origin);
    print_status(global, &checked)
}

/// Saves and checks a backup without printing anything, for the interactive command
/// `quorate top`. Returns its size in bytes.
pub(crate) async fn save_silently(global: &Global, file: &Path) -> Result<u64, Failure> {
    let endpoint = BackupEndpoint::up_to_date(global).await?;
    let checked = save_to_file(&endpoint, file, |_| ProgressBar::hidden()).await?;
    Ok(checked.bytes)
}

async fn save_to_file(
    endpoint: &BackupEndpoint,
    file: &Path,
    new_progress_bar: fn(&'static str) -> ProgressBar,
) -> Result<CheckedBackup, Failure> {
    let partial = PartialFile::create(file)?;
    download_from(
        endpoint,
        &partial.out,
        &partial.path,
        new_progress_bar("saving"),
    )
    .await?;

    // Checks the file on disk, not the bytes in memory.
    let path_to_check = partial.path.clone();
    let checked = run_blocking(move || {
        check_backup(File::open(path_to_check)?, &new_progress_bar("checking"))
    })
    .await;
    let checked = checked.map_err(|error| read_failure(&partial.path, error))?;

    partial.finish()?;
    Ok(checked)
}

/// Downloads a backup to a temporary file, checks it, and then uploads it to `url`, encrypted if
/// the cluster encrypts its own backups.
async fn save_to_url(endpoint: &BackupEndpoint, url: &str) -> Result<CheckedBackup, Failure> {
    let destination = crate::archive::ReadFlags::default().open(url)?;
    let dir = std::env::temp_dir();

    // A URL with timelines is a continuous archive. The credentials may not allow listing objects,
    // so an error does not stop the backup.
    if destination
        .timelines()
        .await
        .is_ok_and(|timelines| !timelines.is_empty())
    {
        return Err(Failure::usage(
            format!("{destination} is an archive, which a backup of the same name would hide"),
            "nothing was saved; choose a different URL, such as one that ends in .db",
        ));
    }

    let file = create_temp_file(&dir).map_err(suggest_tmpdir)?;
    download_from(endpoint, &file, &dir, byte_progress_bar("saving"))
        .await
        .map_err(suggest_tmpdir)?;

    let copy = file
        .try_clone()
        .map_err(|error| write_failure(&dir, &error))?;
    let checked = check_backup(copy, &byte_progress_bar("checking"))
        .map_err(|error| read_failure(Path::new(url), error))?;

    let recipients = cluster_recipients(&checked.origin)?;
    match destination.local_path() {
        // A `file://` URL is written directly, because `object_store` would make it world-readable.
        Some(path) => {
            let partial = PartialFile::create(path)?;
            remote::write_encrypted(file, &recipients, &partial.out)
                .map_err(|error| write_failure(&partial.path, &error))?;
            partial.finish()?;
        }
        None => remote::upload(file, &destination.encrypting(recipients)).await?,
    }
    Ok(checked)
}

/// The keys to which the cluster of a backup encrypts its own backups; none if it does not.
fn cluster_recipients(origin: &BackupOrigin) -> Result<Recipients, Failure> {
    let Some(keys) = &origin.encrypt_to else {
        return Ok(Recipients::default());
    };

    let recipients = Recipients::parse(keys.split(',')).ok();
    recipients.filter(|recipients| !recipients.is_empty()).ok_or_else(|| {
        Failure::new(
            Exit::Other,
            "this cluster encrypts its backups, but has not recorded keys that this release can use",
            "nothing was uploaded; upgrade all members and this program, and give all members --encrypt-to, or save to a local file",
        )
    })
}

/// A backup that is being written beside the file that it will replace. It is removed if the backup
/// fails or is cancelled, because it could keep the disk full.
struct PartialFile {
    out: File,
    path: PathBuf,
    final_path: PathBuf,
}

impl PartialFile {
    /// Only the current user can access the file.
    fn create(file: &Path) -> Result<PartialFile, Failure> {
        let final_path = resolve_regular_file(file)?;
        let path = append_extension(&final_path, "part");
        let out = private::create(&path).map_err(|error| write_failure(&path, &error))?;
        Ok(PartialFile {
            out,
            path,
            final_path,
        })
    }

    fn finish(self) -> Result<(), Failure> {
        rename_durably(&self.path, &self.final_path)
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // A complete backup has been renamed by now, so it is not removed.
        let _ = fs::remove_file(&self.path);
    }
}

/// Like [`download`], but fails if the backup is older than `endpoint` requires.
async fn download_from(
    endpoint: &BackupEndpoint,
    out: &File,
    path: &Path,
    progress: ProgressBar,
) -> Result<(), Failure> {
    let BackupEndpoint {
        client,
        address,
        revision_min,
    } = endpoint;
    match download(client, address, out, path, progress).await? {
        Some(revision) if revision < *revision_min => Err(Failure::new(
            Exit::Other,
            format!(
                "{address} has sent a backup of revision {revision}, but the cluster has revision {revision_min}"
            ),
            "nothing was saved; pass the members themselves as --endpoints, not a balancer",
        )),
        _ => Ok(()),
    }
}

/// Saves a backup of the member at one endpoint to an open file, without checking it. Returns the
/// member's revision, which etcd does not send. `path` is only for error messages.
pub(crate) async fn download(
    client: &Client,
    endpoint: &str,
    out: &File,
    path: &Path,
    progress: ProgressBar,
) -> Result<Option<i64>, Failure> {
    let mut stream = client.snapshot(endpoint).await?;
    let mut revision = None;
    let io_failure = |error| write_failure(path, &error);
    let mut out = BufWriter::new(out);

    while let Some(part) = stream.part().await? {
        revision = part.header.map(|header| header.revision).or(revision);
        out.write_all(&part.blob).map_err(io_failure)?;
        progress.inc(part.blob.len() as u64);
        progress.set_length(progress.position() + part.remaining_bytes);
    }
    progress.finish_and_clear();

    let out = out
        .into_inner()
        .map_err(|error| write_failure(path, error.error()))?
        .try_clone()
        .map_err(io_failure)?;
    run_blocking(move || out.sync_all())
        .await
        .map_err(io_failure)?;
    Ok(revision)
}

/// Runs slow work with files on another thread, so that `top` can draw and handle key presses in
/// the meantime.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}

/// The file to replace, with links resolved. Devices and pipes are rejected, because the final
/// rename would replace them with a regular file.
fn resolve_regular_file(file: &Path) -> Result<PathBuf, Failure> {
    match fs::canonicalize(file) {
        Ok(resolved) if resolved.is_file() => Ok(resolved),
        Ok(resolved) => Err(Failure::usage(
            format!("{} is not a regular file", resolved.display()),
            "choose a new file name",
        )),
        // Usually the file does not exist yet. Any other error shows when it is written.
        Err(_) => Ok(file.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_that_encrypts_to_unknown_keys_gets_no_upload() {
        assert!(
            cluster_recipients(&BackupOrigin::default())
                .unwrap()
                .is_empty()
        );
        for keys in ["", "age1unknown"] {
            let origin = BackupOrigin {
                encrypt_to: Some(keys.to_owned()),
                ..BackupOrigin::default()
            };
            assert!(cluster_recipients(&origin).is_err(), "{keys}");
        }
    }

    #[test]
    fn only_files_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        let link = dir.path().join("link");
        assert_eq!(resolve_regular_file(&file).ok(), Some(file.clone()));

        fs::write(&file, "").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        assert_eq!(
            resolve_regular_file(&link).unwrap().file_name(),
            file.file_name()
        );

        let device = resolve_regular_file(Path::new("/dev/null")).unwrap_err();
        assert!(
            device.message.contains("not a regular file"),
            "{}",
            device.message
        );
    }
}

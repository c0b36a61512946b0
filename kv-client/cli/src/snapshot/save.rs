//! `snapshot save`: downloads a backup, and replaces the file only once it has been checked.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use indicatif::ProgressBar;
use kv_client::Client;
use kv_process::{errln, private};

use super::status::{CheckedBackup, check_backup, print_status};
use super::{
    append_extension, byte_progress_bar, create_temp_file, print_origin_warning, read_failure,
    remote, rename_durably, suggest_tmpdir, write_failure,
};
use crate::{commands::CommandResult, exit::Failure, global::Global};

pub(super) async fn run(global: &Global, file: &Path) -> CommandResult {
    let client = global.connect(global.config())?;
    let endpoint = global.endpoints.first().map_or("", String::as_str);
    let checked = match remote::as_url(file) {
        Some(url) => save_to_url(&client, endpoint, url).await?,
        None => save_to_file(&client, endpoint, file, byte_progress_bar).await?,
    };

    // Standard output is reserved for what scripts read.
    errln!("Snapshot saved at {}", file.display());
    if client
        .status(endpoint)
        .await
        .is_ok_and(|status| status.leader == 0)
    {
        errln!(
            "warning: {endpoint} has no leader, so the latest writes may be missing in this backup"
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
pub(crate) async fn save_silently(
    client: &Client,
    endpoint: &str,
    file: &Path,
) -> Result<u64, Failure> {
    let checked = save_to_file(client, endpoint, file, |_| ProgressBar::hidden()).await?;
    Ok(checked.bytes)
}

async fn save_to_file(
    client: &Client,
    endpoint: &str,
    file: &Path,
    new_progress_bar: fn(&'static str) -> ProgressBar,
) -> Result<CheckedBackup, Failure> {
    let file = &resolve_regular_file(file)?;
    let temp_path = append_extension(file, "part");
    // Only the current user can access this file.
    let out = private::create(&temp_path).map_err(|error| write_failure(&temp_path, &error))?;
    let _cleanup = RemoveOnDrop(&temp_path);
    download(
        client,
        endpoint,
        &out,
        &temp_path,
        new_progress_bar("saving"),
    )
    .await?;

    // Checks the file on disk, not the bytes in memory.
    let path_to_check = temp_path.clone();
    let checked = run_blocking(move || {
        check_backup(File::open(path_to_check)?, &new_progress_bar("checking"))
    })
    .await;
    let checked = checked.map_err(|error| read_failure(&temp_path, error))?;

    rename_durably(&temp_path, file)?;
    Ok(checked)
}

/// Downloads a backup to a temporary file, checks it, and then uploads it to `url`.
async fn save_to_url(client: &Client, endpoint: &str, url: &str) -> Result<CheckedBackup, Failure> {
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

    if let Some(file) = destination.local_path() {
        // A `file://` URL is written directly, because `object_store` would make it world-readable.
        return save_to_file(client, endpoint, file, byte_progress_bar).await;
    }

    let file = create_temp_file(&dir).map_err(suggest_tmpdir)?;
    download(client, endpoint, &file, &dir, byte_progress_bar("saving"))
        .await
        .map_err(suggest_tmpdir)?;

    let copy = file
        .try_clone()
        .map_err(|error| write_failure(&dir, &error))?;
    let checked = check_backup(copy, &byte_progress_bar("checking"))
        .map_err(|error| read_failure(Path::new(url), error))?;

    remote::upload(file, &destination).await?;
    Ok(checked)
}

/// Removes the partial file of a backup that has failed or was cancelled, because it could keep the
/// disk full.
struct RemoveOnDrop<'a>(&'a Path);

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        // A complete backup has been renamed by now, so it is not removed.
        let _ = fs::remove_file(self.0);
    }
}

/// Saves a backup of the member at one endpoint to an open file, without checking it. `path` is
/// only for error messages.
pub(crate) async fn download(
    client: &Client,
    endpoint: &str,
    out: &File,
    path: &Path,
    progress: ProgressBar,
) -> Result<(), Failure> {
    let mut stream = client.snapshot(endpoint).await?;
    let io_failure = |error| write_failure(path, &error);
    let mut out = BufWriter::new(out);

    while let Some(part) = stream.part().await? {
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
        .map_err(io_failure)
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

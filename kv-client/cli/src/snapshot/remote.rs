//! Backups that are not plain files of this machine: objects at a URL, and encrypted ones.

use std::{
    fs::File,
    io::{self, BufWriter, Read, Seek, Write},
    os::unix::fs::FileExt,
    path::Path,
};

use bytes::Bytes;
use kv_archive::{Archive, ArchiveError, Recipients, is_encrypted, is_url, scratch_file};

use crate::{
    archive::{ReadFlags, StepProgress},
    exit::Failure,
};

/// Bytes that are read from a file at a time.
const CHUNK_BYTES: u64 = 1 << 20;
/// The name of the object at the URL itself, as opposed to those below it.
const OBJECT_AT_URL: &str = "";

/// The URL that was given in place of a file.
pub(super) fn as_url(file: &Path) -> Option<&str> {
    file.to_str().filter(|text| is_url(text))
}

/// The kind of source that a file argument refers to.
pub(super) enum BackupLocation {
    /// A local path, which needs no download or decryption.
    Local,
    /// A backup that has been downloaded or decrypted.
    TempCopy(File),
    /// A URL without an object, which is taken for an archive: full backups and the changes between
    /// them.
    Archive(Archive),
}

/// Finds out what `file` names, and downloads or decrypts it if necessary. The copy is an
/// unnamed temporary file in `temp_dir`.
pub(super) async fn fetch(
    file: &Path,
    read_flags: &ReadFlags,
    temp_dir: &Path,
) -> Result<BackupLocation, Failure> {
    let opened = match as_url(file) {
        Some(url) => {
            let archive = read_flags.open(url)?;
            let Some(total_bytes) = archive.size_of(OBJECT_AT_URL).await? else {
                return Ok(BackupLocation::Archive(archive));
            };

            let copy = scratch_file(temp_dir).map_err(ArchiveError::from)?;
            let progress = StepProgress::new();
            archive
                .download(OBJECT_AT_URL, total_bytes, &copy, &|done_bytes| {
                    progress.show("downloading", done_bytes, total_bytes)
                })
                .await?;
            Some(copy)
        }
        // A pipe is not checked for encryption, because reading would consume its first bytes.
        None if file.is_file() => File::open(file).ok(),
        None => None,
    };

    // This is long enough for the prefix by which `is_encrypted` recognizes a file.
    let mut head = [0; 32];
    match opened {
        Some(encrypted) if encrypted.read_exact_at(&mut head, 0).is_ok() && is_encrypted(&head) => {
            let decrypted = scratch_file(temp_dir).map_err(ArchiveError::from)?;
            // Identities are the private keys of the age encryption format.
            read_flags
                .load_identities()?
                .decrypt(rewind(encrypted)?, BufWriter::new(&decrypted))?;
            Ok(BackupLocation::TempCopy(rewind(decrypted)?))
        }
        Some(copy) if as_url(file).is_some() => Ok(BackupLocation::TempCopy(rewind(copy)?)),
        _ => Ok(BackupLocation::Local),
    }
}

fn rewind(mut file: File) -> Result<File, ArchiveError> {
    file.rewind()?;
    Ok(file)
}

fn read_chunks(file: File) -> impl Iterator<Item = io::Result<Bytes>> {
    std::iter::from_fn(move || {
        let mut chunk = Vec::new();
        match (&file).take(CHUNK_BYTES).read_to_end(&mut chunk) {
            Ok(0) => None,
            read => Some(read.map(|_| Bytes::from(chunk))),
        }
    })
}

/// Copies a file durably to `out`, encrypted if there are recipients.
pub(super) fn write_encrypted(
    mut file: File,
    recipients: &Recipients,
    mut out: &File,
) -> io::Result<()> {
    let mut encryptor = recipients.encryptor().map_err(io::Error::other)?;
    file.rewind()?;
    for chunk in read_chunks(file) {
        out.write_all(&encryptor.push(chunk?)?)?;
    }
    out.write_all(&encryptor.finish()?)?;
    out.sync_all()
}

/// Uploads a file as the object at a URL.
pub(super) async fn upload(file: File, destination: &Archive) -> Result<(), ArchiveError> {
    let total = file.metadata()?.len();
    let progress = StepProgress::new();

    let mut uploaded_bytes = 0;
    let chunks = read_chunks(rewind(file)?).map(|chunk| {
        let chunk = chunk?;
        uploaded_bytes += chunk.len() as u64;
        progress.show("uploading", uploaded_bytes, total);
        Ok::<_, ArchiveError>(chunk)
    });

    destination
        .upload(OBJECT_AT_URL, futures::stream::iter(chunks))
        .await
        .map(drop)
}

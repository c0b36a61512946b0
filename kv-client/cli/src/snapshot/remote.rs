//! Backups that are not plain files of this machine: objects at a URL, and encrypted ones.

use std::{
    fs::File,
    io::{BufWriter, Read},
    os::unix::fs::FileExt,
    path::Path,
};

use bytes::Bytes;
use kv_archive::{Archive, ArchiveError, is_encrypted, is_url, scratch_file};

use crate::{
    archive::{ReadFlags, StepProgress},
    exit::Failure,
};

/// Bytes that are read from a file at a time.
const PIECE_BYTES: u64 = 1 << 20;

/// The URL that was given in place of a file.
pub(super) fn url_of(file: &Path) -> Option<&str> {
    file.to_str().filter(|text| is_url(text))
}

/// What is at a place that a command line names.
pub(super) enum Place {
    /// Anything that can be opened as it is.
    Local,
    /// A backup that has been downloaded or decrypted.
    Copy(File),
    Archive(Archive),
}

/// Finds out what is there. A copy is a file without a name in `dir`.
pub(super) async fn open(file: &Path, read: &ReadFlags, dir: &Path) -> Result<Place, Failure> {
    let found = match url_of(file) {
        Some(url) => {
            let archive = read.open(url)?;
            let Some(bytes) = archive.size_of("").await? else {
                return Ok(Place::Archive(archive));
            };
            let copy = scratch_file(dir).map_err(ArchiveError::from)?;
            let steps = StepProgress::new();
            archive
                .download("", bytes, &copy, &|done| {
                    steps.show("downloading", done, bytes)
                })
                .await?;
            Some(copy)
        }
        // Looking into a pipe would take its beginning away.
        None => file.is_file().then(|| File::open(file).ok()).flatten(),
    };
    let mut head = [0; 32];
    match found {
        Some(encrypted) if encrypted.read_exact_at(&mut head, 0).is_ok() && is_encrypted(&head) => {
            let plain = scratch_file(dir).map_err(ArchiveError::from)?;
            read.load_identities()?
                .decrypt(rewound(encrypted)?, BufWriter::new(&plain))?;
            Ok(Place::Copy(rewound(plain)?))
        }
        Some(copy) if url_of(file).is_some() => Ok(Place::Copy(rewound(copy)?)),
        _ => Ok(Place::Local),
    }
}

fn rewound(mut file: File) -> Result<File, ArchiveError> {
    std::io::Seek::rewind(&mut file)?;
    Ok(file)
}

/// Uploads a file as the object at a URL.
pub(super) async fn upload(file: File, to: &Archive) -> Result<(), ArchiveError> {
    let total = file.metadata()?.len();
    let steps = StepProgress::new();
    let mut file = rewound(file)?;
    let mut done = 0;
    let pieces = std::iter::from_fn(|| {
        let mut piece = Vec::new();
        let read = file.by_ref().take(PIECE_BYTES).read_to_end(&mut piece);
        done += piece.len() as u64;
        steps.show("uploading", done, total);
        read.map(|bytes| (bytes > 0).then(|| Bytes::from(piece)))
            .map_err(ArchiveError::from)
            .transpose()
    });
    to.upload("", futures::stream::iter(pieces)).await.map(drop)
}

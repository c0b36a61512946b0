//! Opens a backup from a file or a pipe, plain or packed. The format is detected from the contents,
//! not the name.
//!
//! The header of an etcd database gives its length. So nothing is written until the header shows
//! that the input is a backup that fits on the disk, and a stream that goes far beyond that length
//! is rejected.

use std::fs::{File, TryLockError};
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use kv_backup::{BackupError, Beginning as BackupHeader, legacy};
use zip::read::{ZipReadOptions, read_zipfile_from_stream_with_options};
use zip::{ZipArchive, result::ZipResult};

use super::{byte_progress_bar, create_temp_file, read_failure, write_failure};
use crate::exit::{Exit, Failure};
use crate::text::format_size;

/// etcd preallocates its file, by doubling it or in steps of 16 MiB. A stream may therefore exceed
/// twice the length in its header by this much.
const PREALLOCATION_BYTES_MAX: u64 = 32 << 20;
/// The most files in a zip archive. Each one is inspected, because some tools pack other files
/// together with the backup.
const ZIP_FILES_MAX: usize = 1_000;
/// Bytes that are copied at a time.
const CHUNK_BYTES: usize = 256 << 10;
/// Bytes that are copied between two files before the progress is shown again.
const PROGRESS_STEP_BYTES: u64 = 64 << 20;

/// A compression or archive format.
struct PackFormat {
    name: &'static str,
    /// The bytes that identify the format.
    magic: &'static [u8],
    magic_offset: usize,
    /// The command that unpacks it.
    unpack_command: &'static str,
}

const fn pack_format(
    name: &'static str,
    magic: &'static [u8],
    magic_offset: usize,
    unpack_command: &'static str,
) -> PackFormat {
    PackFormat {
        name,
        magic,
        magic_offset,
        unpack_command,
    }
}

/// The offset of magic bytes with which a file begins.
const AT_START: usize = 0;
const TAR_MAGIC_OFFSET: usize = 257;

const GZIP: PackFormat = pack_format("gzip", b"\x1f\x8b", AT_START, "gzip -d");
const ZIP: PackFormat = pack_format("zip", b"PK\x03\x04", AT_START, "unzip");
const PACK_FORMATS: [PackFormat; 8] = [
    GZIP,
    ZIP,
    pack_format("zstd", b"\x28\xb5\x2f\xfd", AT_START, "zstd -d"),
    pack_format("xz", b"\xfd7zXZ\0", AT_START, "xz -d"),
    pack_format("bzip2", b"BZh", AT_START, "bzip2 -d"),
    pack_format("lz4", b"\x04\x22\x4d\x18", AT_START, "lz4 -d"),
    pack_format("7-Zip", b"7z\xbc\xaf\x27\x1c", AT_START, "7z x"),
    pack_format("tar", b"ustar", TAR_MAGIC_OFFSET, "tar -xf"),
];

impl PackFormat {
    fn matches_magic(&self, head: &[u8]) -> bool {
        head.get(self.magic_offset..)
            .is_some_and(|head| head.starts_with(self.magic))
    }
}

/// A backup, of which only the beginning has been read.
pub(super) struct BackupSource<'a> {
    path: &'a Path,
    file: File,
    head: Vec<u8>,
    /// The length of a regular file. `None` for a pipe or device.
    length: Option<u64>,
}

impl BackupSource<'_> {
    pub(super) fn open(path: &Path) -> Result<BackupSource<'_>, Failure> {
        if path.is_dir() {
            return Err(Failure::usage(
                format!(
                    "{} is a directory, but not an etcd data directory",
                    path.display()
                ),
                "specify a backup made by `snapshot save`",
            ));
        }

        BackupSource::from_file(File::open(path), path)
    }

    /// The backup in a file that is open already. `path` is for messages.
    pub(super) fn from_file(
        file: io::Result<File>,
        path: &Path,
    ) -> Result<BackupSource<'_>, Failure> {
        let opened = file.and_then(|mut file| {
            let metadata = file.metadata()?;
            Ok(BackupSource {
                path,
                head: read_head(&mut file)?,
                length: metadata.is_file().then_some(metadata.len()),
                file,
            })
        });
        opened.map_err(|error| read_failure(path, error.into()))
    }

    /// Locks the file against etcd. Fails if etcd is already using it. Other errors are ignored,
    /// because they do not mean that the file is in use.
    pub(super) fn lock(&self) -> Result<(), Failure> {
        match self.file.try_lock_shared() {
            Err(TryLockError::WouldBlock) => Err(Failure::new(
                Exit::Other,
                format!("{} is in use", self.path.display()),
                "stop etcd first, or create a backup with `snapshot save`",
            )),
            _ => Ok(()),
        }
    }

    /// The length, if this is a regular file that needs no unpacking.
    fn plain_length(&self) -> Option<u64> {
        self.length
            .filter(|_| BackupHeader::of(&self.head).is_some())
    }

    /// The backup as a plain file: the source itself, or else a copy in the directory for temporary
    /// files.
    pub(super) fn into_plain_file(self) -> Result<File, Failure> {
        if self.plain_length().is_some() {
            return Ok(self.file);
        }

        let dir = std::env::temp_dir();
        let copy = create_temp_file(&dir)?;
        self.copy_to(&copy, &dir)?;
        Ok(copy)
    }

    /// Writes the plain backup to a file at `out_path`, without checking it. If `out` has no
    /// name, `out_path` is its directory.
    pub(super) fn copy_to(self, out: &File, out_path: &Path) -> Result<(), Failure> {
        let transfer = BackupTransfer {
            source_path: self.path,
            out,
            out_path,
        };

        if let Some(length) = self.plain_length() {
            transfer.check_space(length)?;
            return copy_file(&self.file, length, out)
                .map_err(|error| write_failure(out_path, &error));
        }

        let is_regular_file = self.length.is_some();
        let stream = self.head.as_slice().chain(&self.file);
        if GZIP.matches_magic(&self.head) {
            transfer.copy_stream(MultiGzDecoder::new(stream), Some(&GZIP))
        } else if !ZIP.matches_magic(&self.head) {
            let pack_format = None;
            transfer.copy_stream(stream, pack_format)
        } else if is_regular_file {
            transfer.copy_from_zip(&self.file)
        } else {
            transfer.copy_from_piped_zip(&self.head, stream)
        }
    }
}

/// The transfer of a backup from its source to a file.
#[derive(Clone, Copy)]
struct BackupTransfer<'a> {
    source_path: &'a Path,
    out: &'a File,
    out_path: &'a Path,
}

impl BackupTransfer<'_> {
    /// Copies a backup of unknown length, which was unpacked from `format`, or not packed if
    /// `None`.
    fn copy_stream(self, mut input: impl Read, format: Option<&PackFormat>) -> Result<(), Failure> {
        let to_failure = |error: BackupError| match (format, error) {
            (Some(format), BackupError::Io(error)) => self.unpack_failure(format, &error),
            (_, error) => read_failure(self.source_path, error),
        };

        let head = read_head(&mut input).map_err(|error| to_failure(error.into()))?;
        let header =
            BackupHeader::of(&head).ok_or_else(|| self.not_a_backup_failure(&head, format))?;

        let mut tee = TeeReader::new(
            head.as_slice().chain(input),
            self,
            self.stream_limit_bytes(Some(header))?,
        );
        let copied = match header {
            // A legacy backup, in the format of release 0.1, has no length in its header; only its
            // frames show where it ends.
            BackupHeader::Legacy => {
                legacy::check(BufReader::with_capacity(CHUNK_BYTES, &mut tee)).map(drop)
            }
            _ => tee.drain().map_err(BackupError::Io),
        };
        copied.map_err(|error| tee.write_failure.unwrap_or_else(|| to_failure(error)))
    }

    /// Copies the only backup in an archive.
    fn copy_from_zip(self, archive: impl Read + Seek) -> Result<(), Failure> {
        let to_failure = |error| self.unpack_failure(&ZIP, &error);
        let reject = |reason: String| {
            self.source_failure(
                &reason,
                "unpack it with `unzip`, and specify the extracted backup",
            )
        };

        let mut archive = ZipArchive::new(BufReader::new(archive)).map_err(to_failure)?;
        if archive.len() > ZIP_FILES_MAX {
            return Err(reject(format!(
                "it is a zip archive with more than the limit of {ZIP_FILES_MAX} files"
            )));
        }

        let index = match find_backups_in_zip(&mut archive).map_err(to_failure)?[..] {
            [index] => index,
            // The only file is not a backup. The code below reports what it is.
            [] if archive.len() == 1 => 0,
            ref indexes => {
                return Err(reject(format!(
                    "it is a zip archive with {} backups",
                    indexes.len()
                )));
            }
        };

        self.copy_stream(archive.by_index(index).map_err(to_failure)?, Some(&ZIP))
    }

    /// A zip archive has its index at the end, so a piped one is first saved to a temporary file.
    /// The header of its first entry determines the size limit.
    fn copy_from_piped_zip(self, head: &[u8], stream: impl Read) -> Result<(), Failure> {
        // `out_path` may be a file or a directory.
        let dir = self.out_path.ancestors().find(|path| path.is_dir());
        let dir = dir.unwrap_or(Path::new("."));
        let archive = &create_temp_file(dir)?;
        let to_archive = BackupTransfer {
            out: archive,
            out_path: dir,
            ..self
        };

        let mut tee = TeeReader::new(
            stream,
            to_archive,
            self.stream_limit_bytes(first_zip_entry_header(head))?,
        );
        let stored = tee.drain();
        stored.map_err(|error| {
            tee.write_failure
                .unwrap_or_else(|| read_failure(self.source_path, error.into()))
        })?;

        self.copy_from_zip(archive)
    }

    /// The most bytes to accept from a stream with this header.
    fn stream_limit_bytes(self, header: Option<BackupHeader>) -> Result<u64, Failure> {
        Ok(match header {
            Some(BackupHeader::Etcd { bytes }) => {
                self.check_space(bytes)?;
                bytes
                    .saturating_mul(2)
                    .saturating_add(PREALLOCATION_BYTES_MAX)
                    .min(self.free_bytes())
            }
            // Use at most half of the free space, because a node needs as much space again to start
            // from the restored backup.
            Some(_) => self.free_bytes() / 2,
            // The first file of a piped zip archive is not a backup, so no length is known.
            None => PREALLOCATION_BYTES_MAX,
        })
    }

    /// The free space for the output, or `u64::MAX` if its file system does not report a size.
    fn free_bytes(self) -> u64 {
        match rustix::fs::fstatvfs(self.out) {
            Ok(disk) if disk.f_blocks > 0 => disk.f_bfree.saturating_mul(disk.f_frsize),
            _ => u64::MAX,
        }
    }

    fn check_space(self, bytes: u64) -> Result<(), Failure> {
        let free_bytes = self.free_bytes();
        if bytes <= free_bytes {
            return Ok(());
        }

        let reason = format!(
            "the backup has {}, but only {} are free",
            format_size(bytes),
            format_size(free_bytes)
        );
        Err(write_failure(self.out_path, &io::Error::other(reason)))
    }

    /// Explains what a file that begins with `head` is, if not a backup. `outer` is the format from
    /// which it was unpacked, if any.
    fn not_a_backup_failure(self, head: &[u8], outer: Option<&PackFormat>) -> Failure {
        let inner = PACK_FORMATS
            .iter()
            .find(|format| format.matches_magic(head));
        let hint = "create a backup with `snapshot save`";
        match (inner, outer) {
            (Some(inner), _) => {
                let outer_note = outer.map(|outer| format!(", and then with {}", outer.name));
                self.source_failure(
                    &format!(
                        "it is packed with {}{}",
                        inner.name,
                        outer_note.unwrap_or_default()
                    ),
                    &format!(
                        "unpack it with `{}`; only gzip and zip are unpacked here, once",
                        inner.unpack_command
                    ),
                )
            }
            (None, Some(outer)) => {
                let reason = format!("it is packed with {}, but contains no backup", outer.name);
                self.source_failure(&reason, hint)
            }
            (None, None) if head.is_empty() => self.source_failure("it is empty", hint),
            // `Foreign` means that the file is neither a backup nor an etcd database.
            (None, None) => read_failure(self.source_path, BackupError::Foreign),
        }
    }

    fn unpack_failure(self, format: &PackFormat, error: &dyn std::error::Error) -> Failure {
        self.source_failure(
            &format!(
                "it is packed with {}, and cannot be unpacked: {error}",
                format.name
            ),
            &format!(
                "check that the file is complete, or unpack it with `{}`",
                format.unpack_command
            ),
        )
    }

    fn source_failure(self, reason: &str, hint: &str) -> Failure {
        Failure::new(
            Exit::Other,
            format!("{}: {reason}", self.source_path.display()),
            hint,
        )
    }
}

/// A reader that also writes what is read, up to a limit.
struct TeeReader<'a, R> {
    input: R,
    transfer: BackupTransfer<'a>,
    bytes_read: u64,
    bytes_max: u64,
    /// Why writing has failed or the limit was exceeded. `Read` can only return an `io::Error`, so
    /// the caller takes the details from here.
    write_failure: Option<Failure>,
}

impl<'a, R: Read> TeeReader<'a, R> {
    fn new(input: R, transfer: BackupTransfer<'a>, bytes_max: u64) -> TeeReader<'a, R> {
        TeeReader {
            input,
            transfer,
            bytes_read: 0,
            bytes_max,
            write_failure: None,
        }
    }

    /// Reads to the end, and so writes all of the input.
    fn drain(&mut self) -> io::Result<()> {
        io::copy(
            &mut BufReader::with_capacity(CHUNK_BYTES, self),
            &mut io::sink(),
        )
        .map(drop)
    }

    fn write_chunk(&mut self, chunk: &[u8]) -> Result<(), Failure> {
        self.bytes_read += chunk.len() as u64;
        if self.bytes_read > self.bytes_max {
            let limit = format_size(self.bytes_max);
            return Err(self.transfer.source_failure(
                &format!("it is longer than the limit of {limit}, set by its header and the free disk space"),
                "if it is a backup, pass it as a plain file",
            ));
        }

        let written = self.transfer.out.write_all(chunk);
        written.map_err(|error| write_failure(self.transfer.out_path, &error))
    }
}

impl<R: Read> Read for TeeReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.write_failure = self.write_chunk(&buffer[..length]).err();
        match self.write_failure {
            Some(_) => Err(io::ErrorKind::Other.into()),
            None => Ok(length),
        }
    }
}

fn copy_file(mut from: &File, length: u64, mut to: &File) -> io::Result<()> {
    let progress = byte_progress_bar("copying");
    progress.set_length(length);
    from.rewind()?;

    loop {
        // When `io::copy` gets two files, the file system may share their blocks instead of copying
        // the data.
        match io::copy(&mut from.take(PROGRESS_STEP_BYTES), &mut to)? {
            0 => return Ok(()),
            bytes => progress.inc(bytes),
        }
    }
}

fn read_head(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take(BackupHeader::BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// The positions of the backups among the files of an archive.
fn find_backups_in_zip(archive: &mut ZipArchive<impl Read + Seek>) -> ZipResult<Vec<usize>> {
    let mut indexes = Vec::new();
    for index in 0..archive.len() {
        if BackupHeader::of(&read_head(&mut archive.by_index(index)?)?).is_some() {
            indexes.push(index);
        }
    }
    Ok(indexes)
}

/// The backup header of the first file in a zip archive, read from the archive's first bytes.
fn first_zip_entry_header(mut head: &[u8]) -> Option<BackupHeader> {
    // k3s writes the length and the checksum after the file, so the length is not known here.
    let options = ZipReadOptions::new().override_compressed_size(u64::MAX);
    let file = read_zipfile_from_stream_with_options(&mut head, options).ok()??;

    let mut unpacked = Vec::new();
    // `head` ends within the file, so an error is expected. The bytes before it are enough.
    let _ = file.take(BackupHeader::BYTES).read_to_end(&mut unpacked);
    BackupHeader::of(&unpacked)
}

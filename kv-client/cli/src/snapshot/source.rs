//! Opens a backup from a file or a pipe, plain or packed. The format is detected from the contents,
//! not the name.
//!
//! A database begins with its length. So nothing is written before it is known to be one that fits
//! on the disk, and a stream is cut off when it goes far beyond that length.

use std::fs::{File, TryLockError};
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::Path;

use flate2::read::MultiGzDecoder;
use kv_backup::{BackupError, Beginning, legacy};
use zip::read::{ZipReadOptions, read_zipfile_from_stream_with_options};
use zip::{ZipArchive, result::ZipResult};

use super::{progress, temporary_file, unreadable, unwritable};
use crate::exit::{Exit, Failure};
use crate::text::size;

/// etcd allocates its file ahead: up to twice what it uses, or in steps of 16 MiB. A stream may be
/// this much longer than twice its pages.
const AHEAD_BYTES_MAX: u64 = 32 << 20;
/// The most files in a zip archive. Each is looked into, because installers pack their own files
/// beside the backup.
const ZIP_FILES_MAX: usize = 1_000;
/// Bytes that are copied at a time.
const PIECE_BYTES: usize = 256 << 10;
/// Bytes that are copied between two files before the progress is shown again.
const STEP_BYTES: u64 = 64 << 20;

/// A format that packs files.
struct Packer {
    name: &'static str,
    /// The bytes by which it is known, and their position.
    magic: (&'static [u8], usize),
    /// The command that unpacks it.
    undo: &'static str,
}

const fn packer(name: &'static str, magic: &'static [u8], at: usize, undo: &'static str) -> Packer {
    let magic = (magic, at);
    Packer { name, magic, undo }
}

const GZIP: Packer = packer("gzip", b"\x1f\x8b", 0, "gzip -d");
const ZIP: Packer = packer("zip", b"PK\x03\x04", 0, "unzip");
const PACKERS: [Packer; 8] = [
    GZIP,
    ZIP,
    packer("zstd", b"\x28\xb5\x2f\xfd", 0, "zstd -d"),
    packer("xz", b"\xfd7zXZ\0", 0, "xz -d"),
    packer("bzip2", b"BZh", 0, "bzip2 -d"),
    packer("lz4", b"\x04\x22\x4d\x18", 0, "lz4 -d"),
    packer("7-Zip", b"7z\xbc\xaf\x27\x1c", 0, "7z x"),
    packer("tar", b"ustar", 257, "tar -xf"),
];

impl Packer {
    fn has_made(&self, head: &[u8]) -> bool {
        let (magic, at) = self.magic;
        head.get(at..).is_some_and(|head| head.starts_with(magic))
    }
}

/// A backup, of which only the beginning has been read.
pub(super) struct Source<'a> {
    path: &'a Path,
    file: File,
    head: Vec<u8>,
    /// The length of a regular file. `None` for a pipe or device.
    length: Option<u64>,
}

impl Source<'_> {
    pub(super) fn open(path: &Path) -> Result<Source<'_>, Failure> {
        if path.is_dir() {
            return Err(Failure::usage(
                format!(
                    "{} is a directory, but not an etcd data directory",
                    path.display()
                ),
                "specify a backup made by `snapshot save`",
            ));
        }
        Source::of(File::open(path), path)
    }

    /// The backup in a file that is open already. `path` is for messages.
    pub(super) fn of(file: io::Result<File>, path: &Path) -> Result<Source<'_>, Failure> {
        let opened = file.and_then(|mut file| {
            let found = file.metadata()?;
            Ok(Source {
                path,
                head: head_of(&mut file)?,
                length: found.is_file().then_some(found.len()),
                file,
            })
        });
        opened.map_err(|error| unreadable(path, error.into()))
    }

    /// Locks the file against etcd. Fails if etcd is already using it.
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

    fn plain_length(&self) -> Option<u64> {
        self.length.filter(|_| Beginning::of(&self.head).is_some())
    }

    /// The backup as a plain file: the source itself, or else a copy in the directory for temporary
    /// files.
    pub(super) fn into_plain_file(self) -> Result<File, Failure> {
        if self.plain_length().is_some() {
            return Ok(self.file);
        }
        let dir = std::env::temp_dir();
        let copy = temporary_file(&dir)?;
        self.copy_to(&copy, &dir)?;
        Ok(copy)
    }

    /// Writes the plain backup to a file at `out_path`, without checking it. For a file without a
    /// name, that is its directory.
    pub(super) fn copy_to(self, out: &File, out_path: &Path) -> Result<(), Failure> {
        let copy = Transfer {
            from: self.path,
            out,
            out_path,
        };
        if let Some(length) = self.plain_length() {
            copy.check_space(length)?;
            return copy_file(&self.file, length, out)
                .map_err(|error| unwritable(out_path, &error));
        }
        let whole = self.head.as_slice().chain(&self.file);
        if GZIP.has_made(&self.head) {
            copy.of_stream(MultiGzDecoder::new(whole), Some(&GZIP))
        } else if !ZIP.has_made(&self.head) {
            copy.of_stream(whole, None)
        } else if self.length.is_some() {
            copy.of_zip(&self.file)
        } else {
            copy.of_piped_zip(&self.head, whole)
        }
    }
}

/// The transfer of a backup from its source to a file.
#[derive(Clone, Copy)]
struct Transfer<'a> {
    from: &'a Path,
    out: &'a File,
    out_path: &'a Path,
}

impl Transfer<'_> {
    /// Copies a backup of unknown length, which has come out of `packer`.
    fn of_stream(self, mut input: impl Read, packer: Option<&Packer>) -> Result<(), Failure> {
        let failed = |error: BackupError| match (packer, error) {
            (Some(packer), BackupError::Io(error)) => self.not_unpacked(packer, &error),
            (_, error) => unreadable(self.from, error),
        };
        let head = head_of(&mut input).map_err(|error| failed(error.into()))?;
        let beginning = Beginning::of(&head).ok_or_else(|| self.no_backup(&head, packer))?;
        let mut tee = Tee::new(
            head.as_slice().chain(input),
            self,
            self.limit(Some(beginning))?,
        );
        let copied = match beginning {
            // A legacy backup has no length in its header; only its frames show where it ends.
            Beginning::Legacy => {
                legacy::check(BufReader::with_capacity(PIECE_BYTES, &mut tee)).map(drop)
            }
            _ => tee.drain().map_err(BackupError::Io),
        };
        copied.map_err(|error| tee.failure.unwrap_or_else(|| failed(error)))
    }

    /// Copies the only backup in an archive.
    fn of_zip(self, archive: impl Read + Seek) -> Result<(), Failure> {
        let failed = |error| self.not_unpacked(&ZIP, &error);
        let refused = |why: String| {
            self.refused(
                &why,
                "unpack it with `unzip`, and specify the extracted backup",
            )
        };
        let mut archive = ZipArchive::new(BufReader::new(archive)).map_err(failed)?;
        if archive.len() > ZIP_FILES_MAX {
            return Err(refused(format!(
                "it is a zip archive with more than the limit of {ZIP_FILES_MAX} files"
            )));
        }
        let index = match backups_in(&mut archive).map_err(failed)?[..] {
            [index] => index,
            // The only file is not a backup. The code below reports what it is.
            [] if archive.len() == 1 => 0,
            ref found => {
                return Err(refused(format!(
                    "it is a zip archive with {} backups",
                    found.len()
                )));
            }
        };
        self.of_stream(archive.by_index(index).map_err(failed)?, Some(&ZIP))
    }

    /// An archive lists its files at its end, so it is stored first. Its first file decides how
    /// long it may be.
    fn of_piped_zip(self, head: &[u8], whole: impl Read) -> Result<(), Failure> {
        let dir = self.out_path.ancestors().find(|path| path.is_dir());
        let dir = dir.unwrap_or(Path::new("."));
        let archive = &temporary_file(dir)?;
        let to_archive = Transfer {
            out: archive,
            out_path: dir,
            ..self
        };
        let mut tee = Tee::new(whole, to_archive, self.limit(first_in_zip(head))?);
        let stored = tee.drain();
        stored.map_err(|error| {
            tee.failure
                .unwrap_or_else(|| unreadable(self.from, error.into()))
        })?;
        self.of_zip(archive)
    }

    /// The most bytes to accept from a stream with this beginning.
    fn limit(self, beginning: Option<Beginning>) -> Result<u64, Failure> {
        Ok(match beginning {
            Some(Beginning::Etcd { bytes }) => {
                self.check_space(bytes)?;
                bytes
                    .saturating_mul(2)
                    .saturating_add(AHEAD_BYTES_MAX)
                    .min(self.free_bytes())
            }
            // A node needs as much space again to start from it.
            Some(_) => self.free_bytes() / 2,
            None => AHEAD_BYTES_MAX,
        })
    }

    /// Some file systems do not know their size.
    fn free_bytes(self) -> u64 {
        match rustix::fs::fstatvfs(self.out) {
            Ok(disk) if disk.f_blocks > 0 => disk.f_bfree.saturating_mul(disk.f_frsize),
            _ => u64::MAX,
        }
    }

    fn check_space(self, bytes: u64) -> Result<(), Failure> {
        let free = self.free_bytes();
        if bytes <= free {
            return Ok(());
        }
        let why = format!(
            "the backup has {}, but only {} are free",
            size(bytes),
            size(free)
        );
        Err(unwritable(self.out_path, &io::Error::other(why)))
    }

    /// Says what a file with this beginning is instead, which has come out of `outer`.
    fn no_backup(self, head: &[u8], outer: Option<&Packer>) -> Failure {
        let inner = PACKERS.iter().find(|packer| packer.has_made(head));
        let another = "create a backup with `snapshot save`";
        match (inner, outer) {
            (Some(inner), _) => {
                let then = outer.map(|outer| format!(", and then with {}", outer.name));
                self.refused(
                    &format!(
                        "it is packed with {}{}",
                        inner.name,
                        then.unwrap_or_default()
                    ),
                    &format!(
                        "unpack it with `{}`; only gzip and zip are unpacked here, once",
                        inner.undo
                    ),
                )
            }
            (None, Some(outer)) => {
                let why = format!("it is packed with {}, but contains no backup", outer.name);
                self.refused(&why, another)
            }
            (None, None) if head.is_empty() => self.refused("it is empty", another),
            (None, None) => unreadable(self.from, BackupError::Foreign),
        }
    }

    fn not_unpacked(self, packer: &Packer, error: &dyn std::error::Error) -> Failure {
        self.refused(
            &format!(
                "it is packed with {}, and cannot be unpacked: {error}",
                packer.name
            ),
            &format!(
                "check that the file is complete, or unpack it with `{}`",
                packer.undo
            ),
        )
    }

    fn refused(self, why: &str, hint: &str) -> Failure {
        Failure::new(Exit::Other, format!("{}: {why}", self.from.display()), hint)
    }
}

/// A reader that also writes what is read, up to a limit.
struct Tee<'a, R> {
    input: R,
    to: Transfer<'a>,
    bytes: u64,
    bytes_max: u64,
    /// The cause of an error that is not one of the input.
    failure: Option<Failure>,
}

impl<'a, R: Read> Tee<'a, R> {
    fn new(input: R, to: Transfer<'a>, bytes_max: u64) -> Tee<'a, R> {
        Tee {
            input,
            to,
            bytes: 0,
            bytes_max,
            failure: None,
        }
    }

    fn drain(&mut self) -> io::Result<()> {
        io::copy(
            &mut BufReader::with_capacity(PIECE_BYTES, self),
            &mut io::sink(),
        )
        .map(drop)
    }

    fn store(&mut self, piece: &[u8]) -> Result<(), Failure> {
        self.bytes += piece.len() as u64;
        if self.bytes > self.bytes_max {
            let limit = size(self.bytes_max);
            return Err(self.to.refused(
                &format!("it is longer than the limit of {limit}, set by its header and the free disk space"),
                "if it is a backup, pass it as a plain file",
            ));
        }
        let written = self.to.out.write_all(piece);
        written.map_err(|error| unwritable(self.to.out_path, &error))
    }
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.input.read(buffer)?;
        self.failure = self.store(&buffer[..length]).err();
        match self.failure {
            Some(_) => Err(io::ErrorKind::Other.into()),
            None => Ok(length),
        }
    }
}

fn copy_file(mut from: &File, length: u64, mut to: &File) -> io::Result<()> {
    let progress = progress("copying");
    progress.set_length(length);
    from.rewind()?;
    loop {
        // Between two files, the system may share the blocks.
        match io::copy(&mut from.take(STEP_BYTES), &mut to)? {
            0 => return Ok(()),
            bytes => progress.inc(bytes),
        }
    }
}

fn head_of(input: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    input.take(Beginning::BYTES).read_to_end(&mut head)?;
    Ok(head)
}

/// The positions of the backups among the files of an archive.
fn backups_in(archive: &mut ZipArchive<impl Read + Seek>) -> ZipResult<Vec<usize>> {
    let mut found = Vec::new();
    for index in 0..archive.len() {
        if Beginning::of(&head_of(&mut archive.by_index(index)?)?).is_some() {
            found.push(index);
        }
    }
    Ok(found)
}

/// The backup that the beginning of a zip archive begins with.
fn first_in_zip(mut head: &[u8]) -> Option<Beginning> {
    // k3s writes the length and the checksum behind the file.
    let options = ZipReadOptions::new().override_compressed_size(u64::MAX);
    let file = read_zipfile_from_stream_with_options(&mut head, options).ok()??;
    let mut unpacked = Vec::new();
    // This fails where the beginning ends.
    let _ = file.take(Beginning::BYTES).read_to_end(&mut unpacked);
    Beginning::of(&unpacked)
}

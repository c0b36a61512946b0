//! Hashes the beginning of a file, a part at a time.

use std::io;

use sha2::{Digest, Sha256};

use crate::{bolt::ReadAt, error::HASH_BYTES};

/// Bytes that are read at a time.
const READ_BYTES: u64 = 256 << 10;

/// The SHA-256 of a file up to a position, while it is being computed.
pub(crate) struct FileDigest<'a, F> {
    file: &'a F,
    hasher: Sha256,
    buffer: Vec<u8>,
    offset: u64,
    end: u64,
}

impl<'a, F: ReadAt> FileDigest<'a, F> {
    /// Prepares to feed `hasher` the bytes of `file` before the offset `end`.
    pub(crate) fn new(file: &'a F, hasher: Sha256, end: u64) -> FileDigest<'a, F> {
        FileDigest {
            file,
            hasher,
            buffer: vec![0; READ_BYTES.min(end) as usize],
            offset: 0,
            end,
        }
    }

    /// Hashes whole chunks until all bytes before `position` are included.
    pub(crate) fn advance_to(&mut self, position: u64) -> io::Result<()> {
        while self.offset < position.min(self.end) {
            let chunk = &mut self.buffer[..READ_BYTES.min(self.end - self.offset) as usize];
            self.file.read_at(chunk, self.offset)?;
            self.hasher.update(&*chunk);
            self.offset += chunk.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<[u8; HASH_BYTES]> {
        self.advance_to(self.end)?;
        Ok(self.hasher.finalize().into())
    }
}

//! The format of backups that release 0.1 wrote, which can still be restored.
//!
//! ```text
//! "quorate backup 1\n"
//! { length u32 LE (not 0), bytes }*      the first frame is the manifest, as JSON
//! 0 u32                                  the end of the frames
//! 0 u8 *                                 padding to a multiple of 512 bytes
//! SHA-256 of everything above
//! ```
//!
//! The encoding is deterministic, and a reader that reaches the end has verified every bit. From
//! the length of the file, etcd's own client recognizes it as a snapshot that ends with a hash. The
//! node defines the content of the frames after the manifest, and validates it.

use std::io::Read;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::{BackupError, HASH_BYTES, Hash};

pub(crate) const MAGIC: &[u8] = b"quorate backup 1\n";
/// The beginning of [`MAGIC`], which is the same in all versions.
pub(crate) const MAGIC_PREFIX: &[u8] = b"quorate backup ";
/// The data before the hash is padded to a multiple of this.
pub(crate) const BLOCK_BYTES: u64 = 512;
/// The size of the length field before each frame.
pub(crate) const LENGTH_BYTES: usize = 4;
/// The maximum length of a frame, in bytes.
pub const FRAME_BYTES_MAX: usize = 64 << 20;

/// The description of a backup, which is its first frame.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The release of the node that made it.
    pub release: String,
    /// The cluster that was backed up.
    pub cluster_id: u64,
    /// The revision that was backed up.
    pub revision: i64,
    /// The compacted revision; -1 for none.
    pub compacted: i64,
    /// The number of keys at that revision.
    pub keys: u64,
}

/// Writes a backup, piece by piece. For tests: this release writes the format of etcd.
#[derive(Debug)]
pub struct Encoder {
    hasher: Sha256,
    bytes: u64,
}

impl Encoder {
    /// Starts a backup. Also returns the first bytes of the file.
    pub fn new(manifest: &Manifest) -> (Encoder, Vec<u8>) {
        let mut encoder = Encoder {
            hasher: Sha256::new(),
            bytes: 0,
        };
        let mut header = encoder.track_output(MAGIC.to_vec());
        let manifest = serde_json::to_vec(manifest).unwrap_or_default();
        header.append(&mut encoder.frame(&manifest));
        (encoder, header)
    }

    /// Returns the bytes of the next frame.
    ///
    /// # Panics
    /// If the frame is empty, or longer than [`FRAME_BYTES_MAX`].
    pub fn frame(&mut self, frame: &[u8]) -> Vec<u8> {
        assert!(
            !frame.is_empty() && frame.len() <= FRAME_BYTES_MAX,
            "a frame of {} bytes",
            frame.len()
        );
        let length = frame.len() as u32;
        self.track_output([&length.to_le_bytes()[..], frame].concat())
    }

    /// Returns the last bytes of the file.
    pub fn finish(mut self) -> Vec<u8> {
        // A length field of zero ends the frames, and more zeros fill the block.
        let length = (self.bytes + LENGTH_BYTES as u64).next_multiple_of(BLOCK_BYTES) - self.bytes;
        let mut trailer = self.track_output(vec![0; length as usize]);
        trailer.extend_from_slice(&self.hasher.finalize());
        trailer
    }

    /// Adds bytes to the hash and the length of the file, and returns them.
    fn track_output(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        self.hasher.update(&bytes);
        self.bytes += bytes.len() as u64;
        bytes
    }
}

/// Reads a backup, piece by piece. Do not rely on its contents before [`Decoder::next`] has reached
/// the end, which verifies them.
#[derive(Debug)]
pub struct Decoder<R> {
    input: R,
    hasher: Sha256,
    bytes: u64,
    manifest: Manifest,
    /// Set once the end has been read and verified.
    hash: Option<Hash>,
}

impl<R: Read> Decoder<R> {
    /// Reads the beginning, including the manifest.
    ///
    /// # Errors
    /// [`BackupError`].
    pub fn new(input: R) -> Result<Decoder<R>, BackupError> {
        let mut decoder = Decoder {
            input,
            hasher: Sha256::new(),
            bytes: 0,
            manifest: Manifest::default(),
            hash: None,
        };

        let magic = decoder
            .read_and_hash(MAGIC.len())
            .map_err(|error| match error {
                // A file that is shorter than the magic is not a backup at all.
                BackupError::Damaged(_) => BackupError::Foreign,
                other => other,
            })?;
        if magic != MAGIC {
            let is_other_version = magic.starts_with(MAGIC_PREFIX);
            return Err(if is_other_version {
                BackupError::Newer
            } else {
                BackupError::Foreign
            });
        }

        let manifest = decoder
            .next()?
            .ok_or(BackupError::Damaged("there is no manifest"))?;
        decoder.manifest = serde_json::from_slice(&manifest)
            .map_err(|_| BackupError::Damaged("the manifest cannot be read"))?;
        Ok(decoder)
    }

    /// The manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// The hash, once the whole backup was read.
    pub fn hash(&self) -> Option<Hash> {
        self.hash
    }

    /// Bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the next frame. `None` means that there are no more frames, and that all of them are
    /// undamaged.
    ///
    /// # Errors
    /// [`BackupError`].
    #[allow(
        clippy::should_implement_trait,
        reason = "an iterator would continue after an error"
    )]
    pub fn next(&mut self) -> Result<Option<Vec<u8>>, BackupError> {
        if self.hash.is_some() {
            return Ok(None);
        }

        let length = self.read_and_hash(LENGTH_BYTES)?;
        let length = length
            .first_chunk()
            .map_or(0, |bytes| u32::from_le_bytes(*bytes)) as usize;
        match length {
            0 => {
                self.verify_trailer()?;
                Ok(None)
            }
            1..=FRAME_BYTES_MAX => self.read_and_hash(length).map(Some),
            _ => Err(BackupError::Damaged("a frame is too long")),
        }
    }

    fn verify_trailer(&mut self) -> Result<(), BackupError> {
        let padding = self.bytes.next_multiple_of(BLOCK_BYTES) - self.bytes;
        if self
            .read_and_hash(padding as usize)?
            .iter()
            .any(|byte| *byte != 0)
        {
            return Err(BackupError::Damaged("its padding is not zero"));
        }

        let actual_hash: [u8; HASH_BYTES] = self.hasher.clone().finalize().into();
        if self.read_and_hash(HASH_BYTES)? != actual_hash {
            return Err(BackupError::Damaged("its hash does not match"));
        }
        let has_trailing_data = self.input.read(&mut [0])? != 0;
        if has_trailing_data {
            return Err(BackupError::Damaged("there is data after its end"));
        }

        self.hash = Some(Hash(actual_hash));
        Ok(())
    }

    fn read_and_hash(&mut self, length: usize) -> Result<Vec<u8>, BackupError> {
        let mut bytes = Vec::new();
        // Allocates only as much memory as there is data, even if the length is wrong.
        let read_bytes = self
            .input
            .by_ref()
            .take(length as u64)
            .read_to_end(&mut bytes)?;
        if read_bytes < length {
            return Err(BackupError::Damaged("it is truncated"));
        }

        self.hasher.update(&bytes);
        self.bytes += length as u64;
        Ok(bytes)
    }
}

/// Reads and verifies a whole backup. Returns its manifest, its hash, and its length in bytes.
///
/// # Errors
/// [`BackupError`].
pub fn check(input: impl Read) -> Result<(Manifest, Hash, u64), BackupError> {
    let mut decoder = Decoder::new(input)?;
    while decoder.next()?.is_some() {}
    let hash = decoder
        .hash()
        .ok_or(BackupError::Damaged("it is truncated"))?;
    Ok((decoder.manifest, hash, decoder.bytes))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn manifest() -> Manifest {
        Manifest {
            release: "1.2.3".to_owned(),
            cluster_id: u64::MAX,
            revision: 7,
            compacted: -1,
            keys: 3,
        }
    }

    fn encode(frames: &[Vec<u8>]) -> Vec<u8> {
        let (mut encoder, mut file) = Encoder::new(&manifest());
        for frame in frames {
            file.append(&mut encoder.frame(frame));
        }
        file.append(&mut encoder.finish());
        file
    }

    fn decode(file: &[u8]) -> Result<Vec<Vec<u8>>, BackupError> {
        let mut decoder = Decoder::new(file)?;
        let mut frames = Vec::new();
        while let Some(frame) = decoder.next()? {
            frames.push(frame);
        }
        assert!(decoder.hash().is_some());
        Ok(frames)
    }

    fn arbitrary_frames() -> impl Strategy<Value = Vec<Vec<u8>>> {
        prop::collection::vec(prop::collection::vec(any::<u8>(), 1..700), 0..5)
    }

    proptest! {
        #[test]
        fn backup_round_trips_and_ends_with_a_hash_like_etcd(frames in arbitrary_frames()) {
            let file = encode(&frames);
            prop_assert_eq!(file.len() % BLOCK_BYTES as usize, HASH_BYTES);
            prop_assert_eq!(&decode(&file).unwrap(), &frames);

            let (decoded, hash, bytes) = check(&file[..]).unwrap();
            prop_assert_eq!((decoded, bytes), (manifest(), file.len() as u64));
            let hashed = &file[..file.len() - HASH_BYTES];
            let expected: [u8; HASH_BYTES] = Sha256::digest(hashed).into();
            prop_assert_eq!(hash, Hash(expected));
        }

        #[test]
        fn every_change_is_detected(
            frames in arbitrary_frames(), offset in any::<prop::sample::Index>(), bit in 0..8_u8,
        ) {
            let file = encode(&frames);
            let mut flipped = file.clone();
            flipped[offset.index(file.len())] ^= 1 << bit;

            prop_assert!(decode(&flipped).is_err());
            prop_assert!(decode(&file[..offset.index(file.len())]).is_err());
            prop_assert!(decode(&[&file[..], &[0]].concat()).is_err());
        }
    }

    #[test]
    fn foreign_and_newer_formats_are_rejected() {
        assert!(matches!(
            check(&b"SQLite format 3"[..]),
            Err(BackupError::Foreign)
        ));
        assert!(matches!(
            check(&b"quorate backup 2\nanything"[..]),
            Err(BackupError::Newer)
        ));
    }
}

//! Checks the reader of backups, for a fuzz target and a property test.

use sha2::{Digest, Sha256};

use crate::legacy::{BLOCK_BYTES, Decoder, Encoder, LENGTH_BYTES, MAGIC, Manifest, check};
use crate::{
    error::{BackupError, HASH_BYTES, Hash},
    etcd::Database,
};

/// Reads the input as an etcd database and as a backup of release 0.1. For the latter, it then
/// tries again with valid padding and a valid hash.
///
/// # Panics
/// If the reader is inconsistent.
pub fn file(input: &[u8]) {
    let _ = Database::open(input).and_then(|database| database.check());
    let _ = check_legacy_decoder(input);

    let repaired = with_valid_trailer(input);
    let result = check_legacy_decoder(&repaired);
    let has_magic = input.starts_with(MAGIC);
    assert!(has_magic || matches!(result, Err(BackupError::Foreign | BackupError::Newer)));
}

/// Backups with no frames after the manifest, with a few, and with frames that fill whole blocks.
pub fn seeds() -> Vec<Vec<u8>> {
    let manifest = Manifest {
        release: "1.2.3".to_owned(),
        cluster_id: 7,
        revision: 9,
        compacted: -1,
        keys: 2,
    };

    let encode_backup = |frame_lengths: &[usize]| {
        let (mut encoder, mut file) = Encoder::new(&manifest);
        for length in frame_lengths {
            file.append(&mut encoder.frame(&vec![b'f'; *length]));
        }
        file.append(&mut encoder.finish());
        file
    };
    vec![
        encode_backup(&[]),
        encode_backup(&[1, 30, 200]),
        encode_backup(&[600, 1]),
    ]
}

/// Decodes a backup frame by frame, and adds the lengths of the frames to `read_bytes`. Returns its
/// manifest, its hash and its length.
fn decode_frames(
    input: &[u8],
    read_bytes: &mut usize,
) -> Result<(Manifest, Option<Hash>, u64), BackupError> {
    let mut decoder = Decoder::new(input)?;
    while let Some(frame) = decoder.next()? {
        assert!(!frame.is_empty());
        *read_bytes += frame.len();
    }

    assert!(
        matches!(decoder.next(), Ok(None)),
        "nothing follows the end"
    );
    Ok((decoder.manifest().clone(), decoder.hash(), decoder.bytes()))
}

/// Asserts that decoding frame by frame agrees with checking the whole backup.
fn check_legacy_decoder(input: &[u8]) -> Result<(), BackupError> {
    let mut read_bytes = 0;
    let decoded = decode_frames(input, &mut read_bytes);
    assert!(read_bytes <= input.len());

    match (decoded, check(input)) {
        (Ok((manifest, hash, bytes)), Ok((checked_manifest, checked_hash, checked_bytes))) => {
            assert_eq!(
                (manifest, hash, bytes),
                (checked_manifest, Some(checked_hash), checked_bytes)
            );
            assert_eq!(bytes, input.len() as u64);
            Ok(())
        }
        (Err(error), Err(checked)) => {
            assert_eq!(BackupError::to_string(&error), checked.to_string());
            Err(error)
        }
        (decoded, checked) => panic!("{decoded:?}, but {checked:?}"),
    }
}

/// A backup of the complete frames in the input, with the matching padding and hash.
fn with_valid_trailer(input: &[u8]) -> Vec<u8> {
    // Find the end of the last complete frame.
    let mut end = MAGIC.len().min(input.len());
    while let Some(length) = input[end..]
        .first_chunk()
        .map(|bytes| u32::from_le_bytes(*bytes))
    {
        let next = (end + LENGTH_BYTES).checked_add(length as usize);
        match next {
            Some(next) if length > 0 && next <= input.len() => end = next,
            _ => break,
        }
    }

    // The zeros are the length field that ends the frames, and the padding.
    let mut file = input[..end].to_vec();
    file.resize(
        (end + LENGTH_BYTES).next_multiple_of(BLOCK_BYTES as usize),
        0,
    );
    let hash: [u8; HASH_BYTES] = Sha256::digest(&file).into();
    file.extend_from_slice(&hash);
    file
}

#[cfg(test)]
mod tests {
    /// Runs the fuzz target as a property test. `scripts/fuzz` selects it by this name.
    #[test]
    fn twin() {
        quorate_fuzzing::run_as_property_test("backup", super::seeds(), super::file);
    }
}

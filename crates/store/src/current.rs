//! Which generation of the data is live, in a real or a simulated directory, and in which format.
//!
//! A generation is one complete copy of the store's data. The file `CURRENT` names the live one.

use std::{
    fs::{self, File},
    io::{self, Write},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use crate::error::OpenError;

/// The newest format of a store. A format covers the layout of files, the keys and the records.
pub(crate) const NEWEST_FORMAT: u32 = 4;
/// The format with the current engine, but without compressed blocks and a saved index.
pub(crate) const UNCOMPRESSED_FORMAT: u32 = 3;
/// The keys and records of format 3, with sled alone as the engine.
pub(crate) const SLED_FORMAT: u32 = 2;

/// Whether a store has the newest format, `NEWEST_FORMAT`, and may therefore contain what release
/// 0.1.1 cannot read. Otherwise it is written in `UNCOMPRESSED_FORMAT`. Clones share the flag.
#[derive(Debug, Clone)]
pub(crate) struct StoreFormat(Arc<AtomicBool>);

impl StoreFormat {
    pub(crate) fn new(is_newest: bool) -> StoreFormat {
        StoreFormat(Arc::new(is_newest.into()))
    }

    pub(crate) fn is_newest(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn version(&self) -> u32 {
        if self.is_newest() {
            NEWEST_FORMAT
        } else {
            UNCOMPRESSED_FORMAT
        }
    }

    pub(crate) fn upgrade(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// The contents of `CURRENT`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CurrentGeneration {
    /// The live generation.
    pub(crate) generation: u64,
    /// The log index up to which it is durable, 0 at first.
    pub(crate) durable_index: u64,
}

/// The contents of `CURRENT` in a new store.
pub(crate) const FIRST_GENERATION: CurrentGeneration = CurrentGeneration {
    generation: 1,
    durable_index: 0,
};

/// The text of a `CURRENT` file.
pub(crate) fn encode_current(format: u32, current: CurrentGeneration) -> String {
    let CurrentGeneration {
        generation,
        durable_index,
    } = current;
    let body =
        format!("quorate store {format}\ngeneration {generation}\ndurable {durable_index}\n");
    let crc = crc32c::crc32c(body.as_bytes());
    format!("{body}checksum {crc:08x}\n")
}

/// Replaces the `CURRENT` file of a directory, atomically and durably.
pub(crate) fn write_current(dir: &Path, format: u32, current: CurrentGeneration) -> io::Result<()> {
    let temporary = dir.join("CURRENT.new");
    let mut file = File::create(&temporary)?;
    file.write_all(encode_current(format, current).as_bytes())?;
    file.sync_all()?;

    fs::rename(temporary, dir.join("CURRENT"))?;
    File::open(dir)?.sync_all()
}

/// Returns the format and the contents of a `CURRENT` file.
pub(crate) fn parse_current(
    dir: &Path,
    bytes: &[u8],
) -> Result<(u32, CurrentGeneration), OpenError> {
    let damage_error = || OpenError::Damaged {
        dir: dir.to_owned(),
        reason: "the file CURRENT is damaged".into(),
    };

    let contents = std::str::from_utf8(bytes).map_err(|_| damage_error())?;
    let (body, checksum) = contents.rsplit_once("checksum ").ok_or_else(damage_error)?;
    let crc = u32::from_str_radix(checksum.trim_end(), 16).map_err(|_| damage_error())?;
    if crc != crc32c::crc32c(body.as_bytes()) {
        return Err(damage_error());
    }

    let mut lines = body.lines();
    let mut next_field = |name: &str| {
        lines
            .next()
            .and_then(|line| line.strip_prefix(name)?.parse::<u64>().ok())
    };

    let format = next_field("quorate store ").ok_or_else(damage_error)?;
    let format = u32::try_from(format).unwrap_or(u32::MAX);
    if format > NEWEST_FORMAT {
        return Err(OpenError::NewerVersion {
            dir: dir.to_owned(),
            found: format,
            known: NEWEST_FORMAT,
        });
    }
    if format < SLED_FORMAT {
        return Err(OpenError::Damaged {
            dir: dir.to_owned(),
            reason: format!("it has format {format}, which is no longer supported"),
        });
    }

    let current = CurrentGeneration {
        generation: next_field("generation ").ok_or_else(damage_error)?,
        durable_index: next_field("durable ").ok_or_else(damage_error)?,
    };
    // The text must be exactly what this version writes, so that every flipped bit is detected.
    if contents != encode_current(format, current) {
        return Err(damage_error());
    }
    Ok((format, current))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_file_round_trips_and_flipped_bits_are_detected() {
        let dir = Path::new("d");
        let current = CurrentGeneration {
            generation: 12,
            durable_index: 34_567,
        };
        let text = encode_current(NEWEST_FORMAT, current);
        assert_eq!(
            parse_current(dir, text.as_bytes()).expect("parses"),
            (NEWEST_FORMAT, current)
        );

        for offset in 0..text.len() {
            for bit in 0..8 {
                let mut flipped = text.clone().into_bytes();
                flipped[offset] ^= 1 << bit;
                let result = parse_current(dir, &flipped);
                assert!(
                    matches!(result, Err(OpenError::Damaged { .. })),
                    "byte {offset} bit {bit}: {result:?}"
                );
            }
        }

        assert!(parse_current(dir, &text.as_bytes()[..text.len() / 2]).is_err());
        assert!(parse_current(dir, b"").is_err());
    }

    #[test]
    fn newer_format_is_reported_with_its_version() {
        let body = "quorate store 7\nsomething else\n";
        let text = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));

        let result = parse_current(Path::new("d"), text.as_bytes());
        assert!(matches!(
            result,
            Err(OpenError::NewerVersion {
                found: 7,
                known: NEWEST_FORMAT,
                ..
            })
        ));
    }
}

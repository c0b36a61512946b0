//! History files: one JSON object per line.

use std::io::{self, BufRead, Write};

use super::Record;

/// Why a history could not be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The file cannot be read.
    #[error("cannot read the history: {0}")]
    Io(#[from] io::Error),
    /// A line is not a valid record.
    #[error("line {line} of the history is not a valid record: {source}")]
    Line {
        /// The line number, starting at 1.
        line: usize,
        /// The parse error.
        source: serde_json::Error,
    },
}

/// Writes a record as one line. The writer should be buffered.
///
/// # Errors
/// Returns the errors of the writer.
pub fn write(writer: &mut impl Write, record: &Record) -> io::Result<()> {
    serde_json::to_writer(&mut *writer, record)?;
    writer.write_all(b"\n")
}

/// Reads all records.
///
/// # Errors
/// [`Error::Io`]; [`Error::Line`] for an invalid line, including a last line that was cut off when
/// the run was killed.
pub fn read(reader: impl BufRead) -> Result<Vec<Record>, Error> {
    let mut records = Vec::new();
    for (index, line) in reader.lines().enumerate() {
        let record = serde_json::from_str(&line?).map_err(|source| Error::Line {
            line: index + 1,
            source,
        })?;
        records.push(record);
    }
    Ok(records)
}

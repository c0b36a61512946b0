//! Reads password files.

use std::{io, path::Path};

/// The largest password file. The balancer has the same limit.
const FILE_BYTES_MAX: usize = 2 << 20;

/// Reads a password from a UTF-8 or UTF-16 file. A UTF-8 byte order mark is not stripped, because
/// it is part of the password if the user was created from this file.
///
/// # Errors
/// If the file cannot be read, is too large, or has another encoding.
pub fn read_password(file: &Path) -> io::Result<String> {
    let text = match String::from_utf8(kv_input::read(file, FILE_BYTES_MAX)?) {
        Ok(text) => text,
        // `decode` detects UTF-16.
        Err(not_utf8) => kv_input::decode(not_utf8.as_bytes())?,
    };
    Ok(text.trim_end().to_owned())
}

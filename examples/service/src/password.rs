//! Reads password files.

use std::{io, path::Path};

/// The largest password file, as for the balancer.
const FILE_BYTES_MAX: usize = 2 << 20;

/// The password in a file, in UTF-8 or UTF-16. A byte order mark of UTF-8 stays, because it is part
/// of the password if the user was created from this file.
///
/// # Errors
/// If the file cannot be read, is too large, or has another encoding.
pub fn read_password(file: &Path) -> io::Result<String> {
    let text = String::from_utf8(kv_input::read(file, FILE_BYTES_MAX)?);
    let text = text.or_else(|error| kv_input::decode(error.as_bytes()))?;
    Ok(text.trim_end().to_owned())
}

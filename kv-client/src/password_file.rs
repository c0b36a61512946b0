//! Password files, which a client reads again when the cluster rejects its password.

use std::{
    io,
    path::{Path, PathBuf},
};

/// The largest password file. It is the size of the largest request that etcd takes by default.
const FILE_BYTES_MAX: usize = 2 << 20;

/// The file that a client's password has come from.
#[derive(Clone, Debug)]
pub struct PasswordFile {
    /// The file.
    pub path: PathBuf,
    /// Extracts the password from the file. Replaceable, for files in other formats.
    pub read: fn(&Path) -> io::Result<String>,
}

impl PasswordFile {
    /// A file that is read with [`read_password`].
    pub fn new(path: &Path) -> PasswordFile {
        PasswordFile {
            path: path.to_owned(),
            read: read_password,
        }
    }

    /// The password that is in the file now.
    pub(crate) async fn reload(&self) -> io::Result<String> {
        let PasswordFile { path, read } = self.clone();
        let read_task = tokio::task::spawn_blocking(move || {
            // A pipe or a terminal could block forever.
            if !path.metadata()?.is_file() {
                return Err(io::Error::other("it is not a regular file"));
            }
            read(&path)
        });

        let password = read_task.await??;
        if password.is_empty() {
            return Err(io::Error::other("it is empty"));
        }
        Ok(password)
    }
}

/// Reads a password file, without trailing line breaks. Keeps a UTF-8 byte order mark, because it
/// is part of the password if the user was created from this file.
///
/// # Errors
/// If the file cannot be read, is too large, or is neither UTF-8 nor UTF-16.
pub fn read_password(file: &Path) -> io::Result<String> {
    // `kv_input::decode` handles UTF-16, but it strips byte order marks, so try UTF-8 first.
    let text = String::from_utf8(kv_input::read(file, FILE_BYTES_MAX)?);
    let text = text.or_else(|not_utf8| kv_input::decode(not_utf8.as_bytes()))?;
    Ok(text.trim_end_matches(['\r', '\n']).to_owned())
}

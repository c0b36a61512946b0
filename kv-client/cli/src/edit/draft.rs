//! The temporary file in which a value is edited.
//!
//! Values can be secrets. Editors replace their file, and write backups beside it, so the file has
//! its own private directory. Dropping a draft deletes nothing, because it may be the only copy of
//! the user's work.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kv_process::errln;

use crate::{
    exit::{Exit, Failure},
    lines::INPUT_BYTES_MAX,
};

/// How much of a key's end goes into the file's name.
const NAME_TAIL_BYTES: usize = 64;

pub(super) struct Draft {
    dir: PathBuf,
    file: PathBuf,
}

impl Draft {
    pub(super) fn create(key: &[u8], value: &[u8]) -> Result<Draft, Failure> {
        let parent = std::env::temp_dir();
        let to_failure = |error: io::Error| {
            Failure::new(
                Exit::Other,
                format!("cannot create a file in {}: {error}", parent.display()),
                "nothing was changed; set TMPDIR to a writable directory",
            )
        };

        let dir = parent.join(format!("quorate-edit-{:016x}", rand::random::<u64>()));
        DirBuilder::new()
            .mode(0o700)
            .create(&dir)
            .map_err(to_failure)?;

        let draft = Draft {
            file: dir.join(file_name(key)),
            dir,
        };
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&draft.file);
        if let Err(error) = file.and_then(|mut file| file.write_all(value)) {
            draft.remove();
            return Err(to_failure(error));
        }
        Ok(draft)
    }

    pub(super) fn path(&self) -> &Path {
        &self.file
    }

    /// Returns the edited value without a newline that the editor has added. Also removes that
    /// newline from the file, so that `put --file` stores the same value.
    pub(super) fn read_edited_value(&self, original: &[u8]) -> Result<Bytes, Failure> {
        let to_failure = |error: io::Error| {
            Failure::new(
                Exit::Other,
                format!(
                    "cannot read the edited file {}: {error}",
                    self.file.display()
                ),
                "nothing was changed; whatever the editor has saved is still in that directory",
            )
        };

        let saved = kv_input::read(&self.file, INPUT_BYTES_MAX).map_err(to_failure)?;
        let value = without_added_newline(&saved, original);
        if value.len() < saved.len() {
            let file = File::options()
                .write(true)
                .open(&self.file)
                .map_err(to_failure)?;
            file.set_len(value.len() as u64).map_err(to_failure)?;
        }
        Ok(Bytes::copy_from_slice(value))
    }

    pub(super) fn remove(self) {
        if let Err(error) = fs::remove_dir_all(&self.dir) {
            errln!("warning: cannot remove {:?}: {error}", self.dir);
        }
    }

    /// Removes the directory, unless it has other files than the draft. An editor that crashes may
    /// leave unsaved work in such a file.
    pub(super) fn remove_unless_recovery_files_exist(self) {
        if fs::read_dir(&self.dir).is_ok_and(|files| files.count() > 1) {
            errln!("note: the editor has left files in {:?}", self.dir);
        } else {
            self.remove();
        }
    }
}

/// A file name that ends like the key, because editors choose the syntax by the extension.
fn file_name(key: &[u8]) -> String {
    let tail = &key[key.len().saturating_sub(NAME_TAIL_BYTES)..];
    let safe_chars = tail.iter().map(|byte| match char::from(*byte) {
        c if c.is_ascii_alphanumeric() || c == '.' => c,
        _ => '-',
    });
    format!("key-{}", safe_chars.collect::<String>())
}

/// Removes the final newline, unless `original` had one. Most editors end the last line, which
/// would turn `blue` into `blue\n`.
fn without_added_newline<'a>(saved: &'a [u8], original: &[u8]) -> &'a [u8] {
    match (saved, original) {
        (_, [.., b'\n']) => saved,
        // The carriage return belongs to the value, so the editor has added only the line feed.
        ([value @ .., b'\n'], [.., b'\r']) => value,
        ([value @ .., b'\r', b'\n'] | [value @ .., b'\n'], _) => value,
        _ => saved,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_newline_that_the_editor_added_is_removed() {
        for (original, saved, expected) in [
            ("a", "b\n", "b"),
            ("a", "b\r\n", "b"),
            ("a", "b\n\n", "b\n"),
            ("a\n", "b\n", "b\n"),
            ("a\n", "b", "b"),
            ("a\r", "a\r\n", "a\r"),
            ("", "b\n", "b"),
        ] {
            let value = without_added_newline(saved.as_bytes(), original.as_bytes());
            assert_eq!(
                value,
                expected.as_bytes(),
                "{original:?} saved as {saved:?}"
            );
        }
    }

    #[test]
    fn file_name_is_sanitized_and_keeps_extension() {
        assert_eq!(file_name(b"../a b\xff.yaml"), "key-..-a-b-.yaml");
    }
}

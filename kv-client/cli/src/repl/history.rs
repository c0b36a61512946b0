//! The lines that the prompt remembers from one run to the next.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use kv_process::{errln, private};
use rustyline::history::{FileHistory, History};

/// Maximum number of lines in the history.
pub(super) const LINES_MAX: usize = 1_000;
/// Longer lines are not remembered.
const LINE_BYTES_MAX: usize = 16 << 10;
/// Large enough for `LINES_MAX` lines of `LINE_BYTES_MAX`, even if escaping doubles every byte.
const FILE_BYTES_MAX: u64 = 32 << 20;
/// Lines with one of these may contain a password or a token, and are not saved in the history.
const SECRET_MARKERS: [&str; 5] = [
    "passw",
    "--auth-jwt-token",
    "--user",
    "--from-user",
    "user add",
];

/// Whether a line belongs in the history.
pub(super) fn should_record(line: &str) -> bool {
    line.len() <= LINE_BYTES_MAX && !SECRET_MARKERS.iter().any(|secret| line.contains(secret))
}

/// Loads the history. Returns the file to save it in, or `None` if the path is unreadable or not a
/// regular file, and so must not be overwritten.
pub(super) fn load(history: &mut FileHistory) -> Option<PathBuf> {
    let file = history_path()?;
    match load_from(&file, history) {
        Ok(may_save) => may_save.then_some(file),
        Err(reason) => {
            errln!(
                "warning: the history in {} is not used: {reason}",
                file.display()
            );
            None
        }
    }
}

/// Loads `file`, and returns whether the history may be saved there: only if it is a regular file
/// or does not exist. A link to `/dev/null` is a common way to turn the history off.
fn load_from(file: &Path, history: &mut FileHistory) -> Result<bool, String> {
    match file.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error.to_string()),
        Ok(metadata) if !metadata.is_file() => Ok(false),
        Ok(metadata) if metadata.len() > FILE_BYTES_MAX => Err(format!(
            "it is larger than the limit of {} MiB",
            FILE_BYTES_MAX >> 20
        )),
        Ok(_) => history
            .load(file)
            .map(|()| true)
            .map_err(|error| error.to_string()),
    }
}

/// The path of the history, whose directory is created if necessary. `None` if that is not
/// possible.
fn history_path() -> Option<PathBuf> {
    let state_dir = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".local/state")))?;

    let dir = state_dir.join("quorate");
    // Only the owner may enter the directory, because the history contains keys and values.
    private::create_dir(&dir).ok()?;
    Some(dir.join("history"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_within_the_limit_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("history");
        let mut history = FileHistory::new();
        assert_eq!(load_from(&file, &mut history), Ok(true));
        assert_eq!(load_from(Path::new("/dev/zero"), &mut history), Ok(false));

        let large = std::fs::File::create(&file).unwrap();
        large.set_len(FILE_BYTES_MAX + 1).unwrap();
        let error = load_from(&file, &mut history).unwrap_err();
        assert_eq!(error, "it is larger than the limit of 32 MiB");

        std::fs::write(&file, "get a\r\nget b\r\n").unwrap();
        assert_eq!(load_from(&file, &mut history), Ok(true));
        assert_eq!(history.iter().collect::<Vec<_>>(), ["get a", "get b"]);
    }

    #[test]
    fn passwords_and_long_lines_are_not_recorded() {
        assert!(should_record("put a 1"));
        assert!(!should_record("get a --auth-jwt-token=secret"));
        assert!(!should_record("user add a:b") && !should_record(&"a".repeat(LINE_BYTES_MAX + 1)));
    }
}

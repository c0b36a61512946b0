//! Reads passwords, from a terminal without showing them, from a file, or from a line of standard
//! input.

use std::io::{self, IsTerminal};
use std::path::Path;

use kv_client::internals::read_password;
use kv_input::LineDecoder;

use super::exit::Failure;
use super::lines::{LineSource, SharedStdin};

/// The longest line that is read as a password, in bytes.
const PASSWORD_BYTES_MAX: usize = 4096;
/// The longest password from a terminal, in bytes. Linux drops the rest of a line after 4095 bytes,
/// so a line of that length may have been cut.
const TERMINAL_PASSWORD_BYTES_MAX: usize = 4094;

/// Prompts for a password at the terminal.
pub(super) fn prompt_for_login(question: &str) -> Result<String, Failure> {
    prompt(
        question,
        "pass it with --user NAME:PASSWORD, --password, or ETCDCTL_PASSWORD",
    )
}

fn prompt(question: &str, no_terminal_hint: &'static str) -> Result<String, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::usage(
            "there is no terminal to prompt for a password",
            no_terminal_hint,
        ));
    }

    rpassword::prompt_password(question).map_err(read_failure)
}

/// Prompts for a new password twice.
pub(super) fn prompt_for_new_password(user: &str) -> Result<String, Failure> {
    let no_terminal_hint = "pass the new one as NAME:PASSWORD, --new-user-password, or on standard input with --interactive=false";
    let password = prompt(&format!("New password for {user}: "), no_terminal_hint)?;
    if password.is_empty() {
        return Err(Failure::usage(
            "the password is empty",
            "nothing was sent; type a password, or create the user with --no-password",
        ));
    }

    if prompt("Repeat the password: ", no_terminal_hint)? == password {
        Ok(password)
    } else {
        Err(Failure::usage("the passwords do not match", "try again"))
    }
}

/// Reads `--password-file`.
pub(super) fn read_file(file: &Path) -> Result<String, Failure> {
    let problem = match read_password(file) {
        Ok(password) if password.is_empty() => "is empty".to_owned(),
        Ok(password) => return Ok(password),
        Err(error) => format!("cannot be read: {error}"),
    };

    Err(Failure::usage(
        format!("--password-file {} {problem}", file.display()),
        "nothing was sent; name a text file that contains the password",
    ))
}

/// Reads a line of standard input.
pub(super) fn read_line() -> Result<String, Failure> {
    let line = if SharedStdin::is_repl_script() {
        read_script_line()
    } else if io::stdin().is_terminal() {
        SharedStdin::read_line(TERMINAL_PASSWORD_BYTES_MAX)
    } else {
        SharedStdin::read_line(PASSWORD_BYTES_MAX)
    };

    let line = line.map_err(read_failure)?.unwrap_or_default();
    Ok(line.trim_end_matches('\r').to_owned())
}

/// Consumes the whole line before applying the limit, so that the rest of a long password does not
/// run as the script's next command.
fn read_script_line() -> io::Result<Option<String>> {
    let line = SharedStdin.next_line()?.unwrap_or_default();
    LineDecoder::new().read_line(&mut line.as_bytes(), PASSWORD_BYTES_MAX)
}

fn read_failure(error: io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::FileTooLarge => "use a shorter one",
        io::ErrorKind::InvalidData => "save it as UTF-8, or use another one",
        _ => "try again",
    };
    Failure::usage(format!("the password could not be read: {error}"), hint)
}

//! Reads passwords, from a terminal without showing them, from a file, or from a line of standard
//! input.

use std::io::{self, BufRead, IsTerminal};
use std::path::Path;

use kv_client::internals::read_password;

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
    // If standard input is a script of commands, the password is its next line.
    if SharedStdin::is_repl_script() {
        // The script may be UTF-16. `SharedStdin` detected the encoding at its first line, so it
        // must decode this line too.
        let line = SharedStdin
            .next_line()
            .map_err(read_failure)?
            .unwrap_or_default();
        return read_first_line(&mut line.as_bytes(), PASSWORD_BYTES_MAX).map_err(read_failure);
    }

    let mut input = io::stdin().lock();
    let bytes_max = if input.is_terminal() {
        TERMINAL_PASSWORD_BYTES_MAX
    } else {
        PASSWORD_BYTES_MAX
    };
    read_first_line(&mut input, bytes_max).map_err(read_failure)
}

fn read_first_line(input: &mut impl BufRead, bytes_max: usize) -> io::Result<String> {
    // 0xfe and 0xff begin the byte order marks of UTF-16. There, the byte of a newline also occurs
    // inside other characters, so the whole input is decoded first.
    let text = match input.fill_buf()? {
        [0xfe | 0xff, ..] => kv_input::decode(&kv_input::read_from(input, bytes_max)?)?,
        _ => String::from_utf8(kv_input::read_line(input, bytes_max)?.unwrap_or_default())
            .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "it is not UTF-8"))?,
    };

    Ok(text
        .trim_start_matches('\u{feff}')
        .lines()
        .next()
        .unwrap_or_default()
        .trim_end_matches('\r')
        .to_owned())
}

fn read_failure(error: io::Error) -> Failure {
    let hint = match error.kind() {
        io::ErrorKind::FileTooLarge => "use a shorter one",
        io::ErrorKind::InvalidData => "save it as UTF-8, or use another one",
        _ => "try again",
    };
    Failure::usage(format!("the password could not be read: {error}"), hint)
}

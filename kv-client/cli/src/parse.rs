//! Parses a command line, also in the order in which guides write a restore.

use std::ffi::OsString;

use clap::{FromArgMatches, error::ErrorKind};

use super::{args::Args, help::command};

/// Parses `arguments`, the first of which is the program. `program` is its name in help texts.
///
/// As with etcdutl, the flags of `snapshot restore` can come before these words; Kubernetes' guide puts `--data-dir` there.
///
/// # Errors
/// If the command line is invalid, or asks for help.
pub fn parse(program: &str, arguments: &[OsString]) -> Result<Args, clap::Error> {
    let matches = |arguments: &[OsString]| command(program).try_get_matches_from(arguments);
    let matches = matches(arguments).or_else(|error| match restore_first(arguments) {
        Some(reordered) if error.kind() == ErrorKind::UnknownArgument => matches(&reordered).or(Err(error)),
        _ => Err(error),
    });
    Args::from_arg_matches(&matches?)
}

/// The command line with `snapshot restore` at its beginning, if it has these words later.
fn restore_first(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let (program, rest) = arguments.split_at_checked(1)?;
    let at = rest.windows(2).position(|pair| pair == ["snapshot", "restore"])?;
    Some([program, &rest[at..at + 2], &rest[..at], &rest[at + 2..]].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<String, ErrorKind> {
        let arguments: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let args = parse("q", &arguments).map_err(|error| error.kind())?;
        Ok(format!("{args:?}"))
    }

    #[test]
    fn flags_of_a_restore_can_come_first() {
        let usual = parsed("q snapshot restore file --data-dir d --name n").unwrap();
        assert_eq!(parsed("q --data-dir d snapshot restore file --name n"), Ok(usual));
        assert!(parsed("q -w json put snapshot restore").unwrap().contains("Put"));
        for wrong in ["q --data-dir d defrag", "q --unknown snapshot restore file"] {
            assert_eq!(parsed(wrong), Err(ErrorKind::UnknownArgument), "{wrong}");
        }
    }
}

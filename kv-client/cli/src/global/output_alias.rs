//! `-o` and `--output`, kubectl's names for `--write-out`.

use clap::{Arg, Command};

const WRITE_OUT_ID: &str = "write_out";
pub(super) const SHORT_ALIAS: char = 'o';
pub(super) const LONG_ALIAS: &str = "output";

/// Removes the aliases if `flag` is `--write-out`.
pub(crate) fn remove(flag: Arg) -> Arg {
    if flag.get_id() != WRITE_OUT_ID {
        return flag;
    }
    // In clap, `None` clears the aliases.
    flag.short_alias(None).alias(None)
}

/// Turns the aliases into a separate flag, if `command` has them. The result is for listing flags,
/// not for parsing them.
pub(crate) fn split_into_flag(command: Command) -> Command {
    let write_out = command
        .get_arguments()
        .find(|flag| flag.get_id() == WRITE_OUT_ID && flag.get_all_aliases().is_some());
    let Some(write_out) = write_out.cloned() else {
        return command;
    };

    let output = remove(write_out)
        .id(LONG_ALIAS)
        .short(SHORT_ALIAS)
        .long(LONG_ALIAS);
    command
        .mut_args(remove)
        .arg(output.help("The same as --write-out"))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use crate::{WriteOut, args::Cli};

    fn parse_format(line: &str) -> Result<Option<WriteOut>, clap::Error> {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        let version = "1";
        let program = words[0].to_str().unwrap();
        Ok(Cli::read(program, version, &words)?.global.write_out)
    }

    #[test]
    fn aliases_are_accepted_in_any_position_except_by_etcdctl() {
        for flag in [
            "-o json",
            "-ojson",
            "-o=json",
            "--output json",
            "--output=json",
        ] {
            for line in [format!("{flag} get k"), format!("member list {flag}")] {
                assert_eq!(
                    parse_format(&format!("kv-client {line}")).unwrap(),
                    Some(WriteOut::Json)
                );
                assert!(parse_format(&format!("etcdctl {line}")).is_err(), "{line}");
            }
        }
    }

    #[test]
    fn aliases_are_not_parsed_in_values_or_child_commands() {
        for line in [
            "q lock l kubectl get pods -o json",
            "q watch k -- curl -o json",
            "q put k -- -ojson",
        ] {
            assert_eq!(parse_format(line).unwrap(), None, "{line}");
        }
    }
}

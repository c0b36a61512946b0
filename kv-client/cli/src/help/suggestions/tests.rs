//! The tips for mistyped commands and flags, on the command line and in `quorate repl`.

use std::ffi::OsString;

use crate::args::Cli;
use crate::repl::{CommandInterpreter, ParsedLine};

/// The two errors for `line`: as arguments of the program, and as input at the prompt.
fn parse_errors(line: &str) -> [String; 2] {
    let (program, version) = ("q", "1");
    let words: Vec<_> = [program]
        .into_iter()
        .chain(line.split(' '))
        .map(OsString::from)
        .collect();
    // The user is named `role` to check that the value of a flag is not mistaken for a command.
    let global_flags = vec!["--user".into(), "role".into()];
    let ParsedLine::Usage(prompt_error) = CommandInterpreter::new(global_flags).parse_line(line)
    else {
        panic!("the prompt accepts {line}");
    };

    [
        Cli::read(program, version, &words).unwrap_err().to_string(),
        prompt_error.to_string(),
    ]
}

#[test]
fn synonyms_and_typos_get_exactly_one_tip() {
    for (line, tip) in [
        ("remove k", " del --help': Delete"),
        ("help remove", " del --help'"),
        ("-o json --password member cat k", " get --help'"),
        ("show k", " get --help'"),
        ("SET k v", " put --help'"),
        ("backup", " snapshot save --help'"),
        ("lease show 1", " lease timetolive --help'"),
        ("user create u", " user add --help'"),
        ("ptu k v", " put --help'"),
        ("gte k", "'get'"),
        ("membr list", "'member'"),
        ("member lsit", "'list'"),
        ("get k --prefx", "'--prefix'"),
        ("--prefix get k", "'get --prefix'"),
        ("del k --dryrun", "'--dry-run'"),
        ("put k -x", "'-- -x'"),
    ] {
        for error in parse_errors(line) {
            assert!(error.contains(tip), "{line}: {error}");
            assert_eq!(error.matches("tip:").count(), 1, "{line}: {error}");
        }
    }
}

#[test]
fn dangerous_commands_and_flags_are_not_suggested() {
    for (line, dangerous) in [
        ("remove k", "recover"),
        ("compare a b", "compact"),
        ("auth display", "disable"),
        ("lease renew 1", "revoke"),
        ("undo 3 --forc", "--force"),
        ("--forc undo 3", "--force"),
        ("del k --prefer", "--prefix"),
        ("del -r app", "-- -r"),
    ] {
        for error in parse_errors(line) {
            assert!(!error.contains(dangerous), "{line}: {error}");
        }
    }
}

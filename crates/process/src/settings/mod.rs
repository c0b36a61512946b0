//! Normalizes flags and environment variables that come from scripts, env files and templates.
//!
//! Values are normalized before clap parses them, so that the parsers of individual flags need not
//! handle stray spaces or quotes. clap reads variables itself, and a process cannot safely modify
//! its environment, so a variable whose value needs normalizing is passed as a flag instead.
//!
//! `trim_and_unquote` strips spaces and quotes from a value. `trailing_text_warning` returns a
//! warning if a value seems to include a comment or further lines of an env file. `similar` finds
//! the known name closest to a mistyped one.

mod command_line;
mod misspelled;
mod names;
mod value;

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgMatches, Command, Parser, error::ErrorKind};

use command_line::CommandLine;
pub use kv_input::trim_and_unquote;
pub use misspelled::{is_critical, is_given, refuse_misspelled};
pub use names::{similar, similar_variable, variable_names};
pub use value::{
    ValueError, boolean, choose_raw_or_trimmed_path, has_contents, is_blank, parse_integer,
    trailing_text_warning,
};

/// Parses `arguments`, the first of which is the program, and the variables of this process.
///
/// `should_normalize` selects the flags whose values are normalized. Positional arguments and
/// passwords stay as they are. `warn` is called for accepted values that look like mistakes.
///
/// # Errors
/// If the command line is invalid or ambiguous, or asks for help.
pub fn matches(
    command: Command,
    arguments: &[OsString],
    should_normalize: impl Fn(&Arg) -> bool,
    warn: &mut dyn FnMut(String),
) -> Result<ArgMatches, clap::Error> {
    let (command, arguments) = normalize_arguments(
        command,
        arguments,
        &should_normalize,
        &|name: &OsStr| std::env::var_os(name),
        warn,
    )
    .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))?;
    command.try_get_matches_from(arguments)
}

/// Like [`Parser::parse`], but first normalizes the values of all flags.
pub fn parse<T: Parser>() -> T {
    let arguments: Vec<_> = std::env::args_os().collect();
    let mut warn = |warning| crate::errln!("warning: {warning}");
    matches(T::command(), &arguments, |_| true, &mut warn)
        .and_then(|matches| T::from_arg_matches(&matches))
        .unwrap_or_else(|error| error.exit())
}

/// Returns the command, with its bindings to overridden or rewritten variables removed, and the
/// normalized arguments, in which each rewritten variable appears as a flag.
fn normalize_arguments(
    command: Command,
    arguments: &[OsString],
    should_normalize: &dyn Fn(&Arg) -> bool,
    read_variable: &dyn Fn(&OsStr) -> Option<OsString>,
    warn: &mut dyn FnMut(String),
) -> Result<(Command, Vec<OsString>), ValueError> {
    let mut line = CommandLine::parse(&command, arguments, should_normalize, warn)?;

    let mut hidden_variables = Vec::new();
    for arg in line.known_flags.clone() {
        let Some((name, raw)) = arg
            .get_env()
            .and_then(|name| Some((name, read_variable(name)?)))
        else {
            continue;
        };
        // Hide the variable from clap: the flag takes precedence, and an empty value means unset.
        if line.present_flags.contains(&arg.get_id()) || raw.is_empty() {
            hidden_variables.push(name.to_owned());
            continue;
        }
        let Some(raw) = raw.to_str().filter(|_| should_normalize(arg)) else {
            continue;
        };

        let normalized = value::normalize(arg, &name.to_string_lossy(), raw, warn)?;
        // The variable of a switch is always replaced. Otherwise, clap would count the switch as
        // given even if it is off, and demand the flags that it requires.
        if normalized != raw || value::is_valueless_switch(arg) {
            hidden_variables.push(name.to_owned());
            if !normalized.is_empty() {
                line.add_flag(arg, &normalized);
            }
        }
    }

    let arguments = line.words;
    Ok((remove_env_bindings(command, &hidden_variables), arguments))
}

/// Stops clap from reading these variables, for the command and all its subcommands.
fn remove_env_bindings(command: Command, variables: &[OsString]) -> Command {
    if variables.is_empty() {
        return command;
    }

    command
        .mut_args(|arg| {
            if variables.iter().any(|name| Some(&**name) == arg.get_env()) {
                arg.env(None::<&'static str>)
            } else {
                arg
            }
        })
        .mut_subcommands(|command| remove_env_bindings(command, variables))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use clap::{CommandFactory, FromArgMatches};

    use super::*;

    #[derive(Debug, Parser, PartialEq)]
    struct Cli {
        #[arg(short, long, global = true, env = "TEST_FORMAT", value_parser = ["json", "table"])]
        format: Option<String>,
        #[command(subcommand)]
        command: CliCommand,
    }

    #[derive(Debug, clap::Subcommand, PartialEq)]
    enum CliCommand {
        Serve {
            #[arg(long, env = "TEST_SEED", value_delimiter = ',', required = true)]
            seed: Vec<String>,
            #[arg(long, env = "TEST_DIR")]
            dir: Option<PathBuf>,
            #[arg(long, env = "TEST_ROUTES", requires = "dir")]
            routes: bool,
            #[arg(long, env = "TEST_COUNT", default_value_t = 3)]
            count: u32,
            #[arg(long, env = "TEST_PASSWORD", value_name = "PASSWORD")]
            password: Option<String>,
            #[arg(long, value_name = "COMMAND")]
            then: Option<String>,
        },
        Run {
            name: String,
            #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
            words: Vec<String>,
        },
    }

    /// Returns the normalized command line and the warnings. Words are separated by `|`.
    fn try_normalize(
        line: &str,
        variables: &[(&str, &str)],
    ) -> Result<(String, Vec<String>), String> {
        let words: Vec<_> = format!("p|{line}").split('|').map(OsString::from).collect();
        let read_variable =
            |name: &OsStr| Some(variables.iter().find(|(key, _)| name == *key)?.1.into());
        let mut warnings = Vec::new();
        let mut warn = |warning| warnings.push(warning);
        let (command, words) =
            normalize_arguments(Cli::command(), &words, &|_| true, &read_variable, &mut warn)
                .map_err(|error| error.to_string())?;

        Cli::from_arg_matches(&command.try_get_matches_from(&words).unwrap()).unwrap();
        let words = words[1..].join(OsStr::new("|"));
        Ok((words.into_string().unwrap(), warnings))
    }

    fn normalize(line: &str, variables: &[(&str, &str)]) -> String {
        try_normalize(line, variables).unwrap().0
    }

    #[test]
    fn variables_that_need_a_change_become_flags() {
        for raw in ["a,b\r", " a, b ", "\"a,b\"\r", "'a','b'", "a,,b,", "“a,b”"] {
            assert_eq!(
                normalize("serve", &[("TEST_SEED", raw)]),
                "serve|--seed=a,b"
            );
        }

        for (name, raw, expected) in [
            ("TEST_ROUTES", "1", "--routes|"),
            ("TEST_ROUTES", "Yes\r", "--routes|"),
            ("TEST_ROUTES", "False", ""),
            ("TEST_COUNT", "10_000", "--count=10000|"),
            ("TEST_COUNT", "\"\"\r", ""),
            ("TEST_FORMAT", "JSON", "--format=json|"),
        ] {
            let actual = normalize("serve|--seed|a|--dir|d", &[(name, raw)]);
            assert_eq!(actual, format!("serve|{expected}--seed|a|--dir|d"));
        }
    }

    #[test]
    fn flag_takes_precedence_over_its_variable() {
        let variables = [
            ("TEST_SEED", "b,"),
            ("TEST_ROUTES", "1"),
            ("TEST_FORMAT", "JSON"),
        ];
        assert_eq!(
            normalize("-ftable|serve|--seed|a, |--routes=off", &variables),
            "-ftable|serve|--seed|a"
        );
    }

    #[test]
    fn positionals_commands_and_passwords_are_unchanged() {
        for line in [
            "run|'a' |echo|--format|JSON",
            "run|--|--format=JSON",
            "serve|--seed=a|--password|'x' |--then|\"/my tools/upload\"",
            "serve|--seed=,",
        ] {
            assert_eq!(normalize(line, &[]), line);
        }

        let (line, warnings) =
            try_normalize("serve|--seed=a", &[("TEST_PASSWORD", "secret\r")]).unwrap();
        assert_eq!(line, "serve|--seed=a");
        assert!(
            matches!(&warnings[..], [warning] if warning.starts_with("TEST_PASSWORD") && !warning.contains("secret"))
        );
    }

    #[test]
    fn list_with_too_many_items_is_rejected() {
        let error = try_normalize("serve", &[("TEST_SEED", &"a,".repeat(4097))]).unwrap_err();
        assert_eq!(error, "TEST_SEED has more than 4096 items");
    }

    #[test]
    fn a_directory_with_a_stray_character_is_used_only_if_it_has_the_data() {
        let parent = tempfile::tempdir().unwrap();
        let clean_dir = parent.path().join("data").to_str().unwrap().to_owned();
        let stray_dir = format!("{clean_dir}\r");
        let normalize_stray_dir =
            || try_normalize(&format!("serve|--seed=a|--dir={stray_dir}"), &[]);
        let expected_line = |dir| format!("serve|--seed=a|--dir={dir}");

        fs::create_dir_all(format!("{clean_dir}/lost+found")).unwrap();
        fs::create_dir(&stray_dir).unwrap();
        assert_eq!(
            normalize_stray_dir(),
            Ok((expected_line(&clean_dir), vec![]))
        );

        fs::write(format!("{stray_dir}/store"), "").unwrap();
        let (actual, warnings) = normalize_stray_dir().unwrap();
        assert_eq!((actual, warnings.len()), (expected_line(&stray_dir), 1));

        fs::write(format!("{clean_dir}/store"), "").unwrap();
        assert!(
            normalize_stray_dir()
                .unwrap_err()
                .contains("data\\r\" and ")
        );
    }
}

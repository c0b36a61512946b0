//! Normalizes flags and environment variables that come from scripts, env files and templates.
//!
//! Values are brought into the form that clap expects before it parses them, so that no flag has to
//! care. clap reads variables itself, and a process cannot safely change its own, so a variable
//! that needs a change is passed as a flag instead.

mod line;
mod names;
mod value;

use std::ffi::{OsStr, OsString};

use clap::{Arg, ArgMatches, Command, Parser, error::ErrorKind};

use line::Line;
pub use names::{similar, similar_variable, variable_names};
pub use value::{ValueError, boolean, clean, doubts, has_contents, integer, is_blank, path};

/// Parses `arguments`, the first of which is the program, and the variables of this process.
///
/// `is_setting` selects the flags whose values are cleaned. Positional arguments and passwords stay
/// as they are. `warn` is told what is used although it looks like a mistake.
///
/// # Errors
/// If the command line is invalid or ambiguous, or asks for help.
pub fn matches(
    command: Command,
    arguments: &[OsString],
    is_setting: impl Fn(&Arg) -> bool,
    warn: &mut dyn FnMut(String),
) -> Result<ArgMatches, clap::Error> {
    let variable = |name: &OsStr| std::env::var_os(name);
    let (command, arguments) = prepare(command, arguments, &is_setting, &variable, warn)
        .map_err(|error| clap::Error::raw(ErrorKind::ValueValidation, format!("{error}\n")))?;
    command.try_get_matches_from(arguments)
}

/// Like [`Parser::parse`], for a program whose flags are all settings.
pub fn parse<T: Parser>() -> T {
    let arguments: Vec<_> = std::env::args_os().collect();
    let mut warn = |warning| crate::errln!("warning: {warning}");
    matches(T::command(), &arguments, |_| true, &mut warn)
        .and_then(|matches| T::from_arg_matches(&matches))
        .unwrap_or_else(|error| error.exit())
}

/// The command without the variables that clap must not read, and the arguments that replace them.
fn prepare(
    command: Command,
    arguments: &[OsString],
    is_setting: &dyn Fn(&Arg) -> bool,
    variable: &dyn Fn(&OsStr) -> Option<OsString>,
    warn: &mut dyn FnMut(String),
) -> Result<(Command, Vec<OsString>), ValueError> {
    let mut line = Line::read(&command, arguments, is_setting, warn)?;
    let mut replaced = Vec::new();
    for arg in line.flags.clone() {
        let Some((name, written)) = arg.get_env().and_then(|name| Some((name, variable(name)?)))
        else {
            continue;
        };
        if line.given.contains(&arg.get_id()) || written.is_empty() {
            replaced.push(name.to_owned());
            continue;
        }
        let Some(written) = written.to_str().filter(|_| is_setting(arg)) else {
            continue;
        };
        let meant = value::meant(arg, &name.to_string_lossy(), written, warn)?;
        // To clap, a switch that is off would still require other flags.
        if meant != written || value::is_plain_switch(arg) {
            replaced.push(name.to_owned());
            if !meant.is_empty() {
                line.add(arg, &meant);
            }
        }
    }
    let arguments = line.words;
    Ok((without(command, &replaced), arguments))
}

fn without(command: Command, variables: &[OsString]) -> Command {
    if variables.is_empty() {
        return command;
    }
    let forget = |arg: Arg| {
        if variables.iter().any(|name| Some(&**name) == arg.get_env()) {
            arg.env(None::<&'static str>)
        } else {
            arg
        }
    };
    command
        .mut_args(forget)
        .mut_subcommands(|command| without(command, variables))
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
        command: Sub,
    }

    #[derive(Debug, clap::Subcommand, PartialEq)]
    enum Sub {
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

    /// The words of `line` are separated by `|`.
    fn prepared(line: &str, variables: &[(&str, &str)]) -> Result<(String, Vec<String>), String> {
        let words: Vec<_> = format!("p|{line}").split('|').map(OsString::from).collect();
        let variable =
            |name: &OsStr| Some(variables.iter().find(|(known, _)| name == *known)?.1.into());
        let mut warnings = Vec::new();
        let mut warn = |warning| warnings.push(warning);
        let (command, words) = prepare(Cli::command(), &words, &|_| true, &variable, &mut warn)
            .map_err(|error| error.to_string())?;
        Cli::from_arg_matches(&command.try_get_matches_from(&words).unwrap()).unwrap();
        let words = words[1..].join(OsStr::new("|"));
        Ok((words.into_string().unwrap(), warnings))
    }

    fn words(line: &str, variables: &[(&str, &str)]) -> String {
        prepared(line, variables).unwrap().0
    }

    #[test]
    fn variables_that_need_a_change_become_flags() {
        for written in ["a,b\r", " a, b ", "\"a,b\"\r", "'a','b'", "a,,b,", "“a,b”"] {
            assert_eq!(
                words("serve", &[("TEST_SEED", written)]),
                "serve|--seed=a,b"
            );
        }
        for (name, written, expected) in [
            ("TEST_ROUTES", "1", "--routes|"),
            ("TEST_ROUTES", "Yes\r", "--routes|"),
            ("TEST_ROUTES", "False", ""),
            ("TEST_COUNT", "10_000", "--count=10000|"),
            ("TEST_COUNT", "\"\"\r", ""),
            ("TEST_FORMAT", "JSON", "--format=json|"),
        ] {
            let found = words("serve|--seed|a|--dir|d", &[(name, written)]);
            assert_eq!(found, format!("serve|{expected}--seed|a|--dir|d"));
        }
    }

    #[test]
    fn a_flag_counts_before_its_variable() {
        let variables = [
            ("TEST_SEED", "b,"),
            ("TEST_ROUTES", "1"),
            ("TEST_FORMAT", "JSON"),
        ];
        assert_eq!(
            words("-ftable|serve|--seed|a, |--routes=off", &variables),
            "-ftable|serve|--seed|a"
        );
    }

    #[test]
    fn data_commands_and_secrets_stay_as_they_are() {
        for line in [
            "run|'a' |echo|--format|JSON",
            "run|--|--format=JSON",
            "serve|--seed=a|--password|'x' |--then|\"/my tools/upload\"",
            "serve|--seed=,",
        ] {
            assert_eq!(words(line, &[]), line);
        }
        let (line, warnings) =
            prepared("serve|--seed=a", &[("TEST_PASSWORD", "secret\r")]).unwrap();
        assert_eq!(line, "serve|--seed=a");
        assert!(
            matches!(&warnings[..], [one] if one.starts_with("TEST_PASSWORD") && !one.contains("secret"))
        );
    }

    #[test]
    fn a_list_has_a_limit() {
        let error = prepared("serve", &[("TEST_SEED", &"a,".repeat(4097))]).unwrap_err();
        assert_eq!(error, "TEST_SEED has more than 4096 items");
    }

    #[test]
    fn a_directory_with_a_stray_character_is_used_only_if_it_has_the_data() {
        let parent = tempfile::tempdir().unwrap();
        let clean = parent.path().join("data").to_str().unwrap().to_owned();
        let odd = format!("{clean}\r");
        let chosen = || prepared(&format!("serve|--seed=a|--dir={odd}"), &[]);
        let line = |dir| format!("serve|--seed=a|--dir={dir}");
        fs::create_dir_all(format!("{clean}/lost+found")).unwrap();
        fs::create_dir(&odd).unwrap();
        assert_eq!(chosen(), Ok((line(&clean), vec![])));
        fs::write(format!("{odd}/store"), "").unwrap();
        let (found, warnings) = chosen().unwrap();
        assert_eq!((found, warnings.len()), (line(&odd), 1));
        fs::write(format!("{clean}/store"), "").unwrap();
        assert!(chosen().unwrap_err().contains("data\\r\" and "));
    }
}

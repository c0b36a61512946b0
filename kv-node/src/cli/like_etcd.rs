//! Command lines of etcd: Go's forms of flags, `ETCD_…` variables and `--config-file`. They are rewritten to the form that
//! clap expects before it parses them, so that whatever starts etcd can start a node.

use std::{ffi::OsString, io, path::Path};

use clap::{Arg, ArgAction, Command};
use saphyr::{LoadableYamlNode, Scalar, Yaml};

/// Flags that etcd does not have. A configuration file does not replace them, and `--join` can be repeated.
const OWN: [&str; 16] = [
    "backup-command",
    "backup-dir",
    "backup-interval",
    "backup-keep",
    "bootstrap-expect",
    "demo",
    "join",
    "leave-on-terminate",
    "max-voters",
    "memory-budget",
    "min-voters",
    "reap-after",
    "request-timeout",
    "shared-data-dir",
    "zone",
    "help",
];
const CONFIG_FILE: &str = "config-file";
/// Sections of a configuration file, and what their flags begin with.
const SECTIONS: [(&str, &str); 3] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
];
/// Settings in these sections whose flags have other names.
const RENAMED: [(&str, &str); 3] = [
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
];

/// Durations, which a configuration file gives in nanoseconds.
const DURATIONS: [&str; 2] = ["corrupt-check-time", "watch-progress-notify-interval"];

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("--config-file {file}: {problem}")]
pub struct ConfigFileError {
    file: String,
    problem: FileProblem,
}

#[derive(Debug, thiserror::Error)]
enum FileProblem {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Syntax(#[from] saphyr::ScanError),
    #[error("expected settings such as name: n1")]
    NoSettings,
    #[error("{0} is not supported there")]
    Unsupported(String),
}

/// A flag with its value, or any other word.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Word {
    Flag(String, Option<String>),
    Other(OsString),
}

/// What `etcd --version` prints, and scripts read.
pub fn version() -> String {
    let own = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {}\nQuorate Version: {own}\n",
        crate::api::ETCD_VERSION
    )
}

/// Like [`translate`], and prints the warnings to standard error.
///
/// # Errors
/// When the configuration file cannot be read.
pub fn rewrite(
    node: &Command,
    arguments: impl IntoIterator<Item = OsString>,
    variable: impl Fn(&str) -> Option<String>,
    read: impl Fn(&Path) -> io::Result<String>,
) -> Result<Vec<OsString>, ConfigFileError> {
    translate(node, arguments, variable, read, &mut |warning| {
        kv_process::errln!("{warning}")
    })
}

/// Rewrites the arguments of a node, without the name of the program. As in etcd, the last one of a repeated flag counts,
/// an empty value is none, and a configuration file replaces all flags and variables that etcd has. `warn` is told what has no effect.
///
/// # Errors
/// When the configuration file cannot be read.
pub fn translate(
    node: &Command,
    arguments: impl IntoIterator<Item = OsString>,
    variable: impl Fn(&str) -> Option<String>,
    read: impl Fn(&Path) -> io::Result<String>,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<OsString>, ConfigFileError> {
    let mut words = words(node, arguments);
    let given = |words: &[Word], name: &str| words.iter().rposition(|word| word.is(name));
    let file = match given(&words, CONFIG_FILE).map(|at| words.remove(at)) {
        Some(Word::Flag(_, file)) => file,
        _ => variable(&variable_of(CONFIG_FILE)),
    };
    if let Some(file) = file.filter(|file| !file.is_empty()) {
        let text = read(Path::new(&file)).map_err(FileProblem::from);
        let in_file = text.and_then(|text| settings(node, &text, warn));
        let in_file = in_file.map_err(|problem| ConfigFileError { file, problem })?;
        words.retain(|word| match word {
            Word::Flag(name, _) if !OWN.contains(&name.as_str()) => {
                warn(format!(
                    "--{name} has no effect together with --config-file, as in etcd: set it in the file"
                ));
                false
            }
            _ => true,
        });
        words.extend(in_file);
    } else {
        for arg in node.get_arguments() {
            let is_set = |name: &str| variable(name).is_some();
            let own = arg.get_env().and_then(|name| name.to_str());
            let Some(name) = arg.get_long().filter(|name| !OWN.contains(name)) else {
                continue;
            };
            if given(&words, name).is_none() && !own.is_some_and(is_set) {
                let value = names(arg).find_map(|name| variable(&variable_of(name)));
                words.extend(value.map(|value| Word::Flag(name.to_owned(), Some(value))));
            }
        }
    }
    let last = |at: usize, name: &str| name == "join" || given(&words, name) == Some(at);
    let kept = words.iter().enumerate().filter_map(|(at, word)| match word {
        Word::Flag(name, Some(value)) if value.is_empty() || !last(at, name) => None,
        Word::Flag(name, None) if !last(at, name) => None,
        word => Some(word.clone().into_argument(node)),
    });
    Ok(kept.collect())
}

/// The variables among these that look like etcd's but set nothing, such as misspelled ones.
pub fn unknown(node: &Command, variables: impl Iterator<Item = String>) -> Vec<String> {
    let known: Vec<_> = node.get_arguments().flat_map(names).map(variable_of).collect();
    let is_unknown = |name: &String| {
        name.starts_with("ETCD_") && *name != variable_of(CONFIG_FILE) && !known.contains(name)
    };
    variables.filter(is_unknown).collect()
}

impl Word {
    fn is(&self, wanted: &str) -> bool {
        matches!(self, Word::Flag(name, _) if name == wanted)
    }

    fn into_argument(self, node: &Command) -> OsString {
        match self {
            Word::Flag(name, None) => format!("--{name}").into(),
            Word::Flag(name, Some(value)) => {
                let is_switch = find(node, &name).is_some_and(Arg::is_require_equals_set);
                let value = match value.as_str() {
                    "1" | "t" | "T" | "TRUE" | "True" if is_switch => "true",
                    "0" | "f" | "F" | "FALSE" | "False" if is_switch => "false",
                    value => value,
                };
                format!("--{name}={value}").into()
            }
            Word::Other(word) => word,
        }
    }
}

/// All names of a flag.
fn names(arg: &Arg) -> impl Iterator<Item = &str> {
    let aliases = arg.get_all_aliases().unwrap_or_default();
    arg.get_long().into_iter().chain(aliases)
}

fn find<'a>(node: &'a Command, name: &str) -> Option<&'a Arg> {
    node.get_arguments()
        .find(|arg| names(arg).any(|known| known == name))
}

/// `--initial-cluster` is `ETCD_INITIAL_CLUSTER`.
fn variable_of(name: &str) -> String {
    format!("ETCD_{}", name.replace('-', "_").to_uppercase())
}

/// Finds the known flags, with one or two dashes. What is not known stays as it is, for clap to report.
fn words(node: &Command, arguments: impl IntoIterator<Item = OsString>) -> Vec<Word> {
    let mut arguments = arguments.into_iter();
    let mut words = Vec::new();
    while let Some(argument) = arguments.next() {
        let flag = argument.to_str().and_then(|text| {
            let text = text.strip_prefix("--").or(text.strip_prefix('-'))?;
            let (name, value) = text
                .split_once('=')
                .map_or((text, None), |(name, value)| (name, Some(value.to_owned())));
            if name == CONFIG_FILE {
                return Some((name.to_owned(), value, true));
            }
            let arg = find(node, name)?;
            let takes_next = !arg.is_require_equals_set() && !matches!(arg.get_action(), ArgAction::SetTrue);
            Some((arg.get_long()?.to_owned(), value, takes_next))
        });
        let word = match flag {
            Some((name, None, true)) => match arguments.next().map(OsString::into_string) {
                Some(Ok(value)) => Word::Flag(name, Some(value)),
                Some(Err(value)) => {
                    words.push(Word::Other(format!("--{name}").into()));
                    Word::Other(value)
                }
                None => Word::Flag(name, None),
            },
            Some((name, value, _)) => Word::Flag(name, value),
            None => Word::Other(argument),
        };
        words.push(word);
    }
    words
}

/// The flags that a configuration file stands for. As in etcd, it may contain settings that do not exist.
fn settings(node: &Command, file: &str, warn: &mut dyn FnMut(String)) -> Result<Vec<Word>, FileProblem> {
    let documents = Yaml::load_from_str(file)?;
    let Some(Yaml::Mapping(settings)) = documents.first() else {
        return Err(FileProblem::NoSettings);
    };
    let mut words = Vec::new();
    for (key, value) in settings {
        let key = scalar(key).unwrap_or_default();
        let section = SECTIONS.iter().find(|(section, _)| *section == key);
        match (section, value) {
            (Some((_, prefix)), Yaml::Mapping(settings)) => {
                for (key, value) in settings {
                    let key = scalar(key).unwrap_or_default();
                    let word = setting(node, prefix, &key, value, warn);
                    // It may restrict who can connect.
                    let is_lost = word.is_none() && text(value).is_some_and(|value| !value.is_empty());
                    if is_lost {
                        return Err(FileProblem::Unsupported(key));
                    }
                    words.extend(word);
                }
            }
            _ => words.extend(setting(node, "", &key, value, warn)),
        }
    }
    Ok(words)
}

fn setting(
    node: &Command,
    prefix: &str,
    key: &str,
    value: &Yaml<'_>,
    warn: &mut dyn FnMut(String),
) -> Option<Word> {
    // Some of them have the prefix already, such as client-cert-auth in both sections.
    let name = format!("{prefix}{key}");
    let renamed = RENAMED.iter().find(|(old, _)| *old == name);
    let name = renamed.map_or(name, |(_, new)| (*new).to_owned());
    let Some(arg) = find(node, &name) else {
        warn(format!(
            "--config-file: {name} is not a known setting, and has no effect"
        ));
        return None;
    };
    let (name, mut value) = (arg.get_long()?.to_owned(), text(value)?);
    if DURATIONS.contains(&name.as_str()) && value.bytes().all(|byte| byte.is_ascii_digit()) {
        value += "ns";
    }
    Some(Word::Flag(name, Some(value)))
}

/// A value as it would be on a command line; `None` if there is none.
fn text(value: &Yaml<'_>) -> Option<String> {
    match value {
        Yaml::Sequence(values) => Some(values.iter().filter_map(scalar).collect::<Vec<_>>().join(",")),
        value => scalar(value),
    }
}

fn scalar(value: &Yaml<'_>) -> Option<String> {
    match value {
        Yaml::Value(Scalar::String(text)) => Some(text.to_string()),
        Yaml::Value(Scalar::Boolean(value)) => Some(value.to_string()),
        Yaml::Value(Scalar::Integer(value)) => Some(value.to_string()),
        Yaml::Value(Scalar::FloatingPoint(value)) => Some(value.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    fn rewritten(line: &str, variables: &[(&str, &str)], file: &str) -> String {
        let node = crate::cli::Args::augment_args(Command::new("node"));
        let variable = |name: &str| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let words = line.split_whitespace().map(OsString::from);
        let words = rewrite(&node, words, variable, |_| Ok(file.to_owned())).unwrap();
        let words: Vec<_> = words
            .into_iter()
            .map(|word| word.into_string().unwrap())
            .collect();
        words.join(" ")
    }

    #[test]
    fn flags_have_gos_forms() {
        for (line, expected) in [
            ("-name n1 --data-dir=d", "--name=n1 --data-dir=d"),
            ("--name n1 --name n2", "--name=n2"),
            ("--join a --join b", "--join=a --join=b"),
            (
                "--client-cert-auth=1 -peer-client-cert-auth",
                "--client-cert-auth=true --peer-client-cert-auth",
            ),
            (
                "--initial-cluster= --experimental-initial-corrupt-check=F",
                "--initial-corrupt-check=false",
            ),
            ("--leave-on-terminate --zone z", "--leave-on-terminate --zone=z"),
            ("-h --no-such-flag x --name", "-h --no-such-flag x --name"),
        ] {
            assert_eq!(rewritten(line, &[], ""), expected, "{line}");
        }
    }

    #[test]
    fn variables_set_what_no_flag_sets() {
        let variables = [
            ("ETCD_NAME", "n1"),
            ("ETCD_DATA_DIR", "d"),
            ("QUORATE_DATA_DIR", "e"),
            ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
            // Kubernetes sets such variables for a service with the name etcd.
            ("ETCD_SERVICE_HOST", "10.0.0.1"),
        ];
        assert_eq!(
            rewritten("", &variables, ""),
            "--name=n1 --initial-corrupt-check=true"
        );
        assert_eq!(
            rewritten("--name n2 --initial-corrupt-check", &variables, ""),
            "--name=n2 --initial-corrupt-check"
        );
        let node = crate::cli::Args::augment_args(Command::new("node"));
        let names = variables.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(unknown(&node, names), ["ETCD_SERVICE_HOST"]);
    }

    #[test]
    fn a_restriction_that_is_not_supported_is_an_error() {
        let node = crate::cli::Args::augment_args(Command::new("node"));
        let file = "client-transport-security: {allowed-cn: [a]}";
        let found = rewrite(
            &node,
            ["--config-file=f".into()],
            |_| None,
            |_| Ok(file.to_owned()),
        );
        let error = found.unwrap_err().to_string();
        assert_eq!(error, "--config-file f: allowed-cn is not supported there");
    }

    #[test]
    fn a_file_replaces_flags_and_variables() {
        let file = "
            name: n1
            quota-backend-bytes: 0
            log-outputs: [stderr]
            experimental-corrupt-check-time: 60000000000
            cors:
            client-transport-security:
              cert-file: c
              client-cert-auth: true
            peer-transport-security:
              key-file: k
              allowed-cn: n
        ";
        let expected = "--zone=z --name=n1 --quota-backend-bytes=0 --log-outputs=stderr \
                        --corrupt-check-time=60000000000ns --cert-file=c \
                        --client-cert-auth=true --peer-key-file=k --peer-cert-allowed-cn=n";
        let variables = [("ETCD_DATA_DIR", "d")];
        assert_eq!(
            rewritten("--name n2 --config-file f --zone z", &variables, file),
            expected
        );
        assert_eq!(
            rewritten("--zone z", &[("ETCD_CONFIG_FILE", "f")], file),
            expected
        );
    }
}

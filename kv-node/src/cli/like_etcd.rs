//! Command lines of etcd: Go's forms of flags, `ETCD_…` variables and `--config-file`. They are
//! rewritten to the form that clap expects before it parses them, so that whatever starts etcd can
//! start a node, and all other code knows only one form.

mod bounds;
mod file;
mod yaml;

use std::{collections::BTreeSet, ffi::OsString, io, path::Path};

use clap::{Arg, ArgAction, Command};
use kv_process::settings;

/// Flags that etcd does not have. A configuration file does not replace them, and `--join` can be
/// repeated.
const OWN: &[&str] = &[
    "archive",
    "archive-retention",
    "audit-log",
    "audit-reads",
    "backup-command",
    "backup-dir",
    "backup-interval",
    "backup-keep",
    "bootstrap-expect",
    "compatible-with",
    "demo",
    "encrypt-to",
    "etcd-version",
    "ipv4-only",
    "join",
    "leader-priority",
    "leave-on-terminate",
    "max-voters",
    "memory-budget",
    "min-voters",
    "reap-after",
    "request-timeout",
    "shared-data-dir",
    "standby-cacert",
    "standby-cert",
    "standby-identity",
    "standby-key",
    "standby-of",
    "standby-password-file",
    "standby-user",
    "zone",
    "help",
];
const CONFIG_FILE: &str = "config-file";

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("--config-file {file}: {problem}")]
pub struct ConfigFileError {
    file: String,
    problem: file::Problem,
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
        crate::api::EtcdVersion::default().server_version()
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

/// Rewrites the arguments of a node, without the name of the program. As in etcd, the last one of a
/// repeated flag counts, an empty value is none, and a configuration file replaces all flags and
/// variables that etcd has. `warn` is told what has no effect.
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
    let file = match words.iter().rfind(|word| word.is(CONFIG_FILE)) {
        Some(Word::Flag(_, file)) => file.clone(),
        _ => variable(&variable_of(CONFIG_FILE)),
    };
    words.retain(|word| !word.is(CONFIG_FILE));
    let file = file.filter(|file| !settings::is_blank(file));
    if let Some(file) = &file {
        let in_file = read_file(node, file, read, warn)?;
        words.retain(|word| match word {
            Word::Flag(name, _) if !OWN.contains(&name.as_str()) => {
                warn(no_effect(&format!("--{name}")));
                false
            }
            _ => true,
        });
        words.extend(in_file);
    }
    for arg in node.get_arguments() {
        let Some(name) = arg.get_long().filter(|name| !OWN.contains(name)) else {
            continue;
        };
        if words.iter().any(|word| word.is(name)) {
            continue;
        }
        let own = arg.get_env().and_then(|name| variable(name.to_str()?));
        let of_etcd = || {
            names(arg)
                .map(variable_of)
                .find_map(|name| Some((variable(&name)?, name)))
        };
        let value = match (own, &file) {
            // clap reads it, unless it needs a replacement.
            (Some(own), _) => Some(own).filter(|own| bounds::replacement(arg, own).is_some()),
            (None, None) => of_etcd().map(|(value, _)| value),
            (None, Some(_)) => {
                of_etcd().inspect(|(_, variable)| warn(no_effect(variable)));
                None
            }
        };
        words.extend(value.map(|value| Word::Flag(name.to_owned(), Some(value))));
    }
    let kept = without_repetitions(words).filter(|word| !word.is_blank());
    Ok(kept
        .map(|word| word.within_bounds(node, warn).into_argument(node))
        .collect())
}

fn read_file(
    node: &Command,
    written: &str,
    read: impl Fn(&Path) -> io::Result<String>,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<Word>, ConfigFileError> {
    let file =
        settings::path("--config-file", written, settings::clean(written), warn).unwrap_or(written);
    let text = read(Path::new(file)).map_err(file::Problem::from);
    let words = text.and_then(|text| file::flags(node, &text, warn));
    words.map_err(|problem| ConfigFileError {
        file: file.to_owned(),
        problem,
    })
}

fn no_effect(setting: &str) -> String {
    format!("{setting} has no effect together with --config-file, as in etcd: set it in the file")
}

/// Keeps only the last one of each flag, except for `--join`.
fn without_repetitions(words: Vec<Word>) -> impl Iterator<Item = Word> {
    let mut seen = BTreeSet::new();
    let is_last = |word: &Word| match word {
        Word::Flag(name, _) => name == "join" || seen.insert(name.clone()),
        Word::Other(_) => true,
    };
    let reversed: Vec<_> = words.into_iter().rev().filter(is_last).collect();
    reversed.into_iter().rev()
}

/// The variables among these that look like etcd's but set nothing, such as misspelled ones.
pub fn unknown(node: &Command, variables: impl Iterator<Item = String>) -> Vec<String> {
    let known = self::variables(node);
    variables
        .filter(|name| name.starts_with("ETCD_") && !known.contains(name))
        .collect()
}

/// The `ETCD_…` variables that set something.
pub fn variables(node: &Command) -> Vec<String> {
    let names = node.get_arguments().flat_map(names).chain([CONFIG_FILE]);
    names
        .filter(|name| !OWN.contains(name))
        .map(variable_of)
        .collect()
}

impl Word {
    fn is(&self, wanted: &str) -> bool {
        matches!(self, Word::Flag(name, _) if name == wanted)
    }

    /// The node cleans its name itself, because the default data directory is named after it.
    fn is_blank(&self) -> bool {
        match self {
            Word::Flag(name, Some(value)) if name == "name" => value.is_empty(),
            Word::Flag(_, Some(value)) => settings::is_blank(value),
            _ => false,
        }
    }

    fn within_bounds(mut self, node: &Command, warn: &mut dyn FnMut(String)) -> Word {
        if let Word::Flag(name, Some(value)) = &mut self
            && let Some(other) = find(node, name).and_then(|arg| bounds::replacement(arg, value))
        {
            warn(format!(
                "--{name} {} is treated as {other}",
                settings::clean(value)
            ));
            *value = other;
        }
        self
    }

    fn into_argument(self, node: &Command) -> OsString {
        match self {
            Word::Flag(name, None) => format!("--{name}").into(),
            Word::Flag(name, Some(value)) => {
                let is_switch = find(node, &name).is_some_and(Arg::is_require_equals_set);
                match settings::boolean(&value).filter(|_| is_switch) {
                    Some(is_on) => format!("--{name}={is_on}").into(),
                    None => format!("--{name}={value}").into(),
                }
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

/// Finds the known flags, with one or two dashes. What is not known stays as it is, for clap to
/// report.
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
            let takes_next =
                !arg.is_require_equals_set() && !matches!(arg.get_action(), ArgAction::SetTrue);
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
            (
                "--leave-on-terminate --zone z",
                "--leave-on-terminate --zone=z",
            ),
            ("-h --no-such-flag x --name", "-h --no-such-flag x --name"),
        ] {
            assert_eq!(rewritten(line, &[], ""), expected, "{line}");
        }
    }

    #[test]
    fn values_out_of_range_are_replaced() {
        for (line, expected) in [
            ("--snapshot-count 0", "--snapshot-count=500000"),
            (
                "--auth-token-ttl 0 --bcrypt-cost 50",
                "--auth-token-ttl=300 --bcrypt-cost=10",
            ),
            (
                "--heartbeat-interval 1 --election-timeout 5",
                "--heartbeat-interval=5 --election-timeout=20",
            ),
            (
                "--watch-progress-notify-interval -1s",
                "--watch-progress-notify-interval=10m",
            ),
            (
                "--watch-progress-notify-interval 5ns",
                "--watch-progress-notify-interval=100ms",
            ),
            ("--heartbeat-interval 0", "--heartbeat-interval=0"),
        ] {
            assert_eq!(rewritten(line, &[], ""), expected);
        }
        let variables = [
            ("QUORATE_SNAPSHOT_COUNT", "0"),
            ("ETCD_SNAPSHOT_COUNT", "7"),
        ];
        assert_eq!(rewritten("", &variables, ""), "--snapshot-count=500000");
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

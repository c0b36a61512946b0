//! Command lines of etcd: Go's forms of flags, `ETCD_…` variables and `--config-file`. They are
//! rewritten to the form that clap expects before it parses them, so that whatever starts etcd can
//! start a node, and all other code knows only one form.

mod bounds;
mod file;
mod ignored;
mod yaml;

use std::{collections::BTreeSet, ffi::OsString, io, path::Path, sync::LazyLock};

use clap::{Arg, ArgAction, Args as _, Command};
use kv_process::settings::{self, choose_raw_or_trimmed_path, trim_and_unquote};

use self::ignored::{EffectiveSettings, IgnoredSetting};
use super::{Args, etcd_flags};

/// The flags of etcd that a node implements, separated by spaces. [`etcd_flags`] has the others.
const IMPLEMENTED_ETCD_FLAGS: &str = "\
    advertise-client-urls auth-token auth-token-ttl auto-compaction-mode \
    auto-compaction-retention auto-tls bcrypt-cost cert-file cipher-suites \
    client-cert-allowed-hostname client-cert-auth client-crl-file corrupt-check-time cors \
    data-dir discovery-srv discovery-srv-name election-timeout enable-log-rotation \
    heartbeat-interval host-whitelist initial-advertise-peer-urls initial-cluster \
    initial-cluster-state initial-cluster-token initial-corrupt-check key-file \
    listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls log-format \
    log-level log-outputs log-rotation-config-json logger max-learners max-request-bytes \
    max-txn-ops metrics name peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname \
    peer-cert-file peer-client-cert-auth peer-client-cert-file peer-client-key-file \
    peer-crl-file peer-key-file peer-trusted-ca-file quota-backend-bytes \
    self-signed-cert-validity snapshot-count tls-max-version tls-min-version trusted-ca-file \
    wal-dir watch-progress-notify-interval";
const CONFIG_FILE: &str = "config-file";
const REPLACED_BY_FILE: &str = "has no effect together with --config-file, as in etcd";

/// Why a configuration file cannot be used.
#[derive(Debug, thiserror::Error)]
#[error("--config-file {file}: {problem}")]
pub struct ConfigFileError {
    file: String,
    problem: file::FileError,
}

/// A flag with its value, or any other word.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Argument {
    /// The name without dashes, and the value if one was given.
    Flag(String, Option<String>),
    Other(OsString),
}

/// What `etcd --version` prints, and scripts read.
pub fn version() -> String {
    let quorate_version = env!("CARGO_PKG_VERSION");
    format!(
        "etcd Version: {}\nQuorate Version: {quorate_version}\n",
        crate::api::EtcdVersion::default().server_version()
    )
}

/// Like [`translate`], and prints the warnings to standard error.
///
/// # Errors
/// When the configuration file cannot be read.
pub fn rewrite(
    command: &Command,
    arguments: impl IntoIterator<Item = OsString>,
    env_var: impl Fn(&str) -> Option<String>,
    read_file: impl Fn(&Path) -> io::Result<String>,
) -> Result<Vec<OsString>, ConfigFileError> {
    translate(command, arguments, env_var, read_file, &mut |warning| {
        kv_process::errln!("{warning}")
    })
}

/// Rewrites the arguments of a node, without the name of the program. As in etcd, the last one of a
/// repeated flag counts, a flag with an empty value is dropped, and a configuration file replaces
/// all flags and variables that etcd has. `warn` is called for each setting that has no effect.
///
/// # Errors
/// When the configuration file cannot be read, or a critical setting would have no effect.
pub fn translate(
    command: &Command,
    arguments: impl IntoIterator<Item = OsString>,
    env_var: impl Fn(&str) -> Option<String>,
    read_file: impl Fn(&Path) -> io::Result<String>,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<OsString>, ConfigFileError> {
    let mut args = parse_arguments(command, arguments);
    let file = match args.iter().rfind(|argument| argument.is_flag(CONFIG_FILE)) {
        Some(Argument::Flag(_, file)) => file.clone(),
        _ => env_var(&etcd_variable_name(CONFIG_FILE)),
    };
    args.retain(|argument| !argument.is_flag(CONFIG_FILE));
    let file = file.filter(|file| !settings::is_blank(file));

    let mut ignored = Vec::new();
    if let Some(file) = &file {
        let file_args = read_config_file(command, file, read_file, &mut ignored, warn)?;
        args.retain(|argument| match argument {
            Argument::Flag(name, value) if !is_quorate_only(name) => {
                let source = format!("--{name}");
                warn(no_effect_warning(&source));
                ignored.push(replaced_by_file(&source, name, value.clone()));
                false
            }
            _ => true,
        });
        args.extend(file_args);
    }

    let has_file = file.is_some();
    add_flags_from_env(command, &mut args, has_file, &env_var, &mut ignored, warn);

    let args: Vec<_> = dedup_flags(args)
        .filter(|argument| !argument.is_blank())
        .collect();
    let effective = EffectiveSettings {
        command,
        args: &args,
        env_var: &env_var,
    };
    if let Some(IgnoredSetting { flag, reason, .. }) =
        ignored.into_iter().find(|setting| effective.lack(setting))
    {
        return Err(ConfigFileError {
            file: trim_and_unquote(&file.unwrap_or_default()).to_owned(),
            problem: file::FileError::CriticalSettingIgnored { reason, flag },
        });
    }

    Ok(args
        .into_iter()
        .map(|argument| {
            argument
                .replace_out_of_range(command, warn)
                .into_os_string(command)
        })
        .collect())
}

/// Supplies the flags that `args` still lacks from environment variables.
fn add_flags_from_env(
    command: &Command,
    args: &mut Vec<Argument>,
    has_config_file: bool,
    env_var: impl Fn(&str) -> Option<String>,
    ignored: &mut Vec<IgnoredSetting>,
    warn: &mut dyn FnMut(String),
) {
    for arg in command.get_arguments() {
        let Some(name) = arg.get_long().filter(|name| !is_quorate_only(name)) else {
            continue;
        };
        let mut etcd_variable = flag_names(arg)
            .map(etcd_variable_name)
            .find_map(|name| Some((env_var(&name)?, name)));
        let is_given = args.iter().any(|argument| argument.is_flag(name));
        if let Some((value, variable_name)) = etcd_variable.take_if(|_| has_config_file) {
            if !is_given {
                warn(no_effect_warning(&variable_name));
            }
            ignored.push(replaced_by_file(&variable_name, name, Some(value)));
        }
        if is_given {
            continue;
        }

        let value = match arg.get_env().and_then(|name| env_var(name.to_str()?)) {
            // clap reads a `QUORATE_…` variable itself. It only becomes a flag if its value is out
            // of range, so that `replace_out_of_range` can correct it.
            Some(quorate_value) => Some(quorate_value)
                .filter(|quorate_value| bounds::replacement_value(arg, quorate_value).is_some()),
            None => etcd_variable.map(|(value, _)| value),
        };
        args.extend(value.map(|value| Argument::Flag(name.to_owned(), Some(value))));
    }
}

fn read_config_file(
    command: &Command,
    raw_path: &str,
    read_file: impl Fn(&Path) -> io::Result<String>,
    ignored: &mut Vec<IgnoredSetting>,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<Argument>, ConfigFileError> {
    let trimmed_path = trim_and_unquote(raw_path);
    // The path with stray spaces or quotes is used only if such a file exists.
    let file = choose_raw_or_trimmed_path("--config-file", raw_path, trimmed_path, warn)
        .unwrap_or(raw_path);
    let text = read_file(Path::new(file)).map_err(file::FileError::from);
    let args = text.and_then(|text| file::parse_flags(command, &text, ignored, warn));
    args.map_err(|problem| ConfigFileError {
        file: file.to_owned(),
        problem,
    })
}

/// `source` is the name of a flag or variable that a configuration file replaces.
fn replaced_by_file(source: &str, flag: &str, value: Option<String>) -> IgnoredSetting {
    IgnoredSetting {
        flag: flag.to_owned(),
        value,
        reason: format!("{source} {REPLACED_BY_FILE}"),
    }
}

fn no_effect_warning(source: &str) -> String {
    format!("{source} {REPLACED_BY_FILE}: set it in the file")
}

/// Keeps only the last one of each flag, except for `--join`.
fn dedup_flags(args: Vec<Argument>) -> impl Iterator<Item = Argument> {
    let mut seen = BTreeSet::new();
    let reversed: Vec<_> = args
        .into_iter()
        .rev()
        .filter(|argument| match argument {
            Argument::Flag(name, _) => name == "join" || seen.insert(name.clone()),
            Argument::Other(_) => true,
        })
        .collect();
    reversed.into_iter().rev()
}

/// Returns the names in `variables` that begin with `ETCD_` but belong to no flag, such as
/// misspelled ones.
pub fn unknown(command: &Command, variables: impl Iterator<Item = String>) -> Vec<String> {
    let supported_names = self::variables(command);
    variables
        .filter(|name| name.starts_with("ETCD_") && !supported_names.contains(name))
        .collect()
}

/// The names of all `ETCD_…` variables that a node supports.
pub fn variables(command: &Command) -> Vec<String> {
    let names = command
        .get_arguments()
        .flat_map(flag_names)
        .chain([CONFIG_FILE]);
    names
        .filter(|name| !is_quorate_only(name))
        .map(etcd_variable_name)
        .collect()
}

impl Argument {
    fn is_flag(&self, flag_name: &str) -> bool {
        matches!(self, Argument::Flag(name, _) if name == flag_name)
    }

    /// Whether this is a flag whose value has only spaces and quotes. `--name` counts as blank only
    /// if it is empty: an earlier release may have named the data directory after such a value.
    fn is_blank(&self) -> bool {
        match self {
            Argument::Flag(name, Some(value)) if name == "name" => value.is_empty(),
            Argument::Flag(_, Some(value)) => settings::is_blank(value),
            _ => false,
        }
    }

    fn replace_out_of_range(mut self, command: &Command, warn: &mut dyn FnMut(String)) -> Argument {
        if let Argument::Flag(name, Some(value)) = &mut self
            && let Some(replacement) =
                find_flag(command, name).and_then(|arg| bounds::replacement_value(arg, value))
        {
            warn(format!(
                "--{name} {} is treated as {replacement}",
                trim_and_unquote(value)
            ));
            *value = replacement;
        }
        self
    }

    /// The word for clap. A boolean flag gets `true` or `false` instead of spellings such as `1`.
    fn into_os_string(self, command: &Command) -> OsString {
        match self {
            Argument::Flag(name, None) => format!("--{name}").into(),
            Argument::Flag(name, Some(value)) => {
                // Only boolean flags require `=` before their value.
                let is_boolean_flag =
                    find_flag(command, &name).is_some_and(Arg::is_require_equals_set);
                match settings::boolean(&value).filter(|_| is_boolean_flag) {
                    Some(is_on) => format!("--{name}={is_on}").into(),
                    None => format!("--{name}={value}").into(),
                }
            }
            Argument::Other(argument) => argument,
        }
    }
}

/// Whether a node has this flag, but etcd does not. A configuration file does not replace such a
/// flag, and it has no `ETCD_…` variable.
fn is_quorate_only(name: &str) -> bool {
    static NAMES: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
        let node = Args::augment_args(Command::new("node"));
        let flags = node.get_arguments().filter_map(Arg::get_long);
        let mut names: BTreeSet<_> = flags.chain(["help"]).map(str::to_owned).collect();

        let unimplemented = etcd_flags::ETCD_FLAGS.iter().map(|flag| flag.name);
        for etcd_flag in IMPLEMENTED_ETCD_FLAGS.split(' ').chain(unimplemented) {
            names.remove(etcd_flag);
        }
        names
    });

    NAMES.contains(name)
}

/// All names of a flag.
fn flag_names(arg: &Arg) -> impl Iterator<Item = &str> {
    let aliases = arg.get_all_aliases().unwrap_or_default();
    arg.get_long().into_iter().chain(aliases)
}

fn find_flag<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command
        .get_arguments()
        .find(|arg| flag_names(arg).any(|flag_name| flag_name == name))
}

/// `--initial-cluster` is `ETCD_INITIAL_CLUSTER`.
fn etcd_variable_name(name: &str) -> String {
    format!("ETCD_{}", name.replace('-', "_").to_uppercase())
}

/// A known flag, as one word of the command line gives it.
struct ParsedFlag {
    name: String,
    /// The value after `=`.
    value: Option<String>,
    /// Applies only if there is no `=`.
    takes_value_from_next_word: bool,
}

fn parse_flag(command: &Command, text: &str) -> Option<ParsedFlag> {
    let text = text.strip_prefix("--").or(text.strip_prefix('-'))?;
    let (name, value) = match text.split_once('=') {
        Some((name, value)) => (name, Some(value.to_owned())),
        None => (text, None),
    };
    if name == CONFIG_FILE {
        return Some(ParsedFlag {
            name: name.to_owned(),
            value,
            takes_value_from_next_word: true,
        });
    }

    let arg = find_flag(command, name)?;
    // Boolean flags are the ones that require `=`, or that take no value at all.
    let takes_value_from_next_word =
        !arg.is_require_equals_set() && !matches!(arg.get_action(), ArgAction::SetTrue);
    Some(ParsedFlag {
        name: arg.get_long()?.to_owned(),
        value,
        takes_value_from_next_word,
    })
}

/// Finds the known flags, with one or two dashes. Other words stay unchanged, so that clap can
/// report them.
fn parse_arguments(
    command: &Command,
    arguments: impl IntoIterator<Item = OsString>,
) -> Vec<Argument> {
    let mut arguments = arguments.into_iter();
    let mut args = Vec::new();
    while let Some(argument) = arguments.next() {
        let flag = argument.to_str().and_then(|text| parse_flag(command, text));
        let parsed = match flag {
            Some(ParsedFlag {
                name,
                value: None,
                takes_value_from_next_word: true,
            }) => match arguments.next().map(OsString::into_string) {
                Some(Ok(value)) => Argument::Flag(name, Some(value)),
                // A value that is not UTF-8, such as a path, goes to clap unchanged.
                Some(Err(value)) => {
                    args.push(Argument::Other(format!("--{name}").into()));
                    Argument::Other(value)
                }
                None => Argument::Flag(name, None),
            },
            Some(ParsedFlag { name, value, .. }) => Argument::Flag(name, value),
            None => Argument::Other(argument),
        };
        args.push(parsed);
    }
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    const NO_VARIABLES: &[(&str, &str)] = &[];
    const NO_CONFIG_FILE: &str = "";

    fn rewrite_line(line: &str, variables: &[(&str, &str)], config_text: &str) -> String {
        let command = crate::cli::Args::augment_args(Command::new("node"));
        let env_var = |name: &str| {
            let found = variables.iter().find(|(variable, _)| *variable == name);
            found.map(|(_, value)| (*value).to_owned())
        };

        let args = line.split_whitespace().map(OsString::from);
        let args = rewrite(&command, args, env_var, |_| Ok(config_text.to_owned())).unwrap();
        let args: Vec<_> = args
            .into_iter()
            .map(|argument| argument.into_string().unwrap())
            .collect();
        args.join(" ")
    }

    #[test]
    fn every_implemented_flag_of_etcd_exists() {
        let command = Args::augment_args(Command::new("node"));
        for name in IMPLEMENTED_ETCD_FLAGS.split(' ') {
            assert_eq!(
                find_flag(&command, name).and_then(Arg::get_long),
                Some(name)
            );
        }
    }

    #[test]
    fn go_style_flags_are_normalized() {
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
            assert_eq!(
                rewrite_line(line, NO_VARIABLES, NO_CONFIG_FILE),
                expected,
                "{line}"
            );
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
            assert_eq!(rewrite_line(line, NO_VARIABLES, NO_CONFIG_FILE), expected);
        }

        let variables = [
            ("QUORATE_SNAPSHOT_COUNT", "0"),
            ("ETCD_SNAPSHOT_COUNT", "7"),
        ];
        assert_eq!(
            rewrite_line("", &variables, NO_CONFIG_FILE),
            "--snapshot-count=500000"
        );
    }

    #[test]
    fn environment_variables_supply_missing_flags() {
        let variables = [
            ("ETCD_NAME", "n1"),
            ("ETCD_DATA_DIR", "d"),
            ("QUORATE_DATA_DIR", "e"),
            ("ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK", "true"),
            // Kubernetes sets such variables for a service with the name etcd.
            ("ETCD_SERVICE_HOST", "10.0.0.1"),
        ];

        assert_eq!(
            rewrite_line("", &variables, NO_CONFIG_FILE),
            "--name=n1 --initial-corrupt-check=true"
        );
        assert_eq!(
            rewrite_line(
                "--name n2 --initial-corrupt-check",
                &variables,
                NO_CONFIG_FILE
            ),
            "--name=n2 --initial-corrupt-check"
        );

        let command = crate::cli::Args::augment_args(Command::new("node"));
        let names = variables.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(unknown(&command, names), ["ETCD_SERVICE_HOST"]);
    }

    #[test]
    fn a_restriction_that_is_not_supported_is_an_error() {
        let command = crate::cli::Args::augment_args(Command::new("node"));
        let file = "client-transport-security: {allowed-cn: [a]}";
        let result = rewrite(
            &command,
            ["--config-file=f".into()],
            |_| None,
            |_| Ok(file.to_owned()),
        );

        let error = result.unwrap_err().to_string();
        assert_eq!(error, "--config-file f: allowed-cn is not supported there");
    }

    #[test]
    fn a_file_replaces_flags_and_variables() {
        let file = "
            name: n1
            data-dir: e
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
        let expected = "--zone=z --name=n1 --data-dir=e --quota-backend-bytes=0 \
                        --log-outputs=stderr --corrupt-check-time=60000000000ns \
                        --cert-file=c --client-cert-auth=true --peer-key-file=k \
                        --peer-cert-allowed-cn=n";
        let variables = [("ETCD_DATA_DIR", "d")];

        assert_eq!(
            rewrite_line("--name n2 --config-file f --zone z", &variables, file),
            expected
        );
        assert_eq!(
            rewrite_line("--zone z", &[("ETCD_CONFIG_FILE", "f")], file),
            expected
        );
    }
}

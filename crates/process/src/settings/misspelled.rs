//! Refuses a misspelled variable if, without its setting, a command would reach another cluster or
//! protect less.

use clap::{ArgMatches, Command, parser::ValueSource};

use super::ValueError;
use super::names::{similar_variable, stem};

/// Words in the names of the settings that select a cluster or protect it.
const CRITICAL_WORDS: [&str; 32] = [
    // Which cluster
    "BOOTSTRAP",
    "CLUSTER",
    "DIR",
    "ENDPOINTS",
    "JOIN",
    "NAME",
    "SEED",
    "SRV",
    "STANDBY",
    // TLS
    "CA",
    "CACERT",
    "CERT",
    "CIPHER",
    "CRL",
    "INSECURE",
    "KEY",
    "TLS",
    // Access
    "AUDIT",
    "AUTH",
    "CORS",
    "IPV4",
    "PASSWORD",
    "PUBLIC",
    "USER",
    "WHITELIST",
    // History, copies and the way back to an earlier release
    "ARCHIVE",
    "BACKUP",
    "COMPACT",
    "COMPATIBLE",
    "ENCRYPT",
    "IDENTITY",
    "RETENTION",
];

/// Whether the flag or variable with this name selects a cluster or protects it.
#[must_use]
pub fn is_critical(name: &str) -> bool {
    let name = name.to_ascii_uppercase();
    name.split(['_', '-'])
        .any(|word| CRITICAL_WORDS.contains(&word))
}

/// Whether an argument has a value from the command line or from its variable.
#[must_use]
pub fn is_given(matches: &ArgMatches, id: &str) -> bool {
    matches
        .value_source(id)
        .is_some_and(|source| source != ValueSource::DefaultValue)
}

/// Checks the `unread` variables of this process against `command`, which has parsed `matches`.
/// `known` are all variables that one of them may be meant for, including those of other commands.
///
/// # Errors
/// If one is a misspelling of a critical setting of `command` that has no value.
pub fn refuse_misspelled(
    command: &Command,
    matches: &ArgMatches,
    unread: &[String],
    known: &[String],
) -> Result<(), ValueError> {
    for name in unread.iter().filter(|name| !is_injected(name)) {
        let Some(intended) = similar_variable(name, known).map(stem) else {
            continue;
        };
        let missing_variable = command.get_arguments().find_map(|arg| {
            let variable = arg.get_env()?.to_str()?;
            (stem(variable) == intended && !is_given(matches, arg.get_id().as_str()))
                .then_some(variable)
        });

        if let Some(variable) = missing_variable.filter(|variable| is_critical(variable)) {
            return Err(ValueError(format!(
                "{} would have no effect: rename it to {variable}, or unset it if it is not meant for this command",
                name.escape_debug()
            )));
        }
    }
    Ok(())
}

/// Whether Kubernetes or Docker may have set a variable, for a service or link with a name such as
/// `quorate-tls`.
fn is_injected(name: &str) -> bool {
    name.ends_with("_SERVICE_HOST") || name.split('_').any(|word| matches!(word, "PORT" | "ENV"))
}

#[cfg(test)]
mod tests {
    use clap::Arg;

    use super::*;

    #[test]
    fn only_a_missing_critical_setting_of_the_command_is_refused() {
        let flag = |name: &'static str, variable| Arg::new(name).long(name).env(variable);
        let command = Command::new("server")
            .arg(flag("ca", "TEST_PEER_TRUSTED_CA_FILE"))
            .arg(flag("zone", "TEST_ZONE"));
        let known = ["TEST_PEER_TRUSTED_CA_FILE", "TEST_ZONE", "TEST_WEB_CACERT"].map(String::from);

        for (variable, line, is_refused) in [
            ("TEST_PEER_CA", "server", true),
            ("OTHER_PEER_TRUSTED_CA_FILE", "server", true),
            ("TEST_PEER_CA", "server --ca ca.pem", false),
            ("TEST_ZOEN", "server", false),
            ("TEST_WEB_CA", "server", false),
            ("TEST_PEER_TRUSTED_CA_PORT", "server", false),
            ("TEST_SERVICE_HOST", "server", false),
        ] {
            let matches = command.clone().get_matches_from(line.split(' '));
            let result = refuse_misspelled(&command, &matches, &[variable.to_owned()], &known);
            assert_eq!(result.is_err(), is_refused, "{variable} {line}");
        }
    }
}

//! Refuses to start a node that would ignore a critical setting: one that is beside a configuration
//! file, misspelled in it, or in a part of it that has no effect.

use clap::Command;
use kv_process::settings::{self, trim_and_unquote};

use super::{Argument, find_flag};
use crate::cli::{ETCD_LINK_FLAG, etcd_flags, persisted::DATA_DIR_EXTENSION, similar_dirs};

/// The critical flags whose variables etcd's packages and charts set whether or not there is a
/// file, separated by spaces.
const SET_BY_ETCD_PACKAGES: &str = "\
    auth-token auto-compaction-retention cors data-dir discovery-srv discovery-srv-name \
    initial-cluster initial-cluster-state initial-cluster-token name wal-dir";

/// A setting that has no effect.
#[derive(Debug)]
pub(super) struct IgnoredSetting {
    /// The flag that was evidently meant.
    pub(super) flag: String,
    /// `None` for a switch that is on, or for a list or map.
    pub(super) value: Option<String>,
    /// Says which setting has no effect, and why.
    pub(super) reason: String,
}

/// The settings that do have an effect.
pub(super) struct EffectiveSettings<'a> {
    pub(super) command: &'a Command,
    pub(super) args: &'a [Argument],
    pub(super) env_var: &'a dyn Fn(&str) -> Option<String>,
}

impl EffectiveSettings<'_> {
    /// Whether the node must not start without this setting.
    pub(super) fn lack(&self, ignored: &IgnoredSetting) -> bool {
        let IgnoredSetting { flag, value, .. } = ignored;
        let value = value.as_deref().map_or("true", trim_and_unquote);
        let is_implemented = etcd_flags::ETCD_FLAGS
            .iter()
            .all(|other| other.name != flag);
        let is_as_in_etcd = self.value(ETCD_LINK_FLAG).is_some()
            && SET_BY_ETCD_PACKAGES.split(' ').any(|name| name == flag);

        settings::is_critical(flag)
            && is_implemented
            && !is_as_in_etcd
            && !value.is_empty()
            && !self.is_default(flag, value)
            && !self.supersedes(flag, value)
            && !self.keeps_its_data(flag, value)
    }

    fn value(&self, flag: &str) -> Option<String> {
        let given = self.args.iter().find_map(|argument| match argument {
            Argument::Flag(name, value) if name == flag => Some(value.as_deref().unwrap_or("true")),
            _ => None,
        });
        let variable = || (self.env_var)(find_flag(self.command, flag)?.get_env()?.to_str()?);
        given.map(str::to_owned).or_else(variable)
    }

    fn is_default(&self, flag: &str, value: &str) -> bool {
        let default = find_flag(self.command, flag)
            .and_then(|arg| arg.get_default_values().first()?.to_str());
        default.is_some_and(|default| default == value || (default == "false" && is_off(value)))
    }

    /// Whether the flag has a value from elsewhere. A switch that is off there does not make up for
    /// one that is on.
    fn supersedes(&self, flag: &str, value: &str) -> bool {
        let is_switch =
            find_flag(self.command, flag).is_some_and(|arg| arg.is_require_equals_set());
        self.value(flag)
            .is_some_and(|effective| !(is_switch && is_off(&effective) && !is_off(value)))
    }

    /// Whether the node finds its data without the setting. If an earlier release has ignored it
    /// too, the data is in a default directory, and applying the setting would abandon it.
    fn keeps_its_data(&self, flag: &str, value: &str) -> bool {
        let dir = match flag {
            "name" if self.value("data-dir").is_some() => return true,
            "name" => format!("{value}.{DATA_DIR_EXTENSION}"),
            "data-dir" => value.to_owned(),
            _ => return false,
        };
        similar_dirs::find_abandoned_default_dir(dir.as_ref()).is_some()
    }
}

fn is_off(value: &str) -> bool {
    settings::boolean(value) == Some(false)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsString;

    use clap::Args as _;

    use super::*;
    use crate::cli::{Args, like_etcd::translate};

    fn node_command() -> Command {
        Args::augment_args(Command::new("node"))
    }

    /// The error for a node with this file and these words, which are flags or variables.
    fn error(words: &str, file: &str) -> Option<String> {
        let words = || words.split_whitespace();
        let flags = words().filter(|word| word.starts_with('-'));
        let flags = flags.chain(["--config-file=f"]).map(OsString::from);
        let env_var = |name: &str| {
            let value = words().find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
            value.map(str::to_owned)
        };

        let read_file = |_: &_| Ok(file.to_owned());
        let result = translate(&node_command(), flags, env_var, read_file, &mut drop);
        result.err().map(|error| error.to_string())
    }

    #[test]
    fn every_exempt_flag_exists() {
        for flag in SET_BY_ETCD_PACKAGES.split(' ') {
            assert!(find_flag(&node_command(), flag).is_some(), "{flag}");
        }
    }

    #[test]
    fn ignoring_a_critical_setting_is_an_error() {
        for (words, file, expected) in [
            ("--client-cert-auth", "name: a", "--client-cert-auth has no"),
            ("--auto-tls", "auto-tls: false", "--auto-tls has no"),
            ("ETCD_DATA_DIR=d", "name: a", "ETCD_DATA_DIR has no"),
            ("--initial-cluster=a=b", "name: a", "--initial-cluster has"),
            (
                "--called-as-etcd ETCD_TRUSTED_CA_FILE=c",
                "name: a",
                "ETCD_TRUSTED_CA_FILE has no",
            ),
            ("", "data_dir: d", "(did you mean data-dir?)"),
            ("", "encrypt_to: [k]", "(did you mean encrypt-to?)"),
            (
                "",
                "peer_transport_security: {trusted-ca-file: c}",
                "(did you mean peer-transport-security?)",
            ),
            (
                "",
                "client-transport-security: {cert-file: c, ca-file: c}",
                "set trusted-ca-file",
            ),
            (
                "",
                "peer-transport-security: {cert-file: c, peer-client-cert-auth: true}",
                "set peer-trusted-ca-file",
            ),
            ("", "name: a\n---\ndata-dir: d", "another document"),
        ] {
            let error = error(words, file).unwrap_or_default();
            assert!(error.contains(expected), "{words} {file}: {error}");
        }
    }

    #[test]
    fn ignoring_a_setting_that_changes_nothing_critical_is_accepted() {
        for (words, file) in [
            ("--snapshot-count=5 ETCD_LOG_LEVEL=debug", "name: a"),
            ("ETCD_DATA_DIR=d ETCD_NAME=b", "data-dir: e"),
            ("ETCD_DATA_DIR=d QUORATE_DATA_DIR=e", "name: a"),
            ("--called-as-etcd ETCD_DATA_DIR=d ETCD_NAME=b", "# Empty"),
            ("ETCD_CLIENT_CERT_AUTH=0 --cert-file=", "name: a"),
            ("ETCD_INITIAL_CLUSTER_STATE=new", "name: a"),
            ("ETCD_FORCE_NEW_CLUSTER=false", "name: a"),
            ("", "snapshot_count: 5\ndata_dir:\nclient_cert_auth: no"),
            ("", "data_dir: d\ndata-dir: d"),
            (
                "",
                "peer-transport-security: {cert-file: c, ca-file: c, trusted-ca-file: c}",
            ),
            ("", "name: a\n---\nname: b"),
        ] {
            assert_eq!(error(words, file), None, "{words} {file}");
        }
    }
}

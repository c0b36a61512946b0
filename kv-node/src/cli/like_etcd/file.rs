//! Turns a configuration file of etcd into flags. Each value must have the type of its flag.
//!
//! Merge keys are applied here: in etcd a merge also replaces the keys before it, and in the YAML
//! library it does not.

use std::{any::TypeId, collections::BTreeMap, io, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, Command};
use kv_process::settings::{self, parse_integer, similar as find_similar_name};

use super::{
    Argument, IgnoredSetting, find_flag, flag_names,
    yaml::{self, Node, Value, YamlError},
};
use crate::cli::{etcd_flags, persisted::DATA_DIR_EXTENSION, similar_dirs};

/// Section names, and the prefixes of their flags.
const SECTIONS: [(&str, &str); 3] = [
    ("client-transport-security", ""),
    ("peer-transport-security", "peer-"),
    ("socket-options", "socket-"),
];
/// Settings in these sections whose flags have other names.
const RENAMED_SETTINGS: [(&str, &str); 3] = [
    ("peer-allowed-cn", "peer-cert-allowed-cn"),
    ("peer-allowed-hostname", "peer-cert-allowed-hostname"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
];
/// Settings in these sections that etcd 3.5 ignores, and that guides still have.
const OBSOLETE_SETTINGS: [&str; 2] = ["ca-file", "peer-client-cert-auth"];
/// Durations, which a file gives in nanoseconds.
const NANOSECOND_SETTINGS: [&str; 2] = ["corrupt-check-time", "watch-progress-notify-interval"];
/// Settings that decide which data a node opens.
const DATA_LOCATION_SETTINGS: [&str; 3] = ["name", "data-dir", "wal-dir"];
/// More unknown settings than this are not listed: it is probably the file of another program.
const UNKNOWN_SETTING_WARNINGS_MAX: usize = 50;

/// Why a file cannot be used. Only names of settings are quoted, because values may be secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum FileError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("expected settings such as name: n1")]
    NoSettings,
    #[error("{0} is not supported there")]
    Unsupported(String),
    #[error("line {line}: {key} must be {expected}, but is {found}")]
    WrongType {
        line: u64,
        key: String,
        expected: &'static str,
        found: &'static str,
    },
    #[error(
        "line {line}: to YAML, this {key} is the value {number}: put the {key} that you mean in quotes"
    )]
    AmbiguousNumber {
        line: u64,
        key: String,
        number: String,
    },
    #[error(
        "earlier releases ignored {key} under << or with capital letters, so the data of this node may be in {earlier}. Write \
         data-dir in lower case and outside of <<, with the directory that you mean"
    )]
    DataInEarlierDir { key: &'static str, earlier: PathBuf },
    #[error("{reason}: set {flag} in the file, or remove the setting to start without it")]
    CriticalSettingIgnored { reason: String, flag: String },
}

/// The type of a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SettingType {
    Boolean,
    Integer,
    NumberOrDuration,
    List,
    Text,
}

impl SettingType {
    fn from_arg(arg: &Arg) -> SettingType {
        let parses_to = |kind: TypeId| arg.get_value_parser().type_id() == kind;
        let integers = [
            TypeId::of::<u16>(),
            TypeId::of::<u32>(),
            TypeId::of::<u64>(),
            TypeId::of::<usize>(),
            TypeId::of::<i64>(),
        ];

        // A flag that requires `=` is a boolean in etcd's style: `--flag` or `--flag=false`.
        if arg.is_require_equals_set() || matches!(arg.get_action(), ArgAction::SetTrue) {
            SettingType::Boolean
        } else if integers.into_iter().any(parses_to) {
            SettingType::Integer
        } else if parses_to(TypeId::of::<Duration>())
            || arg.get_long() == Some("auto-compaction-retention")
        {
            SettingType::NumberOrDuration
        } else if arg.get_value_delimiter().is_some() || arg.get_long() == Some("auth-token") {
            SettingType::List
        } else {
            SettingType::Text
        }
    }

    fn description(self) -> &'static str {
        match self {
            SettingType::Boolean => "true or false",
            SettingType::Integer => "a whole number",
            SettingType::NumberOrDuration => "a number or a duration",
            SettingType::List => "text with commas, or a list of texts",
            SettingType::Text => "text",
        }
    }
}

/// The flags that the file with this text stands for. As in etcd, it may contain settings that do
/// not exist. Those that were evidently meant as a flag are added to `ignored`.
pub(super) fn parse_flags(
    command: &Command,
    text: &str,
    ignored: &mut Vec<IgnoredSetting>,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<Argument>, FileError> {
    let documents = yaml::parse_documents(text)?;
    let mut warn = |warning| warn(format!("--config-file: {warning}"));
    let mut reader = ConfigReader::new(command, text, &mut warn);

    let section_prefix = None;
    match documents.first().map(|first| &first.value) {
        Some(Value::Map(entries)) => reader.read_map(entries, section_prefix)?,
        // Packages install a file in which every setting is a comment. A completely empty file is
        // an error, because it is probably the result of a failed write.
        None if text.contains('#') => {
            (reader.warn)("it has no settings, so the defaults apply".to_owned())
        }
        _ => return Err(FileError::NoSettings),
    }
    if let Some(second) = documents.get(1) {
        let line = yaml::line_number(second);
        let reason = format!(
            "nothing from line {line} on has an effect, because --- begins another document"
        );
        for document in &documents[1..] {
            reader.ignore_map(document, None, &reason);
        }
        (reader.warn)(reason);
    }

    reader.check_data_dir()?;
    ignored.append(&mut reader.ignored);
    Ok(reader.flags)
}

/// A key in lower case, which is how etcd compares it, with its value.
struct Entry<'a> {
    key: String,
    line: u64,
    node: &'a Node,
    /// Earlier releases ignored a key that comes from a merge or has capital letters.
    is_ignored_by_earlier_releases: bool,
}

impl Entry<'_> {
    fn is_empty(&self) -> bool {
        match &self.node.value {
            Value::Null => true,
            Value::Text(text) => text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
            Value::Boolean(_) | Value::Number(_) => false,
        }
    }

    fn type_error(&self, expected: &'static str) -> FileError {
        let found = match &self.node.value {
            Value::Null => "empty",
            Value::Boolean(_) => "true or false",
            Value::Number(_) => "another number",
            Value::Text(_) => "other text",
            Value::List(items) if items.iter().any(is_nested) => "a list of maps or lists",
            Value::List(_) => "a list",
            // YAML reads `{{ dir }}` as a map whose key is a map.
            Value::Map(entries) if entries.iter().any(|(key, _)| is_nested(key)) => {
                "a placeholder in {{ }} that no template has filled in"
            }
            Value::Map(_) => "a map",
        };

        FileError::WrongType {
            line: self.line,
            key: self.key.clone(),
            expected,
            found,
        }
    }
}

fn is_nested(node: &Node) -> bool {
    matches!(node.value, Value::List(_) | Value::Map(_))
}

/// Whether a key is short and plain enough to be the name of a setting, or the merge key `<<`.
fn is_valid_key(key: &str) -> bool {
    key.len() <= 64
        && key
            .bytes()
            .all(|c| c.is_ascii_alphanumeric() || b"-_<".contains(&c))
}

/// All entries of a map in their order, with those that `<<` merges in its place.
fn flatten_merges<'a>(
    map: &'a [(Node, Node)],
    is_merged: bool,
    entries: &mut Vec<Entry<'a>>,
) -> Result<(), FileError> {
    for (key, value) in map {
        let entry = Entry {
            key: match &key.value {
                Value::Text(key) if is_valid_key(key.trim()) => key.trim().to_ascii_lowercase(),
                // Never quote a malformed key: it may be a secret, such as a password.
                _ => format!("the key in line {}", yaml::line_number(key)),
            },
            line: yaml::line_number(key),
            node: value,
            is_ignored_by_earlier_releases: is_merged
                || matches!(&key.value, Value::Text(key) if key.contains(char::is_uppercase)),
        };
        if entry.key != "<<" {
            entries.push(entry);
            continue;
        }

        let sources = match &value.value {
            Value::List(sources) => sources,
            _ => std::slice::from_ref(value),
        };
        // The first one in a list takes precedence.
        for source in sources.iter().rev() {
            match &source.value {
                Value::Map(map) => {
                    let is_merged = true;
                    flatten_merges(map, is_merged, entries)?;
                }
                _ => return Err(entry.type_error("a map or a list of maps")),
            }
        }
    }
    Ok(())
}

struct ConfigReader<'a> {
    command: &'a Command,
    text: &'a str,
    warn: &'a mut dyn FnMut(String),
    flags: Vec<Argument>,
    ignored: Vec<IgnoredSetting>,
    unknown_setting_count: usize,
    flags_ignored_by_earlier_releases: Vec<String>,
}

impl<'a> ConfigReader<'a> {
    fn new(command: &'a Command, text: &'a str, warn: &'a mut dyn FnMut(String)) -> Self {
        ConfigReader {
            command,
            text,
            warn,
            flags: Vec::new(),
            ignored: Vec::new(),
            unknown_setting_count: 0,
            flags_ignored_by_earlier_releases: Vec::new(),
        }
    }

    /// Reads the section whose flags have this prefix, or with `None` the top level of the file.
    fn read_map(&mut self, map: &[(Node, Node)], prefix: Option<&str>) -> Result<(), FileError> {
        let mut entries = Vec::new();
        let is_merged = false;
        flatten_merges(map, is_merged, &mut entries)?;
        let positions = entries.iter().enumerate();
        let last_index: BTreeMap<&str, usize> = positions
            .map(|(index, entry)| (&*entry.key, index))
            .collect();

        for (index, entry) in entries.iter().enumerate() {
            let section = SECTIONS.iter().find(|(section, _)| *section == entry.key);
            match (section.filter(|_| prefix.is_none()), &entry.node.value) {
                // Only the last occurrence of a key counts.
                _ if last_index.get(&*entry.key) != Some(&index) => {}
                (Some((_, prefix)), Value::Map(map)) => self.read_map(map, Some(prefix))?,
                (Some(_), _) if entry.is_empty() => {}
                (Some(_), _) => return Err(entry.type_error("a map of settings")),
                (None, _) => self.read_setting(entry, prefix)?,
            }
        }

        if let Some(prefix) = prefix {
            self.ignore_obsolete_settings(&entries, prefix);
        }
        Ok(())
    }

    fn read_setting(&mut self, entry: &Entry<'_>, prefix: Option<&str>) -> Result<(), FileError> {
        let name = format!("{}{}", prefix.unwrap_or_default(), entry.key);
        let renamed = RENAMED_SETTINGS.iter().find(|(old, _)| *old == name);
        let arg = find_flag(self.command, renamed.map_or(&name, |(_, new)| new));

        match arg.and_then(|arg| Some((arg, arg.get_long()?))) {
            Some(_) if entry.is_empty() => {}
            Some((arg, name)) => {
                let value = self.flag_value(entry, name, SettingType::from_arg(arg))?;
                self.flags
                    .push(Argument::Flag(name.to_owned(), Some(value)));
                if entry.is_ignored_by_earlier_releases {
                    self.flags_ignored_by_earlier_releases.push(name.to_owned());
                }
            }
            // An unknown key inside a section may restrict who can connect, so ignoring it is
            // unsafe.
            None if prefix.is_some()
                && !entry.is_empty()
                && !OBSOLETE_SETTINGS.contains(&&*entry.key) =>
            {
                return Err(FileError::Unsupported(entry.key.clone()));
            }
            None if prefix.is_some() => (self.warn)(format!(
                "line {}: {} has no effect, as in etcd",
                entry.line, entry.key
            )),
            None => self.ignore_unknown_setting(entry),
        }
        Ok(())
    }

    /// Fails if the node would start empty although its data may be in a default directory. That
    /// happens if an earlier release ignored the `data-dir` or `name` that now selects a directory.
    fn check_data_dir(&self) -> Result<(), FileError> {
        // `data-dir` takes precedence. Without it, the directory is named after `name`.
        let selecting_setting = ["data-dir", "name"].into_iter().find_map(|key| {
            self.flags.iter().find_map(|flag| match flag {
                Argument::Flag(name, Some(value)) if name == key => Some((key, value)),
                _ => None,
            })
        });
        let Some((key, value)) = selecting_setting.filter(|(key, _)| {
            self.flags_ignored_by_earlier_releases
                .iter()
                .any(|name| name == key)
        }) else {
            return Ok(());
        };

        let dir = match key {
            "name" => format!("{value}.{DATA_DIR_EXTENSION}"),
            _ => value.clone(),
        };
        match similar_dirs::find_abandoned_default_dir(dir.as_ref()) {
            Some(earlier) => Err(FileError::DataInEarlierDir { key, earlier }),
            None => Ok(()),
        }
    }

    fn ignore_unknown_setting(&mut self, entry: &Entry<'_>) {
        self.unknown_setting_count += 1;
        if self.unknown_setting_count > UNKNOWN_SETTING_WARNINGS_MAX {
            return;
        }

        let name = &entry.key;
        let sections = SECTIONS.map(|(section, _)| section);
        let flags = self.command.get_arguments().flat_map(flag_names);
        let similar = find_similar_name(name, flags.chain(sections));
        let hint = similar.map(|similar| format!(" (did you mean {similar}?)"));
        let hint = hint.unwrap_or_default();
        let reason = format!("{name} is not a known setting, and has no effect{hint}");

        let section = SECTIONS.iter().find(|(name, _)| Some(*name) == similar);
        match (section, similar) {
            (Some((_, prefix)), _) => self.ignore_map(entry.node, Some(prefix), &reason),
            (None, Some(flag)) => self.ignore(entry, flag.to_owned(), &reason),
            (None, None) => {}
        }
        (self.warn)(reason);
    }

    /// The obsolete settings of a section ask for the verification of certificates. A port with TLS
    /// does that only with a trusted CA.
    fn ignore_obsolete_settings(&mut self, entries: &[Entry<'_>], prefix: &str) {
        let is_set = |entry: &&Entry<'_>| {
            !entry.is_empty() && !matches!(entry.node.value, Value::Boolean(false))
        };
        let find = |keys: &[&str]| {
            let mut entries = entries.iter().filter(is_set);
            entries.find(|entry| keys.contains(&&*entry.key))
        };

        if let Some(entry) = find(&OBSOLETE_SETTINGS)
            && find(&["cert-file", "auto-tls"]).is_some()
        {
            let Entry { line, key, .. } = entry;
            let reason = format!("line {line}: {key} has no effect, as in etcd");
            self.ignore(entry, format!("{prefix}trusted-ca-file"), &reason);
        }
    }

    fn ignore(&mut self, entry: &Entry<'_>, flag: String, reason: &str) {
        if !entry.is_empty() {
            self.ignored.push(IgnoredSetting {
                flag,
                value: self.scalar_text(entry.node),
                reason: reason.to_owned(),
            });
        }
    }

    /// Records the settings of a section or document that has no effect.
    fn ignore_map(&mut self, node: &Node, prefix: Option<&str>, reason: &str) {
        let Value::Map(map) = &node.value else { return };
        let mut discard_warning = drop::<String>;
        let mut reader = ConfigReader::new(self.command, self.text, &mut discard_warning);
        // The map need not be valid. The settings before an error still show what was meant.
        let _ = reader.read_map(map, prefix);

        for argument in reader.flags {
            if let Argument::Flag(flag, value) = argument {
                self.ignored.push(IgnoredSetting {
                    flag,
                    value,
                    reason: reason.to_owned(),
                });
            }
        }
    }

    /// The value as it would be on a command line.
    fn flag_value(
        &self,
        entry: &Entry<'_>,
        name: &str,
        kind: SettingType,
    ) -> Result<String, FileError> {
        let value = match (kind, &entry.node.value) {
            (SettingType::Boolean, Value::Boolean(is_on)) => Some(is_on.to_string()),
            (SettingType::Boolean, Value::Number(text) | Value::Text(text)) => {
                settings::boolean(text).map(|is_on| is_on.to_string())
            }
            (SettingType::Integer, Value::Number(text) | Value::Text(text)) => {
                parse_integer(text).map(|number| number.to_string())
            }
            (SettingType::NumberOrDuration, Value::Number(text) | Value::Text(text)) => {
                let has_no_unit =
                    NANOSECOND_SETTINGS.contains(&name) && text.parse::<i64>().is_ok();
                Some(format!("{text}{}", if has_no_unit { "ns" } else { "" }))
            }
            (SettingType::List, Value::List(items)) => {
                let items: Option<Vec<_>> =
                    items.iter().map(|item| self.scalar_text(item)).collect();
                items.map(|items| items.join(","))
            }
            // The flag has no effect, so a placeholder can stand for a value of any shape.
            (SettingType::Text, Value::List(_) | Value::Map(_)) if etcd_flags::is_ignored(name) => {
                Some("…".to_owned())
            }
            (SettingType::Text, _) if DATA_LOCATION_SETTINGS.contains(&name) => {
                self.data_location_value(entry)?
            }
            (SettingType::List | SettingType::Text, _) => self.scalar_text(entry.node),
            _ => None,
        };
        value.ok_or_else(|| entry.type_error(kind.description()))
    }

    /// A single value as it is written, also if it looks like a number or a boolean, such as `off`.
    fn scalar_text(&self, node: &Node) -> Option<String> {
        match &node.value {
            Value::Null => Some(String::new()),
            Value::Text(text) => Some(text.clone()),
            Value::Boolean(_) | Value::Number(_) => {
                yaml::source_text(node, self.text).map(str::to_owned)
            }
            Value::List(_) | Value::Map(_) => None,
        }
    }

    /// The text of one of the `DATA_LOCATION_SETTINGS`.
    ///
    /// Fails for an unquoted number that YAML spells differently, such as `name: 01`, which etcd
    /// rejects too. Earlier releases read it as `1`, so the data could be under either name. A
    /// number that contains `_` is accepted, because earlier releases read it as text.
    fn data_location_value(&self, entry: &Entry<'_>) -> Result<Option<String>, FileError> {
        let source_text = self.scalar_text(entry.node);
        match (&entry.node.value, &source_text) {
            (Value::Number(number), Some(source_text))
                if number != source_text && !source_text.contains('_') =>
            {
                Err(FileError::AmbiguousNumber {
                    line: entry.line,
                    key: entry.key.clone(),
                    number: number.clone(),
                })
            }
            _ => Ok(source_text),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    #[derive(Debug)]
    struct ParseOutput {
        command_line: Result<String, String>,
        warnings: String,
    }

    fn read(text: &str) -> ParseOutput {
        let command = crate::cli::Args::augment_args(Command::new("node"));
        let mut warnings = Vec::new();
        let mut warn = |warning| warnings.push(warning);
        let words = parse_flags(&command, text, &mut Vec::new(), &mut warn);
        let line = words.map(|words| {
            let words = words
                .into_iter()
                .map(|word| word.into_os_string(&command).into_string().unwrap());
            words.collect::<Vec<_>>().join(" ")
        });
        ParseOutput {
            command_line: line.map_err(|error| error.to_string()),
            warnings: warnings.join("\n"),
        }
    }

    #[test]
    fn values_are_interpreted_as_in_etcd() {
        for (text, expected) in [
            (
                "enable-v2: off\npre-vote: Yes",
                "--enable-v2=false --pre-vote=true",
            ),
            ("snapshot-count: 10_000", "--snapshot-count=10000"),
            ("snapshot-count: 0x10", "--snapshot-count=16"),
            // Helm writes large numbers in scientific notation.
            (
                "quota-backend-bytes: 8.589934592e+09",
                "--quota-backend-bytes=8589934592",
            ),
            (
                "\u{feff}# ä\r\nName: '01'\r\nzone: 1.10\r\n",
                "--name=01 --zone=1.10",
            ),
            ("name: ! n9", "--name=n9"),
            ("name: 7\nproxy: off", "--name=7 --proxy=off"),
            ("name: a\nname: b", "--name=b"),
            ("name: a\n---\nname: b", "--name=a"),
            ("{\"name\": \"a\", \"cors\": null}", "--name=a"),
            ("x: &a 007\njoin: [*a, no]", "--join=007,no"),
            (
                "x: &a {name: a, zone: z}\n<<: *a\nname: b",
                "--zone=z --name=b",
            ),
            ("x: &a {name: a}\nname: b\n<<: *a", "--name=a"),
            ("<<: [{name: a}, {name: b}]", "--name=a"),
            (
                "x: &tls {client-cert-auth: yes}\npeer-transport-security: {<<: *tls, ca-file: c}",
                "--peer-client-cert-auth=true",
            ),
            (
                "client-transport-security:\ncipher-suites: []\nwal-dir: ''",
                "",
            ),
            ("# name: a", ""),
        ] {
            assert_eq!(read(text).command_line.as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn value_of_the_wrong_type_is_an_error() {
        for (text, expected) in [
            (
                "name: a\ninitial-cluster: {a: b}",
                "line 2: initial-cluster must be text with commas, or a list of texts, but is a map",
            ),
            ("initial-cluster: [a: b]", "is a list of maps"),
            (
                "data-dir: {{ dir }}",
                "data-dir must be text, but is a placeholder",
            ),
            ("data-dir: [a, b]", "but is a list"),
            ("name: 01", "this name is the value 1:"),
            ("data-dir: 1.10", "this data-dir is the value 1.1:"),
            ("snapshot-count: 1.5", "must be a whole number"),
            (
                "client-transport-security: [cert-file: c]",
                "must be a map of settings",
            ),
            (
                "client-transport-security: {client-cert-auht: true}",
                "is not supported there",
            ),
            ("<<: tls", "<< must be a map or a list of maps"),
            ("cors: *x", "an alias without an anchor"),
            ("\n", "expected settings"),
            ("ETCD_NAME=a", "expected settings"),
        ] {
            let error = read(text).command_line.unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn unknown_settings_and_extra_documents_cause_warnings() {
        let warnings = read("data_dir: d\n---\nname: a").warnings;
        assert!(warnings.contains("(did you mean data-dir?)"), "{warnings}");
        assert!(warnings.contains("nothing from line 3 on"), "{warnings}");
    }

    #[test]
    fn no_message_quotes_a_value() {
        for text in [
            "CANARY",
            "root:CANARY x: 1",
            "discovery-password: \"CANARY",
            "discovery-password: *CANARY",
            "discovery-password: !!int CANARY",
            "discovery-password: !CANARY!x y",
            "discovery-password: CANARY: x",
            "discovery-password: @CANARY",
            "snapshot-count: 1\n  CANARY",
            "auto-tls: CANARY",
            "name: {CANARY: CANARY}",
        ] {
            let output = format!("{:?}", read(text)).to_uppercase();
            assert!(!output.contains("CANARY"), "{text}: {output}");
        }
    }

    #[test]
    fn nesting_and_aliases_have_limits() {
        // Each line refers twice to the previous one, so the expanded size doubles per line.
        let doubling = (0..40).map(|n| format!("k{}: &a{} [*a{n}, *a{n}]\n", n + 1, n + 1));
        for text in [
            format!("x:\n{}a", "- ".repeat(100_000)),
            format!("x: {}", "[".repeat(100_000)),
            format!("k0: &a0 x\n{}", doubling.collect::<String>()),
            format!(
                "x: &a {}\ny: [{}]",
                "x".repeat(100_000),
                "*a,".repeat(10_000)
            ),
        ] {
            let error = read(&text).command_line.unwrap_err();
            assert!(error.contains("limit"), "{error}");
        }
    }
}

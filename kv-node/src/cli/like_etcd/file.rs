//! Turns a configuration file of etcd into flags. Each value must have the type of its flag.
//!
//! Merge keys are applied here: in etcd a merge also replaces the keys before it, and in the YAML
//! library it does not.

use std::{any::TypeId, collections::BTreeMap, io, path::PathBuf, time::Duration};

use clap::{Arg, ArgAction, Command};
use kv_process::settings;

use super::{
    Word, find, names,
    yaml::{self, Node, Value, YamlError},
};
use crate::cli::{etcd_flags, remembered::EXTENSION, stray};

/// Section names, and the prefixes of their flags.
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
/// Settings in these sections that etcd 3.5 ignores, and that guides still have.
const OBSOLETE: [&str; 2] = ["ca-file", "peer-client-cert-auth"];
/// Durations, which a file gives in nanoseconds.
const NANOSECONDS: [&str; 2] = ["corrupt-check-time", "watch-progress-notify-interval"];
/// Settings that decide which data a node opens.
const IDENTITY: [&str; 3] = ["name", "data-dir", "wal-dir"];
/// More unknown settings than this are not listed: it is probably the file of another program.
const UNKNOWN_MAX: usize = 50;

/// Why a file cannot be used. Only names of settings are quoted, because values may be secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum Problem {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("expected settings such as name: n1")]
    NoSettings,
    #[error("{0} is not supported there")]
    Unsupported(String),
    #[error("line {line}: {key} must be {expected}, but is {found}")]
    Shape {
        line: u64,
        key: String,
        expected: &'static str,
        found: &'static str,
    },
    #[error("line {0}: to YAML, this {1} is the value {2}: put the {1} that you mean in quotes")]
    NotText(u64, String, String),
    #[error(
        "earlier releases ignored {key} under << or with capital letters, so the data of this node may be in {earlier}. Write \
         data-dir in lower case and outside of <<, with the directory that you mean"
    )]
    LeftBehind { key: &'static str, earlier: PathBuf },
}

/// The type of a setting.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Switch,
    Integer,
    /// A duration, or another amount that can have a unit.
    Amount,
    List,
    Text,
}

impl Kind {
    fn of(arg: &Arg) -> Kind {
        let is = |kind: TypeId| arg.get_value_parser().type_id() == kind;
        let integers = [
            TypeId::of::<u16>(),
            TypeId::of::<u32>(),
            TypeId::of::<u64>(),
            TypeId::of::<usize>(),
            TypeId::of::<i64>(),
        ];
        if arg.is_require_equals_set() || matches!(arg.get_action(), ArgAction::SetTrue) {
            Kind::Switch
        } else if integers.into_iter().any(is) {
            Kind::Integer
        } else if is(TypeId::of::<Duration>())
            || arg.get_long() == Some("auto-compaction-retention")
        {
            Kind::Amount
        } else if arg.get_value_delimiter().is_some() || arg.get_long() == Some("auth-token") {
            Kind::List
        } else {
            Kind::Text
        }
    }

    fn expected(self) -> &'static str {
        match self {
            Kind::Switch => "true or false",
            Kind::Integer => "a whole number",
            Kind::Amount => "a number or a duration",
            Kind::List => "text with commas, or a list of texts",
            Kind::Text => "text",
        }
    }
}

/// The flags that the file with this text stands for. As in etcd, it may contain settings that do
/// not exist.
pub(super) fn flags(
    node: &Command,
    text: &str,
    warn: &mut dyn FnMut(String),
) -> Result<Vec<Word>, Problem> {
    let documents = yaml::documents(text)?;
    let mut reader = Reader {
        node,
        text,
        warn: &mut |warning| warn(format!("--config-file: {warning}")),
        words: Vec::new(),
        unknown: 0,
        once_ignored: Vec::new(),
    };
    match documents.first().map(|first| &first.value) {
        Some(Value::Map(entries)) => reader.read(entries, None)?,
        // Packages install a file in which every setting is a comment. An empty one is what a
        // failed write leaves.
        None if text.contains('#') => {
            (reader.warn)("it has no settings, so the defaults apply".to_owned())
        }
        _ => return Err(Problem::NoSettings),
    }
    if let Some(second) = documents.get(1) {
        let line = second.referenced.line();
        (reader.warn)(format!(
            "nothing from line {line} on has an effect, because --- begins another document"
        ));
    }
    reader.check_data_dir()?;
    Ok(reader.words)
}

/// A key in lower case, which is how etcd compares it, with its value.
struct Entry<'a> {
    key: String,
    line: u64,
    value: &'a Node,
    /// Whether earlier releases missed it, because it comes from a merge or has capital letters.
    was_ignored: bool,
}

impl Entry<'_> {
    fn is_empty(&self) -> bool {
        match &self.value.value {
            Value::Null => true,
            Value::Text(text) => text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
            Value::Boolean(_) | Value::Number(_) => false,
        }
    }

    fn mismatch(&self, expected: &'static str) -> Problem {
        let found = match &self.value.value {
            Value::Null => "empty",
            Value::Boolean(_) => "true or false",
            Value::Number(_) => "another number",
            Value::Text(_) => "other text",
            Value::List(items) if items.iter().any(is_nested) => "a list of maps or lists",
            Value::List(_) => "a list",
            Value::Map(entries) if entries.iter().any(|(key, _)| is_nested(key)) => {
                "a placeholder in {{ }} that no template has filled in"
            }
            Value::Map(_) => "a map",
        };
        Problem::Shape {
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

/// All entries of a map in their order, with those that `<<` merges in its place.
fn merged<'a>(
    map: &'a [(Node, Node)],
    is_merged: bool,
    all: &mut Vec<Entry<'a>>,
) -> Result<(), Problem> {
    for (key, value) in map {
        let is_name = |key: &str| {
            key.len() <= 64
                && key
                    .bytes()
                    .all(|c| c.is_ascii_alphanumeric() || b"-_<".contains(&c))
        };
        let entry = Entry {
            key: match &key.value {
                Value::Text(key) if is_name(key.trim()) => key.trim().to_ascii_lowercase(),
                // Never quote a malformed key: it may be a secret, such as a password.
                _ => format!("the key in line {}", key.referenced.line()),
            },
            line: key.referenced.line(),
            value,
            was_ignored: is_merged
                || matches!(&key.value, Value::Text(key) if key.contains(char::is_uppercase)),
        };
        if entry.key != "<<" {
            all.push(entry);
            continue;
        }
        let sources = match &value.value {
            Value::List(sources) => sources,
            _ => std::slice::from_ref(value),
        };
        // The first one in a list takes precedence.
        for source in sources.iter().rev() {
            match &source.value {
                Value::Map(map) => merged(map, true, all)?,
                _ => return Err(entry.mismatch("a map or a list of maps")),
            }
        }
    }
    Ok(())
}

struct Reader<'a> {
    node: &'a Command,
    text: &'a str,
    warn: &'a mut dyn FnMut(String),
    words: Vec<Word>,
    unknown: usize,
    /// The flags among `words` that earlier releases missed.
    once_ignored: Vec<String>,
}

impl Reader<'_> {
    /// Reads the whole file, or the section whose flags have this prefix.
    fn read(&mut self, map: &[(Node, Node)], prefix: Option<&str>) -> Result<(), Problem> {
        let mut entries = Vec::new();
        merged(map, false, &mut entries)?;
        let positions = entries.iter().enumerate();
        let last: BTreeMap<&str, usize> = positions.map(|(at, entry)| (&*entry.key, at)).collect();
        for (at, entry) in entries.iter().enumerate() {
            let section = SECTIONS.iter().find(|(section, _)| *section == entry.key);
            match (section.filter(|_| prefix.is_none()), &entry.value.value) {
                _ if last.get(&*entry.key) != Some(&at) => {}
                (Some((_, prefix)), Value::Map(map)) => self.read(map, Some(prefix))?,
                (Some(_), _) if entry.is_empty() => {}
                (Some(_), _) => return Err(entry.mismatch("a map of settings")),
                (None, _) => self.setting(entry, prefix)?,
            }
        }
        Ok(())
    }

    fn setting(&mut self, entry: &Entry<'_>, prefix: Option<&str>) -> Result<(), Problem> {
        let name = format!("{}{}", prefix.unwrap_or_default(), entry.key);
        let renamed = RENAMED.iter().find(|(old, _)| *old == name);
        let arg = find(self.node, renamed.map_or(&name, |(_, new)| new));
        match arg.and_then(|arg| Some((arg, arg.get_long()?))) {
            Some(_) if entry.is_empty() => {}
            Some((arg, name)) => {
                let value = self.value(entry, name, Kind::of(arg))?;
                self.words.push(Word::Flag(name.to_owned(), Some(value)));
                self.once_ignored
                    .extend(entry.was_ignored.then(|| name.to_owned()));
            }
            // An unknown key in this section may restrict who can connect, so ignoring it is
            // unsafe.
            None if prefix.is_some() && !entry.is_empty() && !OBSOLETE.contains(&&*entry.key) => {
                return Err(Problem::Unsupported(entry.key.clone()));
            }
            None if prefix.is_some() => (self.warn)(format!(
                "line {}: {} has no effect, as in etcd",
                entry.line, entry.key
            )),
            None => self.ignore(&name),
        }
        Ok(())
    }

    /// Fails if the node would start empty, because an earlier release has used a default directory
    /// with the same file.
    fn check_data_dir(&self) -> Result<(), Problem> {
        let chosen = ["data-dir", "name"].into_iter().find_map(|key| {
            self.words.iter().find_map(|word| match word {
                Word::Flag(name, Some(value)) if name == key => Some((key, value)),
                _ => None,
            })
        });
        let Some((key, value)) =
            chosen.filter(|(key, _)| self.once_ignored.iter().any(|name| name == key))
        else {
            return Ok(());
        };
        let dir = match key {
            "name" => format!("{value}.{EXTENSION}"),
            _ => value.clone(),
        };
        stray::default_instead_of(dir.as_ref())
            .map_or(Ok(()), |earlier| Err(Problem::LeftBehind { key, earlier }))
    }

    fn ignore(&mut self, name: &str) {
        self.unknown += 1;
        if self.unknown <= UNKNOWN_MAX {
            let sections = SECTIONS.map(|(section, _)| section);
            let known = self.node.get_arguments().flat_map(names).chain(sections);
            let hint =
                settings::similar(name, known).map(|known| format!(" (did you mean {known}?)"));
            let hint = hint.unwrap_or_default();
            (self.warn)(format!(
                "{name} is not a known setting, and has no effect{hint}"
            ));
        }
    }

    /// The value as it would be on a command line.
    fn value(&self, entry: &Entry<'_>, name: &str, kind: Kind) -> Result<String, Problem> {
        let value = match (kind, &entry.value.value) {
            (Kind::Switch, Value::Boolean(is_on)) => Some(is_on.to_string()),
            (Kind::Switch, Value::Number(text) | Value::Text(text)) => {
                settings::boolean(text).map(|is_on| is_on.to_string())
            }
            (Kind::Integer, Value::Number(text) | Value::Text(text)) => {
                settings::integer(text).map(|number| number.to_string())
            }
            (Kind::Amount, Value::Number(text) | Value::Text(text)) => {
                let has_no_unit = NANOSECONDS.contains(&name) && text.parse::<i64>().is_ok();
                Some(format!("{text}{}", if has_no_unit { "ns" } else { "" }))
            }
            (Kind::List, Value::List(items)) => {
                let items: Option<Vec<_>> = items.iter().map(|item| self.as_text(item)).collect();
                items.map(|items| items.join(","))
            }
            (Kind::Text, Value::List(_) | Value::Map(_)) if etcd_flags::is_ignored(name) => {
                Some("…".to_owned())
            }
            (Kind::Text, _) if IDENTITY.contains(&name) => self.identity(entry)?,
            (Kind::List | Kind::Text, _) => self.as_text(entry.value),
            _ => None,
        };
        value.ok_or_else(|| entry.mismatch(kind.expected()))
    }

    /// A single value as it is written, also if it looks like a number or a boolean, such as `off`.
    fn as_text(&self, node: &Node) -> Option<String> {
        match &node.value {
            Value::Null => Some(String::new()),
            Value::Text(text) => Some(text.clone()),
            Value::Boolean(_) | Value::Number(_) => {
                yaml::written(node, self.text).map(str::to_owned)
            }
            Value::List(_) | Value::Map(_) => None,
        }
    }

    /// etcd rejects `name: 01`. Earlier releases read it as `1`, so with either reading a node
    /// might miss its data.
    fn identity(&self, entry: &Entry<'_>) -> Result<Option<String>, Problem> {
        let written = self.as_text(entry.value);
        match (&entry.value.value, &written) {
            (Value::Number(number), Some(written))
                if number != written && !written.contains('_') =>
            {
                Err(Problem::NotText(
                    entry.line,
                    entry.key.clone(),
                    number.clone(),
                ))
            }
            _ => Ok(written),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    /// The flags or the error, and the warnings.
    fn read(text: &str) -> (Result<String, String>, String) {
        let node = crate::cli::Args::augment_args(Command::new("node"));
        let mut warnings = Vec::new();
        let words = flags(&node, text, &mut |warning| warnings.push(warning));
        let word = |word: Word| word.into_argument(&node).into_string().unwrap();
        let line = words.map(|words| words.into_iter().map(word).collect::<Vec<_>>().join(" "));
        (line.map_err(|error| error.to_string()), warnings.join("\n"))
    }

    #[test]
    fn values_mean_what_they_mean_to_etcd() {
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
            assert_eq!(read(text).0.as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn a_value_of_the_wrong_shape_is_an_error() {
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
            let error = read(text).0.unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn what_has_no_effect_is_named() {
        let warnings = read("data_dir: d\n---\nname: a").1;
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
            let said = format!("{:?}", read(text)).to_uppercase();
            assert!(!said.contains("CANARY"), "{text}: {said}");
        }
    }

    #[test]
    fn nesting_and_aliases_have_limits() {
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
            let error = read(&text).0.unwrap_err();
            assert!(error.contains("limit"), "{error}");
        }
    }
}

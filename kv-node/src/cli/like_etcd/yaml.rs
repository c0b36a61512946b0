//! Reads YAML as etcd does, within limits. No error quotes the text, which may contain secrets.

use std::fmt;

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{
    DuplicateKeyPolicy, Error, MergeKeyPolicy, NonFiniteFloatPolicy, Spanned, budget::BudgetBreach,
};

/// The deepest nesting. Settings need 3, and without optimization each level takes tens of KiB of
/// the stack.
const DEPTH_MAX: usize = 16;
/// The most keys and values, and bytes in them, after aliases have been expanded.
const NODES_MAX: usize = 100_000;
const EXPANDED_BYTES_MAX: usize = 8 << 20;

/// A value, and its place in the text.
pub(super) type Node = Spanned<Value>;

#[derive(Debug)]
pub(super) enum Value {
    Null,
    Boolean(bool),
    /// In decimal digits, without an exponent.
    Number(String),
    Text(String),
    List(Vec<Node>),
    /// In the order of the text, with repeated keys and with `<<`.
    Map(Vec<(Node, Node)>),
}

/// Why a text is not YAML that can be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum YamlError {
    #[error("line {0}, column {1}: {2}")]
    Syntax(u64, u64, String),
    #[error("it is nested deeper than the limit of {DEPTH_MAX} levels")]
    TooDeep,
    #[error(
        "with its aliases expanded, it exceeds the limit of {NODES_MAX} values or {} MiB",
        EXPANDED_BYTES_MAX >> 20
    )]
    TooLarge,
}

/// The documents in a text, without empty ones.
pub(super) fn parse_documents(text: &str) -> Result<Vec<Node>, YamlError> {
    let options = serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_depth: DEPTH_MAX,
            max_nodes: NODES_MAX,
            max_total_scalar_bytes: EXPANDED_BYTES_MAX,
            enforce_alias_anchor_ratio: false,
        },
        // If a key occurs twice, etcd uses the last value, even if it comes from a YAML merge
        // (`<<`). The library would prefer the value that is written directly in the map.
        duplicate_keys: DuplicateKeyPolicy::PassThrough,
        merge_keys: MergeKeyPolicy::AsOrdinary,
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        with_snippet: false,
    };
    serde_saphyr::from_str_multiple_with_options(text, options)
        .map_err(|error| convert_error(&error))
}

/// The line in which `node` is used. For an alias, that is not the line of its anchor.
pub(super) fn line_number(node: &Node) -> u64 {
    node.referenced.line()
}

/// The spelling of an unquoted value in `text`, such as `007` for the number 7.
pub(super) fn source_text<'a>(node: &Node, text: &'a str) -> Option<&'a str> {
    // For an alias, `defined` is the location of the anchored value.
    let span = node.defined.span();
    let start = usize::try_from(span.byte_offset()?).ok()?;
    text.get(start..start + usize::try_from(span.byte_len()?).ok()?)
}

fn convert_error(error: &Error) -> YamlError {
    let reason = match error.original_error() {
        Error::Budget {
            breach: BudgetBreach::Depth { .. },
            ..
        }
        | Error::AliasReplayStackDepthExceeded { .. } => return YamlError::TooDeep,
        Error::Budget { .. } | Error::AliasReplayLimitExceeded { .. } => {
            return YamlError::TooLarge;
        }
        // The parser's messages are safe to show: they quote at most one character of the file,
        // which may contain secrets.
        Error::ExternalMessage { msg, .. } => msg,
        Error::UnknownAnchor { .. } => {
            "an alias without an anchor: put a value that begins with * in quotes"
        }
        Error::RecursiveReferencesRequireWeakTypes { .. } => "an alias within its own anchor",
        _ => "not valid YAML, or a value that does not fit its tag",
    };

    let location = error
        .location()
        .map(|location| (location.line(), location.column()));
    let (line, column) = location.unwrap_or((1, 1));
    YamlError::Syntax(line, column, reason.to_owned())
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

struct ValueVisitor;

macro_rules! number_visitor_methods {
    ($($method:ident: $kind:ty),*) => {$(
        fn $method<E>(self, number: $kind) -> Result<Value, E> {
            Ok(Value::Number(number.to_string()))
        }
    )*};
}

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    number_visitor_methods!(visit_i64: i64, visit_u64: u64, visit_i128: i128, visit_u128: u128, visit_f64: f64);

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Boolean(value))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        let items = std::iter::from_fn(|| list.next_element().transpose());
        items.collect::<Result<_, _>>().map(Value::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let entries = std::iter::from_fn(|| map.next_entry().transpose());
        entries.collect::<Result<_, _>>().map(Value::Map)
    }
}

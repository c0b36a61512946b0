//! Parses a compare such as `mod("key") > "0"`.
//!
//! etcdctl needs double quotes or backquotes, and a space on each side of the operator. Here,
//! single quotes or none work too, and spaces are optional.

use bytes::Bytes;
use kv_proto::etcdserverpb::Compare;
use kv_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::LineError;
use crate::{values::parse_lease, words};

pub(super) fn parse(line: &str) -> Result<Compare, LineError> {
    let (target, rest) = line.split_once('(').ok_or(LineError::NotACompare)?;
    let (key, rest) = parse_string(rest, |c| c == ')' || c.is_whitespace())?;
    let rest = rest
        .strip_prefix(')')
        .ok_or(LineError::NotACompare)?
        .trim_start();

    let operator_end = rest
        .find(|c| !"=!<>".contains(c))
        .ok_or(LineError::NotACompare)?;
    let (operator, rest) = rest.split_at(operator_end);
    let result = match operator {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        "" => return Err(LineError::NotACompare),
        other => return Err(LineError::UnknownOperator(other.to_owned())),
    };

    let (value, rest) = parse_string(rest, char::is_whitespace)?;
    if !rest.is_empty() {
        return Err(LineError::TextAfterCompare(rest.to_owned()));
    }

    let (target, union) = parse_operand(target.trim(), value)?;
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        range_end: Bytes::new(),
        target_union: Some(union),
    })
}

/// Reads a key or value, which ends at `is_end` unless it has quotes. Returns the rest as well.
/// Skips spaces on both sides.
fn parse_string(text: &str, is_end: impl Fn(char) -> bool) -> Result<(Vec<u8>, &str), LineError> {
    let text = text.trim_start();
    let (string, rest) = match text.chars().next() {
        Some('"' | '\'' | '`') => words::parse_quoted(text)?,
        // A typographic quote is rejected. It would become a part of the key or value, and silently
        // make the compare false.
        Some(first) if !words::is_typographic_quote(first) => {
            let (word, rest) = text.split_at(text.find(is_end).unwrap_or(text.len()));
            (word.into(), rest)
        }
        _ => return Err(LineError::NotACompare),
    };
    Ok((string, rest.trim_start()))
}

/// What to compare, by etcdctl's names, and the value to compare it with.
fn parse_operand(target: &str, value: Vec<u8>) -> Result<(CompareTarget, TargetUnion), LineError> {
    if matches!(target, "val" | "value") {
        return Ok((CompareTarget::Value, TargetUnion::Value(value.into())));
    }

    let text = String::from_utf8_lossy(&value).into_owned();
    let parse_number = || {
        text.parse::<i64>().map_err(|_| LineError::NotANumber {
            target: target.to_owned(),
            text: text.clone(),
        })
    };

    Ok(match target {
        "ver" | "version" => (
            CompareTarget::Version,
            TargetUnion::Version(parse_number()?),
        ),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(parse_number()?),
        ),
        "m" | "mod" => (
            CompareTarget::Mod,
            TargetUnion::ModRevision(parse_number()?),
        ),
        "lease" => (
            CompareTarget::Lease,
            TargetUnion::Lease(parse_lease(&text).map_err(LineError::Argument)?),
        ),
        other => return Err(LineError::UnknownTarget(other.to_owned())),
    })
}

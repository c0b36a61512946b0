//! Conditional writes: translates HTTP's preconditions into transactions.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, header};
use kv_core::{Command, Compare, CompareResult, CompareTarget, DeleteRange, Op, Put, Range, Txn};

use crate::api::web::problem::Problem;

/// The condition for a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Precondition {
    /// `If-Match: *`: the key exists.
    Exists,
    /// `If-None-Match: *`: the key does not exist.
    Absent,
    /// `If-Match: "N"`: the key was last written at this revision.
    ModRevision(i64),
}

impl Precondition {
    /// Parses the headers of a write.
    ///
    /// # Errors
    /// 400 for a header that matches no variant, or if both headers are set.
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Option<Precondition>, Problem> {
        match (
            single_header_value(headers, header::IF_MATCH)?,
            single_header_value(headers, header::IF_NONE_MATCH)?,
        ) {
            (None, None) => Ok(None),
            (Some("*"), None) => Ok(Some(Precondition::Exists)),
            (Some(etag), None) => match parse_etag(etag) {
                Some(revision) => Ok(Some(Precondition::ModRevision(revision))),
                None => Err(bad_precondition(
                    "If-Match must be * or a single ETag from a GET response, such as \"7\"",
                )),
            },
            (None, Some("*")) => Ok(Some(Precondition::Absent)),
            (None, Some(_)) => Err(bad_precondition("If-None-Match of a write must be *")),
            (Some(_), Some(_)) => Err(bad_precondition(
                "specify If-Match or If-None-Match, not both",
            )),
        }
    }

    fn to_compare(self, key: Bytes) -> Compare {
        // As in etcd, a key that does not exist has version 0.
        let (result, target) = match self {
            Precondition::Exists => (CompareResult::NotEqual, CompareTarget::Version(0)),
            Precondition::Absent => (CompareResult::Equal, CompareTarget::Version(0)),
            Precondition::ModRevision(revision) => {
                (CompareResult::Equal, CompareTarget::Mod(revision))
            }
        };
        Compare {
            key,
            range_end: Bytes::new(),
            result,
            target,
        }
    }
}

/// A write of a single key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum KeyWrite {
    /// Sets the key.
    Put(Put),
    /// Deletes the key.
    Delete(DeleteRange),
}

impl KeyWrite {
    /// Converts the write to a command. With a precondition, it is a transaction that reads the key
    /// if the condition does not hold, so that the error can report the key's revision.
    pub(super) fn into_command(self, precondition: Option<Precondition>) -> Command {
        let Some(precondition) = precondition else {
            return match self {
                KeyWrite::Put(put) => Command::Put(put),
                KeyWrite::Delete(delete) => Command::DeleteRange(delete),
            };
        };

        let (key, op) = match self {
            KeyWrite::Put(put) => (put.key.clone(), Op::Put(put)),
            KeyWrite::Delete(delete) => (delete.key.clone(), Op::DeleteRange(delete)),
        };
        Command::Txn(Txn {
            compare: vec![precondition.to_compare(key.clone())],
            success: vec![op],
            failure: vec![Op::Range(Range {
                key,
                keys_only: true,
                ..Range::default()
            })],
        })
    }
}

/// The revision in an ETag; `None` if the ETag is not from this API.
pub(super) fn parse_etag(etag: &str) -> Option<i64> {
    let revision = etag.strip_prefix('"')?.strip_suffix('"')?;
    // `parse` would also accept a sign, as in "+7".
    if !revision.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    revision.parse().ok()
}

/// The value of a header that must not be repeated.
fn single_header_value(headers: &HeaderMap, name: HeaderName) -> Result<Option<&str>, Problem> {
    let mut values = headers.get_all(&name).iter();
    match (values.next(), values.next()) {
        (None, _) => Ok(None),
        (Some(value), None) => value
            .to_str()
            .map(Some)
            .map_err(|_| bad_precondition("If-Match and If-None-Match must be text")),
        (Some(_), Some(_)) => Err(bad_precondition(
            "specify If-Match or If-None-Match only once",
        )),
    }
}

fn bad_precondition(message: &str) -> Problem {
    Problem::bad_precondition(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses these headers; `None` if they are rejected.
    fn parse(pairs: &[(&'static str, &'static str)]) -> Option<Option<Precondition>> {
        let mut headers = HeaderMap::new();
        for (name, value) in pairs {
            headers.append(*name, value.parse().unwrap());
        }
        Precondition::from_headers(&headers).ok()
    }

    #[test]
    fn valid_preconditions_are_parsed() {
        assert_eq!(parse(&[]), Some(None));
        assert_eq!(
            parse(&[("if-match", "*")]),
            Some(Some(Precondition::Exists))
        );
        assert_eq!(
            parse(&[("if-match", "\"12\"")]),
            Some(Some(Precondition::ModRevision(12)))
        );
        assert_eq!(
            parse(&[("if-none-match", "*")]),
            Some(Some(Precondition::Absent))
        );
    }

    #[test]
    fn invalid_preconditions_are_rejected() {
        for value in [
            "12",
            "\"12",
            "W/\"12\"",
            "\"x\"",
            "\"+1\"",
            "\"-1\"",
            "\"1\", \"2\"",
            "\"\"",
            "",
        ] {
            assert_eq!(parse(&[("if-match", value)]), None, "{value}");
        }

        assert_eq!(parse(&[("if-none-match", "\"12\"")]), None);
        assert_eq!(parse(&[("if-match", "*"), ("if-none-match", "*")]), None);
        assert_eq!(parse(&[("if-match", "*"), ("if-match", "*")]), None);
    }

    #[test]
    fn conditional_write_becomes_a_transaction() {
        let put = KeyWrite::Put(Put {
            key: "k".into(),
            value: "v".into(),
            ..Put::default()
        });
        assert!(matches!(put.clone().into_command(None), Command::Put(_)));

        let Command::Txn(txn) = put.into_command(Some(Precondition::ModRevision(7))) else {
            panic!("no txn")
        };
        assert_eq!(
            (txn.compare[0].result, txn.compare[0].target.clone()),
            (CompareResult::Equal, CompareTarget::Mod(7))
        );
        assert!(matches!(&txn.success[..], [Op::Put(put)] if put.value == "v"));
        assert!(
            matches!(&txn.failure[..], [Op::Range(range)] if range.key == "k" && range.keys_only)
        );
    }
}

//! Parsers for the values of flags and arguments.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::{OsStringValueParser, TypedValueParser};
use kv_process::numbers::{parse_id, strip_thousands_separators};

/// Keys and values are bytes: arguments are used unchanged, whether they are UTF-8 or not.
pub(crate) fn bytes_parser() -> impl TypedValueParser<Value = Bytes> {
    OsStringValueParser::new().map(|text: OsString| Bytes::from(text.into_vec()))
}

/// Like [`bytes_parser`], for the end of a range.
pub(crate) fn range_end_parser() -> impl TypedValueParser<Value = Bytes> {
    bytes_parser().try_map(|end| {
        if is_flag_with_typographic_dash(&end) {
            Err("this looks like a flag with a typographic dash: write it with two hyphens")
        } else {
            Ok(end)
        }
    })
}

/// Whether a word is a flag whose hyphens a word processor has replaced. As the end of a range,
/// `—prefix` sorts after nearly all keys.
pub(crate) fn is_flag_with_typographic_dash(word: &[u8]) -> bool {
    const DASHES: [char; 5] = ['‐', '‑', '–', '—', '−'];
    const FLAGS: [&str; 8] = [
        "prefix",
        "from-key",
        "prev-kv",
        "keys-only",
        "count-only",
        "print-value-only",
        "rev",
        "limit",
    ];

    let Some(rest) = str::from_utf8(word)
        .ok()
        .and_then(|word| word.strip_prefix(DASHES))
    else {
        return false;
    };

    let rest = rest.replace(DASHES, "-");
    let name = rest.trim_start_matches('-').split('=').next();
    name.is_some_and(|name| FLAGS.contains(&name))
}

/// Reads a duration as etcdctl does: `500ms`, `5s`, `1m30s`, and also a bare number of seconds.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, String> {
    if let Ok(seconds) = text.parse::<u64>() {
        return check_duration_range(Duration::from_secs(seconds));
    }
    let duration = kv_process::duration::parse(text);
    check_duration_range(duration.ok_or("expected a duration such as 500ms, 5s or 1m30s")?)
}

/// Reads a TTL, in seconds.
pub(crate) fn parse_ttl(text: &str) -> Result<i64, String> {
    kv_process::duration::parse_ttl_s(text)
        .ok_or_else(|| "expected a duration above 0, such as 30s, 10m, 24h or 7d".to_owned())
}

/// The longest duration that is accepted: a day. Anything longer is most likely a mistake.
const DURATION_MAX: Duration = Duration::from_secs(24 * 3600);

fn check_duration_range(duration: Duration) -> Result<Duration, String> {
    if duration.is_zero() || duration > DURATION_MAX {
        return Err("must be greater than 0 and at most 24h".to_owned());
    }
    Ok(duration)
}

/// Reads a number that cannot be negative, such as a limit or a revision to read at. Thousands
/// separators are accepted, because the console shows numbers as `1,433`.
pub(crate) fn parse_non_negative(text: &str) -> Result<i64, String> {
    match strip_thousands_separators(text).parse::<i64>() {
        Ok(number) if number < 0 => Err("must not be negative".to_owned()),
        Ok(number) => Ok(number),
        Err(_) => Err("expected a whole number, such as 1433 or 1,433".to_owned()),
    }
}

/// Wraps a parser of numbers, so that it also accepts thousands separators, as in `100,000`.
#[derive(Clone)]
pub(crate) struct GroupedDigitsParser<P>(pub(crate) P);

impl<P: TypedValueParser> TypedValueParser for GroupedDigitsParser<P> {
    type Value = P::Value;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<P::Value, clap::Error> {
        let text = value.to_string_lossy();
        self.0.parse_ref(
            command,
            arg,
            OsStr::new(&*strip_thousands_separators(&text)),
        )
    }
}

/// Reads a number that is at least 1.
pub(crate) fn parse_positive(text: &str) -> Result<i64, String> {
    match parse_non_negative(text)? {
        0 => Err("must be at least 1".to_owned()),
        number => Ok(number),
    }
}

/// Reads a lease ID in hexadecimal or, if that overflows, in decimal. Clients can choose negative
/// IDs. This program prints those as 16 unsigned hexadecimal digits, whereas etcdctl and JSON use a
/// minus sign, so both forms are accepted.
pub(crate) fn parse_lease(text: &str) -> Result<i64, String> {
    let lease = match text.trim().strip_prefix('-') {
        Some(digits) => parse_id(digits).and_then(|id| 0_i64.checked_sub_unsigned(id)),
        None => parse_id(text).map(u64::cast_signed),
    };
    lease.ok_or_else(|| "expected a lease ID in hexadecimal, such as 694d77aa9e38260f".to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{parse_duration, parse_lease, parse_non_negative, parse_positive};

    #[test]
    fn durations_are_parsed_within_their_range() {
        for (text, ms) in [
            ("5s", 5_000),
            ("500ms", 500),
            ("1m30s", 90_000),
            ("1.5s", 1_500),
            ("2", 2_000),
        ] {
            assert_eq!(
                parse_duration(text),
                Ok(Duration::from_millis(ms)),
                "{text}"
            );
        }

        for text in [
            "",
            "0",
            "0s",
            "-1s",
            "s",
            "5x",
            "1e9h",
            "99999999999999999999s",
            "25h",
            ".",
        ] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn numbers_accept_digit_groups_and_reject_negatives() {
        assert_eq!(parse_non_negative("0"), Ok(0));
        assert_eq!(parse_positive("1"), Ok(1));
        assert_eq!(parse_positive("1,433"), Ok(1433));
        assert_eq!(parse_positive("9223372036854775807"), Ok(i64::MAX));

        for parse in [parse_non_negative, parse_positive] {
            assert_eq!(parse("-1"), Err("must not be negative".to_owned()));
            for text in ["", "x", "1.5", "1.433", "1,5", "9223372036854775808"] {
                assert!(parse(text).is_err(), "{text}");
            }
        }
        assert_eq!(parse_positive("0"), Err("must be at least 1".to_owned()));
    }

    #[test]
    fn lease_ids_are_parsed_in_hex_and_decimal() {
        assert_eq!(parse_lease("694d77aa9e38260f"), Ok(0x694d_77aa_9e38_260f));
        assert_eq!(parse_lease("0xff"), Ok(255));
        assert_eq!(
            parse_lease("7587883297451550223"),
            Ok(7_587_883_297_451_550_223)
        );
        for text in ["fffffffffffffff0", "-000000000000010"] {
            assert_eq!(parse_lease(text), Ok(-16), "{text}");
        }

        for text in ["", "xyz", "--1", "1ffffffffffffffff", "-ffffffffffffffff"] {
            assert!(parse_lease(text).is_err(), "{text}");
        }
    }
}

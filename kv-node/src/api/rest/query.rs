//! Parses the query of a request. Unknown, repeated and invalid parameters are errors.

use bytes::Bytes;
use http::{HeaderMap, Uri};
use kv_process::time::{self, When};
use kv_proto::internals::messages::UNKNOWN_PARAMETER;
use kv_serve::percent_decode;

use crate::api::{
    history,
    request::{calls::Consistency, session::Session},
    web::problem::Problem,
};

/// Default number of keys on a page.
const LIMIT_DEFAULT: usize = 100;
/// Maximum number of keys on a page.
const LIMIT_MAX: usize = 1000;
/// Maximum size of one part of a large undo, revert or import. A part is written as one revision.
const PART_BYTES_MAX: usize = 8 << 20;
/// The header that can be used instead of `?consistency=`.
const CONSISTENCY_HEADER: &str = "quorate-consistency";

/// All query parameters. Each request supports some of them.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Query {
    /// `consistency`, if given.
    pub(super) consistency: Option<Consistency>,
    /// `rev`, `at`, `until`, `revision` or `to`, if it is a revision: 1 or more.
    pub(super) rev: Option<i64>,
    /// One of the same parameters if it is a time. [`Query::resolve_revision`] converts it to
    /// `rev`.
    time: Option<When>,
    /// `since`: the revision or time at which a history begins.
    pub(super) since: Option<When>,
    /// `keys`: how many keys to list for each revision of a history, or in a report.
    pub(super) listed_keys_max: Option<usize>,
    /// `values`: include the values in a history.
    pub(super) with_values: bool,
    /// `prev`: return the previous value.
    pub(super) with_prev: bool,
    /// `decode`: show a Kubernetes object as lines of text.
    pub(super) decode: bool,
    /// `prefix`: any bytes.
    pub(super) prefix: Option<Bytes>,
    /// `exclude`, not empty: the prefix of keys that a history leaves out.
    pub(super) exclude: Option<Bytes>,
    /// `limit`, 1 to [`LIMIT_MAX`].
    limit: Option<usize>,
    /// `cursor`, as text.
    pub(super) cursor: Option<String>,
    /// `keys_only`: omit the values.
    pub(super) keys_only: bool,
    /// `delimiter`, not empty: list only one level of keys.
    pub(super) delimiter: Option<Bytes>,
    /// `ttl`, in seconds.
    pub(super) ttl_s: Option<i64>,
    /// `key`: any bytes.
    pub(super) key: Option<Bytes>,
    pub(super) rewrite: RewriteQuery,
}

/// The parameters of undo, revert and import. A field has the name of its parameter, unless its
/// comment gives another one.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct RewriteQuery {
    /// `previewed`: the revision of an earlier dry run. The request fails if a key to be written
    /// has changed since.
    pub(super) preview_revision: Option<i64>,
    pub(super) dry_run: bool,
    /// Also undo keys that have changed since the revision to undo.
    pub(super) force: bool,
    /// Skip keys that have changed since the revision to undo.
    pub(super) keep_later: bool,
    /// Ignore conflicts on keys that are already restored.
    pub(super) resume: bool,
    /// Undo all parts of the operation that wrote the revision.
    pub(super) all_parts: bool,
    /// Also delete the other keys with the import's prefix.
    pub(super) prune: bool,
    /// With `prune`, treat the prefix as a single key.
    pub(super) exact: bool,
    /// Treat `*` in the key or prefix as a wildcard.
    pub(super) glob: bool,
    /// Replace the keys' leases with those in the import.
    pub(super) restore: bool,
    /// Set if the request is one part of a change that is too large for one revision. The value
    /// identifies that change: it is the revision that was current before its first part.
    pub(super) part_of: Option<i64>,
    /// `from`: the first key of the part.
    pub(super) part_start: Option<Bytes>,
    /// `before`: the exclusive end of the part's keys.
    pub(super) part_end: Option<Bytes>,
    /// The approximate size at which the part ends.
    pub(super) part_bytes: Option<usize>,
}

impl Query {
    /// Parses the query of a request that supports only these parameters.
    ///
    /// # Errors
    /// 400 with the reason.
    pub(super) fn parse(uri: &Uri, supported: &'static [&'static str]) -> Result<Query, Problem> {
        let mut query = Query::default();
        let mut seen = Vec::with_capacity(supported.len());

        for pair in uri
            .query()
            .unwrap_or("")
            .split('&')
            .filter(|pair| !pair.is_empty())
        {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let Some(name) = supported
                .iter()
                .copied()
                .find(|supported| *supported == name)
            else {
                return Err(unknown_parameter(name, supported));
            };
            if seen.contains(&name) {
                return Err(bad_query(format!("query parameter {name} is given twice")));
            }

            seen.push(name);
            query.set(name, value)?;
        }

        Ok(query)
    }

    fn set(&mut self, name: &str, encoded: &str) -> Result<(), Problem> {
        // In a query, unlike in a path, + means a space, because HTML forms are encoded like this.
        let value = percent_decode(&encoded.replace('+', "%20")).ok_or_else(|| {
            bad_query(format!("a % in {name} must be followed by two hex digits"))
        })?;
        let text = || str::from_utf8(&value).map_err(|_| bad_query(format!("{name} must be text")));

        match name {
            "consistency" => self.consistency = Some(parse_consistency(text()?)?),
            "rev" | "at" | "until" | "revision" | "to" => {
                match parse_revision_or_time(name, text()?)? {
                    When::Revision(revision) => self.rev = Some(revision),
                    time => self.time = Some(time),
                }
            }
            "since" => self.since = Some(parse_revision_or_time(name, text()?)?),
            "keys" => {
                self.listed_keys_max =
                    Some(parse_number(name, text()?, 0, history::LISTED_KEYS_MAX)?)
            }
            "values" => self.with_values = parse_flag(name, text()?)?,
            "decode" => self.decode = parse_flag(name, text()?)?,
            "prev" => self.with_prev = parse_flag(name, text()?)?,
            "prefix" => self.prefix = Some(value.into()),
            "exclude" if value.is_empty() => {
                return Err(bad_query("exclude must not be empty".into()));
            }
            "exclude" => self.exclude = Some(value.into()),
            "limit" => self.limit = Some(parse_number(name, text()?, 1, LIMIT_MAX)?),
            "cursor" => self.cursor = Some(text()?.to_owned()),
            "keys_only" => self.keys_only = parse_flag(name, text()?)?,
            "delimiter" if value.is_empty() => {
                return Err(bad_query("delimiter must not be empty".into()));
            }
            "delimiter" => self.delimiter = Some(value.into()),
            "ttl" => self.ttl_s = Some(parse_ttl_s(text()?)?),
            "key" => self.key = Some(value.into()),
            "previewed" => {
                self.rewrite.preview_revision = Some(parse_number(name, text()?, 1, i64::MAX)?)
            }
            "dry_run" => self.rewrite.dry_run = parse_flag(name, text()?)?,
            "force" => self.rewrite.force = parse_flag(name, text()?)?,
            "keep_later" => self.rewrite.keep_later = parse_flag(name, text()?)?,
            "resume" => self.rewrite.resume = parse_flag(name, text()?)?,
            "all_parts" => self.rewrite.all_parts = parse_flag(name, text()?)?,
            "exact" => self.rewrite.exact = parse_flag(name, text()?)?,
            "prune" => self.rewrite.prune = parse_flag(name, text()?)?,
            "glob" => self.rewrite.glob = parse_flag(name, text()?)?,
            "restore" => self.rewrite.restore = parse_flag(name, text()?)?,
            "part_of" => self.rewrite.part_of = Some(parse_number(name, text()?, 1, i64::MAX)?),
            "from" => self.rewrite.part_start = Some(value.into()),
            "before" => self.rewrite.part_end = Some(value.into()),
            "part_bytes" => {
                self.rewrite.part_bytes = Some(parse_number(name, text()?, 1, PART_BYTES_MAX)?)
            }
            // Only validated here. `is_watch_request` has already used it to choose the handler.
            "watch" => parse_flag(name, text()?).map(drop)?,
            _ => unreachable!("unhandled query parameter: {name}"),
        }
        Ok(())
    }

    /// Whether the query has a time instead of a revision.
    pub(super) fn has_time(&self) -> bool {
        self.time.is_some()
    }

    /// If the query has a time, sets `rev` to the revision that was current then. If it has a
    /// revision, checks that the number is not a Unix timestamp given by mistake.
    pub(super) async fn resolve_revision(mut self, session: &Session) -> Result<Query, Problem> {
        if let Some(when) = self.time.take().or(self.rev.map(When::Revision)) {
            self.rev = Some(Box::pin(history::revision_at(session, when)).await?);
        }
        Ok(self)
    }

    /// The revision at which a watch begins: the given one, or the one after a time. `None` if the
    /// query has neither.
    pub(super) async fn watch_start_revision(
        &self,
        session: &Session,
    ) -> Result<Option<i64>, Problem> {
        match self.time {
            Some(time) => Ok(Some(history::revision_at(session, time).await? + 1)),
            None => match self.rev {
                Some(revision) => {
                    // Returns the same revision, unless it is a Unix timestamp given by mistake.
                    history::first_revision_since(session, When::Revision(revision)).await
                }
                None => Ok(None),
            },
        }
    }

    /// The consistency of a read: from the query, else from the header, else linearizable.
    ///
    /// # Errors
    /// 400 if the header is invalid.
    pub(super) fn consistency(&self, headers: &HeaderMap) -> Result<Consistency, Problem> {
        match (self.consistency, headers.get(CONSISTENCY_HEADER)) {
            (Some(requested), _) => Ok(requested),
            (None, Some(header)) => parse_consistency(header.to_str().unwrap_or_default()),
            (None, None) => Ok(Consistency::default()),
        }
    }

    /// Maximum number of keys on the page.
    pub(super) fn limit(&self) -> usize {
        self.limit.unwrap_or(LIMIT_DEFAULT)
    }
}

/// Whether the parameter `watch` is true.
pub(super) fn is_watch_request(uri: &Uri) -> bool {
    let mut pairs = uri.query().unwrap_or("").split('&');
    pairs.any(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if name != "watch" {
            return false;
        }
        percent_decode(value).is_some_and(|value| {
            parse_flag(name, &String::from_utf8_lossy(&value)).unwrap_or(false)
        })
    })
}

fn parse_revision_or_time(name: &str, text: &str) -> Result<When, Problem> {
    // Unlike `When::parse`, `When::read` gives the reason for a failure.
    let use_local_zone = false;
    let parsed = When::read(text, use_local_zone).or_else(|error| {
        // The plus of an offset that was not percent-encoded has become a space.
        text.rsplit_once(' ')
            .and_then(|(time, offset)| When::parse(&format!("{time}+{offset}")))
            .ok_or(error)
    });

    match parsed {
        Ok(When::Revision(0)) => Err(bad_query(format!("{name} must be {}", time::FORMS))),
        Ok(parsed) => Ok(parsed),
        Err(error) => Err(bad_query(format!("{name}: {error}"))),
    }
}

fn parse_ttl_s(text: &str) -> Result<i64, Problem> {
    kv_process::duration::parse_ttl_s(text)
        .ok_or_else(|| bad_query("ttl must be a duration above 0, such as 30s, 1h or 7d".into()))
}

fn bad_query(message: String) -> Problem {
    Problem::bad_query(message)
}

fn unknown_parameter(name: &str, supported: &[&str]) -> Problem {
    bad_query(format!(
        "{UNKNOWN_PARAMETER} {name:?}; supported here: {}",
        supported.join(", ")
    ))
}

fn parse_consistency(text: &str) -> Result<Consistency, Problem> {
    match text {
        "linearizable" => Ok(Consistency::Linearizable),
        "serializable" => Ok(Consistency::Serializable),
        _ => Err(bad_query(
            "consistency must be linearizable or serializable".into(),
        )),
    }
}

fn parse_flag(name: &str, text: &str) -> Result<bool, Problem> {
    match text {
        "" | "true" | "1" => Ok(true),
        "false" | "0" => Ok(false),
        _ => Err(bad_query(format!("{name} must be true or false"))),
    }
}

fn parse_number<N>(name: &str, text: &str, min: N, max: N) -> Result<N, Problem>
where
    N: std::str::FromStr + PartialOrd + std::fmt::Display + Copy,
{
    // `ungrouped` removes thousands separators, as in `1,433`.
    match kv_process::numbers::strip_thousands_separators(text).parse::<N>() {
        Ok(number) if number >= min && number <= max => Ok(number),
        _ => Err(bad_query(format!(
            "{name} must be a whole number from {min} to {max}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const PARAMETERS: &[&str] = &[
        "consistency",
        "rev",
        "prev",
        "prefix",
        "limit",
        "cursor",
        "keys_only",
    ];

    fn parse(query: &str) -> Result<Query, Problem> {
        Query::parse(&format!("/v1/kv/?{query}").parse().unwrap(), PARAMETERS)
    }

    #[test]
    fn valid_queries_are_parsed() {
        assert_eq!(parse("").unwrap(), Query::default());

        let query = parse(
            "rev=7&prev&prefix=a%2Fb+%ff&limit=5&cursor=x&keys_only=false&consistency=serializable",
        );
        let expected = Query {
            consistency: Some(Consistency::Serializable),
            rev: Some(7),
            with_prev: true,
            prefix: Some(Bytes::from_static(b"a/b \xff")),
            limit: Some(5),
            cursor: Some("x".into()),
            keys_only: false,
            delimiter: None,
            ..Query::default()
        };
        assert_eq!(query.unwrap(), expected);

        assert_eq!(parse("&limit=1000&").unwrap().limit(), 1000);
        assert_eq!(
            parse("rev=1,433").unwrap().rev,
            Some(1433),
            "as the console shows it"
        );
        assert_eq!(parse("").unwrap().limit(), LIMIT_DEFAULT);

        // Each is 2,000 ms after the epoch. In the first and the last, the plus becomes a space.
        for time in [
            "1970-01-01T01:00:02+01:00",
            "1970-01-01T01:00:02%2B01:00",
            "1970-01-01+00:00:02Z",
        ] {
            assert_eq!(
                parse(&format!("rev={time}")).unwrap().time,
                Some(When::At(2000)),
                "{time}"
            );
        }
    }

    #[test]
    fn invalid_queries_are_rejected() {
        for query in [
            "revision=1",
            "rev",
            "rev=",
            "rev=0",
            "rev=-1",
            "rev=x",
            "rev=9223372036854775808",
            "rev=1&rev=1",
            "limit=0",
            "limit=1001",
            "limit=1.5",
            "limit=1,5",
            "prefix=%",
            "prefix=%zz",
            "consistency=eventual",
            "consistency",
            "prev=maybe",
            "cursor=%ff",
            "Rev=1",
            "=",
            "=1",
        ] {
            assert!(parse(query).is_err(), "{query}");
        }
    }

    #[test]
    fn the_error_lists_the_supported_parameters() {
        let uri: Uri = "/v1/kv/a?prev=1".parse().unwrap();
        let problem = format!(
            "{:?}",
            Query::parse(&uri, &["rev", "consistency"]).unwrap_err()
        );

        assert!(
            problem.contains("supported here: rev, consistency"),
            "{problem}"
        );
    }

    #[test]
    fn the_query_overrides_the_header() {
        let mut headers = HeaderMap::new();
        assert_eq!(
            parse("").unwrap().consistency(&headers).unwrap(),
            Consistency::Linearizable
        );

        headers.insert(CONSISTENCY_HEADER, "serializable".parse().unwrap());
        assert_eq!(
            parse("").unwrap().consistency(&headers).unwrap(),
            Consistency::Serializable
        );

        let query = parse("consistency=linearizable").unwrap();
        assert_eq!(
            query.consistency(&headers).unwrap(),
            Consistency::Linearizable
        );

        headers.insert(CONSISTENCY_HEADER, "stale".parse().unwrap());
        assert!(parse("").unwrap().consistency(&headers).is_err());
    }

    proptest! {
        #[test]
        fn parsing_never_panics(query in "[ -~]{0,40}") {
            if let Ok(uri) = format!("/?{query}").parse::<Uri>() {
                let _ = Query::parse(&uri, PARAMETERS);
            }
        }

        #[test]
        fn any_prefix_can_be_encoded(prefix: Vec<u8>) {
            let encoded: String = prefix.iter().map(|byte| format!("%{byte:02X}")).collect();
            prop_assert_eq!(parse(&format!("prefix={encoded}")).unwrap().prefix, Some(Bytes::from(prefix)));
        }
    }
}

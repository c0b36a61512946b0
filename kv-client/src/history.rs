//! Calls for key history and usage statistics. etcd has no such calls.

use std::{
    fmt,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use http::Method;
use kv_proto::{
    history::{History, Moment},
    usage::Usage,
};
use serde::de::DeserializeOwned;

use crate::{
    Client, Error,
    autopilot::{decode_json, make_retryable_if_not_executed, request_text},
    failover,
    rewrite::percent_encode,
};

/// A revision, or a time that stands for one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum When {
    /// A revision.
    Revision(i64),
    /// A time.
    At(SystemTime),
    /// A duration before the server's current time.
    Ago(Duration),
}

/// The syntax of the REST API: `42` is a revision, `@SECONDS` a Unix time, and `500ms` an age.
impl fmt::Display for When {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            When::Revision(revision) => write!(f, "{revision}"),
            When::At(time) => {
                let since_epoch = time
                    .duration_since(SystemTime::UNIX_EPOCH)
                    .unwrap_or_default();
                write!(
                    f,
                    "@{}.{:03}",
                    since_epoch.as_secs(),
                    since_epoch.subsec_millis()
                )
            }
            When::Ago(ago) => write!(f, "{}ms", ago.as_millis()),
        }
    }
}

/// Which history to read.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HistoryRequest {
    /// The key.
    pub key: Bytes,
    /// Whether `key` is a prefix, which selects all keys that begin with it.
    pub is_prefix: bool,
    /// The lower bound: the oldest revision to return, or the time after which they were written.
    pub since: Option<When>,
    /// The newest revision to return. Set it to [`History::next`] for the next page.
    pub until: Option<When>,
    /// Maximum number of revisions, up to 1,000. A page can have fewer even if there are more.
    pub limit: usize,
    /// Maximum number of keys that each revision lists, up to 20,000. Its counts of created,
    /// updated and deleted keys also include those that are not listed.
    pub keys: usize,
    /// Whether to return the values before and after each change, up to 64 KiB of each.
    pub with_values: bool,
}

impl HistoryRequest {
    /// The last 100 revisions of a key, without values.
    pub fn key(key: impl Into<Bytes>) -> HistoryRequest {
        HistoryRequest {
            key: key.into(),
            is_prefix: false,
            since: None,
            until: None,
            limit: 100,
            keys: 100,
            with_values: false,
        }
    }

    /// Like [`HistoryRequest::key`], for all keys with a prefix, including deleted ones.
    pub fn prefix(prefix: impl Into<Bytes>) -> HistoryRequest {
        HistoryRequest {
            is_prefix: true,
            ..HistoryRequest::key(prefix)
        }
    }

    fn path_and_query(&self) -> String {
        let key_parameter = if self.is_prefix { "prefix" } else { "key" };
        let optional_parameter =
            |name, when: Option<When>| when.map_or(String::new(), |when| format!("&{name}={when}"));
        format!(
            "v1/history?{key_parameter}={}&limit={}&keys={}&values={}{}{}",
            percent_encode(&self.key),
            self.limit,
            self.keys,
            self.with_values,
            optional_parameter("since", self.since),
            optional_parameter("until", self.until),
        )
    }
}

/// Like [`Client::history`], from the state of the node that responds. It needs no quorum.
///
/// # Errors
/// Those of [`Client::history`].
pub async fn serializable_history(
    client: &Client,
    request: &HistoryRequest,
) -> Result<History, Error> {
    let path_and_query = format!("{}&consistency=serializable", request.path_and_query());
    client.get_json(&path_and_query).await
}

impl Client {
    /// Reads a page of the revisions that wrote some keys, newest first, with their times and
    /// authors. Retried like [`Client::range`].
    ///
    /// # Errors
    /// [`Error::Rejected`] without permission to read the keys, [`Error::NoQuorum`],
    /// [`Error::Timeout`].
    pub async fn history(&self, request: &HistoryRequest) -> Result<History, Error> {
        self.get_json(&request.path_and_query()).await
    }

    /// The revision that was the current one at a time, for any call that takes a revision.
    ///
    /// # Errors
    /// [`Error::Rejected`] if it is compacted or unknown, or the time is in the future;
    /// [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn revision_at(&self, when: When) -> Result<Moment, Error> {
        self.get_json(&format!("v1/revision?at={when}")).await
    }

    /// The busiest users, addresses and prefixes, and the largest prefixes. The first call takes a
    /// second, in which they are counted.
    ///
    /// # Errors
    /// [`Error::Rejected`] without the role root, [`Error::NoQuorum`], [`Error::Timeout`].
    pub async fn usage(&self) -> Result<Usage, Error> {
        self.get_json("v1/cluster/usage").await
    }

    async fn get_json<T: DeserializeOwned>(&self, path_and_query: &str) -> Result<T, Error> {
        let call = async |channel| {
            let json = request_text(channel, Method::GET, path_and_query, Bytes::new())
                .await
                .map_err(make_retryable_if_not_executed)?;
            decode_json(&json)
        };
        failover::read(self.pool(), self.timeouts(), call).await
    }
}

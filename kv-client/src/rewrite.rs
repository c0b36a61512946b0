//! Undo, revert, export and import. etcd has no such calls, so only export works with it.

use bytes::Bytes;
use http::Method;
use kv_proto::{
    etcdserverpb::{RangeRequest, RangeResponse},
    rewrite::{Data as KeyOrValue, Dump, Entry, Report},
};
use tonic::Status;

use crate::{
    Client, Error,
    autopilot::{decode_json, make_retryable_if_not_executed, request_text},
    connection::Channel,
    failover,
    key_range::{ZERO_KEY, prefix_start},
    prefix_end,
};

/// The most keys in a page of an export.
const PAGE_KEYS_MAX: usize = 1_000;
/// The number of keys in the first page, when the size of the values is not known yet. Timeouts do
/// not shrink a page below it.
const FIRST_PAGE_KEYS: i64 = 8;
/// The target size of a page, which is estimated from the previous one.
const PAGE_BYTES_TARGET: usize = 2 << 20;
/// After a timeout, the number of keys in a page is divided by this.
const PAGE_SHRINK_FACTOR: i64 = 8;
/// A page has at most this many times the keys of the previous one.
const PAGE_GROWTH_MAX: usize = 4;

const NO_LEASE: i64 = 0;
const CURRENT_REVISION: i64 = 0;

/// A write that changes any number of keys in one revision. Keys whose lease has ended are not
/// restored.
#[derive(Clone, Debug)]
pub struct Rewrite {
    path_and_query: String,
    body: Bytes,
}

impl Rewrite {
    /// Reverses one revision. Fails if one of its keys has changed since, unless `force` is set.
    pub fn undo(revision: i64, force: bool) -> Rewrite {
        Rewrite::without_body(format!("v1/undo?revision={revision}&force={force}"))
    }

    /// Restores a key to its state at a revision.
    pub fn revert(key: &[u8], to_revision: i64) -> Rewrite {
        Rewrite::without_body(format!(
            "v1/revert?key={}&to={to_revision}",
            percent_encode(key)
        ))
    }

    /// Restores all keys with a prefix to their state at a revision. Those that did not exist then
    /// are deleted.
    pub fn revert_prefix(prefix: &[u8], to_revision: i64) -> Rewrite {
        Rewrite::without_body(format!(
            "v1/revert?prefix={}&to={to_revision}",
            percent_encode(prefix)
        ))
    }

    /// Writes the keys of a dump that have another value or do not exist. With `prune`, also
    /// deletes the other keys with its prefix, unless they have a lease.
    pub fn import(dump: &Dump, prune: bool) -> Rewrite {
        Rewrite {
            path_and_query: format!("v1/import?prune={prune}"),
            body: serde_json::to_vec(dump)
                .expect("a dump has only texts and numbers")
                .into(),
        }
    }

    /// Sets a key to `value`, or deletes it if that is `None`. The key keeps its lease, and is not
    /// deleted if it has one.
    pub fn import_key(key: Bytes, value: Option<Bytes>) -> Rewrite {
        let mut dump = Dump::default();
        dump.prefix = Some(KeyOrValue(key.clone()));
        dump.keys.extend(value.map(|value| Entry {
            key: KeyOrValue(key),
            value: KeyOrValue(value),
        }));

        // Pruning deletes the key if the dump is empty. With `exact`, the dump's prefix stands for
        // this key alone.
        let prune = true;
        let import = Rewrite::import(&dump, prune);
        Rewrite {
            path_and_query: format!("{}&exact", import.path_and_query),
            ..import
        }
    }

    /// Adds a parameter of the HTTP API. Not a stable API.
    #[doc(hidden)]
    #[must_use]
    pub fn with_parameter(mut self, name: &str, value: impl AsRef<[u8]>) -> Rewrite {
        self.path_and_query += &format!("&{name}={}", percent_encode(value.as_ref()));
        self
    }

    /// The size of the request's body. Not a stable API.
    #[doc(hidden)]
    pub fn body_bytes(&self) -> usize {
        self.body.len()
    }

    fn without_body(path_and_query: String) -> Rewrite {
        Rewrite {
            path_and_query,
            body: Bytes::new(),
        }
    }

    async fn send(&self, channel: Channel, extra_query: &str) -> Result<Report, Status> {
        let path_and_query = format!("{}{extra_query}", self.path_and_query);
        let json = request_text(channel, Method::POST, &path_and_query, self.body.clone())
            .await
            .map_err(make_retryable_if_not_executed)?;
        // If the response cannot be decoded, the request may still have been executed. The code
        // `Internal` reports the outcome as unknown.
        decode_json(&json).map_err(|status| Status::internal(status.message()))
    }
}

pub(crate) fn percent_encode(bytes: &[u8]) -> String {
    percent_encoding::percent_encode(bytes, percent_encoding::NON_ALPHANUMERIC).to_string()
}

/// The result of [`Client::export`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Export {
    /// The keys without a lease.
    pub dump: Dump,
    /// The number of keys with a lease. They are left out, because an import would make them
    /// permanent.
    pub leased: usize,
}

impl Client {
    /// Reports what a rewrite would change. Retried like [`Client::range`].
    ///
    /// # Errors
    /// [`Error::Rejected`] if the rewrite would be rejected, [`Error::NoQuorum`],
    /// [`Error::Timeout`].
    pub async fn preview(&self, rewrite: &Rewrite) -> Result<Report, Error> {
        let call = |channel| rewrite.send(channel, "&dry_run");
        failover::read(self.pool(), self.timeouts(), call).await
    }

    /// Runs a rewrite. With the revision of a preview, it changes nothing if a key that it would
    /// write has been written since. Retried only if the previous attempt was certainly not
    /// executed.
    ///
    /// # Errors
    /// [`Error::Rejected`], [`Error::NoQuorum`], [`Error::OutcomeUnknown`].
    pub async fn rewrite(
        &self,
        rewrite: &Rewrite,
        preview_revision: Option<i64>,
    ) -> Result<Report, Error> {
        let extra_query =
            &preview_revision.map_or(String::new(), |revision| format!("&previewed={revision}"));
        failover::write(self.pool(), self.timeouts(), |channel| {
            rewrite.send(channel, extra_query)
        })
        .await
    }

    /// Reads all keys with a prefix at one revision; 0 for the current one.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn export(&self, prefix: &[u8], revision: i64) -> Result<Export, Error> {
        let mut dump = Dump::default();
        let mut leased_count = 0;

        let mut pages = RangePages::new(self, prefix, revision);
        while let Some(page) = pages.next().await? {
            dump.revision = page.header.map(|header| header.revision);
            for kv in page.kvs {
                match kv.lease {
                    NO_LEASE => dump.keys.push(Entry {
                        key: KeyOrValue(kv.key),
                        value: KeyOrValue(kv.value),
                    }),
                    _ => leased_count += 1,
                }
            }
        }

        dump.prefix = Some(KeyOrValue(Bytes::copy_from_slice(prefix)));
        Ok(Export {
            dump,
            leased: leased_count,
        })
    }
}

/// The keys with a prefix at one revision, a page at a time.
pub struct RangePages<'a> {
    client: &'a Client,
    /// `None` after the last page, or after an error.
    next_request: Option<RangeRequest>,
    /// The most keys in a page. A timeout lowers it for all later pages.
    keys_max: usize,
}

impl<'a> RangePages<'a> {
    /// The revision 0 stands for the current one.
    pub fn new(client: &'a Client, prefix: &[u8], revision: i64) -> RangePages<'a> {
        let first = RangeRequest {
            key: prefix_start(prefix),
            range_end: prefix_end(prefix),
            limit: FIRST_PAGE_KEYS,
            revision,
            ..RangeRequest::default()
        };
        RangePages {
            client,
            next_request: Some(first),
            keys_max: PAGE_KEYS_MAX,
        }
    }

    /// The next page. Its header has the revision of the keys, and its count includes the following
    /// pages.
    ///
    /// # Errors
    /// Those of [`Client::range`].
    pub async fn next(&mut self) -> Result<Option<RangeResponse>, Error> {
        let Some(mut request) = self.next_request.take() else {
            return Ok(None);
        };

        let mut page = loop {
            match self.client.range(request.clone()).await {
                // The link may be too slow for so many keys.
                Err(Error::Timeout { .. }) if request.limit > FIRST_PAGE_KEYS => {
                    request.limit = FIRST_PAGE_KEYS.max(request.limit / PAGE_SHRINK_FACTOR);
                    self.keys_max = request.limit as usize;
                }
                page => break page?,
            }
        };

        // All pages are read at the revision of the first one.
        let header = page.header.get_or_insert_default();
        match request.revision {
            CURRENT_REVISION => request.revision = header.revision,
            revision => header.revision = revision,
        }

        // Continue after the last key, with a limit that suits the sizes in this page.
        if page.more
            && let Some(last) = page.kvs.last()
        {
            let page_bytes: usize = page
                .kvs
                .iter()
                .map(|kv| kv.key.len() + kv.value.len())
                .sum();
            let keys_that_fit = PAGE_BYTES_TARGET * page.kvs.len() / page_bytes.max(1);
            let keys_max = self.keys_max.min(PAGE_GROWTH_MAX * page.kvs.len());
            // Appending a zero byte gives the smallest key after this one.
            request.key = [&last.key, ZERO_KEY].concat().into();
            request.limit = keys_that_fit.clamp(1, keys_max) as i64;
            self.next_request = Some(request);
        }
        Ok(Some(page))
    }
}
